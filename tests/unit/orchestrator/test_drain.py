"""Which replicas leave and which one writes, without processes."""

import asyncio
import dataclasses
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.config import RunConfig
from elastic_train.events import read_all
from elastic_train.lifecycle import ReplicaState, Trigger
from elastic_train.orchestrator import drain, last_state
from elastic_train.orchestrator.drain import Drain
from elastic_train.orchestrator.manager import OrchestrationManager
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.run_end import RunResult, ShutdownSignals
from elastic_train.replica.checkpoint.storage import Checkpoint, CheckpointInfo, NotWritten
from tests.support.contexts import context_in

END_S = 30
CONFIG = RunConfig()


@dataclass(eq=False)
class Replica:
    """A slot as far as it is drained."""

    slot: int
    run: RunContext
    outer_step: int
    leaves: bool = True
    is_slow: bool = False
    is_busy: bool = False
    """Whether it has a periodic checkpoint under way."""
    writes: bool = True
    has_left: bool = False
    state: ReplicaState = ReplicaState.RUNNING
    asked: list[float] = field(default_factory=list)
    saves: int = 0
    refusals: int = 0
    """How many writes find the disk full."""
    finished: bool = False

    async def drain(self, within_s: float) -> None:
        self.asked.append(within_s)
        self.has_left = self.leaves and not self.is_slow
        self.state = ReplicaState.DRAINING if self.is_slow or self.is_busy else ReplicaState.STOPPED
        self.run.run_attempt.leaving.add(self.slot)

    async def save(self, *, full: bool) -> bool:
        assert full
        self.saves += 1
        if self.saves <= self.refusals:
            raise NotWritten("the disk of /runs is full")
        if self.writes:
            self.run.run_attempt.saved_step = self.outer_step
        return self.writes


class Scene:
    """A run of replicas that hold states of these outer steps."""

    def __init__(
        self, folder: Path, *outer_steps: int, config: RunConfig = CONFIG, began_at: int | None = None
    ) -> None:
        info = CheckpointInfo(step=0, outer_step=began_at or 0, state_hash="", full=True, origin={})
        checkpoint = None if began_at is None else Checkpoint(path=folder, info=info)
        self.events = folder / "events.jsonl"
        self.run = context_in(
            folder, config=config, run_attempt=RunAttempt(barrier=StartBarrier(len(outer_steps)), checkpoint=checkpoint)
        )
        self.run.is_interrupted = True
        self.replicas = [Replica(slot, self.run, outer_step) for slot, outer_step in enumerate(outer_steps)]
        self.run.run_attempt.outer_steps.update(enumerate(outer_steps))
        self.joiners: set[int] = set()

    def drain(self, *, released: bool = True, training_ends: str | Exception = "succeeded") -> None:
        async def play() -> None:
            run_attempt = self.run.run_attempt
            if released:
                await run_attempt.barrier.release_when_ready(0.0, least=0)
                run_attempt.holders.update({replica.slot for replica in self.replicas} - self.joiners)
            training: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            draining = asyncio.ensure_future(Drain(self.run, self.replicas, self.hear).run(training))
            if any(replica.finished for replica in self.replicas):
                await asyncio.sleep(0)
                assert not draining.done()
                if isinstance(training_ends, Exception):
                    training.set_exception(training_ends)
                else:
                    training.set_result(RunResult(status=training_ends))
            await asyncio.wait_for(draining, END_S)

        asyncio.run(play())

    async def hear(self) -> None:
        return

    def leaves_when_waited_for(self, slot: int) -> None:
        slow = self.replicas[slot]
        slow.is_slow = True

        def leave() -> None:
            slow.has_left, slow.state = True, ReplicaState.STOPPED

        self.run.log.subscribe(
            lambda event: "the run waits for it" in event["text"] and asyncio.get_running_loop().call_soon(leave)
        )

    @property
    def saves(self) -> list[int]:
        return [replica.saves for replica in self.replicas]

    @property
    def notes(self) -> str:
        return " | ".join(event["text"] for event in read_all(self.events) if event["event"] == "note")


