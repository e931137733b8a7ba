"""How a slot's part of the run ends, or goes on, after its replica's training. The test plays the ReplicaActor."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import RunConfig
from elastic_train.data.run_data import RunData
from elastic_train.data.sources import Source
from elastic_train.events import Record, read_all
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator import last_state
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.manager import OrchestrationManager
from elastic_train.orchestrator.run_end import RunResult, ShutdownSignals
from elastic_train.orchestrator.run_folder import RunFolder
from elastic_train.orchestrator.scheduler import Allocation, Host
from elastic_train.orchestrator.scheduler.local import LocalScheduler
from elastic_train.orchestrator.slot import ReplicaSlot, SlotEnd
from elastic_train.replica.checkpoint.storage import CheckpointInfo
from elastic_train.replica.health.failure import ProcessEnd, ReplicaFailure
from elastic_train.replica.incarnation import GaveUp, Incarnation, SaveResult, TrainResult
from elastic_train.replica.segments import SegmentRecords
from tests.support.contexts import context_in

END_S = 60
CONFIG = RunConfig()
PERIODIC = dataclasses.replace(CONFIG, checkpoint=dataclasses.replace(CONFIG.checkpoint, enable=True))
KILLED = ReplicaFailure(cause="signal", rank=0, step=9, error="killed by SIGKILL", signal="SIGKILL")


class Actor:
    """The ReplicaActors of a replica. Its replica's training ends when the test says so, each time in its own way."""

    last_heartbeat_at: float | None = None
    lost_heartbeat_at: float | None = None
    lost_host = "here"

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.incarnations: list[Incarnation] = []
        self.events: list[Record] = []
        self.has_data = asyncio.Event()
        self.deaf = False
        """Whether what the replica has written cannot be read."""
        self.writes: Callable[[], Awaitable[SaveResult]] | None = None
        self.background_write: asyncio.Event | None = None
        self._endings: asyncio.Queue[TrainResult | ReplicaFailure | ReplicaActorLost] = asyncio.Queue()

    def ends(self, ending: TrainResult | ReplicaFailure | ReplicaActorLost) -> None:
        self._endings.put_nowait(ending)

    def says(self, name: str, incarnation: int = 0, **fields: Any) -> None:
        self.events.append({"t": 0.0, "event": name, "replica": 0, "incarnation": incarnation, **fields})

    async def start(self, incarnation: Incarnation) -> None:
        self.incarnations.append(incarnation)
        self.asked.append("start")

    async def prepare_data(self, incarnation: Incarnation, data: RunData) -> None:
        self.asked.append("prepare_data")
        await self.has_data.wait()

    async def train(self) -> TrainResult | ReplicaFailure:
        self.asked.append("train")
        if isinstance(ending := await self._endings.get(), ReplicaActorLost):
            raise ending
        return ending

    async def save(self, full: bool) -> SaveResult:
        self.asked.append("save")
        return SaveResult() if self.writes is None else await self.writes()

    async def finish_write(self) -> None:
        if self.background_write is not None:
            self.asked.append("finish_write")
            await self.background_write.wait()

    async def leave(self, within_s: float) -> None:
        self.asked.append("leave")

    async def read_segment(self, part: int, offsets: tuple[int, int]) -> SegmentRecords:
        if self.deaf:
            raise TimeoutError
        return SegmentRecords(events=self.events[offsets[0] :], metrics=[], offsets=(len(self.events), 0))

    async def close(self, grace_s: float) -> None:
        self.asked.append("close")

    def orphan_surviving_ranks(self) -> bool:
        self.asked.append("orphan_others")
        return True

    async def close_survivors(self) -> None: ...

    async def stop(self) -> None: ...


class Scene:
    """Slot 0 of a run of two replicas, from the cold start on."""

    def __init__(self, folder: Path, config: RunConfig = CONFIG) -> None:
        self.folder = RunFolder(folder)
        self.run = context_in(folder, config=config)
        self.actor = Actor()
        self.slot = ReplicaSlot(0, self.run, lambda slot: 1)

    def begins(self) -> asyncio.Task[SlotEnd]:
        actor: Any = self.actor
        self.slot._hosts.ensure_actor_group = lambda *_: actor  # type: ignore[method-assign]
        living = self.slot._run_incarnation

        async def live() -> TrainResult | ReplicaFailure:
            self.slot._hosts.actor_group = actor
            return await living()

        self.slot._run_incarnation = live  # type: ignore[method-assign]
        return asyncio.ensure_future(self.slot._run_to_end())

    async def trains(self) -> asyncio.Task[SlotEnd]:
        """Begin, with slot 1; returns once the replica trains."""
        task = self.begins()
        barrier = self.run.run_attempt.barrier
        arriving = asyncio.ensure_future(barrier.arrive(1))
        await barrier.release_when_ready(END_S, least=2)
        await arriving
        self.run.run_attempt.holders.add(1)
        await self.until(lambda: "train" in self.actor.asked)
        return task

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(END_S):
            while not condition():
                await asyncio.sleep(0.001)

    def events(self, name: str) -> list[Record]:
        return [event for event in read_all(self.folder.events) if event["event"] == name]

    @property
    def states(self) -> list[str]:
        return [event["to"] for event in self.events("replica_state")]


