"""Detects failures of the ranks on one host, and picks the root cause among them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from elastic_train import runtime
from elastic_train.clock import SystemClock
from elastic_train.replica.health.error_text import one_line
from elastic_train.replica.health.failure import (
    EXIT_STATUS_TIMEOUT_S,
    ProcessEnd,
    ReplicaFailure,
    crashed_ranks,
    end_from_report,
    end_from_status,
)
from elastic_train.replica.health.heartbeat import (
    HeartbeatReader,
    HeartbeatSample,
    Phase,
    PhaseTimeouts,
    silence_reason,
    standstill_reason,
)
from elastic_train.replica.health.process_watch import OomWatch, ProcessWatch, wait_for_exit
from elastic_train.replica.incarnation import Incarnation

_CAUSE_POLL_S = 0.01
_HANG_POLL_S = 0.5
"""The shortest timeouts are seconds, and an exit wakes the detector at once."""
_ROOT_CAUSE_S = 1.5
"""Time to wait for the root cause. A rank reports a lost peer before that peer's death is detected."""
_ENDED_UNSEEN = "its process ended with an unknown exit status"


class FailureDetector:
    """Watches the heartbeats, process exits and error reports of one incarnation's ranks on this host."""

    def __init__(self, incarnation: Incarnation, stalled_at: Callable[[float], float] = lambda _: -math.inf) -> None:
        """``stalled_at`` is ``InputWatch.poll``, for this incarnation."""
        self._stalled_at = stalled_at
        self._ranks = incarnation.ranks
        self._has_neighbours = incarnation.config.orchestrator.procs_per_replica > 1
        self._timeouts = PhaseTimeouts.of(incarnation.config)
        self._heartbeats = {rank: HeartbeatReader(incarnation.heartbeat_file(rank)) for rank in incarnation.ranks}
        self._on_disk = not incarnation.resources.heartbeat_files
        self._processes: Sequence[ProcessWatch] = ()
        self._reports: list[ReplicaFailure] = []
        self._ends: dict[int, ProcessEnd] = {}
        self._oom_watch = OomWatch(SystemClock())
        self.reported = asyncio.Event()
        """Set when a rank has reported an exception."""

    def watch(self, processes: Sequence[ProcessWatch]) -> None:
        """Watch these processes, given in rank order."""
        self._processes = processes

    def report(self, rank: int, cause: str, error: str, traceback: str) -> None:
        """Record the exception that is about to end a rank. ``error`` is its ``one_line``."""
        failure = ReplicaFailure(cause=cause, rank=rank, step=self.last_step(), error=error, traceback=traceback)
        self._reports.append(replace(failure, doubt=2) if cause == "comm_error" else failure)
        self.reported.set()

    def on_supervision_report(self, report: str) -> None:
        """Record an exit status from Monarch's supervision. ``wait_for_failure`` detects the exit itself sooner."""
        if end := end_from_report(report):
            for local_rank in crashed_ranks(report):
                if local_rank < len(self._processes) and self._processes[local_rank].ended:
                    self._ends[self._ranks.start + local_rank] = end

    async def wait_for_failure(self) -> ReplicaFailure:
        """Wait until a process exits or hangs."""
        began = runtime.monotonic()
        while True:
            for rank, process in zip(self._ranks, self._processes, strict=False):
                if process.ended:
                    return ReplicaFailure(
                        cause="proc_exit", rank=rank, step=self.last_step(), error=_ENDED_UNSEEN, doubt=1
                    )
            now = runtime.monotonic()
            samples = {rank: heartbeat.read() for rank, heartbeat in self._heartbeats.items()}
            progress_at = min(sample.progress_at if sample else began for sample in samples.values())
            stalled_at = self._stalled_at(now - progress_at)
            starting_s = now - max(began, min(stalled_at, began + self._timeouts.progress_s[Phase.DATA]))
            written = {rank: sample for rank, sample in samples.items() if sample is not None}
            if hang := self._find_hang(written, now, stalled_at):
                return hang
            for rank, sample in samples.items():
                if sample is None and starting_s > self._timeouts.progress_s[Phase.BUILD]:
                    return ReplicaFailure(cause="hang", rank=rank, step=0, error="its process wrote no first heartbeat")
            self._oom_watch.poll()
            await wait_for_exit(self._processes, _HANG_POLL_S)

    async def find_root_cause(
        self, calls: Mapping[asyncio.Task[Any], int], first: asyncio.Future[ReplicaFailure]
    ) -> ReplicaFailure:
        """Return the most likely root cause, after a short wait for more evidence.

        Args:
            calls: the calls to the ranks, each with its rank. A call or a rank must have failed.
            first: the result of :meth:`wait_for_failure`, possibly pending.
        """
        began = runtime.monotonic()
        while True:
            for rank, process in zip(self._ranks, self._processes, strict=False):
                if (status := process.status()) is not None:
                    self._ends[rank] = end_from_status(status)
            suspects = self._reports + [self._failure_of_end(rank, end) for rank, end in self._ends.items()]
            if first.done():
                suspects.append(first.result())
            for call, rank in calls.items():
                if call.done() and (error := call.exception()):
                    end = end_from_report(str(error))
                    suspects.append(self._failure_of_end(rank, end) if end else self._failure_of_call(rank, error))
            best = min(suspects, key=lambda suspect: suspect.doubt)
            all_reported = {report.rank for report in self._reports} == set(calls.values())
            timeout_s = EXIT_STATUS_TIMEOUT_S if best.error == _ENDED_UNSEEN else _ROOT_CAUSE_S
            if best.doubt == 0 or all_reported or runtime.monotonic() - began >= timeout_s:
                return best
            await asyncio.sleep(_CAUSE_POLL_S)

    def last_step(self) -> int:
        """Return the highest step in any rank's heartbeat."""
        samples = [heartbeat.read() for heartbeat in self._heartbeats.values()]
        return max((sample.step for sample in samples if sample is not None), default=0)

    def silence_s(self, rank: int | None) -> float:
        """Return the seconds since ``rank`` last ran code; for an unknown rank, the maximum over all."""
        samples = {number: heartbeat.read() for number, heartbeat in self._heartbeats.items()}
        now = runtime.monotonic()
        silences = {number: now - sample.alive_at for number, sample in samples.items() if sample is not None}
        if rank in silences:
            return silences[rank]
        return max(silences.values(), default=0.0)

    def data_record(self, rank: int | None) -> str:
        """Return the data record that ``rank`` (if unknown, any local rank) was reading; empty: none."""
        heartbeats = [self._heartbeats[rank]] if rank in self._heartbeats else self._heartbeats.values()
        return next(filter(None, (heartbeat.data_record() for heartbeat in heartbeats)), "")

    def remove_heartbeats(self) -> None:
        """Remove the heartbeat files of dead ranks, or of an earlier run in this folder."""
        if self._on_disk:
            for heartbeat in self._heartbeats.values():
                heartbeat.remove()

    def _find_hang(
        self, samples: Mapping[int, HeartbeatSample], now: float, stalled_at: float
    ) -> ReplicaFailure | None:
        """Return the failure of a hung replica. It names no rank that may only be waiting for another."""
        processes = dict(zip(self._ranks, self._processes, strict=False))
        for rank, sample in samples.items():
            if reason := silence_reason(sample, now, self._timeouts, stalled_at):
                may_wait = self._has_neighbours and sample.may_wait_in_driver
                if not may_wait or (rank in processes and processes[rank].is_stopped):
                    return ReplicaFailure(cause="hang", rank=rank, step=sample.step, error=reason)
        for rank, sample in samples.items():
            if reason := standstill_reason(sample.waiting_for(samples.values()), now, self._timeouts, stalled_at):
                # A rank that hangs stops the others at their next collective, a moment earlier or later.
                midway = (sample.progress_at + now) / 2
                timed = (other for other in samples.values() if other.phase in self._timeouts.progress_s)
                stuck = [other for other in timed if other.progress_at < midway]
                may_wait = len(stuck) > 1 or (self._has_neighbours and len(self._ranks) == 1)
                if may_wait and sample.phase is not Phase.DATA:
                    reason += "; it may wait for another rank, which the stack traces show"
                    return ReplicaFailure(cause="hang", rank=None, step=sample.step, error=f"a rank {reason}")
                return ReplicaFailure(cause="hang", rank=rank, step=sample.step, error=reason)
        return None

    def _failure_of_call(self, rank: int, error: BaseException) -> ReplicaFailure:
        return ReplicaFailure(
            cause="exception", rank=rank, step=self.last_step(), error=one_line(error), traceback=str(error), doubt=3
        )

    def _failure_of_end(self, rank: int, end: ProcessEnd) -> ReplicaFailure:
        failure = ReplicaFailure(cause=end.cause, rank=rank, step=self.last_step(), error=end.error, signal=end.signal)
        if end.signal == "SIGKILL" and self._oom_watch.poll():
            return replace(failure, error=f"{end.error} (out of memory)", out_of_memory=True)
        return failure
