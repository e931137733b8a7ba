"""`elastic-train report`: reads run folders and writes the page and its pictures."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from elastic_train.clock import Clock, SystemClock
from elastic_train.config import EnvironmentProblem
from elastic_train.events import plain
from elastic_train.observe.report import page, pictures
from elastic_train.observe.report.run import Run, told_apart
from elastic_train.whole_file import write_atomically

FOLDER = "report"


@dataclass(frozen=True, kw_only=True)
class Written:
    """What a report consists of."""

    page: Path
    pictures: Sequence[Path]
    runs: Sequence[Run]


def report(run_dirs: Sequence[Path], as_json: bool = False, *, clock: Clock | None = None) -> None:
    """Writes the report of the first run beside the others, and says where it is. Raises EnvironmentProblem."""
    written = write(run_dirs, clock or SystemClock())
    click.echo(json.dumps(as_dict(written)) if as_json else f"report: {written.page}")


def write(run_dirs: Sequence[Path], clock: Clock) -> Written:
    """Writes `report/` in the folder of the first run. Raises EnvironmentProblem."""
    runs = told_apart([Run.read(path, clock) for path in run_dirs])
    drawn = {
        "loss": pictures.losses(runs),
        "participants": pictures.participants(runs[0]),
        "replicas": pictures.lanes(runs[0]),
        "time": pictures.shares(runs),
    }
    if runs[0].history.fold.recoveries:
        drawn["recoveries"] = pictures.recoveries(runs[0])
    folder = runs[0].folder / FOLDER
    try:
        folder.mkdir(exist_ok=True)
        for name, picture in drawn.items():
            write_atomically(folder / f"{name}.png", picture.png)
        write_atomically(folder / "index.html", page.render(runs, drawn, clock.now()).encode())
    except OSError as error:
        raise EnvironmentProblem(f"{folder}: the report cannot be written: {error.strerror}") from error
    return Written(page=folder / "index.html", pictures=[folder / f"{name}.png" for name in drawn], runs=runs)


def as_dict(written: Written) -> dict[str, Any]:
    """The report's files and figures as plain values."""
    told: dict[str, Any] = plain(
        {
            "page": str(written.page),
            "pictures": [str(path) for path in written.pictures],
            "runs": [
                {"folder": str(run.folder), "name": run.name, "is_reference": run.ink == "reference"}
                | dataclasses.asdict(run.figures)
                for run in written.runs
            ],
        }
    )
    return told
