"""Run a command, wait for what it does, and find the processes that it leaves."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

import psutil

from elastic_train.tools.doctor.device_check.process_tree import ProcessTree

_POLL_S = 0.05
_LEAVE_S = 10.0


class MarkedProcess(ProcessTree):
    """A command that runs; leaving the context ends whatever is left of it."""

    def __init__(self, command: Sequence[str], console: Path, environment: Mapping[str, str] | None = None) -> None:
        """
        Args:
            console: file that takes what it prints.
            environment: variables that it gets besides those of this process.
        """
        super().__init__(command, console, {**os.environ, **(environment or {})})

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end()

    def wait(self, timeout_s: float) -> int:
        """The exit code, once it has ended.

        Raises:
            TimeoutError: it has not ended in time; the message shows the end of its console.
        """
        self.wait_until(lambda: self.process.poll() is not None, timeout_s)
        return self.process.wait()

    def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Poll until the condition is true.

        Raises:
            TimeoutError: it has not become true in time.
        """
        deadline = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"not within {timeout_s} s:\n{self.tail()}")
            time.sleep(_POLL_S)

    def tail(self, lines: int = 25) -> str:
        """Return the last lines of the console output."""
        return "\n".join(self.console.read_text(errors="replace").splitlines()[-lines:])

    def end(self) -> list[psutil.Process]:
        """End it and everything that it left, by pid.

        Returns:
            Processes that were still there although it had ended by itself: leaks.
        """
        leaks: list[psutil.Process] = []
        if self.process.poll() is not None:
            # Its children may take a moment to exit.
            _, leaks = psutil.wait_procs(self.processes(), timeout=_LEAVE_S)
        self.kill()
        return leaks
