"""The context of a run on this machine, for tests of what the controller does with it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from elastic_train.clock import SystemClock
from elastic_train.config import RunConfig
from elastic_train.events import EventLog
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.run_folder import RunFolder
from elastic_train.orchestrator.scheduler.local import LocalScheduler
from elastic_train.storage.line_file import LineFile


def context_in(folder: Path, **given: Any) -> RunContext:
    """That of a run of two replicas in this folder, but for what is given."""
    clock = given.pop("clock", None) or SystemClock()
    usual: dict[str, Any] = {
        "config": RunConfig(),
        "folder": RunFolder(folder),
        "log": EventLog(folder / "events.jsonl", clock),
        "metrics": LineFile(folder / "metrics.jsonl"),
        "scheduler": LocalScheduler(),
        "run_attempt": RunAttempt(barrier=StartBarrier(2)),
        "on_metrics": [],
    }
    return RunContext(clock=clock, **(usual | given))
