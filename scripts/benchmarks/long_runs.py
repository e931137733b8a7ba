"""``bench_quality long``: whole runs of 150 and 200 syncs, each method at the settings that the quick trials found."""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import click
from matplotlib.figure import Figure
from rich.table import Table

from elastic_train.observe.report.style import add_panels, draw_legend, light, render_picture
from elastic_train.replica.startup.fork_supervisor import ForkSupervisor
from scripts.benchmarks.comparisons import OVERRIDES, arms_option
from scripts.benchmarks.quality_models import SMALL, TINY
from scripts.benchmarks.quality_trials import (
    AVERAGING,
    DATA_PARALLEL,
    NOT_ISOTROPIC,
    OURS,
    RESULTS,
    SEEDS,
    Results,
    Trial,
    TrialFailed,
    percent_above,
)
from scripts.testbed.command_line import CONTEXT, FAILED, JSON, PASSED, show_table

_SMALL = Trial(method=OURS, flavor=SMALL, replicas=4, interval=15, steps=3000, rate=6e-3, seed=0, is_shuffled=True)
_TINY = Trial(method=OURS, flavor=TINY, replicas=4, interval=20, steps=3000, rate=1.2e-2, seed=0)
_BETA2 = (("optimizer.beta2", "0.987"),)


class Arm(NamedTuple):
    trial: Trial
    reference: str
    label: str = ""
    """In the picture; empty: it is not drawn."""
    ink: str = ""


ARMS: Mapping[str, Arm] = {
    "data_parallel": Arm(
        replace(_SMALL, method=DATA_PARALLEL, rate=1.2e-2, overrides=_BETA2),
        "data_parallel",
        "data parallel",
        "reference",
    ),
    "ours": Arm(_SMALL, "data_parallel", "elastic_train", "run"),
    "not_isotropic": Arm(
        replace(_SMALL, method=NOT_ISOTROPIC), "data_parallel", "without isotropic updates", "other-1"
    ),
    "averaging": Arm(
        replace(_SMALL, method=AVERAGING, rate=1.2e-2, overrides=_BETA2), "data_parallel", "plain averaging", "other-2"
    ),
    "eight": Arm(replace(_SMALL, replicas=8), "data_parallel"),
    "tiny_data_parallel": Arm(replace(_TINY, method=DATA_PARALLEL, overrides=_BETA2), "tiny_data_parallel"),
    "tiny": Arm(_TINY, "tiny_data_parallel"),
    "tiny_kills": Arm(replace(_TINY, kill_every=10), "tiny_data_parallel"),
}