async def ended(task: asyncio.Task[SlotEnd]) -> SlotEnd:
    return await asyncio.wait_for(task, END_S)


@pytest.mark.parametrize("deaf", [False, True])
def test_one_that_left_has_not_finished_whether_its_events_are_heard_or_not(tmp_path: Path, deaf: bool) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        scene.actor.says("replica_left", inner_step=20, outer_step=2)
        scene.actor.deaf = deaf
        scene.run.draining = True
        await scene.slot.drain(1.0)
        scene.actor.ends(TrainResult.LEFT)
        end = await ended(task)
        assert (end.state, scene.slot.has_left, scene.slot.finished) == (ReplicaState.STOPPED, True, False)
        assert scene.slot.outer_step == (0 if deaf else 2)
        assert scene.actor.asked == ["start", "train", "leave"]

    asyncio.run(play())


@pytest.mark.parametrize("draining", [False, True])
def test_one_that_trained_to_the_end_has_finished_also_while_it_drains(tmp_path: Path, draining: bool) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        if draining:
            scene.run.draining = True
            await scene.slot.drain(1.0)
        scene.actor.ends(TrainResult.FINISHED)
        end = await ended(task)
        assert (end.state, scene.slot.has_left, scene.slot.finished) == (ReplicaState.SUCCEEDED, False, True)

    asyncio.run(play())


def test_one_that_fails_while_the_run_drains_is_stopped(tmp_path: Path) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        scene.run.draining = True
        await scene.slot.drain(1.0)
        scene.actor.ends(KILLED)
        end = await ended(task)
        assert (end.state, end.cause) == (ReplicaState.STOPPED, "signal")
        assert scene.events("restart_scheduled") == []

    asyncio.run(play())


def test_no_replica_is_started_that_waited_when_the_run_began_to_drain(tmp_path: Path) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        # While no replica holds the state, there is no donor.
        scene.run.run_attempt.holders.clear()
        scene.actor.ends(KILLED)
        await scene.until(lambda: bool(scene.events("restart_scheduled")))
        scene.run.draining = True
        scene.run.run_attempt.holders.add(1)
        end = await ended(task)
        assert (end.state, end.cause) == (ReplicaState.STOPPED, "signal")
        assert scene.actor.asked == ["start", "train"]

    asyncio.run(play())


def test_no_replica_is_started_that_got_its_hosts_while_the_run_drains(tmp_path: Path) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        allocate = scene.run.scheduler.allocate

        async def late(name: str) -> Any:
            scene.run.draining = True
            return await allocate(name)

        scene.run.scheduler.allocate = late  # type: ignore[method-assign]
        end = await asyncio.wait_for(scene.slot._run_to_end(), END_S)
        assert end.state is ReplicaState.STOPPED
        assert scene.actor.asked == []

    asyncio.run(play())


def test_one_that_is_preempted_is_ended_before_the_pause(tmp_path: Path) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.says("drain_started", within_s=1.0, cause="preempted", rank=0)
        scene.actor.says("replica_left", inner_step=20, outer_step=2)
        scene.run.run_attempt.outer_steps[1] = 2
        closed_with: list[ReplicaState] = []
        close = scene.actor.close

        async def closing(grace_s: float) -> None:
            closed_with.append(scene.slot.state)
            # The other one goes as well: the pause lasts until a replica holds the state.
            scene.run.run_attempt.holders.clear()
            await close(grace_s)

        scene.actor.close = closing  # type: ignore[method-assign]
        scene.actor.ends(TrainResult.LEFT)
        await scene.until(lambda: bool(closed_with) and scene.slot._hosts.allocation is None)
        assert closed_with == [ReplicaState.BACKOFF]
        assert scene.states[-2:] == ["DRAINING", "BACKOFF"]
        assert not task.done()
        (lost,) = scene.events("allocation_lost")
        assert (lost["cause"], lost["hosts"], lost["incarnation"]) == ("preempted", ["localhost"], 0)
        # Slot 1 held the state when it left.
        assert "save" not in scene.actor.asked

        scene.run.run_attempt.holders.add(1)
        await scene.until(lambda: scene.actor.asked.count("train") == 2)
        assert len(scene.events("allocation_granted")) == 2
        # The segment is read on from where it was, which is on the same machine.
        scene.actor.says("first_step", incarnation=1)
        await scene.slot.merge_events()
        assert [len(scene.events(name)) for name in ("first_step", "sync_committed", "replica_left")] == [1, 1, 1]
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


