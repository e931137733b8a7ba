"""Measure what replicas learn together: the held-out loss of each way to train, at equal tokens."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from elastic_train.replica.startup.fork_supervisor import ForkSupervisor
from scripts.benchmarks.comparisons import OVERRIDES, pop_command
from scripts.benchmarks.long_runs import long_runs
from scripts.benchmarks.loss_under_kills import loss_under_kills
from scripts.benchmarks.quality_trials import (
    AVERAGING,
    DATA_PARALLEL,
    METHODS,
    RESULTS,
    SEEDS,
    Results,
    Trial,
    TrialDiverged,
    TrialFailed,
    numbers,
    percent_above,
)
from scripts.benchmarks.quick_trials import quick_trials
from scripts.testbed.command_line import CONTEXT, FAILED, JSON, PASSED, main, show_table

Loss = Callable[[Trial], float | None]

_DOUBLINGS = 4
"""How far the search may go from the common rate."""


def _methods(context: click.Context, option: click.Parameter, text: str) -> list[str]:
    return [click.Choice(list(METHODS)).convert(word, option, context) for word in text.split(",")]


@click.command(context_settings=CONTEXT)
@click.option("--replicas", default="2,4,8", show_default=True, callback=numbers, metavar="N,...")
@click.option("--intervals", default="5,20,100", show_default=True, callback=numbers, metavar="N,...")
@click.option("--steps", default="600,3000", show_default=True, callback=numbers, metavar="N,...")
@click.option("--methods", default=",".join(METHODS), show_default=True, callback=_methods, metavar="A,...")
@SEEDS
@click.option("--flavor", default="tiny", show_default=True, help="The size of Llama 3, such as 20M; or small.")
@click.option("--rate", default=6e-3, show_default=True, help="The inner learning rate that all methods run with.")
@click.option("--search/--no_search", default=True, show_default=True, help="Also find each method's best rate.")
@RESULTS
@click.option("--known", is_flag=True, help="Train nothing, and print what --results has.")
@OVERRIDES
@JSON
def bench_quality(
    replicas: list[int],
    intervals: list[int],
    steps: list[int],
    methods: list[str],
    seeds: list[int],
    flavor: str,
    rate: float,
    search: bool,
    results: Path,
    known: bool,
    overrides: tuple[tuple[str, str], ...],
    as_json: bool,
) -> int:
    """Train with `elastic-train run` for each combination of replicas, interval, steps, method and seed, and print the
    final model's loss on 5 % of the embedded corpus, which is held out. A replica trains 4 sequences of 64 tokens a
    step; those of the small model (scripts/benchmarks/quality_models.py) share 32. The whole grid takes days.

    \b
    data_parallel  one process with the sequences of all replicas
    alone          one replica without the others: the same steps, and only its share of the tokens
    averaging      the mean of the replicas' parameters at each sync
    torchft        torchft's DiLoCo, with the published outer rate 0.7 and momentum 0.9
    ours           the default engine, with the outer settings that it chooses
    not_isotropic  the same without isotropic updates

    All methods run at --rate. The search then doubles or halves each method's rate while the first seed's loss falls.

    \b
    These have their own --help:
    bench_quality long    the published comparison, with 200 syncs
    bench_quality trials  a quick trainer, which also tries what the product does not have
    bench_quality kills   diloco.averaging = "gradients" under kills, against one process

    With --json the last line has rows: replicas, interval, steps, method, and for `common` and `best` the rate, the
    losses by seed, their mean loss, and its distance in percent to data_parallel and to averaging, over the seeds
    that both have. Exit code 0: measured; 1: a run failed, or did not train all its tokens. A rate that diverges counts
    as worse in the search, and gets no figure.
    """
    results.parent.mkdir(parents=True, exist_ok=True)
    stored = Results(results)

    def loss(trial: Trial) -> float | None:
        final_loss = stored.loss(trial, run=not known)
        if not known:
            click.echo(f"{trial}: {final_loss}", err=True)
        return final_loss

    rows = []
    try:
        with ForkSupervisor({"OMP_NUM_THREADS": "1"}, accelerators=False):
            for length, count, interval in product(steps, replicas, intervals):
                first = Trial(
                    method="",
                    flavor=flavor,
                    replicas=count,
                    interval=interval,
                    steps=length,
                    rate=rate,
                    seed=0,
                    overrides=overrides,
                )
                rows += cell(first, methods, seeds, loss, search=search)
    except TrialFailed as error:
        click.echo(str(error), err=True)
        return FAILED
    if as_json:
        click.echo(json.dumps({"flavor": flavor, "rows": rows}))
    else:
        _show(flavor, rows)
    return PASSED


def cell(
    trial: Trial, methods: Sequence[str], seeds: Sequence[int], loss: Loss, *, search: bool
) -> list[dict[str, Any]]:
    """Return a row for each method that has results at the replicas, interval, steps and rate of ``trial``."""
    rows: dict[str, dict[str, Any]] = {}
    for method in methods:
        common = replace(trial, method=method, seed=seeds[0])
        if (figures := _figures(common, seeds, loss)) is None:
            continue
        best = best_rate(common, loss) if search else None
        rows[method] = {
            "replicas": trial.replicas,
            "interval": trial.interval,
            "steps": trial.steps,
            "method": method,
            "common": figures,
            "best": None if best is None else _figures(replace(common, rate=best), seeds, loss),
        }
    for row, rate_kind, other in product(rows.values(), ("common", "best"), (DATA_PARALLEL, AVERAGING)):
        if row[rate_kind] is not None:
            row[rate_kind][f"above_{other}_pct"] = percent_above(row[rate_kind], rows.get(other, {}).get(rate_kind))
    return list(rows.values())


def best_rate(trial: Trial, loss: Loss) -> float | None:
    """Return a rate whose double and half both end at a higher loss; None if none is found."""
    for _ in range(_DOUBLINGS + 1):
        current_loss = loss(trial)
        for factor in (2, 0.5):
            neighbour = replace(trial, rate=trial.rate * factor)
            try:
                neighbour_loss = loss(neighbour)
            except TrialDiverged as error:
                click.echo(f"counted as worse: {error}", err=True)
                continue
            if current_loss is None or neighbour_loss is None:
                return None
            if neighbour_loss < current_loss:
                trial = neighbour
                break
        else:
            return trial.rate
    return None


def _figures(trial: Trial, seeds: Sequence[int], loss: Loss) -> dict[str, Any] | None:
    try:
        losses = {seed: final_loss for seed in seeds if (final_loss := loss(replace(trial, seed=seed))) is not None}
    except TrialDiverged as error:
        # The mean of the other seeds would flatter the method.
        click.echo(f"no figure: {error}", err=True)
        return None
    return (
        {"rate": trial.rate, "losses": losses, "loss": round(statistics.mean(losses.values()), 4)} if losses else None
    )


def _show(flavor: str, rows: Sequence[dict[str, Any]]) -> None:
    table = Table(title=f"Held-out loss of {flavor}: the mean of the seeds, and half their range", box=None)
    settings = ("steps", "replicas", "interval", "method")
    for name in (*settings, "rate", "loss", "seeds", "to data parallel", "to averaging"):
        table.add_column(name, justify="left" if name in ("method", "rate") else "right", no_wrap=True)
    for rate_kind, row in product(("common", "best"), rows):
        if figures := row[rate_kind]:
            rate = f"{figures['rate']:g}{' (best)' * (rate_kind == 'best')}"
            table.add_row(*(str(row[key]) for key in settings), rate, *_texts(figures))
    show_table(table)


def _texts(figures: dict[str, Any]) -> list[str]:
    losses = figures["losses"].values()
    spread = f" ±{(max(losses) - min(losses)) / 2:.3f}" if len(losses) > 1 else ""
    above = (figures[f"above_{other}_pct"] for other in (DATA_PARALLEL, AVERAGING))
    return [
        f"{figures['loss']:.3f}{spread}",
        str(len(losses)),
        *("" if pct is None else f"{pct:+.1f} %" for pct in above),
    ]


if __name__ == "__main__":
    main(pop_command(bench_quality, long_runs, quick_trials, loss_under_kills))
