"""`elastic-train report`: format the figures of runs, and write a self-contained HTML page and its charts."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import Any, NamedTuple

import click
from jinja2 import Environment, StrictUndefined

from elastic_train.clock import Clock, SystemClock
from elastic_train.config import EnvironmentProblem
from elastic_train.config.keys import without_values
from elastic_train.observe import data_use, headline, messages, palette, vocabulary
from elastic_train.observe.report import pictures
from elastic_train.observe.report.figures import Figures, Spread
from elastic_train.observe.report.pictures import slowest
from elastic_train.observe.report.reported_run import Run, with_distinct_labels
from elastic_train.observe.report.style import Picture
from elastic_train.observe.terminal import printable
from elastic_train.observe.vocabulary import ACTIVITIES, PHASES, RATE, TPS
from elastic_train.release import full_version
from elastic_train.run_state.records import Recovery
from elastic_train.storage.atomic_file import write_atomically
from elastic_train.storage.line_file import to_json_value
from elastic_train.storage.private_folder import make_inner

# Sections that do not define the training: output paths, injected faults and monitoring.
_NO_TRAINING = ("job", "faults", "metrics", "checkpoint", "dashboard")
_DIFFERENCES_SHOWN = 20
_INCIDENTS_SHOWN = 10
_CHANGES_SHOWN = 10
_NONE = "-"

# A larger difference is a bug in the log or its reader, not a rounding error.
_ROUNDING_S = 1e-3

FOLDER = "report"


@dataclass(frozen=True, kw_only=True)
class Tile:
    """One of the few figures to read first."""

    value: str
    name: str
    beside: str
    """The reference run's value, if there is one and the comparison is meaningful."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """One line of a table with a column for each run."""

    name: str
    meaning: str
    values: Sequence[str]


def comparison_rows(runs: Sequence[Run]) -> list[Row]:
    """Return the rows of the table that compares the runs."""
    rows = [
        Row(name=name, meaning=meaning, values=[value(run.figures) for run in runs])
        for name, meaning, value in _COMPARISON_ROWS
    ]
    return [row for row in rows if any(value != _NONE for value in row.values)]


def tiles(runs: Sequence[Run]) -> list[Tile]:
    """Return the headline figures of the first run."""
    figures, run_state = runs[0].figures, runs[0].history.run_state
    replicas = "up to " * run_state.is_resized + messages.replica_count(len(run_state.replicas))
    reference = next((run.figures for run in runs[1:] if run.is_reference), None)

    def tile(name: str, value: Callable[[Figures], str], *, compared: bool = True) -> Tile:
        beside = f"{value(reference)} without failures" if compared and reference is not None else ""
        return Tile(value=value(figures), name=name, beside=beside)

    shown = [
        *(
            [tile(f"held-out loss{_since(figures.held_out)}", lambda f: _held_out(f, "loss"))]
            if figures.held_out
            else []
        ),
        tile("training loss, mean of the last interval", lambda f: _loss(f.loss)),
        tile(RATE, lambda f: _number(f.tokens_per_s, ",.0f")),
        *(
            tile(title, partial(_speed, name))
            for name, title in (("tps", TPS), ("mfu", "MFU"))
            if getattr(figures, name) is not None
        ),
        tile("efficiency since training began", lambda f: _number(f.shares.get("train"), ".1%")),
        tile(f"of {replicas} took part, on average", lambda f: _number(f.participants_mean, ".2f")),
    ]
    if figures.recovered.median_s is not None:
        back = tile(
            "until a restarted replica trained again, median", lambda f: _seconds(f.recovered.median_s), compared=False
        )
        shown.append(back)
    return shown


def _since(held_out: Mapping[str, Any]) -> str:
    when = f"at step {held_out['first_step']}" if held_out["first_step"] else "at the start"
    if held_out["first_step"] == held_out["step"]:
        return f" {when}"
    if not held_out["is_comparable"]:
        return ", on other data than before"
    direction = {"fell": "down from", "rose": "up from", "stayed": "the same as"}.get(held_out["trend"], "from")
    return f", {direction} {_loss(held_out['first_loss'])} {when}"