@pytest.mark.parametrize("way", ["writes", "fails", "needs room", "is not wanted"])
def test_the_last_one_with_the_state_writes_it_before_it_is_ended(tmp_path: Path, way: str) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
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

        scene.actor.writes = write
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(TrainResult.LEFT)
        await scene.until(lambda: "close" in scene.actor.asked)
        # No replica goes back to an older one meanwhile.
        attempts = 2 if way == "needs room" else 1
        assert held == [True] * attempts
        assert scene.actor.asked[: 3 + attempts] == ["start", "train", *["save"] * attempts, "close"]
        assert 0 not in run_attempt.holders
        assert scene.events("failure_detected")[-1]["cause"] == "preempted"
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


@pytest.mark.parametrize(
    ("peer_step", "peer_leaves", "stored", "writes"),
    [(2, False, 0, False), (1, False, 0, True), (2, True, 0, True), (2, True, 2, False)],
)
def test_one_that_leaves_writes_unless_its_commit_is_safe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, peer_step, peer_leaves, stored, writes
) -> None:
    monkeypatch.setattr(last_state, "_PEERS_S", 0.0)

    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        run_attempt = scene.run.run_attempt
        run_attempt.outer_steps[1] = peer_step
        run_attempt.leaving.update([1] * peer_leaves)
        scene.actor.says("checkpoint_saved", outer_step=stored, resumable=True)
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(TrainResult.LEFT)
        await scene.until(lambda: "close" in scene.actor.asked)
        assert ("save" in scene.actor.asked) == writes
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


def test_the_last_one_writes_before_it_restarts_for_failed_syncs(tmp_path: Path) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        scene.run.run_attempt.holders.discard(1)
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(GaveUp(ReplicaFailure(cause="comm_error", rank=0, step=9, error="no quorum")))
        await scene.until(lambda: scene.slot.state is ReplicaState.BACKOFF)
        assert scene.actor.asked == ["start", "train", "save"]
        assert scene.slot.last_failure.cause == "comm_error"
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


@pytest.mark.parametrize("why", ["nothing new", "torchft"])
def test_what_no_run_could_go_on_from_is_not_written(tmp_path: Path, why: str) -> None:
    torchft = dataclasses.replace(CONFIG.diloco, engine="torchft")

    async def play() -> None:
        scene = Scene(tmp_path, dataclasses.replace(CONFIG, diloco=torchft) if why == "torchft" else CONFIG)
        task = await scene.trains()
        scene.run.run_attempt.holders.discard(1)
        if why == "torchft":
            scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(TrainResult.LEFT)
        await scene.until(lambda: "close" in scene.actor.asked)
        assert "save" not in scene.actor.asked
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


class OtherHost(LocalScheduler):
    """A host that is not the controller's."""

    async def allocate(self, name: str) -> Allocation:
        return Allocation(name=name, hosts=(Host(name="a", mesh=None, address="192.0.2.1", place="a.1"),))


def test_the_data_is_prepared_on_another_host_before_the_replica_starts_and_the_others_need_not_wait(
    tmp_path: Path,
) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        scene.run.scheduler = OtherHost()
        scene.run.data = RunData(training=(Source(kind="stdlib", name="stdlib"),))
        task = scene.begins()
        await scene.until(lambda: scene.actor.asked == ["prepare_data"])
        barrier = scene.run.run_attempt.barrier
        arriving = asyncio.ensure_future(barrier.arrive(1))
        assert await barrier.release_when_ready(0.01, least=1) == {1}
        await arriving
        scene.run.run_attempt.holders.add(1)
        scene.actor.has_data.set()
        await scene.until(lambda: scene.actor.asked == ["prepare_data", "start", "train"])
        assert scene.events("failure_detected") == []

        # It is there for the next incarnation on the same host.
        scene.actor.ends(KILLED)
        await scene.until(lambda: scene.actor.asked == ["prepare_data", "start", "train", "start", "train"])
        assert [incarnation.joining for incarnation in scene.actor.incarnations] == [True, True]
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


