"""Plays the schedules of a range of seeds, in one process or in several."""

from __future__ import annotations

import itertools
import multiprocessing
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from scripts.explore.schedule import draw
from scripts.explore.world import Simulator, simulator


class Failure(NamedTuple):
    seed: int
    promise: str
    text: str


@dataclass
class Findings:
    schedules: int = 0
    failures: list[Failure] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    """Those that struck, by kind."""
    events: Counter[str] = field(default_factory=Counter)
    """Of the runs' logs, by name. They show what the faults have led to."""
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    is_interrupted: bool = False

    def add(self, other: Findings) -> None:
        self.schedules += other.schedules
        self.failures += other.failures
        self.faults += other.faults
        self.events += other.events
        self.virtual_s += other.virtual_s
        self.cpu_s += other.cpu_s


_BATCH = 20
"""Seeds that a process takes at once."""


def search(first_seed: int, *, schedules: int | None, seconds: float | None, jobs: int, failures: int) -> Findings:
    """Play the seeds from ``first_seed`` on without a gap, until so many schedules, seconds or failures, or SIGINT."""
    stop = first_seed + (1 << 62 if schedules is None else schedules)
    batches = (range(seed, min(seed + _BATCH, stop)) for seed in range(first_seed, stop, _BATCH))
    deadline, findings = None if seconds is None else time.monotonic() + seconds, Findings()

    def goes_on() -> bool:
        has_time = deadline is None or time.monotonic() < deadline
        return has_time and len(findings.failures) < failures and not findings.is_interrupted

    # A KeyboardInterrupt would hit one of the simulated threads, as a fault that no seed replays.
    handler = signal.signal(signal.SIGINT, lambda *_: setattr(findings, "is_interrupted", True))
    try:
        _play_batches(batches, findings, jobs, goes_on)
    finally:
        signal.signal(signal.SIGINT, handler)
    return findings


def _play_batches(batches: Iterator[range], findings: Findings, jobs: int, goes_on: Callable[[], bool]) -> None:
    if jobs == 1:
        with simulator() as playing:
            while goes_on() and (batch := next(batches, None)) is not None:
                findings.add(play_all(playing, batch))
        return
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        # Each process has a batch in hand, and one waiting.
        pending = [pool.apply_async(_play_batch, (batch,)) for batch in itertools.islice(batches, 2 * jobs)]
        while pending:
            findings.add(pending.pop(0).get())
            if goes_on() and (batch := next(batches, None)) is not None:
                pending.append(pool.apply_async(_play_batch, (batch,)))


def play_all(playing: Simulator, seeds: Iterable[int]) -> Findings:
    findings, began = Findings(), time.process_time()
    for seed in seeds:
        outcome = playing.play(draw(seed))
        findings.schedules += 1
        findings.failures += [Failure(seed, *violation) for violation in outcome.violations]
        findings.faults.update(fault.kind.value for fault in outcome.struck)
        findings.events.update(event["event"] for event in outcome.events)
        findings.virtual_s += outcome.seconds
    findings.cpu_s = time.process_time() - began
    return findings


def _play_batch(seeds: range) -> Findings:
    with simulator() as playing:
        return play_all(playing, seeds)
