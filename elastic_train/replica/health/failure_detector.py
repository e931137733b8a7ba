"""What shows on one host of how the ranks of an incarnation fare, and which failure explains the others."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from elastic_train.clock import SystemClock
from elastic_train.replica.health.failure import (
    TOLD_S,
    ProcessEnd,
    ReplicaFailure,
    crashed_ranks,
    of_process,
    of_status,
)
from elastic_train.replica.health.heartbeat import HeartbeatReader, PhaseTimeouts, hang_reason
from elastic_train.replica.health.process_watch import OomWatch, ProcessWatch, until_exit
from elastic_train.replica.incarnation import Incarnation, heartbeat_path

_LOOK_S = 0.1
_SETTLE_S = 1.5
"""A rank that lost a peer says so before the peer's own death is known; the cause is worth a moment's wait."""
_ENDED_UNSEEN = "its process ended with an unknown exit status"


class FailureDetector:
    """Of one incarnation's ranks on this host: their beacons, how their processes end, and what they report."""

    def __init__(self, incarnation: Incarnation) -> None:
        self._ranks = incarnation.ranks
        self._budgets = PhaseTimeouts.of(incarnation.config)
        self._heartbeats = {
            rank: HeartbeatReader(heartbeat_path(incarnation.run_dir, incarnation.slot, incarnation.number, rank))
            for rank in incarnation.ranks
        }
        self._processes: Sequence[ProcessWatch] = ()
        self._reports: list[ReplicaFailure] = []
        self._ends: dict[int, ProcessEnd] = {}
        self._memory = OomWatch(SystemClock())
        self.reported = asyncio.Event()
        """That a rank has said that it fails."""

    def watch(self, processes: Sequence[ProcessWatch]) -> None:
        """The ranks run in these processes, in their order."""
        self._processes = processes

    def report(self, rank: int, cause: str, traceback: str) -> None:
        """A rank has said that it is about to end because of an exception."""
        lines = [line for line in traceback.splitlines() if line.strip()]
        error = lines[-1] if lines else cause
        self._reports.append(
            ReplicaFailure(cause=cause, rank=rank, step=self.last_step(), error=error, traceback=traceback)
        )
        self.reported.set()

    def on_supervision_report(self, report: str) -> None:
        """Monarch's supervision has said how a process ended; that it has is found out elsewhere, and sooner."""
        if end := of_process(report):
            for place in crashed_ranks(report):
                if place < len(self._processes) and self._processes[place].ended:
                    self._ends[self._ranks.start + place] = end

    async def first_failure(self) -> ReplicaFailure:
        """Returns once a process has ended, or gets nowhere."""
        began = time.monotonic()
        while True:
            for rank, process in zip(self._ranks, self._processes, strict=False):
                if process.ended:
                    return ReplicaFailure(cause="proc_exit", rank=rank, step=self.last_step(), error=_ENDED_UNSEEN)
            now = time.monotonic()
            for rank, heartbeat in self._heartbeats.items():
                sample = heartbeat.read()
                if sample is not None and (words := hang_reason(sample, now, self._budgets)):
                    return ReplicaFailure(cause="hang", rank=rank, step=sample.step, error=words)
                if sample is None and now - began > self._budgets.build_s:
                    return ReplicaFailure(cause="hang", rank=rank, step=0, error="its process does not even begin")
            self._memory.look()
            await until_exit(self._processes, _LOOK_S)

    async def cause(
        self, calls: Mapping[asyncio.Task[Any], int], first: asyncio.Future[ReplicaFailure]
    ) -> ReplicaFailure:
        """The failure that explains the others, as far as it shows within a moment.

        Args:
            calls: of the ranks, by rank; at least one has failed, or something else shows that a rank has.
            first: what :meth:`first_failure` has found or will find.
        """
        began = time.monotonic()
        while True:
            found = [(0 if report.cause != "comm_error" else 2, report) for report in self._reports]
            for rank, process in zip(self._ranks, self._processes, strict=False):
                if (status := process.status()) is not None:
                    self._ends[rank] = of_status(status)
            found += [(0, self._of_end(rank, end)) for rank, end in self._ends.items()]
            if first.done():
                found.append((1 if first.result().error == _ENDED_UNSEEN else 0, first.result()))
            for call, rank in calls.items():
                if call.done() and (error := call.exception()):
                    end = of_process(str(error))
                    found.append((0, self._of_end(rank, end)) if end else (3, self._of_call(rank, error)))
            doubt, best = min(found, key=lambda weighed: weighed[0])
            everybody_spoke = {report.rank for report in self._reports} == set(calls.values())
            patience_s = TOLD_S if best.error == _ENDED_UNSEEN else _SETTLE_S
            if doubt == 0 or everybody_spoke or time.monotonic() - began >= patience_s:
                return replace(best, doubt=doubt)
            await asyncio.sleep(_LOOK_S / 10)

    def last_step(self) -> int:
        """The furthest that a rank was seen at."""
        samples = [heartbeat.read() for heartbeat in self._heartbeats.values()]
        return max((sample.step for sample in samples if sample is not None), default=0)

    def silence_s(self, rank: int | None) -> float:
        """Seconds since a rank, or the most silent of all, ran any code."""
        samples = {number: heartbeat.read() for number, heartbeat in self._heartbeats.items()}
        now = time.monotonic()
        silences = {number: now - sample.alive_at for number, sample in samples.items() if sample is not None}
        if rank in silences:
            return silences[rank]
        return max(silences.values(), default=0.0)

    def record(self, rank: int | None) -> str:
        """The data record that a rank was reading, or if that is not known, any rank here; empty: none."""
        heartbeats = [self._heartbeats[rank]] if rank in self._heartbeats else self._heartbeats.values()
        return next(filter(None, (heartbeat.record() for heartbeat in heartbeats)), "")

    def forget(self) -> None:
        """Remove the beacons, of ranks that are gone or of a run that had this folder before."""
        for heartbeat in self._heartbeats.values():
            heartbeat.remove()

    def _of_call(self, rank: int, error: BaseException) -> ReplicaFailure:
        return ReplicaFailure(
            cause="exception", rank=rank, step=self.last_step(), error=one_line(error), traceback=str(error)
        )

    def _of_end(self, rank: int, end: ProcessEnd) -> ReplicaFailure:
        failure = ReplicaFailure(cause=end.cause, rank=rank, step=self.last_step(), error=end.error, signal=end.signal)
        if end.signal == "SIGKILL" and self._memory.look():
            return replace(failure, error=f"{end.error} (out of memory)", out_of_memory=True)
        return failure


def one_line(error: BaseException) -> str:
    """An exception as the log has it."""
    lines = [line for line in str(error).splitlines() if line.strip()]
    return f"{type(error).__name__}: {lines[-1].strip() if lines else ''}"
