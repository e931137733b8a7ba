"""A sweep from its grid to a result for each point: runs what is missing, and leaves alone what is there.

Runs commands, so many at a time, and ends them in order when a person has had enough.

Each has a process group of its own: Ctrl-C on the terminal reaches the sweep alone, which passes it on. So the second
and the third one mean to a run what they mean to one that was started by hand.

What a person sees while the points run: a bar for each that lives on a terminal, a line for each end anywhere.

How many runs this machine can carry at a time, and which accelerators each of them gets.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeElapsedColumn
from rich.text import Text

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.observe.run_log import RunLog
from elastic_train.orchestrator.visible_devices import Accelerators
from elastic_train.run_state import RunState
from elastic_train.tools.planning.memory import memory_of
from elastic_train.tools.sweep.grid import Grid, Point
from elastic_train.tools.sweep.results import SweepFolder

_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_PR_SET_PDEATHSIG = 1
# Exit codes of a run.
WRONG = 2
"""It could not begin: what is wrong is most likely wrong for the others too."""
INTERRUPTED = 130

_LOOKS_EVERY_S = 1.0

_HERE = ("local", "process")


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


class _Followed:
    """A living run, as its log tells."""

    def __init__(self, run_dir: Path, task: TaskID) -> None:
        self.task = task
        self.run_state = RunState()
        self.log = RunLog(run_dir, on_event=self.run_state.apply, on_metrics=self.run_state.apply_metrics)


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
                self._bars.update(run.task, completed=run.run_state.inner_step)
            await asyncio.sleep(_LOOKS_EVERY_S)


@dataclass(frozen=True, kw_only=True)
class SweepResult:
    """How far a sweep has come."""

    runs: Mapping[str, Path]
    """The run that succeeded, by the name of its point."""
    interrupted: bool


def command(config: Path, run_dir: Path) -> tuple[str, ...]:
    """What runs one point, as a person would run it."""
    return (sys.executable, "-P", "-m", "elastic_train", "run", str(config), "--run_dir", str(run_dir))


def conduct(grid: Grid, folder: SweepFolder, places: Sequence[Mapping[str, str]], console: Console) -> SweepResult:
    """Run all points that have not succeeded yet.

    Args:
        places: as for :class:`~elastic_train.tools.sweep.runner.Launcher`.

    Raises:
        EnvironmentProblem: another sweep is at work in the folder, or this machine cannot run the config.
    """
    with folder.held():
        missing = [point for point in grid.points if folder.succeeded(point) is None]
        interrupted = asyncio.run(_run(missing, len(grid.points), folder, places, console)) if missing else False
        runs = {point.name: run for point in grid.points if (run := folder.succeeded(point)) is not None}
    return SweepResult(runs=runs, interrupted=interrupted)


class _Told:
    """Tells of the runs on the screen, and keeps what was wrong with those that could not begin."""

    def __init__(self, progress: SweepProgress, steps: Mapping[str, int]) -> None:
        self.wrong: list[str] = []
        self._progress = progress
        self._steps = steps

    def began(self, launch: Launch) -> None:
        self._progress.began(launch.name, launch.console.with_suffix(""), self._steps[launch.name])

    def ended(self, launch: Launch, code: int) -> None:
        if code == WRONG:
            self.wrong.append(launch.last_line())
        self._progress.ended(launch.name, _problem(launch, code))

    def interrupted(self, living: int) -> None:
        self._progress.say(f"interrupted: {living} running, told to end in order; interrupt again to hurry")


def _problem(launch: Launch, code: int) -> str:
    if code == INTERRUPTED:
        return "interrupted"
    return f"failed with exit code {code} ({launch.console}): {launch.last_line()}" if code else ""


async def _run(
    missing: list[Point], total: int, folder: SweepFolder, places: Sequence[Mapping[str, str]], console: Console
) -> bool:
    launches = []
    for point in missing:
        run_dir = folder.next_run(point)
        launches.append(
            Launch(
                name=point.name,
                command=command(folder.config(point), run_dir),
                console=run_dir.with_suffix(".log"),
            )
        )
    progress = SweepProgress(total, total - len(missing), console)
    told = _Told(progress, {point.name: point.config.training.steps for point in missing})
    launcher = Launcher(places, told)
    with progress.shown():
        await launcher.run(launches)
    if told.wrong:
        raise EnvironmentProblem(told.wrong[0].removeprefix("elastic-train: "))
    return launcher.interrupted


def runs_that_fit(configs: Sequence[RunConfig], found: Accelerators, *, cores: int, memory: int) -> int:
    """How many of these runs have a core, memory and an accelerator for each rank, whichever of them they are.

    At least one, since whether that fits is for the run itself to say. Where hosts come from a scheduler, it is one.

    Args:
        memory: free bytes.
    """
    return max(1, min(_fit(config, found, cores, memory) for config in configs))


def places(configs: Sequence[RunConfig], found: Accelerators, jobs: int) -> list[dict[str, str]]:
    """The environment of each of so many runs at a time, in which they see accelerators of their own.

    Raises:
        EnvironmentProblem: there are not enough.
    """
    needed = max(_ranks(config) for config in configs)
    if jobs == 1 or configs[0].scheduler.kind not in _HERE:
        return [{} for _ in range(jobs)]
    if found.ids and jobs * needed > len(found.ids):
        raise EnvironmentProblem(
            f"--jobs {jobs} needs {jobs * needed} accelerators, {needed} for each run, and there are {len(found.ids)}"
        )
    return [found.share(job, needed) for job in range(jobs)]


def _fit(config: RunConfig, found: Accelerators, cores: int, memory: int) -> int:
    if config.scheduler.kind not in _HERE:
        return 1
    ranks, needs = _ranks(config), memory_of(config, accelerated=bool(found.ids))
    if found.ids:
        return min(len(found.ids) // ranks, cores // ranks, memory // (ranks * needs.on_host))
    return min(cores // ranks, memory // (ranks * (needs.on_host + needs.on_device)))


def _ranks(config: RunConfig) -> int:
    return config.orchestrator.replicas * config.orchestrator.procs_per_replica
