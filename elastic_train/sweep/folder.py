"""Where a sweep keeps its runs, so that it can go on where it was broken off.

sweep.json                      which sweep this is
<point>/<point>.toml            the whole config of a point
<point>/run-<n>/                its n-th run, a run folder like any other
<point>/run-<n>.log             what that run printed
sweep.png, recommended.toml     what it found
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from filelock import FileLock, Timeout

from elastic_train.config import EnvironmentProblem, to_toml
from elastic_train.events import read_all
from elastic_train.sweep.grid import Grid, Point
from elastic_train.whole_file import write_atomically


class SweepFolder:
    """The folder of one grid."""

    def __init__(self, path: Path, grid: Grid) -> None:
        """
        Raises:
            EnvironmentProblem: the folder belongs to another grid, or cannot be written.
        """
        self.path = path
        self._described = path / "sweep.json"
        try:
            path.mkdir(parents=True, exist_ok=True)
            if self._described.exists():
                self._check(grid)
            elif any(path.iterdir()):
                raise EnvironmentProblem(f"{path} is not empty and holds no sweep: choose another --out")
            else:
                self._describe(grid)
            for point in grid.points:
                self._of(point).mkdir(exist_ok=True)
                self.config(point).write_text(to_toml(point.config))
        except OSError as error:
            raise EnvironmentProblem(f"cannot write the sweep's folder {path}: {error.strerror}") from error

    @contextmanager
    def held(self) -> Iterator[None]:
        """Keep other sweeps out.

        Raises:
            EnvironmentProblem: another one is at work here.
        """
        try:
            with FileLock(self.path / "sweep.lock", timeout=0):
                yield
        except Timeout:
            raise EnvironmentProblem(f"another elastic-train sweep is at work in {self.path}") from None

    def config(self, point: Point) -> Path:
        """The config file that its runs are started with."""
        return self._of(point) / f"{point.name}.toml"

    def succeeded(self, point: Point) -> Path | None:
        """Its run that trained to the end, if there is one."""
        return next((run for run in self._runs(point) if _has_succeeded(run)), None)

    def next_run(self, point: Point) -> Path:
        """A folder for its next run, which is not there yet. What an earlier one left stays where it is."""
        return self._of(point) / f"run-{len(self._runs(point)) + 1}"

    def _of(self, point: Point) -> Path:
        return self.path / point.name

    def _runs(self, point: Point) -> list[Path]:
        return sorted(path for path in self._of(point).glob("run-*") if path.is_dir())

    def _check(self, grid: Grid) -> None:
        try:
            found = json.loads(self._described.read_text())["digest"]
        except (ValueError, KeyError, TypeError):
            found = None
        if found != grid.digest:
            raise EnvironmentProblem(
                f"{self.path} holds another sweep (see {self._described.name}): repeat that one as it was, or choose "
                "another --out"
            )

    def _describe(self, grid: Grid) -> None:
        described = {
            "name": grid.name,
            "digest": grid.digest,
            "points": {point.name: dict(point.values) for point in grid.points},
        }
        write_atomically(self._described, f"{json.dumps(described, indent=2)}\n".encode())


def _has_succeeded(run_dir: Path) -> bool:
    ends = [event for event in read_all(run_dir / "events.jsonl") if event.get("event") == "run_finished"]
    return bool(ends) and ends[-1]["status"] == "succeeded"
