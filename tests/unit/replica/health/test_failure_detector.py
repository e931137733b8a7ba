"""Which failure explains the others, of all that shows when a rank fails."""

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from elastic_train.config import OrchestratorConfig, RunConfig
from elastic_train.observe.messages import failure_message
from elastic_train.replica.health import failure_detector as module
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.health.failure_detector import FailureDetector
from elastic_train.replica.health.heartbeat import Heartbeat, Phase
from elastic_train.replica.health.process_watch import ProcessId, ProcessWatch
from elastic_train.replica.incarnation import Incarnation, heartbeat_path
from elastic_train.run_state.state import RunState
from tests.support.ranks import make_incarnation

TIMEOUT_S = 60.0


class Process:
    """Stands for the watch of a process: whether it has ended, and its wait status where the kernel tells."""

    def __init__(self, status: int | None = None, *, ended: bool = False) -> None:
        self._status = status
        self.descriptor = -1
        self.ended = ended or status is not None

    def status(self) -> int | None:
        return self._status


@pytest.fixture(autouse=True)
def short_wait_for_the_root_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_ROOT_CAUSE_S", 0.2)


@pytest.fixture
def incarnation(tmp_path: Path) -> Incarnation:
    """The second host's part of a replica of four ranks on two hosts: ranks 2 and 3."""
    return make_incarnation(
        config=RunConfig(orchestrator=OrchestratorConfig(procs_per_replica=4, hosts_per_replica=2)),
        run_dir=tmp_path,
        slot=1,
        hosts=("a", "b"),
        host_index=1,
    )


def root_cause(
    incarnation: Incarnation,
    *processes: Process,
    tell: Callable[[FailureDetector], None] = lambda detector: None,
    errors: dict[int, Exception] | None = None,
) -> ReplicaFailure:
    """The cause, when the calls of these ranks have failed with ``errors`` and the others' have not ended."""

    async def scene() -> ReplicaFailure:
        detector = FailureDetector(incarnation)
        detector.watch(processes)  # type: ignore[arg-type]
        tell(detector)
        first = asyncio.ensure_future(detector.wait_for_failure())
        await asyncio.sleep(0)

        async def call(rank: int) -> Any:
            if errors and rank in errors:
                raise errors[rank]
            await asyncio.Event().wait()

        calls = {asyncio.ensure_future(call(rank)): rank for rank in incarnation.ranks}
        try:
            await asyncio.sleep(0)
            return await asyncio.wait_for(detector.find_root_cause(calls, first), TIMEOUT_S)
        finally:
            for task in (*calls, first):
                task.cancel()
            await asyncio.gather(*calls, first, return_exceptions=True)

    return asyncio.run(scene())


def test_a_signal_explains_why_the_other_rank_lost_its_peer(incarnation: Incarnation) -> None:
    failure = root_cause(
        incarnation,
        Process(),
        Process(signal.SIGSEGV),
        tell=lambda detector: detector.report(2, "comm_error", "RuntimeError: Connection closed by peer", "Traceback"),
    )
    assert (failure.cause, failure.rank, failure.signal, failure.doubt) == ("signal", 3, "SIGSEGV", 0)


def test_an_exception_that_was_reported_explains_an_exit_of_unknown_status(incarnation: Incarnation) -> None:
    failure = root_cause(
        incarnation,
        Process(ended=True),
        Process(),
        tell=lambda detector: detector.report(2, "exception", "ValueError: odd", "Traceback"),
    )
    assert (failure.cause, failure.rank, failure.error) == ("exception", 2, "ValueError: odd")
    assert failure.traceback is not None


def test_supervision_tells_how_a_process_ended_where_the_kernel_does_not(incarnation: Incarnation) -> None:
    failure = root_cause(
        incarnation,
        Process(),
        Process(ended=True),
        tell=lambda detector: detector.on_supervision_report("crashed_ranks=[1]: Killed(sig=9)"),
    )
    assert (failure.rank, failure.signal) == (3, "SIGKILL")


def test_a_supervision_report_of_a_crash_is_ignored_if_the_process_is_alive(incarnation: Incarnation) -> None:
    failure = root_cause(
        incarnation,
        Process(),
        Process(),
        tell=lambda detector: detector.on_supervision_report("crashed_ranks=[1]: Killed(sig=9)"),
        errors={2: RuntimeError("the mesh is gone\nSee the log.")},
    )
    assert (failure.cause, failure.rank, failure.error) == ("exception", 2, "RuntimeError: the mesh is gone")
    assert failure.doubt == 3