def _loss(loss: float | None) -> str:
    return _NONE if loss is None else headline.loss_figure(loss)


def _held_out(figures: Figures, name: str) -> str:
    return _loss((figures.held_out or {}).get(name))


def setup(run: Run) -> str:
    """Describe the replicas and the sync interval at the start, as far as the run folder has them."""
    run_state, settings = run.history.run_state, run.settings
    processes = f"{run_state.procs_per_replica} {'process' if run_state.procs_per_replica == 1 else 'processes'}"
    parts = [f"{messages.replica_count(run_state.first_replicas)} of {processes}"]
    if "diloco" in settings:
        diloco = settings["diloco"]
        averaging = f"a sync every {diloco.get('sync_every')} steps"
        if diloco.get("averaging") == "gradients":
            last = diloco.get("gradient_steps")
            averaging = "gradients averaged " + (f"up to step {last}, then {averaging}" if last else "at every step")
        parts.append(averaging)
    return "At first " * bool(run_state.changes.made) + ", ".join(parts)


def facts(run: Run) -> str:
    """Describe when and where the run trained, on how many tokens, and at which learning rate."""
    run_state = run.history.run_state
    parts = [f"Started {messages.date_and_time(run.start)}"]
    if hosts := tuple(dict.fromkeys(host for view in run_state.replicas.values() for host in view.hosts)):
        parts[0] += f" on {vocabulary.listed(hosts)}"
    if run_state.training_t is not None:
        parts.append(f"training began after {messages.seconds(run_state.training_t - run.start)}")
    parts += [messages.tokens_trained(run_state), data_use.epochs(run_state)]
    if "lr" in run.settings.get("optimizer", {}):
        at_first = " at first" * ("optimizer.lr" in run_state.changes.settings)
        parts.append(f"peak learning rate {run.settings['optimizer']['lr']}{at_first}")
    return "; ".join(filter(None, parts))


def differences(runs: Sequence[Run]) -> list[Row]:
    """Return the training settings in which the runs differ."""
    flat = [dict(_flat(run.settings)) for run in runs]
    keys = dict.fromkeys(key for settings in flat for key in settings)
    differing = [key for key in keys if any(settings.get(key) != flat[0].get(key) for settings in flat)]
    return [
        Row(name=key, meaning="", values=[str(settings.get(key, _NONE)) for settings in flat])
        for key in differing[:_DIFFERENCES_SHOWN]
    ]


