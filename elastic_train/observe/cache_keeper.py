"""Keeps the saved states of a live run close to the end of its log, so that they are there however the run ends.

A short-lived process does the work. So the controller spends no memory on it, and never waits for the disk.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from pathlib import Path

from elastic_train.events import Record
from elastic_train.helper_process import Helper, Parent
from elastic_train.observe.history import RunHistory
from elastic_train.observe.live import LiveView
from elastic_train.run_state.run_log import load_state_before_tail
from elastic_train.run_state.state import RunState

logger = logging.getLogger(__name__)

RECORDS = 10_000
"""Records between two renewals: some megabytes, and about an hour of 32 replicas."""
_NICE = 10


class CacheKeepingView(LiveView):
    """The console of a run, which also has its saved states renewed."""

    def __init__(self, *, verbose: bool = False) -> None:
        super().__init__(verbose=verbose)
        self._unsaved = 0
        self._renewal: threading.Thread | None = None

    def on_event(self, event: Record) -> None:
        super().on_event(event)
        self._call_guarded(self._count)

    def on_metrics(self, record: Record) -> None:
        super().on_metrics(record)
        self._call_guarded(self._count)

    def _count(self) -> None:
        self._unsaved += 1
        if self._unsaved >= RECORDS and not (self._renewal is not None and self._renewal.is_alive()):
            self._unsaved = 0
            # Even the start of a process may wait for a disk.
            self._renewal = threading.Thread(
                target=_renew_in_subprocess, args=(self.run_state.run_dir,), name="cache", daemon=True
            )
            self._renewal.start()


def _renew_in_subprocess(run_dir: str) -> None:
    try:
        with Helper(f"{__name__}:renew_in_helper", "saves it", raises=OSError, expected=(OSError,)) as helper:
            helper.call(Path(run_dir))
    except OSError as error:
        logger.warning("the saved state of the log is not renewed: %s", error)


def renew(run_dir: Path) -> None:
    """Bring the saved states of a run folder up to the tail of its log."""
    load_state_before_tail(run_dir, RunState)
    load_state_before_tail(run_dir, RunHistory)


def renew_in_helper(parent: Parent, run_dir: Path) -> None:
    os.nice(_NICE)
    # An exception removes a file that is half written.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    renew(run_dir)