def test_a_record_at_which_two_incarnations_died_is_skipped_by_all_that_start_later(tmp_path: Path) -> None:
    record = "corpus.jsonl, record 17"

    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        # One that was killed on purpose says nothing about the data.
        scene.actor.says("fault_injected", kind="kill", point="step", rank=0, spec="0.0@9:kill")
        for number in range(3):
            scene.actor.ends(dataclasses.replace(KILLED, step=number, record=record, host="a"))
            await scene.until(lambda number=number: len(scene.actor.incarnations) == number + 2)  # type: ignore[misc]
        assert [incarnation.skipped_records for incarnation in scene.actor.incarnations] == [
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
            f"{record} is skipped from now on: two incarnations died while they read it (killed by SIGKILL)"
        )
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


def test_the_others_may_train_to_the_end_as_well_while_they_drain(tmp_path: Path) -> None:
    async def play() -> None:
        two_replicas = dataclasses.replace(CONFIG.orchestrator, replicas=2)
        scene = Scene(tmp_path, dataclasses.replace(CONFIG, orchestrator=two_replicas))
        manager = OrchestrationManager(scene.run, "run")
        one, two = manager._slots
        # What it did last was not heard.
        one.lifecycle._state = ReplicaState.HEALING
        one.finished = True
        two.lifecycle._state = ReplicaState.DRAINING
        saved: list[bool] = []

        async def save(*, full: bool) -> bool:
            saved.append(full)
            return True

        one.save = save  # type: ignore[method-assign]
        going_on = asyncio.Event()

        async def first() -> SlotEnd:
            return SlotEnd(state=ReplicaState.SUCCEEDED)

        async def second() -> SlotEnd:
            await going_on.wait()
            two.finished = True
            return SlotEnd(state=ReplicaState.SUCCEEDED)

        looked = asyncio.Event()

        async def look() -> None:
            looked.set()

        manager._merge_all = look  # type: ignore[method-assign]
        tasks = {asyncio.ensure_future(first()): one, asyncio.ensure_future(second()): two}
        following = asyncio.ensure_future(manager._wait_for_slots(tasks))
        await asyncio.wait_for(looked.wait(), END_S)
        going_on.set()
        end = await asyncio.wait_for(following, END_S)
        assert (end.status, two.finished, saved) == ("succeeded", True, [False])

    asyncio.run(play())


def lost_by(cause: str) -> ReplicaActorLost:
    return ReplicaActorLost(ProcessEnd(cause=cause, error="is gone"), "it is gone")


@pytest.fixture
def orphans(monkeypatch: pytest.MonkeyPatch) -> list[asyncio.Event]:
    """Gets an event for each wait for orphans. The test sets it when they have ended."""
    waits: list[asyncio.Event] = []

    async def wait(*_: object) -> None:
        waits.append(asyncio.Event())
        await waits[-1].wait()

    monkeypatch.setattr(last_state, "wait_for_cut_off", wait)
    monkeypatch.setattr(last_state, "_PEERS_S", 0.0)
    return waits


@pytest.mark.parametrize("until", ["a peer has it", "a peer gets it", "they have written"])
def test_the_ranks_of_a_dead_replica_actor_live_while_they_alone_have_a_commit(tmp_path: Path, orphans, until) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        steps = scene.run.run_attempt.outer_steps
        steps.update({0: 2, 1: 2 if until == "a peer has it" else 1})
        scene.actor.ends(lost_by("signal"))
        if until != "a peer has it":
            await scene.until(lambda: bool(orphans) and "STARTING" in scene.states[1:])
            # The successor's start kills them.
            assert scene.actor.asked.count("start") == 1
            if until == "a peer gets it":
                steps[1] = 2
            else:
                orphans[0].set()
        await scene.until(lambda: scene.actor.asked.count("start") == 2)
        assert len(orphans) == scene.actor.asked.count("orphan_others") == (until != "a peer has it")
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


@pytest.mark.parametrize("cause", ["host_lost", "signal"])
def test_one_that_is_lost_while_it_writes_the_last_commit_gets_the_time_for_it(tmp_path: Path, orphans, cause) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()
        scene.run.run_attempt.holders.discard(1)

        async def write() -> None:
            raise lost_by(cause)

        scene.actor.writes = write
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(TrainResult.LEFT)
        await scene.until(lambda: bool(orphans) or "close" in scene.actor.asked)
        assert "close" not in scene.actor.asked
        orphans[0].set()
        await scene.until(lambda: "close" in scene.actor.asked)
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