def _flat(settings: Mapping[str, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in settings.items():
        if path or key not in _NO_TRAINING:
            if isinstance(value, dict):
                yield from _flat(value, f"{path}{key}.")
            elif isinstance(value, list) and value and all(isinstance(table, dict) for table in value):
                for number, table in enumerate(value):
                    yield from _flat(table, f"{path}{key}[{number}].")
            else:
                yield f"{path}{key}", without_values(f"{path}{key}", value)


def _seconds(value: float | None) -> str:
    return _NONE if value is None else messages.seconds(value)


def _spread(spread: Spread) -> str:
    if spread.median_s is None:
        return _NONE
    return f"{_seconds(spread.median_s)}, at worst {_seconds(spread.worst_s)}"


def _number(value: float | None, form: str) -> str:
    return _NONE if value is None else format(value, form)


def _speed(name: str, figures: Figures) -> str:
    return messages.speed({name: getattr(figures, name)}).get(name, _NONE)


class _ComparisonRow(NamedTuple):
    name: str
    meaning: str
    value_of: Callable[[Figures], str]


_COMPARISON_ROWS: Sequence[_ComparisonRow] = (
    _ComparisonRow("Held-out loss", "of the shared model, at its last evaluation", lambda f: _held_out(f, "loss")),
    _ComparisonRow(
        "First held-out loss",
        "over all resumes; step 0 is the starting weights",
        lambda f: f"{_held_out(f, 'first_loss')} at step {f.held_out['first_step']}" if f.held_out else _NONE,
    ),
    _ComparisonRow("Training loss", "mean over the last interval", lambda f: _loss(f.loss)),
    _ComparisonRow(
        "Efficiency",
        "share of all replicas' time that went into training steps, since training began",
        lambda f: _number(f.shares.get("train"), ".1%"),
    ),
    _ComparisonRow(
        "Efficiency with the start",
        "the same over the whole run",
        lambda f: _number(f.efficiency, ".1%"),
    ),
    _ComparisonRow(
        "Tokens trained",
        "the plan assumes that no replica is ever away",
        lambda f: messages.tokens(f.tokens_in_model, f.tokens_planned) if f.tokens_in_model else _NONE,
    ),
    _ComparisonRow(
        RATE.capitalize(),
        "trained into the model by all replicas, from the beginning of training to the last sync",
        lambda f: _number(f.tokens_per_s, ",.0f"),
    ),
    _ComparisonRow(TPS.capitalize(), "mean while its replica trained, with syncs and waits", partial(_speed, "tps")),
    _ComparisonRow("TFLOP/s per device (tflops)", "the model's operations for those tokens", partial(_speed, "tflops")),
    _ComparisonRow("MFU", "their share of the GPU's peak in bfloat16", partial(_speed, "mfu")),
    _ComparisonRow(
        "Syncs that succeeded",
        "a sync that fails is tried again",
        lambda f: (
            f"{f.syncs_committed} of {f.syncs_attempted}"
            + ("" if f.committed_share is None else f", {f.committed_share:.1%}")
        ),
    ),
    _ComparisonRow(
        "Replicas that took part",
        "mean and minimum since all had started",
        lambda f: (
            _NONE if f.participants_mean is None else f"{f.participants_mean:.2f}, at least {f.participants_least}"
        ),
    ),
    _ComparisonRow("Replicas in a sync", "mean over all syncs", lambda f: _number(f.sync_participants_mean, ".2f")),
    _ComparisonRow(
        "Bytes per token",
        "sent by all replicas in syncs, per token trained",
        lambda f: _number(f.bytes_per_token, ",.1f"),
    ),
    _ComparisonRow("Failures", "of replicas, whatever the cause", lambda f: str(f.failures - f.drains)),
    _ComparisonRow("Drains", "times that a replica was asked to leave, and did", lambda f: str(f.drains or _NONE)),
    _ComparisonRow(
        "Excluded updates", "times that a replica was kept out of the average", lambda f: str(f.fences or _NONE)
    ),
    _ComparisonRow("Loss spikes", "of all replicas together", lambda f: str(f.spikes or _NONE)),
    _ComparisonRow("Splits", "times that the run had two models", lambda f: str(f.splits or _NONE)),
    _ComparisonRow("Recovery time", "median, until the end of the first step", lambda f: _spread(f.recovered)),
    _ComparisonRow(
        "Survivors' longest wait",
        "at a sync, for a replica that was down or rejoining",
        lambda f: _seconds(f.survivor_wait_s),
    ),
)


def render(runs: Sequence[Run], pictures: Mapping[str, Picture], made_at: float) -> str:
    """Render the page of the first run, compared with the others; `made_at` is in unix seconds."""
    run = runs[0]
    environment = Environment(
        autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True, finalize=_without_controls
    )
    template = environment.from_string(files(__package__).joinpath("page.html").read_text(encoding="utf-8"))
    run_state = run.history.run_state
    shown = slowest(run_state.recoveries)
    return template.render(
        run=run,
        runs=runs,
        title=run_state.name or run.folder.name,
        light=palette.variables(dark=False),
        dark=palette.variables(dark=True),
        pictures={name: (_inline(picture.svg), _inline(picture.narrow_svg)) for name, picture in pictures.items()},
        held_out=headline.held_out(run_state),
        subject=headline.subject(run_state),
        sources=data_use.rows(run_state),
        incidents=messages.incidents(run_state, _INCIDENTS_SHOWN),
        facts=facts(run),
        changes=messages.changes(run_state, _CHANGES_SHOWN),
        replicas=[_replica(slot, run) for slot in run_state.replicas],
        tiles=tiles(runs),
        setup=setup(run),
        min_step_s=run.settings.get("debug", {}).get("min_step_s", 0),
        comparison_rows=comparison_rows(runs),
        phases=PHASES,
        differences=differences(runs),
        activities=ACTIVITIES,
        spent={slot: run_state.activities(slot, run.now) for slot in run_state.replicas},
        adds_up=run.figures.unaccounted_s < _ROUNDING_S,
        waits=[*messages.waits(run_state, run.now), *messages.waited(run_state)],
        failures=[_failure(recovery, run) for recovery in shown],
        failed=len(run_state.recoveries),
        seconds=messages.seconds,
        made_at=messages.date_and_time(made_at),
        version=full_version(),
    )


def _inline(svg: str) -> str:
    """Return a picture that the template inserts unescaped: matplotlib has escaped all text."""
    return re.sub(r">\s+<", "><", svg)


def _without_controls(value: object) -> object:
    is_markup = hasattr(value, "__html__")
    return printable(str(value)) if isinstance(value, str | Path) and not is_markup else value


def _replica(slot: int, run: Run) -> dict[str, object]:
    run_state = run.history.run_state
    view = run_state.replicas[slot]
    return {
        "slot": slot,
        "condition": vocabulary.condition(view, run_state, is_abandoned=run.is_abandoned),
        "restarts": view.restarts,
        "hosts": vocabulary.listed(view.hosts),
        "pids": vocabulary.listed(view.pids),
        "log": vocabulary.log_of(view),
    }


def _failure(recovery: Recovery, run: Run) -> dict[str, str]:
    back = recovery.recovered_s
    return {
        "at": messages.seconds(recovery.t_origin - run.start),
        "clock": messages.time_of_day(run.history.clock_t(recovery.t_origin)),
        "message": messages.failure_message(recovery),
        "injected": "(injected)" * bool(recovery.fault),
        "state": ""
        if recovery.t_healed is None
        else messages.origin(recovery.replica, recovery.source, recovery.donors),
        "back": "not back" if back is None else messages.seconds(back),
    }


@dataclass(frozen=True, kw_only=True)
class Written:
    """The files and runs of a written report."""

    page: Path
    pictures: Sequence[Path]
    runs: Sequence[Run]


def report(run_dirs: Sequence[Path], as_json: bool = False) -> None:
    """Write the report of the first run, compared with the others, and print its path. May raise EnvironmentProblem."""
    written = write(run_dirs, SystemClock())
    click.echo(json.dumps(as_dict(written)) if as_json else printable(f"report: {written.page}"))


def write(run_dirs: Sequence[Path], clock: Clock) -> Written:
    """Write `report/` in the folder of the first run. Raise EnvironmentProblem if that fails."""
    runs = with_distinct_labels([Run.read(path, clock) for path in run_dirs])
    drawn = {
        "loss": pictures.losses(runs),
        "participants": pictures.participants(runs[0]),
        "replicas": pictures.lanes(runs[0]),
        "time": pictures.shares(runs),
    }
    if runs[0].history.run_state.recoveries:
        drawn["recoveries"] = pictures.recoveries(runs[0])
    # These are on the page only: programs rely on the list of files.
    more = {"learning": pictures.learning(runs), "training": pictures.training(runs[0])}
    page = render(
        runs,
        drawn | {name: optional_picture for name, optional_picture in more.items() if optional_picture is not None},
        clock.now(),
    )
    folder = runs[0].folder / FOLDER
    try:
        make_inner(folder)
        for name, picture in drawn.items():
            write_atomically(folder / f"{name}.png", picture.png)
        write_atomically(folder / "index.html", page.encode())
    except OSError as error:
        raise EnvironmentProblem(f"{folder}: the report cannot be written: {error.strerror}") from error
    return Written(page=folder / "index.html", pictures=[folder / f"{name}.png" for name in drawn], runs=runs)


def as_dict(written: Written) -> dict[str, Any]:
    """Return the report's files and figures as plain values."""
    fields: dict[str, Any] = to_json_value(
        {
            "page": str(written.page),
            "pictures": [str(path) for path in written.pictures],
            "runs": [
                {"folder": str(run.folder), "name": run.name, "is_reference": run.is_reference}
                | dataclasses.asdict(run.figures)
                for run in written.runs
            ],
        }
    )
    return fields
