"""Runs a command, and finds and ends all its descendants by pid."""

from __future__ import annotations

import contextlib
import subprocess
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import psutil

_KILL_ROUNDS = 3
_GONE_S = 10.0
_MARK = "ELASTIC_TRAIN_LAUNCHED_RUN"
"""Every descendant inherits this variable, so orphans can be found too."""


class ProcessTree:
    """A command in a session of its own, which a terminal's Ctrl-C does not reach."""

    def __init__(
        self,
        command: Sequence[str],
        console: Path,
        environment: Mapping[str, str],
        prepare: Callable[[], object] | None = None,
    ) -> None:
        """
        Args:
            console: file that takes what it prints.
            environment: all its variables.
            prepare: runs in the new process before the command.
        """
        self._mark = uuid.uuid4().hex
        self.console = console
        console.parent.mkdir(parents=True, exist_ok=True)
        with console.open("wb") as output:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env={**environment, _MARK: self._mark},
                preexec_fn=prepare,  # noqa: PLW1509
            )

    def processes(self) -> list[psutil.Process]:
        """Return all its live processes, including orphans but not zombies."""
        return [process for process in psutil.process_iter(["name"]) if self._is_mine(process)]

    def kill(self) -> None:
        """Kill it and all that it started. A process that a driver holds may outlast the wait."""
        self.process.kill()
        # More than once: a process that dies may just have started another.
        for _ in range(_KILL_ROUNDS):
            left = self.processes()
            for process in left:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(_GONE_S)
            psutil.wait_procs(left, timeout=_GONE_S)

    def _is_mine(self, process: psutil.Process) -> bool:
        try:
            marked = process.environ().get(_MARK) == self._mark
            return marked and process.status() != psutil.STATUS_ZOMBIE
        except (psutil.Error, OSError):
            return False
