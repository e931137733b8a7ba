"""Measure the overhead of both engines in a run without failures, against trainers that never sync."""

from __future__ import annotations

import json
import os
import statistics
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from elastic_train.machine_limits import usable_cores
from scripts.benchmarks.comparisons import mean_of
from scripts.benchmarks.overhead_replica import ELASTIC, PLAIN, STOCK, Services, Stretch, replicas
from scripts.faults.faulted_run import make_target
from scripts.testbed.command_line import CONTEXT, FAILED, FLAGS, JSON, PASSED, main, show_table

ARMS = (PLAIN, ELASTIC, STOCK)
_REPLICAS = 2
_ENDLESS = 1_000_000

Round = Mapping[str, Stretch]
"""A stretch of each arm, as the mean over the replicas."""


@click.command(context_settings=CONTEXT)
@click.option(
    "--config", default="llama3_debug.toml", show_default=True, help="A path, or the name of a file in configs/."
)
@click.option("--sync_every", default=20, show_default=True, type=click.IntRange(min=1), metavar="N")
@click.option("--batch", default=8, show_default=True, type=click.IntRange(min=1), help="As training.local_batch_size.")
@click.option(
    "--rounds", default=10, show_default=True, type=click.IntRange(min=1), help="Stretches under each arm, in turn."
)
@JSON
@FLAGS
def bench_overhead(config: str, sync_every: int, batch: int, rounds: int, as_json: bool, flags: tuple[str, ...]) -> int:
    """Two replicas, each a process on a core of its own, train stretches of --sync_every inner steps. Each stretch ends
    in nothing (plain), in our own outer sync (elastic), or in torchft's DiLoCo (stock); the order changes from round to
    round. A stretch begins at the same moment on both, and a coordinated one includes the wait for the slower.

    \b
    For elastic and stock, relative to the mean plain stretch:
    sync_pct      the work after the last inner step: what coordination adds
    wait_pct      the wait for the slower replica, and for the quorum
    steps_ratio   the inner steps, which work in the background would slow: mean and standard error over the rounds

    FLAGS are further flags of `elastic-train run`. Nothing else should use the machine meanwhile: it needs two cores.

    With --json the last line has these figures. Exit code 0: measured; 1: a replica failed.
    """
    if usable_cores() < _REPLICAS:
        raise click.UsageError(f"{_REPLICAS} replicas need {_REPLICAS} cores")
    target = make_target(
        config,
        [
            *("--orchestrator.replicas", str(_REPLICAS)),
            *("--orchestrator.procs_per_replica", "1"),
            *("--training.local_batch_size", str(batch)),
            *("--training.steps", str(_ENDLESS)),
            *("--metrics.enable_tensorboard", "false"),
            *("--metrics.log_freq", str(sync_every)),
            *("--diloco.sync_every", str(sync_every)),
            *("--faults.at", "[]"),
            *("--debug.seed", "0"),
            *flags,
        ],
    )
    # Otherwise torchft logs every heartbeat.
    os.environ.setdefault("RUST_LOG", "error")
    services = Services(target.resolved)
    measured: list[Round] = []
    try:
        with (
            tempfile.TemporaryDirectory(prefix="bench_overhead-") as folder,
            replicas(_REPLICAS, target.resolved, Path(folder), services) as running,
        ):
            for number in range(-1, rounds):
                stretches = {}
                for arm in order(number):
                    for replica in running:
                        replica.send("stretch", arm)
                    answers = [replica.answer() for replica in running]
                    stretches[arm] = Stretch(*map(statistics.mean, zip(*answers, strict=True)))
                if number >= 0:
                    measured.append(stretches)
                    totals = "  ".join(f"{arm} {sum(stretches[arm]):.2f} s" for arm in ARMS)
                    click.echo(f"round {number}: {totals}", err=True)
    except RuntimeError as error:
        click.echo(str(error), err=True)
        return FAILED
    finally:
        services.close()
    figures = summarize(measured, sync_every)
    if as_json:
        click.echo(json.dumps(figures))
    else:
        _show(figures)
    return PASSED


def summarize(rounds: Sequence[Round], sync_every: int) -> dict[str, Any]:
    """The figures over all rounds."""
    plain_s = statistics.mean(stretches[PLAIN].steps_s for stretches in rounds)
    arms = {
        arm: {
            "sync_pct": round(100 * statistics.mean(stretches[arm].sync_s for stretches in rounds) / plain_s, 3),
            "wait_pct": round(100 * statistics.mean(stretches[arm].wait_s for stretches in rounds) / plain_s, 3),
            "steps_ratio": mean_of([stretches[arm].steps_s / stretches[PLAIN].steps_s for stretches in rounds]),
        }
        for arm in (ELASTIC, STOCK)
    }
    return {
        **arms,
        "step_s_plain": round(plain_s / sync_every, 4),
        "sync_every": sync_every,
        "note": f"{_REPLICAS} replicas, each on one of {usable_cores()} cores",
    }


def order(number: int) -> tuple[str, ...]:
    """Return the order of arms for a round. The first arm and the direction vary."""
    shift = number % len(ARMS)
    turned = ARMS[shift:] + ARMS[:shift]
    return turned if number % 2 else turned[::-1]


def _show(figures: dict[str, Any]) -> None:
    table = Table(title=f"One sync every {figures['sync_every']} inner steps ({figures['note']})", box=None)
    for name in ("", "work of the sync", "wait", "inner steps, times as long"):
        table.add_column(name, justify="right" if name else "left")
    for name, arm in (("elastic", ELASTIC), ("stock torchft DiLoCo", STOCK)):
        shares = [f"{figures[arm][share]:.2f} %" for share in ("sync_pct", "wait_pct")]
        table.add_row(name, *shares, "{mean:.3f} ± {error:.3f}".format_map(figures[arm]["steps_ratio"]))
    show_table(table)


if __name__ == "__main__":
    main(bench_overhead)
