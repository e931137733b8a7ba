"""Draw the replicas and the loss of a run that fails, grows and shrinks, against a run that does not."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from elastic_train.clock import SystemClock
from elastic_train.events import read_all
from elastic_train.observe.invariants import violations
from elastic_train.observe.report.figures import participation
from elastic_train.observe.report.pictures import Loss, draw_participants, thinned
from elastic_train.observe.report.reported_run import Run
from elastic_train.observe.report.style import add_panels, draw_legend, light, render_picture
from scripts.benchmarks.live_changes import RUN_FAILURES, carry_out, wait_for_step
from scripts.faults.faulted_run import Target, make_target
from scripts.testbed.command_line import CONFIG, CONTEXT, FAILED, FLAGS, JSON, PASSED, main
from scripts.testbed.launched_run import LaunchedRun

_PER_STEP_S = 5.0
_START_S = 300.0
_LAST_STEPS = 20
_CURVE_POINTS = 75


@dataclass(frozen=True, kw_only=True)
class RunRecord:
    """A run's exit status and recorded results."""

    exit_code: int
    run: Run
    broken: Sequence[str]


@click.command(context_settings=CONTEXT)
@click.option("--replicas", default=8, show_default=True, type=click.IntRange(min=2))
@click.option(
    "--scale",
    "sizes",
    type=(click.IntRange(min=1), click.IntRange(min=1)),
    multiple=True,
    metavar="STEP REPLICAS",
    help="After that step, the run with faults goes to so many replicas. May be repeated.",
)
@click.option("--steps", default=600, show_default=True, type=click.IntRange(min=1), help="Inner steps of each run.")
@click.option(
    "--every_s",
    default=20.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="Seconds from one fault to the next, on average.",
)
@click.option("--kind", default="kill", show_default=True, help="The kind of fault; comms is a failing collective.")
@click.option("--seed", default=0, show_default=True, help="Decides when and where they fail.")
@CONFIG
@click.option(
    "--picture",
    "drawing",
    type=click.Path(path_type=Path, dir_okay=False),
    help="PNG to draw. [default: in the folder of the runs]",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder for both runs, which must not exist. [default: a new one, outputs/bench_picture-<time>]",
)
@JSON
@FLAGS
def bench_picture(
    replicas: int,
    sizes: tuple[tuple[int, int], ...],
    steps: int,
    every_s: float,
    kind: str,
    seed: int,
    config: str,
    drawing: Path | None,
    out: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Train twice with the same data: once under faults at a steady rate, once without. Draw the active replicas over
    time, and both losses. debug.min_step_s stands for the accelerators' work.

    With --scale the run with faults also grows or shrinks, and the other keeps its replicas. Their losses can then be
    compared only with `-- --diloco.averaging gradients`, under which a step keeps its batch.

    \b
    active_mean, active_least   replicas that trained, over the time of the run, and the fewest at any time
    active_share                of the time, for each number of replicas
    loss, loss_calm             mean of the last 20 steps of each run, and loss_ratio
    loss_difference             the largest between the two runs' losses at one step
    tokens_a_minute             that came into the model, of each run, and efficiency: the ratio

    Exit code 0: both runs trained to the end; 1: not so; 2: wrong use; 130: interrupted.
    """
    folder = out or Path("outputs") / time.strftime("bench_picture-%Y%m%d-%H%M%S")
    if folder.exists():
        raise click.UsageError(f"{folder} exists already: choose another --out")
    if any(step >= steps for step, _ in sizes):
        raise click.UsageError(f"the run ends at step {steps}: give --scale an earlier step")
    fixed_flags = ("--orchestrator.replicas", str(replicas), "--training.steps", str(steps), "--debug.seed", str(seed))
    calm_target = make_target(config, [*fixed_flags, *flags])
    faults = ("--faults.every_s", str(every_s), "--faults.kinds", json.dumps([kind]), "--faults.seed", str(seed))
    calm = _run(calm_target, folder / "without_faults")
    struck = _run(make_target(config, [*fixed_flags, *faults, *flags]), folder / "with_faults", sorted(sizes))
    figures = _figures(calm, struck) | {
        "replicas": replicas,
        "sizes": sorted(sizes),
        "steps": steps,
        "every_s": every_s,
        "kind": kind,
        "seed": seed,
        "config": Path(config).name,
        "flags": list(flags),
        "note": calm_target.note,
        "folder": str(folder),
        "picture": str(drawing or folder / "picture.png"),
    }
    _draw(calm.run, struck.run, Path(figures["picture"]))
    click.echo(json.dumps(figures, indent=None if as_json else 2))
    return FAILED if figures["failed"] else PASSED


def _run(target: Target, run_dir: Path, sizes: Sequence[tuple[int, int]] = ()) -> RunRecord:
    steps, step_s = target.resolved.training.steps, target.resolved.debug.min_step_s
    broken = []
    with LaunchedRun(target.config, run_dir, target.flags) as run:
        try:
            for step, replicas in sizes:
                wait_for_step(run, step, step_s)
                carry_out(run, "scale", replicas=replicas)
        except RUN_FAILURES as error:
            broken.append(str(error))
        exit_code = run.wait(_START_S + steps * max(_PER_STEP_S, 5 * step_s))
        leaks = run.end()
    broken += [text for texts in violations(read_all(run_dir / "events.jsonl")).values() for text in texts]
    return RunRecord(
        exit_code=exit_code,
        run=Run.read(run_dir, SystemClock()),
        broken=[*broken, *(f"left behind: {process}" for process in leaks)],
    )


def _figures(calm: RunRecord, struck: RunRecord) -> dict[str, Any]:
    figures, calm_figures = struck.run.figures, calm.run.figures
    shares = participation(struck.run.history)
    last, last_calm = _last_loss(struck.run), _last_loss(calm.run)
    rate, rate_calm = round(figures.tokens_a_minute or 0), round(calm_figures.tokens_a_minute or 0)
    return {
        "faults": figures.faults,
        "recoveries": figures.failures,
        "recovered_s": asdict(figures.recovered),
        "active_mean": None if figures.participants_mean is None else round(figures.participants_mean, 3),
        "active_least": figures.participants_least,
        "active_share": {str(count): round(share, 4) for count, share in shares.items()},
        "loss": last,
        "loss_calm": last_calm,
        "loss_ratio": round(last / last_calm, 4) if last and last_calm else None,
        "loss_difference": _largest_difference(calm.run, struck.run),
        "tokens_a_minute": rate,
        "tokens_a_minute_calm": rate_calm,
        "efficiency": round(rate / rate_calm, 4) if rate_calm else None,
        "seconds": round(figures.trained_s, 1),
        "seconds_calm": round(calm_figures.trained_s, 1),
        "failed": [
            *(f"exit code {record.exit_code}" for record in (calm, struck) if record.exit_code),
            *calm.broken,
            *struck.broken,
        ],
    }


def _step_losses(run: Run) -> dict[int, float]:
    """Return the replicas' mean loss at every logged step. The report's curves are thinned, in each run differently."""
    losses: dict[int, list[float]] = {}
    for record in read_all(run.folder / "metrics.jsonl"):
        if record.get("loss") is not None:
            losses.setdefault(record["step"], []).append(record["loss"])
    return {step: statistics.fmean(losses[step]) for step in sorted(losses)}


def _last_loss(run: Run) -> float | None:
    values = list(_step_losses(run).values())[-_LAST_STEPS:]
    return round(statistics.fmean(values), 4) if values else None


def _largest_difference(calm: Run, struck: Run) -> float | None:
    calm_losses, losses = _step_losses(calm), _step_losses(struck)
    return max((abs(loss - calm_losses[step]) for step, loss in losses.items() if step in calm_losses), default=None)


def _draw_losses(axes: Axes, calm: Run, struck: Run) -> None:
    """Equal losses would hide the calm run's, so those are a band below the other curve."""

    def plot(run: Run, **look: Any) -> Line2D:
        points = thinned([Loss(step, 0.0, loss) for step, loss in _step_losses(run).items()], _CURVE_POINTS)
        return axes.plot([point.step for point in points], [point.loss for point in points], **look)[0]

    changes = struck.history.run_state.changes.made
    name = "a run of fixed size" if changes else "the same"
    band = plot(calm, color=light("reference"), lw=6, alpha=0.45, label=f"{name}, without failures")
    curve = plot(struck, color=light("run"), lw=1.6, label="loss of this run")
    for change in changes:
        axes.axvline(change.inner_step, color=light("muted"), lw=0.9, ls="--")
    axes.set(xlabel="step", ylabel="loss")
    draw_legend(axes, [curve, band])


def _draw(calm: Run, struck: Run, path: Path) -> None:
    def paint(figure: Figure) -> None:
        above, below = add_panels(figure, 2, 1, top=0.42)
        draw_participants(above, struck)
        _draw_losses(below, calm, struck)

    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(render_picture(4.6, paint).png)


if __name__ == "__main__":
    main(bench_picture)
