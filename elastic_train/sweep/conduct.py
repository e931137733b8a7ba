"""A sweep from its grid to a result for each point: runs what is missing, and leaves alone what is there."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console

from elastic_train.config import EnvironmentProblem
from elastic_train.sweep.folder import SweepFolder
from elastic_train.sweep.grid import Grid, Point
from elastic_train.sweep.launcher import INTERRUPTED, WRONG, Launch, Launcher
from elastic_train.sweep.progress import SweepProgress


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
        places: as for :class:`~elastic_train.sweep.launcher.Launcher`.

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
