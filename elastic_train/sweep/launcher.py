"""Runs commands, so many at a time, and ends them in order when a person has had enough.

Each has a process group of its own: Ctrl-C on the terminal reaches the sweep alone, which passes it on. So the second
and the third one mean to a run what they mean to one that was started by hand.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_PR_SET_PDEATHSIG = 1
# Exit codes of a run.
WRONG = 2
"""It could not begin: what is wrong is most likely wrong for the others too."""
INTERRUPTED = 130


@dataclass(frozen=True, kw_only=True)
class Launch:
    """A command to run."""

    name: str
    command: tuple[str, ...]
    console: Path
    """File that takes what it prints."""

    def last_line(self) -> str:
        """Where a command says why it failed."""
        lines = self.console.read_text(errors="replace").strip().splitlines()
        return lines[-1] if lines else ""


class Listener(Protocol):
    """Who is told how it goes."""

    def began(self, launch: Launch) -> None: ...

    def ended(self, launch: Launch, code: int) -> None:
        """
        Args:
            code: its exit code; negative for a signal that killed it.
        """

    def interrupted(self, living: int) -> None:
        """So many commands were told to end."""


class Launcher:
    """Who runs them. One that has been interrupted, or has met a command that could not begin, starts no more."""

    def __init__(self, places: Sequence[Mapping[str, str]], audience: Listener) -> None:
        """
        Args:
            places: one for each command that runs at the same time, with the variables that it gets there besides those
                of this process.
        """
        self.interrupted = False
        self._places = places
        self._audience = audience
        self._starts = True
        self._living: set[asyncio.subprocess.Process] = set()
        self._prctl = ctypes.CDLL(None).prctl

    async def run(self, launches: Sequence[Launch]) -> dict[str, int]:
        """Run them in their order; gives the exit codes of those that were started. No process is left afterwards."""
        loop = asyncio.get_running_loop()
        for number in _SIGNALS:
            loop.add_signal_handler(number, self.interrupt)
        waiting = list(reversed(launches))
        codes: dict[str, int] = {}

        async def work(place: Mapping[str, str]) -> None:
            while waiting and self._starts:
                launch = waiting.pop()
                codes[launch.name] = await self._run(launch, place)

        try:
            await asyncio.gather(*(work(place) for place in self._places))
        finally:
            for number in _SIGNALS:
                loop.remove_signal_handler(number)
        return codes

    def interrupt(self) -> None:
        """Start no more, and tell those that run to end."""
        self.interrupted = True
        self._starts = False
        for process in self._living:
            _tell_to_end(process)
        self._audience.interrupted(len(self._living))

    async def _run(self, launch: Launch, place: Mapping[str, str]) -> int:
        with launch.console.open("wb") as console:
            process = await asyncio.create_subprocess_exec(
                *launch.command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=console,
                stderr=asyncio.subprocess.STDOUT,
                env=os.environ | place,
                process_group=0,
                preexec_fn=self._end_with_parent,
            )
        self._living.add(process)
        self._audience.began(launch)
        if self.interrupted:
            # It came while the process was made.
            _tell_to_end(process)
        code = await process.wait()
        self._living.discard(process)
        if code == WRONG:
            self._starts = False
        self._audience.ended(launch, code)
        return code

    def _end_with_parent(self) -> None:
        """If the sweep is killed, its runs end in order by themselves."""
        self._prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)


def _tell_to_end(process: asyncio.subprocess.Process) -> None:
    # It may have ended a moment ago.
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signal.SIGINT)
