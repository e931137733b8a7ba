"""A training across the lives of its controller: each one that is killed is resumed at once, in a new run folder."""

from __future__ import annotations

import contextlib
import time
from bisect import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

import psutil

from elastic_train.events import OnceFilter, Record, read_all, read_records, records_after
from elastic_train.observe.invariants import last_commit_is_kept, last_commit_is_stored, violations
from elastic_train.orchestrator.resume_candidates import history
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo, CorruptCheckpoint
from elastic_train.replica.checkpoint.storage import check
from scripts.faults.run_storage import RunStorage
from scripts.testbed.launched_run import LaunchedRun

_ORPHANS_S = 70.0
"""From a kill until its processes count as left behind. An orphan that hangs is killed after a minute."""


@dataclass(kw_only=True)
class Life:
    """One controller and its run."""

    run: LaunchedRun
    folder: Path
    """The run's folder as long as the storage is open, readable during a stall."""
    killed_t: float | None = None
    events: list[Record] = field(default_factory=list)
    """As of the last ``read``, like the following."""
    trains: bool = False
    has_committed: bool = False
    _offset: int = 0
    _metrics_offset: int = 0
    _step: int = 0

    def read(self) -> None:
        """Take in the new events."""
        for event, offset in records_after(self.folder / "events.jsonl", self._offset):
            self._offset = offset
            if event is not None:
                self.events.append(event)
                self.trains |= event["event"] == "first_step"
                self.has_committed |= event["event"] == "sync_committed"
                self._step = max(self._step, event.get("inner_step", 0))

    def step(self) -> int:
        """Return the highest inner step that is logged. The metrics have those between two commits."""
        records, self._metrics_offset = read_records(self.folder / "metrics.jsonl", self._metrics_offset)
        self._step = max([self._step, *(record["step"] for record in records)])
        return self._step


class Lives:
    """The runs ``name``, ``name-2``, and so on. Leaving the context ends whatever is left of them."""

    def __init__(self, config: str, storage: RunStorage, name: str, flags: Sequence[str]) -> None:
        self.all: list[Life] = []
        self._config = config
        self._storage = storage
        self._name = name
        self._leaks: list[str] = []
        self._ended = 0
        """Of so many lives no process is left."""
        self._launch(name, flags)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._storage.end_stall()
        finally:
            self._end_before(len(self.all))

    @property
    def present(self) -> Life:
        return self.all[-1]

    @property
    def kills(self) -> list[float]:
        """When the controllers were killed, in unix seconds."""
        return [life.killed_t for life in self.all if life.killed_t is not None]

    def poll(self) -> bool:
        """Read on in the log, and return whether the present controller lives. Call it often."""
        self.present.read()
        # By now the orphans have written, and only a stall may keep their relays.
        if self.present.trains and not self._storage.is_stalled:
            self._end_before(sum(time.time() > t + _ORPHANS_S for t in self.kills))
        return self.present.run.process.poll() is None

    def why_not_kill(self) -> str | None:
        """Return why no run could resume the present one; None if one could."""
        if not self.present.trains:
            return "the run has not begun to train"
        return None if any(life.has_committed for life in self.all) else "nothing is committed yet"

    def kill_and_resume(self, flags: Sequence[str]) -> None:
        """Kill the controller. The next one starts without a pause, while the orphans still write."""
        killed = self.present
        killed.killed_t = time.time()
        killed.run.process.kill()
        killed.run.process.wait()
        self._launch(f"{self._name}-{len(self.all) + 1}", [*flags, "--resume", str(killed.run.run_dir)])

    def end(self) -> list[str]:
        """End all processes. Return those that have outlived their run."""
        self._storage.end_stall()
        for life, killed_t in zip(self.all, self.kills, strict=False):
            psutil.wait_procs(life.run.processes(), timeout=max(0.0, killed_t + _ORPHANS_S - time.time()))
        self._end_before(len(self.all))
        return self._leaks

    def logs(self) -> list[list[Record]]:
        """Return the whole log of each life, after ``end``."""
        return [complete_log(life.run.run_dir, was_killed=life.killed_t is not None) for life in self.all]

    def _launch(self, name: str, flags: Sequence[str]) -> None:
        storage = self._storage
        run = LaunchedRun(self._config, storage.path / name, flags, console=storage.folder / f"{name}.console")
        self.all.append(Life(run=run, folder=storage.behind / name))

    def _end_before(self, number: int) -> None:
        while self._ended < number:
            run = self.all[self._ended].run
            self._leaks += [
                f"process {process.pid} ({process.info['name']}) of {run.run_dir.name}" for process in run.end()
            ]
            self._ended += 1