def test_a_lost_peer_is_the_cause_when_nothing_else_shows(incarnation: Incarnation) -> None:
    failure = root_cause(
        incarnation,
        Process(),
        Process(),
        tell=lambda detector: detector.report(3, "comm_error", "RuntimeError: Connection reset", "Traceback"),
    )
    # Those of the other host may know better.
    assert (failure.cause, failure.rank, failure.doubt) == ("comm_error", 3, 2)


def test_an_exit_without_a_status_is_still_a_failure(incarnation: Incarnation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "EXIT_STATUS_TIMEOUT_S", 0.1)
    failure = root_cause(incarnation, Process(ended=True), Process())
    assert (failure.cause, failure.rank, failure.doubt) == ("proc_exit", 2, 1)
    assert failure.error == "its process ended with an unknown exit status"


def test_a_rank_that_runs_no_python_hangs(incarnation: Incarnation) -> None:
    """Its heartbeat is the one that a process has left which was stopped long ago."""
    heartbeat = Heartbeat(heartbeat_path(incarnation.run_dir, 1, 0, 2))
    heartbeat.record_progress(Phase.STEP, 7)
    heartbeat.close()
    impatient = replace(incarnation.config, recovery=replace(incarnation.config.recovery, silence_timeout_s=0.05))

    async def scene() -> tuple[ReplicaFailure, int, float]:
        detector = FailureDetector(replace(incarnation, config=impatient))
        failure = await asyncio.wait_for(detector.wait_for_failure(), TIMEOUT_S)
        return failure, detector.last_step(), detector.silence_s(2)

    failure, step, silence_s = asyncio.run(scene())
    assert (failure.cause, failure.rank, failure.step, step) == ("hang", 2, 7, 7)
    assert "ran no Python code" in failure.error
    assert silence_s >= 0.05


def hang_of(
    incarnation, monkeypatch, phase, stuck_s, silent_s, *, stopped=None, idle=None, has_accelerator=True, compiled=None
):
    """The failure that is found at once, if ranks 2 and 3 have been stuck and silent for so long; else None.

    ``compiled`` says whether rank 3 compiles, and for how long that has been so.
    """
    for rank, stuck, silent in zip(incarnation.ranks, stuck_s, silent_s, strict=True):
        heartbeat = Heartbeat(incarnation.heartbeat_file(rank), has_accelerator=has_accelerator)
        heartbeat.record_progress(Phase.IDLE if rank == idle else phase, 7)
        heartbeat._progress_at -= stuck
        if compiled and rank == 3:
            heartbeat.record_compiling(compiled[0])
            heartbeat._compiled_at -= compiled[1]
        sample = heartbeat._pack_sample(time.clock_gettime(time.CLOCK_BOOTTIME) - silent)
        heartbeat.close()
        incarnation.heartbeat_file(rank).write_bytes(sample)

    async def give_up(*_):
        raise TimeoutError

    monkeypatch.setattr(module, "wait_for_exit", give_up)
    detector, processes = FailureDetector(incarnation), [Process() for _ in incarnation.ranks]
    for rank, process in zip(incarnation.ranks, processes, strict=True):
        process.is_stopped = rank == stopped
    detector.watch(processes)
    with suppress(TimeoutError):
        return asyncio.run(detector.wait_for_failure())
    return None


@pytest.mark.parametrize(
    ("phase", "waited_s"),
    [(Phase.FIRST_STEP, 500), (Phase.FIRST_EVALUATE, 500), (Phase.STEP, 70), (Phase.EVALUATE, 200)],
)
def test_a_rank_may_hold_the_gil_on_a_gpu_while_its_neighbour_compiles(incarnation, monkeypatch, phase, waited_s):
    scene = partial(hang_of, incarnation, monkeypatch, phase, (waited_s, waited_s), (waited_s, 0))

    assert scene() is None
    assert scene(has_accelerator=False).rank == 2


