"""When the training loop leaves the run, and what it does at the points of a sync."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from elastic_train.diloco.engine import NoPeerState, Sync, SyncKind
from elastic_train.lighthouse.members import RunChange
from elastic_train.replica.drain_request import DrainNow, DrainRequest
from elastic_train.replica.engines.elastic.adapter import ElasticAdapter
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.incarnation import GaveUp, TrainResult
from elastic_train.replica.loop import TrainingLoop
from elastic_train.replica.script.trainer import ScriptTrainer
from elastic_train.replica.startup import rank_parent
from tests.support.ranks import make_incarnation, make_rank_context
from tests.support.steps import run_through
from tests.support.sync_fakes import RecordedEvents


def make_loop(sync: Sync | None, *, drains: bool, is_deserted: bool = False) -> Any:
    """A loop at the end of an interval."""
    loop: Any = object.__new__(TrainingLoop)
    loop._drain_request = DrainRequest()
    if drains:
        loop._drain_request.request(60.0)
    loop.engine = SimpleNamespace(due=True, sync=lambda: sync, is_deserted=is_deserted)
    loop.apply_sync = lambda sync: None
    loop.context = make_rank_context()
    loop.state = SimpleNamespace(is_loaded=True, counters=SimpleNamespace(step=7))
    return loop


@pytest.mark.parametrize("drains", [False, True])
@pytest.mark.parametrize("kind", SyncKind)
def test_draining_replica_leaves_after_any_sync_that_carries_nothing_over(kind: SyncKind, drains: bool) -> None:
    stays = run_through(make_loop(Sync(kind=kind, outer_step=3), drains=drains)._train_interval())
    assert stays is not drains


def test_draining_replica_stays_to_sync_carried_tokens() -> None:
    caught_up = Sync(kind=SyncKind.CAUGHT_UP, outer_step=3, carried=10)
    assert run_through(make_loop(caught_up, drains=True)._train_interval())


@pytest.mark.parametrize("where", ["before a step", "before the sync", "in the wait"])
def test_draining_replica_stops_when_its_peers_have_left(where: str) -> None:
    late = make_loop(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=True, is_deserted=True)
    late.engine.due = where != "before a step"
    with pytest.raises(DrainNow):
        late.check_drain() if where == "in the wait" else run_through(late._train_interval())


def test_draining_replica_skips_the_sync_if_peers_left_during_its_last_step() -> None:
    late = make_loop(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=True)
    late.engine.due, late.engine.steps_to_sync, late.step_s, late._evaluator = False, 1, 0.0, None
    late.run_inner_step = lambda: vars(late.engine).update(due=True, is_deserted=True) or ()
    with pytest.raises(DrainNow):
        run_through(late._train_interval())


def test_no_sync_begins_after_the_drain_deadline() -> None:
    hurried = make_loop(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=False)
    hurried._drain_request.request(0.0)
    with pytest.raises(DrainNow):
        run_through(hurried._train_interval())


def test_a_deserted_replica_that_does_not_drain_goes_on() -> None:
    survivor = make_loop(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=False, is_deserted=True)
    assert run_through(survivor._train_interval())


def test_an_orphan_begins_no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_parent, "is_orphan", lambda: True)
    orphan = make_loop(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=False)
    with pytest.raises(DrainNow):
        run_through(orphan._train_interval())
    assert orphan.is_orphan


def test_a_rank_that_is_stopped_by_an_orphan_on_another_host_is_an_orphan_too() -> None:
    rank = make_loop(Sync(kind=SyncKind.COMMITTED, outer_step=3), drains=False)
    rank.engine.due, rank.engine.steps_to_sync, rank.step_s, rank._evaluator = False, 9, 0.0, None
    rank.run_inner_step, rank._check_deserted, rank.is_orphan = tuple, lambda: None, False
    replica_group = SimpleNamespace(broadcast=lambda row: SimpleNamespace(wait=lambda: [1, 0]), any=lambda own: True)
    rank.context = make_rank_context(replica_group=replica_group)
    with pytest.raises(DrainNow):
        run_through(rank._train_interval())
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
        TrainingLoop._join(joiner)
    assert failures == [("heal_failed", "no donor available")]


@pytest.mark.parametrize(("point", "phases"), [("quorum", [Phase.QUORUM]), ("reduce", []), ("snapshot", [])])
def test_fault_point_fires_the_due_faults(point: str, phases: list[Phase]) -> None:
    fired = []
    faults = SimpleNamespace(fire_due=lambda point, step: fired.append((point, step)))
    loop = SimpleNamespace(step=7, context=make_rank_context(faults=faults))

    TrainingLoop.on_fault_point(loop, point)

    assert fired == [(point, 7)]
    # From here on the rank waits for peers, for as long as they need.
    assert loop.context.heartbeat.phases == phases


def test_quorum_wait_has_its_own_phase_and_ends_at_the_drain_deadline() -> None:
    context, loop = make_rank_context(), make_loop(None, drains=False)
    hooks = ElasticAdapter(context, None, SimpleNamespace(check_drain=loop.check_drain))

    hooks.on_quorum_wait()
    assert context.heartbeat.phases == [Phase.QUORUM]

    loop._drain_request.request(3600.0)
    hooks.on_quorum_wait()
    loop._drain_request.request(0.0)
    with pytest.raises(DrainNow):
        hooks.on_quorum_wait()


@pytest.mark.parametrize("cause", ["a drain", "a lost controller"])
def test_every_other_wait_ends_for_the_same_causes(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = make_loop(None, drains=False)
    hooks = ElasticAdapter(loop.context, loop.state, SimpleNamespace(check_drain=loop.check_drain))
    hooks.on_wait()

    if cause == "a drain":
        loop._drain_request.request(0.0)
    else:
        monkeypatch.setattr(rank_parent, "is_orphan", lambda: True)

    with pytest.raises(DrainNow):
        hooks.on_wait()


def test_a_joiner_that_is_drained_in_its_heal_leaves_without_claiming_a_state() -> None:
    loop, calls = make_loop(None, drains=True, is_deserted=True), RecordedEvents()
    loop.context = make_rank_context(sync_events=calls)

    def join() -> None:
        # No peer is left to sync with, but one may still give it the state.
        loop.check_drain()
        calls.waited()
        loop._drain_request.request(0.0)
        loop.check_drain()

    vars(loop.engine).update(join=join, outer_step=0, leave=calls.leave, rewind=calls.rewind)

    assert run_through(loop.run(late=True)) is TrainResult.LEFT
    assert (calls.calls, loop.has_state) == ([("waited",), ("leave",)], False)


def test_a_dropped_state_is_logged_once() -> None:
    loop, sync_events = make_loop(None, drains=False), RecordedEvents()
    loop.context, loop.engine.outer_step = make_rank_context(sync_events=sync_events), 3

    loop._drop_state()
    loop._drop_state()

    assert (sync_events.calls, loop.has_state) == ([("on_state_dropped", 3)], False)


@pytest.mark.parametrize("slot", [0, 1])
def test_every_slot_reports_the_data_that_a_commit_has_read(slot: int) -> None:
    loop = make_loop(None, drains=False)
    loop.context = make_rank_context(make_incarnation(slot=slot), sync_events=SimpleNamespace(on_committed=Mock()))
    loop.engine.anchor_hash, loop._data_events = lambda gather: "00ff", RecordedEvents()

    loop._log_commit(Sync(kind=SyncKind.COMMITTED, outer_step=3, participants=(0, 1)))

    assert loop._data_events.calls == [("log_progress", 3)]


@pytest.mark.parametrize(
    ("added_in", "participants", "has_unsynced_steps", "stays"),
    [(0, (0, 1), False, False), (0, (0, 1), True, True), (0, (1,), False, True), (2, (0, 1), False, True)],
    ids=["handed over", "a fragment is left", "no heir has its steps", "its predecessor was removed"],
)
def test_a_removed_replica_leaves_once_one_that_stays_has_all_its_steps(
    added_in: int, participants: tuple[int, ...], has_unsynced_steps: bool, stays: bool
) -> None:
    loop = make_loop(Sync(kind=SyncKind.COMMITTED, outer_step=3, participants=participants), drains=False)
    loop.context = make_rank_context(make_incarnation(slot=1, added_in=added_in))
    loop.context.live.take([RunChange(number=1, removed=(1,))], 3, None)
    loop.engine.has_unsynced_steps = has_unsynced_steps

    assert run_through(loop._train_interval()) is stays


def after_a_problem(end: TrainResult) -> Any:
    """The trainer of a script that has made two mistakes, after its loop has ended."""
    trainer: Any = object.__new__(ScriptTrainer)
    trainer._services, trainer._problem, trainer.note = SimpleNamespace(drain_request=DrainRequest()), "", Mock()
    trainer.loop, trainer.steps = SimpleNamespace(step=7), SimpleNamespace(end=end)
    trainer.stop_for("a mistake")
    trainer.stop_for("a later one")
    assert trainer._services.drain_request.leaves_no_time_for(0.0)
    trainer.report_problem()
    return trainer


def test_a_script_s_problem_that_made_the_loop_leave_is_a_config_error() -> None:
    end = after_a_problem(TrainResult.LEFT).steps.end

    assert isinstance(end, GaveUp)
    assert (end.failure.cause, end.failure.step, end.failure.error) == ("config_error", 7, "a mistake")


def test_a_script_s_problem_at_the_last_step_is_a_warning_and_leaves_no_drain_to_the_next_stage() -> None:
    trainer = after_a_problem(TrainResult.FINISHED)
    drain_request = trainer._services.drain_request

    assert trainer.steps.end is TrainResult.FINISHED
    trainer.note.assert_called_once_with("warning: a mistake")
    assert not drain_request.is_requested
    drain_request.request(3600.0)
    assert not drain_request.leaves_no_time_for(60.0)
