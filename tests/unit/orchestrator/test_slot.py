"""How a slot ends or restarts after its replica's training. The test plays the ReplicaActors."""

import asyncio
import dataclasses
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import RunConfig
from elastic_train.config.live import with_settings
from elastic_train.data.run_data import RunData
from elastic_train.data.sources import Source
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.event_types import CHECKPOINT_WAIT
from elastic_train.lifecycle import ReplicaState
from elastic_train.lighthouse.members import Holdings
from elastic_train.orchestrator import last_state
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.scheduler import Allocation, Host
from elastic_train.orchestrator.scheduler.local import LocalScheduler
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.health.failure import ProcessEnd, ReplicaFailure
from elastic_train.replica.incarnation import GaveUp, SaveResult, TrainResult
from tests.support.scene import END_S, KILLED, SlotScene, play
from tests.support.waiting import let_tasks_run, until

CONFIG = RunConfig()
PERIODIC = dataclasses.replace(CONFIG, checkpoint=dataclasses.replace(CONFIG.checkpoint, enable=True))


@pytest.mark.parametrize("is_unreadable", [False, True])
def test_drained_replica_has_not_finished_even_if_its_events_are_unreadable(
    tmp_path: Path, is_unreadable: bool
) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        scene.actors.emit("replica_left", inner_step=20, outer_step=2)
        scene.actors.is_unreadable = is_unreadable
        scene.run.draining = True
        await scene.slot.drain(1.0)
        scene.actors.end_training(TrainResult.LEFT)
        end = await task
        assert (end.state, scene.slot.has_left, scene.slot.finished) == (ReplicaState.STOPPED, True, False)
        assert scene.slot.outer_step == (0 if is_unreadable else 2)
        assert scene.actors.calls == ["start", "train", "leave"]

    play(scenario)