@click.command("long", context_settings=CONTEXT)
@arms_option(list(ARMS))
@SEEDS
@click.option("--steps", default=_SMALL.steps, show_default=True, type=click.IntRange(min=1), help="Of each run.")
@click.option("--shuffled", "is_shuffled", is_flag=True, help="Let the tiny model read shuffled token files too.")
@click.option("--picture", type=click.Path(path_type=Path, dir_okay=False), help="PNG to draw the curves into.")
@RESULTS
@OVERRIDES
@JSON
def long_runs(
    arms: tuple[str, ...],
    seeds: list[int],
    steps: int,
    is_shuffled: bool,
    picture: Path | None,
    results: Path,
    overrides: tuple[tuple[str, str], ...],
    as_json: bool,
) -> int:
    """Train each arm with `elastic-train run`, and print its held-out loss against data parallel training's. A
    run takes some minutes, and there is one for each arm and seed.

    \b
    The small model reads shuffled token files, 2,048 tokens a step over all replicas, and syncs every 15 steps:
    data_parallel       one process with the sequences of all replicas
    ours                four replicas, with the outer optimizer that the run chooses
    not_isotropic       the same without isotropic updates
    averaging           the mean of the replicas' parameters at each sync
    eight               as ours, with eight replicas
    \b
    The tiny model reads the text, 1,024 tokens a step at the rate 1.2e-2, and syncs every 20 steps:
    tiny_data_parallel, tiny
    tiny_kills          as tiny, with a SIGKILL every ten syncs, for each replica in turn

    With --json the last line has for each arm: replicas, rate, the losses by seed, their mean loss, its distance in
    percent to data parallel training (above_pct), the mean tokens that reached the model, and the mean training loss
    of each thirtieth of the steps (curve). Exit code 0: measured; 1: a run failed or diverged.
    """
    results.parent.mkdir(parents=True, exist_ok=True)
    stored, figures = Results(results), {}
    try:
        with ForkSupervisor({"OMP_NUM_THREADS": "1"}, accelerators=False):
            for name in arms:
                trial = ARMS[name].trial
                trial = replace(
                    trial,
                    steps=steps,
                    overrides=(*trial.overrides, *overrides),
                    is_shuffled=trial.is_shuffled or is_shuffled,
                )
                figures[name] = _figures(trial, seeds, stored)
                click.echo(f"{name}: {figures[name]['losses']}", err=True)
    except TrialFailed as error:
        click.echo(str(error), err=True)
        return FAILED
    for name, arm in figures.items():
        arm["above_pct"] = percent_above(arm, figures.get(ARMS[name].reference))
    if picture is not None:
        picture.write_bytes(render_picture(3.4, lambda figure: _paint(figure, figures, steps)).png)
    if as_json:
        click.echo(json.dumps({"steps": steps, "arms": figures}))
    else:
        _show(figures)
    return PASSED


def _figures(trial: Trial, seeds: Sequence[int], stored: Results) -> dict[str, Any]:
    records = [stored.record(replace(trial, seed=seed)) for seed in seeds]
    return {
        "replicas": trial.replicas,
        "rate": float(trial.flags()["optimizer.lr"]),
        "losses": {seed: record["loss"] for seed, record in zip(seeds, records, strict=True)},
        "loss": round(statistics.fmean(record["loss"] for record in records), 4),
        "tokens": round(statistics.fmean(record["tokens"] for record in records)),
        "curve": [round(statistics.fmean(losses), 4) for losses in zip(*(r["curve"] for r in records), strict=True)],
    }


def _paint(figure: Figure, figures: Mapping[str, Mapping[str, Any]], steps: int) -> None:
    """Draw the training losses, and beside them how far they lie above data parallel training's."""
    left, right = add_panels(figure, 1, 2, top=0.42)
    # Room for the second panel's label.
    box = left.get_position()
    left.set_position((box.x0, box.y0, 0.9 * box.width, box.height))
    lines = []
    for name, arm in figures.items():
        if not ARMS[name].label:
            continue
        curve, look = arm["curve"], {"color": light(ARMS[name].ink), "lw": 1.6}
        middles = [steps * (part + 0.5) / len(curve) for part in range(len(curve))]
        # The first losses would leave no room for the differences.
        lines += left.plot(middles[1:], curve[1:], label=ARMS[name].label, **look)
        if reference := figures.get(ARMS[name].reference):
            above = [100 * (loss / other - 1) for loss, other in zip(curve, reference["curve"], strict=True)]
            right.plot(middles[1:], above[1:], **look)
    left.set(xlabel="step", ylabel="training loss")
    right.set(xlabel="step", ylabel="% above data parallel")
    draw_legend(left, lines)


def _show(figures: Mapping[str, Mapping[str, Any]]) -> None:
    table = Table("arm", "rate", "held-out loss", "by seed", "to data parallel", "tokens", box=None)
    for name, arm in figures.items():
        above = "" if arm["above_pct"] is None else f"{arm['above_pct']:+.1f} %"
        by_seed = " ".join(f"{loss:.3f}" for loss in arm["losses"].values())
        table.add_row(name, f"{arm['rate']:g}", f"{arm['loss']:.3f}", by_seed, above, f"{arm['tokens']:,}")
    show_table(table)