@pytest.mark.parametrize(("found", "full", "is_saved"), [(2, False, True), (2, True, False), (1, False, False)])
def test_the_final_weights_count_also_if_orphans_wrote_them(tmp_path: Path, orphans, found, full, is_saved) -> None:
    async def play() -> None:
        scene = Scene(tmp_path)
        task = await scene.trains()

        async def write() -> None:
            raise lost_by("signal")

        scene.actor.writes = write
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(TrainResult.FINISHED)
        await ended(task)
        saving = asyncio.ensure_future(scene.slot.save(full=full))
        await scene.until(lambda: bool(orphans))
        scene.run.run_attempt.found = CheckpointInfo(step=9, outer_step=found, state_hash="", full=False, origin={})
        orphans[0].set()
        assert await saving == is_saved

    asyncio.run(play())


@pytest.mark.parametrize(("stored", "asked"), [(1, ["finish_write", "close"]), (2, ["close"])])
def test_one_that_leaves_finishes_its_periodic_checkpoint_unless_a_later_one_is_there(tmp_path, stored, asked) -> None:
    async def play() -> None:
        scene = Scene(tmp_path, PERIODIC)
        task = await scene.trains()
        scene.run.run_attempt.outer_steps[1] = 2
        scene.actor.background_write = asyncio.Event()
        scene.actor.says("checkpoint_saved", outer_step=stored, resumable=True)
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(TrainResult.LEFT)
        await scene.until(lambda: len(scene.actor.asked) > 2)
        scene.actor.background_write.set()
        await scene.until(lambda: "close" in scene.actor.asked)
        assert scene.actor.asked[2 : 2 + len(asked)] == asked
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


def test_one_that_leaves_writes_its_last_commit_if_its_peer_dies_during_its_periodic_checkpoint(tmp_path) -> None:
    async def play() -> None:
        scene = Scene(tmp_path, PERIODIC)
        task = await scene.trains()
        scene.run.run_attempt.outer_steps[1] = 2
        scene.actor.background_write = asyncio.Event()
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(TrainResult.LEFT)
        await scene.until(lambda: "finish_write" in scene.actor.asked)
        scene.run.run_attempt.holders.discard(1)
        scene.actor.background_write.set()
        await scene.until(lambda: len(scene.actor.asked) > 3)
        assert scene.actor.asked[2:4] == ["finish_write", "save"]
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


@pytest.mark.parametrize("why", ["all leave", "the run drains", "torchft"])
def test_one_with_a_periodic_checkpoint_under_way_finishes_it_and_leaves_the_last_write_to_a_peer(
    tmp_path, why
) -> None:
    torchft = dataclasses.replace(PERIODIC, diloco=dataclasses.replace(CONFIG.diloco, engine="torchft"))

    async def play() -> None:
        scene = Scene(tmp_path, torchft if why == "torchft" else PERIODIC)
        task = await scene.trains()
        run_attempt = scene.run.run_attempt
        run_attempt.leaving.add(1)
        scene.run.draining = why == "the run drains"
        scene.actor.background_write = asyncio.Event()
        scene.actor.says("sync_committed", outer_step=2)
        scene.actor.ends(TrainResult.LEFT)
        await scene.until(lambda: len(scene.actor.asked) > 2 or task.done())
        assert scene.actor.asked[2:] == ["finish_write"]
        assert (run_attempt.leaving, run_attempt.writing.locked(), scene.slot.state.is_end) == ({0, 1}, False, False)
        run_attempt.saved_step = 2
        scene.actor.background_write.set()
        await scene.until(lambda: "close" in scene.actor.asked or task.done())
        assert "save" not in scene.actor.asked
        task.cancel()
        await asyncio.wait({task})

    asyncio.run(play())


@pytest.mark.parametrize("is_hurried", [False, True])
def test_the_end_of_a_run_waits_for_a_periodic_checkpoint_until_the_second_signal(tmp_path: Path, is_hurried) -> None:
    async def play() -> None:
        scene, signals = Scene(tmp_path, PERIODIC), ShutdownSignals()
        manager: Any = OrchestrationManager(scene.run, "run")
        manager._slots = [scene.slot]
        scene.actor.background_write = asyncio.Event()

        async def train(_: ShutdownSignals) -> RunResult:
            task = await scene.trains()
            scene.actor.says("sync_committed", outer_step=2)
            scene.actor.ends(TrainResult.FINISHED)
            await ended(task)
            return RunResult(status="succeeded")

        manager._until = train
        running = asyncio.ensure_future(manager.run(signals))
        await scene.until(lambda: len(scene.actor.asked) > 2 or running.done())
        assert scene.actor.asked[2:] == ["finish_write"]
        (signals._hurried if is_hurried else scene.actor.background_write).set()
        assert (await asyncio.wait_for(running, END_S)).status == "succeeded"

    asyncio.run(play())