def test_an_incarnation_counts_as_ready_for_the_registry_before_it_trains(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        ready_at_training, train = [], scene.actors.train

        def record(*arguments: Any, **settings: Any) -> Any:
            ready_at_training.append(dict(scene.run.ready_incarnations))
            return train(*arguments, **settings)

        scene.actors.train = record  # type: ignore[method-assign]
        await scene.start_training()
        await scene.restart()
        assert ready_at_training == [{0: 0}, {0: 1}]

    play(scenario)


@pytest.mark.parametrize("draining", [False, True])
def test_replica_that_reaches_the_last_step_has_finished_even_during_a_drain(tmp_path: Path, draining: bool) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        if draining:
            scene.run.draining = True
            await scene.slot.drain(1.0)
        scene.actors.end_training(TrainResult.FINISHED)
        end = await task
        assert (end.state, scene.slot.has_left, scene.slot.finished) == (ReplicaState.SUCCEEDED, False, True)

    play(scenario)


@pytest.mark.parametrize("drops_state", [False, True])
def test_draining_replica_that_heals_in_place_is_a_holder_until_it_drops_its_state(
    tmp_path: Path, drops_state: bool
) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        await scene.start_training()
        slot, holders = scene.slot, scene.run.run_attempt.holders
        await slot.drain(1.0)
        if drops_state:
            await scene.deliver("state_dropped", outer_step=2)
        await scene.deliver("heal_started", donors=[1], outer_step=3)
        assert (slot.state, slot.is_healing, 0 in holders) == (ReplicaState.DRAINING, True, not drops_state)
        await scene.deliver("heal_finished", donors=[1], outer_step=3, bytes=1, duration_s=0.1)
        assert (slot.state, slot.is_healing, 0 in holders) == (ReplicaState.DRAINING, False, True)

    play(scenario)


def test_no_joiner_begins_to_train_once_the_others_were_asked_to_leave(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task, start = await scene.start_training(), scene.actors.start

        async def start_during_a_drain(incarnation: Any) -> None:
            scene.run.draining = scene.run.run_attempt.is_closing = True
            await start(incarnation)

        scene.actors.start = start_during_a_drain
        scene.actors.end_training(KILLED)
        assert ((await task).state, scene.slot.has_left) == (ReplicaState.STOPPED, False)
        assert [scene.actors.calls.count(call) for call in ("start", "train")] == [2, 1]

    play(scenario)


def test_replica_that_fails_during_a_drain_is_not_restarted(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        scene.run.draining = True
        await scene.slot.drain(1.0)
        scene.actors.end_training(KILLED)
        end = await task
        assert (end.state, end.cause) == (ReplicaState.STOPPED, "signal")
        assert scene.events("restart_scheduled") == []

    play(scenario)


def test_no_replica_is_started_that_waited_when_the_run_began_to_drain(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        # While no replica holds the state, there is no donor.
        scene.run.run_attempt.holders.clear()
        scene.actors.end_training(KILLED)
        await until(lambda: bool(scene.events("restart_scheduled")))
        scene.run.draining = True
        scene.run.run_attempt.holders.add(1)
        end = await task
        assert (end.state, end.cause) == (ReplicaState.STOPPED, "signal")
        assert scene.actors.calls == ["start", "train"]

    play(scenario)


def test_no_replica_is_started_that_got_its_hosts_while_the_run_drains(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        allocate = scene.run.scheduler.allocate

        async def late(name: str) -> Any:
            scene.run.draining = True
            return await allocate(name)

        scene.run.scheduler.allocate = late  # type: ignore[method-assign]
        end = await asyncio.wait_for(scene.slot.run(), END_S)
        assert end.state is ReplicaState.STOPPED
        assert scene.actors.calls == []

    play(scenario)


def test_preempted_replica_releases_its_hosts_before_the_backoff(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.emit("drain_started", within_s=1.0, cause="preempted", rank=0)
        scene.actors.emit("replica_left", inner_step=20, outer_step=2)
        scene.run.run_attempt.outer_steps[1] = 2
        closed_with: list[ReplicaState] = []
        close = scene.actors.close

        async def closing(grace_s: float) -> None:
            closed_with.append(scene.slot.state)
            # The other one goes as well: the pause lasts until a replica holds the state.
            scene.run.run_attempt.holders.clear()
            await close(grace_s)

        scene.actors.close = closing  # type: ignore[method-assign]
        scene.actors.end_training(TrainResult.LEFT)
        await until(lambda: bool(closed_with) and scene.hosts.allocation is None)
        assert closed_with == [ReplicaState.BACKOFF]
        assert scene.states[-2:] == ["DRAINING", "BACKOFF"]
        assert not task.done()
        (lost,) = scene.events("allocation_lost")
        assert (lost["cause"], lost["hosts"], lost["incarnation"]) == ("preempted", ["localhost"], 0)
        # Slot 1 held the state when it left.
        assert "save" not in scene.actors.calls

        scene.run.run_attempt.holders.add(1)
        await until(lambda: scene.actors.calls.count("train") == 2)
        assert len(scene.events("allocation_granted")) == 2
        # The segment is read on from where it was, which is on the same machine.
        scene.actors.emit("first_step", incarnation=1)
        await scene.slot.merge_events()
        assert [len(scene.events(name)) for name in ("first_step", "sync_committed", "replica_left")] == [1, 1, 1]
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


@pytest.mark.parametrize("way", ["writes", "fails", "needs room", "is not wanted"])
def test_last_holder_writes_the_state_before_it_is_closed(tmp_path: Path, monkeypatch, way: str) -> None:
    monkeypatch.setattr(last_state, "_FIRST_PAUSE_S", 0.001)

    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        run_attempt = scene.run.run_attempt
        run_attempt.holders.discard(1)
        held: list[bool] = []

        async def write() -> SaveResult:
            held.append(0 in run_attempt.holders)
            if way == "is not wanted":
                run_attempt.end()
                await asyncio.Event().wait()
            if way == "needs room" and len(held) == 1:
                return SaveResult(write_error="the disk is full")
            return SaveResult(failure=None if way in ("writes", "needs room") else KILLED)

        scene.actors.on_save = write
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(TrainResult.LEFT)
        await until(lambda: "close" in scene.actors.calls)
        # No replica goes back to an older one meanwhile.
        attempts = 2 if way == "needs room" else 1
        assert held == [True] * attempts
        assert scene.actors.calls[: 3 + attempts] == ["start", "train", *["save"] * attempts, "close"]
        assert 0 not in run_attempt.holders
        assert scene.events("failure_detected")[-1]["cause"] == "preempted"
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


@pytest.mark.parametrize(
    ("peer_step", "peer_leaves", "stored", "writes"),
    [(2, False, 0, False), (1, False, 0, True), (2, True, 0, True), (2, True, 2, False)],
)
def test_leaving_replica_writes_unless_its_commit_is_safe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, peer_step, peer_leaves, stored, writes
) -> None:
    monkeypatch.setattr(last_state, "_PEERS_S", 0.0)

    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        run_attempt = scene.run.run_attempt
        run_attempt.outer_steps[1] = peer_step
        run_attempt.leaving.update([1] * peer_leaves)
        scene.actors.emit("checkpoint_saved", outer_step=stored, inner_step=10 * stored, path="", resumable=True)
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(TrainResult.LEFT)
        await until(lambda: "close" in scene.actors.calls)
        assert ("save" in scene.actors.calls) == writes
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


def test_last_holder_writes_before_it_restarts_for_failed_syncs(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        scene.run.run_attempt.holders.discard(1)
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(GaveUp(ReplicaFailure(cause="comm_error", rank=0, step=9, error="no quorum")))
        await until(lambda: scene.slot.state is ReplicaState.BACKOFF)
        assert scene.actors.calls == ["start", "train", "save"]
        assert scene.slot.last_failure.cause == "comm_error"
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


def test_a_replica_that_dies_in_its_last_write_is_failing_until_its_cause_is_known(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene, seen = SlotScene(tmp_path), []
        task = await scene.start_training()

        async def die() -> SaveResult:
            scene.actors.emit("failure_detected", **KILLED.fields())
            await scene.slot.merge_events()
            seen.append((scene.slot.is_failing, scene.slot.last_failure))
            return SaveResult(failure=KILLED)

        scene.actors.on_save = die
        scene.run.run_attempt.holders.discard(1)
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(GaveUp(ReplicaFailure(cause="comm_error", rank=0, step=9, error="no quorum")))
        await until(lambda: scene.slot.last_failure is not None)
        assert (seen, scene.slot.is_failing) == ([(True, None)], False)
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


@pytest.mark.parametrize("reason", ["nothing new", "torchft"])
def test_leaving_replica_writes_no_state_that_is_old_or_not_resumable(tmp_path: Path, reason: str) -> None:
    torchft = dataclasses.replace(CONFIG.diloco, engine="torchft")

    async def scenario() -> None:
        scene = SlotScene(
            tmp_path, config=dataclasses.replace(CONFIG, diloco=torchft) if reason == "torchft" else CONFIG
        )
        task = await scene.start_training()
        scene.run.run_attempt.holders.discard(1)
        if reason == "torchft":
            scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(TrainResult.LEFT)
        await until(lambda: "close" in scene.actors.calls)
        assert "save" not in scene.actors.calls
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


class OtherHost(LocalScheduler):
    """A host that is not the controller's."""

    async def allocate(self, name: str) -> Allocation:
        return Allocation(name=name, hosts=(Host(name="a", mesh=None, address="192.0.2.1", place="a.1"),))


def test_the_data_is_prepared_on_another_host_before_the_replica_starts_and_the_others_need_not_wait(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        scene.run.scheduler = OtherHost()
        scene.run.data = RunData(training=(Source(kind="stdlib", name="stdlib"),))
        task = asyncio.ensure_future(scene.slot.run())
        await until(lambda: scene.actors.calls == ["prepare_data"])
        barrier = scene.run.run_attempt.barrier
        arriving = asyncio.ensure_future(barrier.arrive(1))
        assert await barrier.open_when_ready(0.01, min_slots=1) == {1}
        await arriving
        scene.run.run_attempt.holders.add(1)
        scene.actors.has_data.set()
        await until(lambda: scene.actors.calls == ["prepare_data", "start", "train"])
        assert scene.events("failure_detected") == []

        # It is there for the next incarnation on the same host.
        scene.actors.end_training(KILLED)
        await until(lambda: scene.actors.calls == ["prepare_data", "start", "train", "start", "train"])
        assert [incarnation.joining for incarnation in scene.actors.incarnations] == [True, True]
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


def test_a_record_at_which_two_incarnations_died_is_skipped_by_all_that_start_later(tmp_path: Path) -> None:
    record = "corpus.jsonl, record 17"

    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        # One that was killed on purpose says nothing about the data.
        scene.actors.emit("fault_injected", kind="kill", point="step", rank=0, spec="0.0@9:kill")
        for number in range(3):
            scene.actors.end_training(dataclasses.replace(KILLED, step=number, record=record, host="a"))
            await until(lambda number=number: len(scene.actors.incarnations) == number + 2)  # type: ignore[misc]
        assert [incarnation.skipped_records for incarnation in scene.actors.incarnations] == [
            frozenset(),
            frozenset(),
            frozenset(),
            frozenset({record}),
        ]
        assert [(failure.record, failure.host) for failure in scene.run.failures] == [
            ("", "a"),
            (record, "a"),
            (record, "a"),
        ]
        (note,) = scene.events("note")
        assert note["text"] == (
            f"{record} is skipped from now on: a replica died twice while reading it (killed by SIGKILL)"
        )
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


def lost_by(cause: str) -> ReplicaActorLost:
    return ReplicaActorLost(ProcessEnd(cause=cause, error="is gone"), "it is gone")


@pytest.fixture
def orphans(monkeypatch: pytest.MonkeyPatch) -> list[asyncio.Event]:
    """Gets an event for each wait for orphans. The test sets it when they have ended."""
    waits: list[asyncio.Event] = []

    async def wait(*_: object) -> None:
        waits.append(asyncio.Event())
        await waits[-1].wait()

    monkeypatch.setattr(last_state, "wait_for_orphan_writes", wait)
    monkeypatch.setattr(last_state, "_PEERS_S", 0.0)
    return waits


@pytest.mark.parametrize("rescue", ["a peer has it", "a peer gets it", "a late peer gets it", "they have written"])
def test_the_ranks_of_a_dead_replica_actor_live_while_they_alone_have_a_commit(tmp_path: Path, orphans, rescue) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        steps = scene.run.run_attempt.outer_steps
        # The log lacks the commit that a late peer has missed.
        steps.update({0: 2, 1: 2 if rescue in ("a peer has it", "a late peer gets it") else 1})
        # A peer that has voted is a holder, though its answer may never arrive.
        holders = [0] if rescue == "a late peer gets it" else [0, 1]
        scene.run.registry_client.fetch_holdings = lambda: Holdings(tuple(holders))
        scene.actors.end_training(lost_by("signal"))
        if rescue != "a peer has it":
            await until(lambda: bool(orphans) and "STARTING" in scene.states[1:])
            # The successor's start kills them.
            assert scene.actors.calls.count("start") == 1
            if rescue == "they have written":
                orphans[0].set()
            else:
                steps[1], holders[:] = 2, [0, 1]
        await until(lambda: scene.actors.calls.count("start") == 2)
        assert len(orphans) == scene.actors.calls.count("orphan_surviving_ranks") == (rescue != "a peer has it")
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


@pytest.mark.parametrize(("grace_s", "address"), [(None, ""), (5.0, ""), (None, "http://127.0.0.1:1")])
def test_without_the_registry_the_ranks_are_spared_only_if_a_peer_may_be_late(tmp_path, orphans, grace_s, address):
    diloco = dataclasses.replace(CONFIG.diloco, grace_s=grace_s)
    lighthouse = dataclasses.replace(CONFIG.lighthouse, address=address)

    async def scenario() -> None:
        scene = SlotScene(tmp_path, config=dataclasses.replace(CONFIG, diloco=diloco, lighthouse=lighthouse))
        task = await scene.start_training()
        scene.run.registry_client.fetch_holdings = Holdings
        scene.actors.end_training(lost_by("signal"))
        await until(lambda: bool(orphans) or scene.actors.calls.count("start") == 2)
        assert bool(orphans) == bool(grace_s or address)
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


@pytest.mark.parametrize("cause", ["host_lost", "signal"])
def test_orphans_of_an_actor_lost_in_the_last_write_get_time_to_finish(tmp_path: Path, orphans, cause) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()
        scene.run.run_attempt.holders.discard(1)

        async def write() -> None:
            raise lost_by(cause)

        scene.actors.on_save = write
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(TrainResult.LEFT)
        await until(lambda: bool(orphans) or "close" in scene.actors.calls)
        assert "close" not in scene.actors.calls
        orphans[0].set()
        await until(lambda: "close" in scene.actors.calls)
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


@pytest.mark.parametrize(("missing", "full", "is_saved"), [(0, False, True), (0, True, False), (1, False, False)])
def test_the_final_weights_count_also_if_orphans_wrote_them(tmp_path: Path, orphans, missing, full, is_saved) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        task = await scene.start_training()

        async def write() -> None:
            raise lost_by("signal")

        scene.actors.on_save = write
        # The events of its commits were lost.
        scene.actors.end_training(TrainResult.FINISHED)
        await task
        written_step = OuterSchedule.of(scene.run.config).outer_steps - missing
        saving = asyncio.ensure_future(scene.slot.save(full=full))
        await until(lambda: bool(orphans))
        scene.run.run_attempt.orphans_checkpoint = CheckpointInfo(
            step=9, outer_step=written_step, state_hash="", full=False, origin={}
        )
        orphans[0].set()
        assert await saving == is_saved

    play(scenario)


@pytest.mark.parametrize(("stored", "calls"), [(1, ["finish_write", "close"]), (2, ["close"])])
def test_leaving_replica_finishes_its_periodic_checkpoint_unless_a_later_one_exists(tmp_path, stored, calls) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path, config=PERIODIC)
        task = await scene.start_training()
        scene.run.run_attempt.outer_steps[1] = 2
        scene.actors.background_write = asyncio.Event()
        scene.actors.emit("checkpoint_saved", outer_step=stored, inner_step=10 * stored, path="", resumable=True)
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(TrainResult.LEFT)
        await until(lambda: len(scene.actors.calls) > 2)
        scene.actors.background_write.set()
        await until(lambda: "close" in scene.actors.calls)
        assert scene.actors.calls[2 : 2 + len(calls)] == calls
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


def test_leaving_replica_writes_if_its_peer_dies_during_its_periodic_checkpoint(tmp_path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path, config=PERIODIC)
        task = await scene.start_training()
        scene.run.run_attempt.outer_steps[1] = 2
        scene.actors.background_write = asyncio.Event()
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(TrainResult.LEFT)
        await until(lambda: "finish_write" in scene.actors.calls)
        scene.run.run_attempt.holders.discard(1)
        scene.actors.background_write.set()
        await until(lambda: len(scene.actors.calls) > 3)
        assert scene.actors.calls[2:4] == ["finish_write", "save"]
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


@pytest.mark.parametrize("reason", ["all leave", "the run drains", "torchft"])
def test_replica_with_a_periodic_checkpoint_under_way_leaves_the_last_write_to_a_peer(tmp_path, reason) -> None:
    torchft = dataclasses.replace(PERIODIC, diloco=dataclasses.replace(CONFIG.diloco, engine="torchft"))

    async def scenario() -> None:
        scene = SlotScene(tmp_path, config=torchft if reason == "torchft" else PERIODIC)
        task = await scene.start_training()
        run_attempt = scene.run.run_attempt
        run_attempt.leaving.add(1)
        scene.run.draining = reason == "the run drains"
        scene.actors.background_write = asyncio.Event()
        scene.actors.emit("sync_committed", outer_step=2)
        scene.actors.end_training(TrainResult.LEFT)
        await until(lambda: len(scene.actors.calls) > 2 or task.done())
        assert scene.actors.calls[2:] == ["finish_write"]
        assert (run_attempt.leaving, run_attempt.writing.locked(), scene.slot.state.is_end) == ({0, 1}, False, False)
        run_attempt.saved_step = 2
        scene.actors.background_write.set()
        await until(lambda: "close" in scene.actors.calls or task.done())
        assert "save" not in scene.actors.calls
        task.cancel()
        await asyncio.wait({task})

    play(scenario)


def test_highest_quorum_id_of_any_incarnation_is_kept_for_the_next_run_attempt(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SlotScene(tmp_path)
        await scene.start_training()
        await scene.restart()
        for incarnation, quorum_id in ((0, 41), (1, 42), (0, 40)):
            await scene.deliver("quorum_changed", incarnation, quorum_id=quorum_id)
        assert scene.run.run_attempt.highest_quorum_id == 42

    play(scenario)


def test_failure_is_logged_with_its_hosts_time_even_if_the_wait_for_earlier_events_is_cancelled(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene, is_reading = SlotScene(tmp_path), asyncio.Event()
        await scene.start_training()

        async def stall(*arguments: Any) -> None:
            is_reading.set()
            await asyncio.Future()

        scene.actors.read_segment = stall
        logging = asyncio.ensure_future(scene.hosts.emit("failure_detected", 123.5, **KILLED.fields()))
        await is_reading.wait()
        logging.cancel()
        await asyncio.wait([logging])

        assert [(event["t"], event["cause"]) for event in scene.events("failure_detected")] == [(123.5, "signal")]

    play(scenario)


@pytest.mark.parametrize(
    ("wait", "health_check"), [(f"{CHECKPOINT_WAIT}s3://bucket/step-5", []), ("the health check of node7", ["dcgmi"])]
)
def test_the_start_has_no_timeout_while_a_replica_loads_from_a_store_or_is_checked(
    tmp_path: Path, wait: str, health_check: list[str]
) -> None:
    async def scenario() -> None:
        config = with_settings(RunConfig(), {"recovery.health_check": health_check})
        scene, loaded = SlotScene(tmp_path, config=config), asyncio.Event()
        barrier = scene.run.run_attempt.barrier

        async def start(incarnation: object) -> None:
            scene.actors.emit("wait_started", what=wait)
            await loaded.wait()

        scene.actors.start = start
        running = asyncio.ensure_future(scene.slot.run())
        await until(lambda: scene.actors.events)
        await scene.slot.merge_events()
        opening = asyncio.ensure_future(barrier.open_when_ready(0.0, min_slots=1))
        await let_tasks_run()
        assert not opening.done()
        loaded.set()
        assert await opening == {0}
        running.cancel()

    play(scenario)