def test_one_of_those_with_the_newest_state_writes_it(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 3, 4, 4)
    scene.drain()
    assert scene.run.draining
    assert [replica.asked for replica in scene.replicas] == [[CONFIG.orchestrator.drain_timeout_s]] * 3
    assert scene.saves == [0, 0, 1]
    assert "could not be written" not in scene.notes


@pytest.mark.parametrize(("busy", "saves"), [(0, [0, 1, 0]), (1, [1, 0, 0])])
def test_the_last_write_does_not_wait_for_a_periodic_one(tmp_path: Path, busy, saves) -> None:
    scene = Scene(tmp_path, 4, 4, 3)
    scene.replicas[busy].is_busy = True
    scene.drain()
    assert scene.saves == saves


def test_a_joiner_that_gets_the_state_during_the_write_does_not_train_on(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 4, 4)
    (donor, joiner), scene.joiners = scene.replicas, {1}
    save = donor.save

    async def give_and_save(*, full: bool) -> bool:
        scene.run.run_attempt.holders.add(1)
        while not joiner.asked:
            await asyncio.sleep(0)
        return await save(full=full)

    donor.save = give_and_save
    scene.drain()
    assert (joiner.asked, scene.saves) == ([0.0], [1, 0])


@pytest.mark.parametrize("donor_dies", ["before the drain", "in the write"])
def test_a_joiner_writes_if_it_is_the_last_holder(tmp_path: Path, donor_dies) -> None:
    scene = Scene(tmp_path, 4, 4)
    donor, scene.joiners = scene.replicas[0], {0, 1} if donor_dies == "before the drain" else {1}
    donor.writes, scene.replicas[1].state = False, ReplicaState.HEALING
    reports = iter([False, False, True])

    async def hear() -> None:
        if (donor.saves or donor_dies == "before the drain") and next(reports, False):
            scene.run.run_attempt.holders.add(1)

    scene.hear = hear
    scene.drain()
    assert (scene.replicas[1].asked, scene.saves[1]) == ([0.0], 1)
    assert "could not be written" not in scene.notes
    assert ("the replicas leave now" in scene.notes) == (donor_dies == "before the drain")


@pytest.mark.parametrize("why", ["its time is over", "it has had its time", "the storage has the last commit"])
def test_a_joiner_without_a_donor_does_not_hold_up_the_end(tmp_path: Path, monkeypatch, why) -> None:
    monkeypatch.setattr(drain, "_HEALING_S", 0.001 if why == "its time is over" else 2 * END_S)
    scene = Scene(tmp_path, 4, 0)
    scene.joiners, scene.replicas[1].state = {0, 1}, ReplicaState.HEALING
    scene.run.run_attempt.is_state_lost = why == "it has had its time"
    scene.run.run_attempt.saved_step = 4 if why == "the storage has the last commit" else 0
    scene.drain()
    assert scene.saves == [0, 0]