def test_the_first_steps_timeouts_hold_for_all_ranks_while_one_compiles(incarnation, monkeypatch):
    scene = partial(hang_of, incarnation, monkeypatch, Phase.STEP, (900, 900), has_accelerator=False)

    assert scene((0, 40), compiled=(True, 500)) is None
    assert "compiling" in scene((0, 0), compiled=(True, 700)).error
    assert scene((0, 0), compiled=(False, 50)) is None
    assert "compiling" not in scene((0, 0), compiled=(False, 100)).error


def test_silence_is_a_hang_on_a_gpu_too_where_no_compiled_kernel_runs(incarnation, monkeypatch):
    assert hang_of(incarnation, monkeypatch, Phase.SYNC, (20, 20), (0, 20)).rank == 3


def test_the_stopped_rank_is_named_and_not_the_silent_one_that_waits_for_it(incarnation, monkeypatch):
    failure = hang_of(incarnation, monkeypatch, Phase.STEP, (20, 20), (20, 16), stopped=3)

    assert (failure.cause, failure.rank) == ("hang", 3)


@pytest.mark.parametrize(("stuck_s", "rank"), [((91, 89), None), ((1, 91), 3)])
def test_no_rank_is_named_if_several_are_stuck(incarnation, monkeypatch, stuck_s, rank):
    failure = hang_of(incarnation, monkeypatch, Phase.STEP, stuck_s, stuck_s)

    assert (failure.cause, failure.rank, failure.step) == ("hang", rank, 7)
    assert ("may wait for another rank" in failure.error) is (rank is None)


def test_a_rank_that_hangs_is_named_if_its_neighbour_only_idles_at_the_start_barrier(incarnation, monkeypatch):
    assert hang_of(incarnation, monkeypatch, Phase.BUILD, (9000, 9000), (0, 0), idle=2).rank == 3


def test_a_watch_tells_whether_its_process_is_stopped():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        watch = ProcessWatch(ProcessId.of(psutil.Process(child.pid)))
        try:
            assert not watch.is_stopped
            child.send_signal(signal.SIGSTOP)
            os.waitpid(child.pid, os.WUNTRACED)
            assert watch.is_stopped
        finally:
            child.kill()
            watch.close()
    assert not watch.is_stopped


def test_the_record_is_that_of_the_rank_that_failed_or_of_any_that_was_reading(incarnation: Incarnation) -> None:
    for rank, record in ((2, ""), (3, "a.jsonl, record 17")):
        heartbeat = Heartbeat(heartbeat_path(incarnation.run_dir, 1, 0, rank))
        heartbeat.set_data_record(record)
        heartbeat.close()
    detector = FailureDetector(incarnation)
    assert [detector.data_record(rank) for rank in (2, 3, None)] == ["", "a.jsonl, record 17", "a.jsonl, record 17"]


def test_the_heartbeats_of_an_earlier_run_are_removed(incarnation: Incarnation) -> None:
    path = heartbeat_path(incarnation.run_dir, 1, 0, 3)
    Heartbeat(path).close()
    detector = FailureDetector(incarnation)
    detector.remove_heartbeats()
    assert not path.exists()
    assert (detector.last_step(), detector.silence_s(None)) == (0, 0.0)


def test_an_exit_status_that_comes_late_is_waited_for(
    incarnation: Incarnation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_ROOT_CAUSE_S", 0.0)
    dying = Process(ended=True)
    dying.status = iter([None, None, None, signal.SIGKILL]).__next__
    assert root_cause(incarnation, Process(), dying).signal == "SIGKILL"


@pytest.mark.parametrize(
    ("status", "counted", "words"),
    [
        (signal.SIGKILL, True, "SIGKILL (out of memory)"),
        (signal.SIGKILL, False, "SIGKILL"),
        (signal.SIGSEGV, True, "SIGSEGV"),
    ],
)
def test_an_out_of_memory_kill_is_reported_as_such(
    incarnation: Incarnation, monkeypatch: pytest.MonkeyPatch, status: int, counted: bool, words: str
) -> None:
    monkeypatch.setattr(module.OomWatch, "poll", lambda watch: counted)
    failure = root_cause(incarnation, Process(), Process(status))
    run_state = RunState.of([{"t": 0.0, "event": "failure_detected", "replica": 1, **failure.fields(), "host": ""}])
    assert failure_message(run_state.recoveries[0]) == f"replica 1 rank 3 failed at step 0: killed by {words}"
    assert failure.error == f"killed by {words}"
