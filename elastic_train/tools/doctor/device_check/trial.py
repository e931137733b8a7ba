"""What one check works with: its folder, its processes and its time limit."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from elastic_train.clock import Clock
from elastic_train.system_calls import end_with
from elastic_train.tools.doctor.device_check.process_tree import ProcessTree

Figures = dict[str, Any]

_POLL_S = 0.05


class CheckFailed(Exception):
    """A check got a wrong result, or none."""


class CheckTimedOut(CheckFailed):
    """A check's time was up, and nothing had failed by then."""


class CheckSkipped(Exception):
    """This machine or this torch lacks what a check tries, and the config does not need it."""


@dataclass(kw_only=True)
class DeviceTrial:
    """One check while it runs."""

    folder: Path
    environment: Mapping[str, str]
    timeout_s: float
    clock: Clock
    figures: Figures = field(default_factory=dict)
    """What it has found so far. The report has them even if it fails."""
    logs: list[Path] = field(default_factory=list)
    """The files whose ends explain a failure."""

    def __post_init__(self) -> None:
        self._began = self.clock.monotonic()

    @property
    def seconds(self) -> float:
        """Since it began."""
        return self.clock.monotonic() - self._began

    @contextmanager
    def start_module(
        self, name: str, *words: object, variables: Mapping[str, str] | None = None
    ) -> Iterator[ProcessTree]:
        """Run a module of Python with arguments. Kill what is left of it after the block."""
        command = [sys.executable, "-P", "-m", *map(str, words)]
        # If this process is killed, a run would otherwise keep the accelerators for days.
        end_with_parent = partial(end_with, os.getpid(), signal.SIGTERM)
        environment = {**self.environment, **(variables or {})}
        tree = ProcessTree(command, self.folder / f"{name}.log", environment, end_with_parent)
        try:
            yield tree
        finally:
            tree.kill()

    def wait_until(self, has_happened: Callable[[], object]) -> bool:
        """Poll until something has happened. Return False if the check's time is up first."""
        pause = threading.Event()
        while not has_happened():
            if self.seconds > self.timeout_s:
                return False
            pause.wait(_POLL_S)
        return True


def exit_text(code: int) -> str:
    """Describe how a process ended."""
    return f"exit code {code}" if code >= 0 else f"signal {-code} ({signal.strsignal(-code)})"
