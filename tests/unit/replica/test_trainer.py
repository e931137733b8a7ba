"""When the training loop leaves the run, and what it does at the points of a sync."""

from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.diloco.engine import NoPeerState, Sync, SyncKind
from elastic_train.replica.drain_request import DrainNow, DrainRequest
from elastic_train.replica.engines.elastic.adapter import ElasticAdapter
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.startup import rank_parent
from elastic_train.replica.trainer import ElasticTrainer
from tests.support.ranks import make_rank_context
from tests.support.replica_groups import Alone


def make_trainer(sync: Sync, *, drains: bool, is_deserted: bool = False) -> Any:
    """A trainer at the end of an interval."""
    drain_request = DrainRequest()
    if drains:
        drain_request.request(60.0)
    engine = SimpleNamespace(due=True, sync=lambda: sync, is_deserted=is_deserted)
    trainer = SimpleNamespace(
        engine=engine,
        apply_sync=lambda sync: None,
        context=SimpleNamespace(replica_group=Alone()),
        drain_request=drain_request,
    )
    trainer._run_inner_steps = partial(ElasticTrainer._run_inner_steps, trainer)
    trainer._check_orphan = partial(ElasticTrainer._check_orphan, trainer)
    trainer._check_deserted = partial(ElasticTrainer._check_deserted, trainer)
    trainer.check_drain = partial(ElasticTrainer.check_drain, trainer)
    return trainer


@pytest.mark.parametrize("drains", [False, True])
@pytest.mark.parametrize("kind", SyncKind)
def test_draining_replica_leaves_after_any_sync_that_carries_nothing_over(kind: SyncKind, drains: bool) -> None:
    stays = ElasticTrainer._train_interval(make_trainer(Sync(kind=kind, outer_step=3), drains=drains), iter(()), None)
    assert stays is not drains


def test_draining_replica_stays_to_sync_carried_tokens() -> None:
    caught_up = Sync(kind=SyncKind.CAUGHT_UP, outer_step=3, carried=10)
    assert ElasticTrainer._train_interval(make_trainer(caught_up, drains=True), iter(()), None)


@pytest.mark.parametrize("where", ["before a step", "before the sync", "in the wait"])
def test_draining_replica_stops_when_its_peers_have_left(where: str) -> None:
    late = make_trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=True, is_deserted=True)
    late.engine.due = where != "before a step"
    with pytest.raises(DrainNow):
        ElasticTrainer.check_drain(late) if where == "in the wait" else ElasticTrainer._train_interval(late, [], None)


def test_draining_replica_skips_the_sync_if_peers_left_during_its_last_step() -> None:
    late = make_trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=True)
    late.engine.due, late.engine.steps_to_sync, late.step_s, late._evaluator = False, 1, 0.0, None
    late.run_inner_step = lambda batches: vars(late.engine).update(due=True, is_deserted=True)
    with pytest.raises(DrainNow):
        ElasticTrainer._train_interval(late, iter(()), SimpleNamespace(step=lambda: None))


def test_no_sync_begins_after_the_drain_deadline() -> None:
    hurried = make_trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=False)
    hurried.drain_request.request(0.0)
    with pytest.raises(DrainNow):
        ElasticTrainer._train_interval(hurried, iter(()), None)


def test_a_deserted_replica_that_does_not_drain_goes_on() -> None:
    survivor = make_trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=False, is_deserted=True)
    assert ElasticTrainer._train_interval(survivor, iter(()), None)


def test_an_orphan_begins_no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_parent, "is_orphan", lambda: True)
    orphan = make_trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=False)
    with pytest.raises(DrainNow):
        ElasticTrainer._train_interval(orphan, iter(()), None)
    assert orphan.is_orphan


def test_a_rank_that_is_stopped_by_an_orphan_on_another_host_is_an_orphan_too() -> None:
    rank = make_trainer(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=False)
    rank.engine.due, rank.engine.steps_to_sync, rank.step_s, rank._evaluator = False, 9, 0.0, None
    rank.run_inner_step, rank._check_deserted, rank.is_orphan = lambda batches: None, lambda: None, False
    rank.context.replica_group = SimpleNamespace(
        broadcast=lambda row: SimpleNamespace(wait=lambda: [1, 0]), any=lambda own: True
    )
    with pytest.raises(DrainNow):
        ElasticTrainer._train_interval(rank, iter(()), SimpleNamespace(step=lambda: None))
    assert rank.is_orphan


def test_joiner_without_a_state_logs_heal_failed() -> None:
    failures: list[tuple[str, str]] = []

    def join() -> Sync:
        raise NoPeerState("no donor available")

    joiner: Any = SimpleNamespace(
        state=SimpleNamespace(),
        engine=SimpleNamespace(join=join),
        context=make_rank_context(
            sync_events=SimpleNamespace(on_heal_failed=lambda *failure: failures.append(failure))
        ),
    )
    with pytest.raises(NoPeerState):
        ElasticTrainer._join(joiner)
    assert failures == [("heal_failed", "no donor available")]


@pytest.mark.parametrize(("point", "phases"), [("quorum", [Phase.QUORUM]), ("reduce", []), ("snapshot", [])])
def test_fault_point_fires_the_due_faults(point: str, phases: list[Phase]) -> None:
    fired = []
    faults = SimpleNamespace(fire_due=lambda point, step: fired.append((point, step)))
    trainer = SimpleNamespace(step=7, context=make_rank_context(faults=faults))

    ElasticTrainer.on_fault_point(trainer, point)

    assert fired == [(point, 7)]
    # From here on the rank waits for peers, for as long as they need.
    assert trainer.context.heartbeat.phases == phases


def test_quorum_wait_has_its_own_phase_and_ends_at_the_drain_deadline() -> None:
    context, trainer = make_rank_context(), make_trainer(None, drains=False)
    hooks = ElasticAdapter(context, None, SimpleNamespace(check_drain=trainer.check_drain))

    hooks.on_quorum_wait()
    assert context.heartbeat.phases == [Phase.QUORUM]

    trainer.drain_request.request(3600.0)
    hooks.on_quorum_wait()
    trainer.drain_request.request(0.0)
    with pytest.raises(DrainNow):
        hooks.on_quorum_wait()
