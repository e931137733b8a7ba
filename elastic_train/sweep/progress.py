"""What a person sees while the points run: a bar for each that lives on a terminal, a line for each end anywhere."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn
from rich.text import Text

from elastic_train.metrics import RunState
from elastic_train.observe.run_log import RunLog

_LOOKS_EVERY_S = 1.0


class _Followed:
    """A living run, as its log tells."""

    def __init__(self, run_dir: Path, task: TaskID) -> None:
        self.task = task
        self.fold = RunState()
        self.log = RunLog(run_dir, on_event=self.fold.apply, on_metrics=self.fold.apply_metrics)


class SweepProgress:
    """Shows the runs of a sweep."""

    def __init__(self, total: int, done: int, console: Console) -> None:
        """
        Args:
            total: points of the sweep.
            done: how many of them have run before.
        """
        self._console = console
        self._bars = Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            TextColumn("{task.completed:.0f}/{task.total:.0f} {task.fields[unit]}"),
            TimeElapsedColumn(),
            console=console,
            disable=not console.is_interactive,
        )
        self._points = self._bars.add_task("sweep", total=total, completed=done, unit="points")
        self._runs: dict[str, _Followed] = {}

    @contextmanager
    def shown(self) -> Iterator[None]:
        """On the screen from here on; within a running loop."""
        following = asyncio.get_running_loop().create_task(self._follow())
        try:
            with self._bars:
                yield
        finally:
            following.cancel()

    def began(self, name: str, run_dir: Path, steps: int) -> None:
        self.say(f"{name}: {run_dir}")
        self._runs[name] = _Followed(run_dir, self._bars.add_task(name, total=steps, unit="steps"))

    def ended(self, name: str, problem: str) -> None:
        """
        Args:
            problem: why it does not count; empty if it does.
        """
        self._bars.remove_task(self._runs.pop(name).task)
        if not problem:
            self._bars.advance(self._points)
        self.say(f"{name}: {problem or 'done'}")

    def say(self, text: str) -> None:
        self._console.print(Text(text), soft_wrap=True)

    async def _follow(self) -> None:
        while self._console.is_interactive:
            for run in self._runs.values():
                run.log.read()
                self._bars.update(run.task, completed=run.fold.inner_step)
            await asyncio.sleep(_LOOKS_EVERY_S)
