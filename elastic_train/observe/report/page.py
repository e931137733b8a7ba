"""The report as one HTML file: everything that it shows is in it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from importlib.resources import files

from jinja2 import Environment, StrictUndefined

from elastic_train import __version__
from elastic_train.metrics import Recovery
from elastic_train.observe import words
from elastic_train.observe.report import rows
from elastic_train.observe.report.canvas import Picture
from elastic_train.observe.report.ink import INKS
from elastic_train.observe.report.pictures import slowest
from elastic_train.observe.report.run import Run
from elastic_train.timeline import BUCKETS

# More than this is a defect of the log or of its reader, not of a float.
_ROUNDING_S = 1e-3


def render(runs: Sequence[Run], pictures: Mapping[str, Picture], made_at: float) -> str:
    """The page about the first of the runs, beside the others; `made_at` in unix seconds."""
    run = runs[0]
    environment = Environment(autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)
    template = environment.from_string(files(__package__).joinpath("page.html").read_text(encoding="utf-8"))
    fold = run.history.fold
    shown = slowest(fold.recoveries)
    return template.render(
        run=run,
        runs=runs,
        title=fold.name or run.folder.name,
        light={name: colours[0] for name, colours in INKS.items()},
        dark={name: colours[1] for name, colours in INKS.items()},
        # The template takes them as they are: the canvas has escaped every text.
        pictures={name: re.sub(r">\s+<", "><", picture.svg) for name, picture in pictures.items()},
        tiles=rows.tiles(runs),
        setup=rows.setup(run),
        min_step_s=run.settings.get("debug", {}).get("min_step_s", 0),
        published=rows.published(runs),
        phases=rows.recovery(run.figures),
        differences=rows.differences(runs),
        buckets=BUCKETS,
        spent={slot: fold.buckets(slot, run.now) for slot in fold.replicas},
        adds_up=run.figures.unaccounted_s < _ROUNDING_S,
        waits=[*words.waits(fold, run.now), *words.waited(fold)],
        failures=[_failure(recovery, run) for recovery in shown],
        failed=len(fold.recoveries),
        seconds=words.seconds,
        made=datetime.fromtimestamp(made_at, UTC).strftime("%Y-%m-%d %H:%M UTC"),
        version=__version__,
    )


def _failure(recovery: Recovery, run: Run) -> dict[str, str]:
    back = recovery.recovered_s
    return {
        "at": words.seconds(recovery.t_origin - run.start),
        "what": words.failure_message(recovery),
        "fault": recovery.fault,
        "state": "" if recovery.t_healed is None else words.origin(recovery.source, recovery.donors),
        "back": "not back" if back is None else words.seconds(back),
    }