def complete_log(run_dir: Path, *, was_killed: bool) -> list[Record]:
    """Return a run's events, with those that its controller did not live to merge."""
    events = read_all(run_dir / "events.jsonl")
    if not was_killed:
        return events
    merged, late = set(map(_identity, events)), list[Record]()
    restores = [event["t"] for event in events if event["event"] == "run_restored"]
    once_filters = [OnceFilter() for _ in range(len(restores) + 1)]

    def admit(event: Record) -> Record | None:
        return once_filters[bisect(restores, event["t"])].admit(event)

    for path in run_dir.glob("segments/**/*.events.jsonl"):
        segment = read_all(path)
        last = max((index for index, event in enumerate(segment) if _identity(event) in merged), default=-1)
        # Only the segments still have the topics of the reports that were merged.
        for event in segment[: last + 1]:
            admit(event)
        late += segment[last + 1 :]
    return [*events, *filter(None, map(admit, sorted(late, key=lambda event: event["t"])))]


def broken_invariants(logs: Sequence[Sequence[Record]]) -> dict[str, list[str]]:
    """Return ``violations`` for a run and those that resumed it."""
    broken: dict[str, list[str]] = {}
    for number, log in enumerate(logs, 1):
        for name, texts in violations(log).items():
            broken.setdefault(name, []).extend(text if number == 1 else f"life {number}: {text}" for text in texts)
    return broken | {"last_commit": list(last_commit_is_kept([event for log in logs for event in log]))}


def missing_from_storage(
    logs: Sequence[Sequence[Record]], run_dirs: Sequence[Path], checkpoint_folder: str
) -> list[str]:
    """Verify the newest checkpoint that the runs have left. Say so if it is not their last commit."""
    events = [event for log in logs for event in log]
    # The weights alone are enough only after the last step.
    has_finished = any(event["event"] == "run_finished" and event["status"] == "succeeded" for event in events)

    def stored() -> Iterator[CheckpointInfo]:
        for run_dir in reversed(run_dirs):
            for _, path in history(run_dir, checkpoint_folder):
                with contextlib.suppress(CorruptCheckpoint):
                    if (info := check(path).info).full or has_finished:
                        yield info

    newest = next(stored(), None)
    anchors = {event["outer_step"]: event.get("anchor_hash") for event in events if event["event"] == "sync_committed"}
    if newest is not None and (anchor := anchors.get(newest.outer_step)) not in (None, newest.state_hash):
        return [f"the checkpoint of outer step {newest.outer_step} has anchor {newest.state_hash}, its commit {anchor}"]
    return list(last_commit_is_stored(events, 0 if newest is None else newest.outer_step))


def full_restarts(logs: Sequence[Sequence[Record]]) -> Iterator[tuple[int, int]]:
    """Yield the last commit and the checkpoint's outer step of each restore, and of each resume that went back."""
    last = 0
    for number, log in enumerate(logs):
        is_resume = number > 0
        for event in log:
            if event["event"] == "sync_committed":
                last = max(last, event["outer_step"])
            elif event["event"] == "run_restored":
                if not is_resume or event["outer_step"] < last:
                    yield max(last, event["outer_step"]), event["outer_step"]
                last, is_resume = event["outer_step"], False


def resume_phases(killed_t: float, log: Sequence[Record]) -> dict[str, float]:
    """Return the seconds from a kill to the milestones that the next run has reached, named as those of a recovery."""
    milestones = {"procs_started": "processes up", "replica_ready": "trainers built", "first_step": "first step"}
    phases: dict[str, float] = {}
    for event in log:
        if event["event"] in milestones:
            phases.setdefault(milestones[event["event"]], round(event["t"] - killed_t, 3))
    return phases


def _identity(event: Record) -> tuple[object, ...]:
    return event["t"], event["event"], event.get("replica"), event.get("rank")
