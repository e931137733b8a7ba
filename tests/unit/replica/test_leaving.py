"""After which sync a replica that was told to leave does."""

from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.diloco.engine import NoPeerState, Sync, SyncKind
from elastic_train.replica.drain_request import DrainNow, DrainRequest
from elastic_train.replica.startup import rank_parent
from elastic_train.replica.trainer import ElasticTrainer
from tests.support.replica_groups import Alone


def trainer(sync: Sync, *, told: bool, is_deserted: bool = False) -> Any:
    """A trainer at the end of an interval."""
    drain_request = DrainRequest()
    if told:
        drain_request.request(60.0)
    engine = SimpleNamespace(due=True, sync=lambda: sync, is_deserted=is_deserted)
    made = SimpleNamespace(
        engine=engine, apply_sync=lambda sync: None, replica_group=Alone(), drain_request=drain_request
    )
    made._check_orphan = partial(ElasticTrainer._check_orphan, made)
    made._check_deserted = partial(ElasticTrainer._check_deserted, made)
    made.check_drain = partial(ElasticTrainer.check_drain, made)
    return made


@pytest.mark.parametrize("told", [False, True])
@pytest.mark.parametrize("kind", SyncKind)
def test_it_leaves_after_any_sync_that_leaves_it_nothing_to_bring(kind: SyncKind, told: bool) -> None:
    stays = ElasticTrainer._train_interval(trainer(Sync(kind=kind, outer_step=3), told=told), iter(()), None)
    assert stays is not told


def test_what_it_carries_over_goes_into_one_more_sync() -> None:
    caught_up = Sync(kind=SyncKind.CAUGHT_UP, outer_step=3, carried=10)
    assert ElasticTrainer._train_interval(trainer(caught_up, told=True), iter(()), None)


@pytest.mark.parametrize("where", ["before a step", "before the sync", "in the wait"])
def test_it_neither_trains_nor_syncs_on_when_the_other_members_have_left(where: str) -> None:
    late = trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), told=True, is_deserted=True)
    late.engine.due = where != "before a step"
    with pytest.raises(DrainNow):
        ElasticTrainer.check_drain(late) if where == "in the wait" else ElasticTrainer._train_interval(late, [], None)


def test_it_does_not_sync_when_the_other_members_left_during_its_last_step() -> None:
    late = trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), told=True)
    late.engine.due, late.engine.steps_to_sync, late.step_s, late._evaluation = False, 1, 0.0, None
    late.inner_step = lambda batches: vars(late.engine).update(due=True, is_deserted=True)
    with pytest.raises(DrainNow):
        ElasticTrainer._train_interval(late, iter(()), SimpleNamespace(step=lambda: None))


def test_it_begins_no_sync_when_its_time_is_over() -> None:
    hurried = trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), told=False)
    hurried.drain_request.request(0.0)
    with pytest.raises(DrainNow):
        ElasticTrainer._train_interval(hurried, iter(()), None)


def test_a_deserted_replica_that_does_not_drain_goes_on() -> None:
    survivor = trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), told=False, is_deserted=True)
    assert ElasticTrainer._train_interval(survivor, iter(()), None)


def test_an_orphan_begins_no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_parent, "is_orphan", lambda: True)
    orphan = trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), told=False)
    with pytest.raises(DrainNow):
        ElasticTrainer._train_interval(orphan, iter(()), None)
    assert orphan.is_orphan


def test_a_rank_that_is_stopped_by_an_orphan_on_another_host_is_an_orphan_too() -> None:
    rank = trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), told=False)
    rank.engine.due, rank.engine.steps_to_sync, rank.step_s, rank._evaluation = False, 9, 0.0, None
    rank.inner_step, rank._check_deserted, rank.is_orphan = lambda batches: None, lambda: None, False
    rank.replica_group = SimpleNamespace(
        broadcast=lambda row: SimpleNamespace(wait=lambda: [1, 0]), any=lambda own: True
    )
    with pytest.raises(DrainNow):
        ElasticTrainer._train_interval(rank, iter(()), SimpleNamespace(step=lambda: None))
    assert rank.is_orphan


def test_a_joiner_that_gets_no_state_says_so() -> None:
    told: list[tuple[str, str]] = []

    def join() -> Sync:
        raise NoPeerState("no donor available")

    joiner: Any = SimpleNamespace(
        engine=SimpleNamespace(join=join),
        sync_events=SimpleNamespace(on_heal_failed=lambda cause, error: told.append((cause, error))),
    )
    with pytest.raises(NoPeerState):
        ElasticTrainer._join(joiner)
    assert told == [("heal_failed", "no donor available")]