def test_a_holder_that_leaves_later_takes_its_turn_in_the_retries(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(last_state, "_FIRST_PAUSE_S", 0.001)
    scene = Scene(tmp_path, 4, 4)
    scene.joiners, scene.replicas[0].refusals = {1}, 1000
    scene.run.log.subscribe(lambda event: "is full" in event["text"] and scene.run.run_attempt.holders.add(1))
    scene.drain()
    assert (scene.saves[1], scene.run.run_attempt.stored_step) == (1, 4)


def test_one_that_has_left_writes_if_the_finished_one_dies_in_its_write(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 3, 4)
    left, finished = scene.replicas
    left.has_left, left.state = True, ReplicaState.STOPPED
    finished.finished, finished.writes = True, False
    scene.drain(training_ends="failed")
    assert (scene.saves, scene.run.run_attempt.stored_step) == ([1, 0], 3)
    assert "the last committed state could not be written" in scene.notes


def test_a_finished_replica_writes_even_if_the_supervision_of_another_breaks(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 3, 4)
    scene.replicas[1].finished = True
    scene.drain(training_ends=RuntimeError("a bug"))
    assert scene.run.run_attempt.stored_step == 4


@pytest.mark.parametrize("end", ["finished", "has_left"])
def test_an_exception_after_the_last_slot_has_ended_still_leads_to_a_drain(tmp_path: Path, end) -> None:
    scene = Scene(tmp_path, 4)
    manager = OrchestrationManager(scene.run, "run")
    holder, *others = manager._slots
    setattr(holder, end, True)
    holder.save = scene.replicas[0].save
    for slot in (holder, *others):
        slot.apply(Trigger.STOP)

    async def break_down() -> RunResult:
        await scene.run.run_attempt.barrier.release_when_ready(0.0, least=0)
        scene.run.run_attempt.holders.add(0)
        raise RuntimeError("a bug")

    async def train() -> RunResult:
        manager._slots_ended = asyncio.ensure_future(break_down())
        return await manager._slots_ended

    manager._train = train
    with pytest.raises(RuntimeError, match="a bug"):
        asyncio.run(asyncio.wait_for(manager._until(ShutdownSignals()), END_S))
    assert scene.run.run_attempt.stored_step == 4


def test_a_slow_replica_writes_if_the_one_that_has_left_is_lost(tmp_path: Path) -> None:
    config = dataclasses.replace(CONFIG, recovery=dataclasses.replace(CONFIG.recovery, hang_timeout_s=0.001))
    scene = Scene(tmp_path, 4, 4, config=config)
    scene.run.is_interrupted, scene.replicas[0].writes = False, False
    scene.leaves_when_waited_for(1)
    scene.drain()
    assert scene.saves == [1, 1]


def test_if_one_cannot_write_the_next_does(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 4, 4)
    scene.replicas[1].writes = False
    scene.drain()
    assert scene.saves == [1, 1]
    assert "could not be written" not in scene.notes


def test_a_full_disk_is_tried_again_in_turn_with_growing_pauses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scene, pauses = Scene(tmp_path, 3, 4, 4), []

    async def pause(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(last_state, "asyncio", SimpleNamespace(sleep=pause, CancelledError=asyncio.CancelledError))
    scene.replicas[1].refusals, scene.replicas[2].refusals = 3, 100
    scene.drain()

    assert scene.saves == [0, 4, 4]
    assert pauses == [1, 2, 4, 8, 16, 30, 30]
    assert scene.notes.count("the disk of /runs is full. The state is safe in memory") == 1
    assert scene.notes.endswith("To give the state up, interrupt once more")
    assert not scene.run.retries_last_state


def test_the_retries_end_when_a_periodic_checkpoint_of_the_last_commit_is_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(last_state, "_FIRST_PAUSE_S", 0.001)
    scene = Scene(tmp_path, 4)
    scene.replicas[0].refusals = 100
    run_attempt = scene.run.run_attempt
    scene.run.log.subscribe(lambda event: "is full" in event["text"] and setattr(run_attempt, "saved_step", 4))
    scene.drain()
    assert (scene.saves, run_attempt.holders) == ([1], {0})


def test_a_replica_that_ends_its_periodic_checkpoint_of_the_last_commit_evaluates(tmp_path: Path) -> None:
    scene, evaluating = Scene(tmp_path, 4), []
    scene.replicas[0].is_busy, scene.run.run_attempt.saved_step = True, 4

    async def at_end(holders: list[Replica], began_at: int) -> None:
        evaluating.extend(holders)

    scene.run.evaluations.at_end = at_end
    scene.drain()
    assert evaluating == scene.replicas


def test_only_the_user_ends_the_retries_at_the_end_of_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_state, "_FIRST_PAUSE_S", 0.001)
    scene = Scene(tmp_path, 4)
    scene.run.is_interrupted = False
    (replica,) = scene.replicas
    replica.finished, replica.refusals = True, 100

    async def play() -> None:
        await scene.run.run_attempt.barrier.release_when_ready(0.0, least=0)
        scene.run.run_attempt.holders.add(0)
        training = asyncio.ensure_future(last_state.write_last_state(scene.run, [replica], full=True))
        await asyncio.sleep(0)
        scene.run.is_interrupted = True
        draining = asyncio.ensure_future(Drain(scene.run, scene.replicas, scene.hear).run(training))
        while replica.saves < 6:
            await asyncio.sleep(0)
        assert not draining.done()
        training.cancel()
        await draining

    asyncio.run(play())
    assert replica.asked == []
    for words in ("interrupt twice", "interrupt once more to give it up", "the last state was given up"):
        assert words in scene.notes


def test_if_no_replica_can_write_it_is_said(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 4, 4)
    for replica in scene.replicas:
        replica.writes = False
    scene.drain()
    assert "the last committed state could not be written" in scene.notes


def test_a_replica_that_has_not_left_is_not_asked_to_write(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 4, 3)
    scene.replicas[0].leaves = False
    scene.drain()
    assert scene.saves == [0, 1]
    assert "the last committed state could not be written" in scene.notes


def test_what_is_on_the_disk_already_is_not_written_again(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 4, 4)
    scene.run.run_attempt.saved_step = 4
    scene.drain()
    assert scene.saves == [0, 0]
    assert "could not be written" not in scene.notes


def test_there_is_nothing_to_write_before_the_first_commit(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 2, 2, began_at=2)
    scene.drain()
    assert scene.saves == [0, 0]
    assert "nothing was committed since the run began" in scene.notes


def test_torchfts_engine_leaves_no_state_to_go_on_from(tmp_path: Path) -> None:
    torchft = dataclasses.replace(CONFIG, diloco=dataclasses.replace(CONFIG.diloco, engine="torchft"))
    scene = Scene(tmp_path, 4, config=torchft)
    scene.drain()
    assert scene.saves == [0]
    assert "no state to go on from" in scene.notes


def test_no_replica_is_asked_before_the_release(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 0, 0)
    scene.drain(released=False)
    assert [replica.asked for replica in scene.replicas] == [[], []]


def test_a_run_that_gives_up_writes_at_once(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 4, 4)
    scene.run.is_interrupted = False
    scene.drain()
    assert [replica.asked for replica in scene.replicas] == [[0.0], [0.0]]
    assert scene.saves == [0, 1]
    assert "interrupt" not in scene.notes


@pytest.mark.parametrize(("slow_step", "saves"), [(4, [1, 0]), (5, [0, 1])])
def test_a_slow_replica_is_waited_for_if_it_alone_has_the_last_commit(tmp_path: Path, slow_step, saves) -> None:
    config = dataclasses.replace(CONFIG, recovery=dataclasses.replace(CONFIG.recovery, hang_timeout_s=0.001))
    scene = Scene(tmp_path, 4, slow_step, config=config)
    scene.run.is_interrupted = False
    scene.leaves_when_waited_for(1)
    scene.drain()
    assert scene.saves == saves


@pytest.mark.parametrize(
    ("grace_s", "participants", "waits"), [(1.0, [0, 1], False), (1.0, [0, 1, 2], True), (None, [0, 1], True)]
)
def test_the_write_does_not_wait_for_a_replica_that_the_majority_has_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, grace_s, participants, waits
) -> None:
    config = dataclasses.replace(CONFIG, diloco=dataclasses.replace(CONFIG.diloco, grace_s=grace_s))
    scene, pauses = Scene(tmp_path, 4, 4, 3, config=config), []
    first, _, hung = scene.replicas
    hung.is_slow, leave = True, first.drain

    async def commit_and_leave(within_s: float) -> None:
        scene.run.log.emit("sync_committed", replica=0, outer_step=4, inner_step=40, participants=participants)
        await leave(within_s)

    async def watchdog(seconds: float) -> None:
        pauses.append(seconds)
        hung.state = ReplicaState.STOPPED

    monkeypatch.setattr(first, "drain", commit_and_leave)
    monkeypatch.setattr(asyncio, "sleep", watchdog)
    monkeypatch.setattr(Drain, "_stop_joiners", lambda _: asyncio.Event().wait())
    scene.drain()
    assert (bool(pauses), scene.saves) == (waits, [0, 1, 0])


def test_a_run_that_comes_to_its_end_meanwhile_ends_by_itself(tmp_path: Path) -> None:
    scene = Scene(tmp_path, 4, 4)
    scene.replicas[1].finished = True
    scene.drain()
    assert scene.saves == [0, 0]
    assert "could not be written" not in scene.notes
