"""Selects events from the log of a run, and checks that log."""

from collections.abc import Iterable
from pathlib import Path

from elastic_train.events import Record, read_all
from elastic_train.observe.invariants import violations
from scripts.testbed.launched_run import LaunchedRun

EventLog = LaunchedRun | Path | Iterable[Record]
"""A run, its folder, or its events."""


def named(log: EventLog, /, *names: str, **fields: object) -> list[Record]:
    """Return the events so far that have one of these names, and these values in their fields."""
    return [
        event
        for event in _events(log)
        if event["event"] in names and all(event.get(key) == value for key, value in fields.items())
    ]


def newest_commit(log: EventLog) -> int:
    """Return the highest outer step that was committed so far."""
    return max(event["outer_step"] for event in named(log, "sync_committed"))


def check_invariants(log: EventLog) -> None:
    broken = {name: messages for name, messages in violations(_events(log)).items() if messages}
    assert not broken, broken


def _events(log: EventLog) -> list[Record]:
    if isinstance(log, LaunchedRun):
        return log.events()
    return read_all(log / "events.jsonl") if isinstance(log, Path) else list(log)
