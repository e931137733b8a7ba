"""Measure how the control plane grows with the number of replicas."""

from __future__ import annotations

import json
import multiprocessing
import tempfile
from contextlib import ExitStack, suppress
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import click
import psutil

from scripts.benchmarks.light_replicas import measure_run
from scripts.benchmarks.stand_ins import run_stand_ins
from scripts.testbed import children
from scripts.testbed.command_line import CONTEXT, FAILED, FLAGS, JSON, PASSED, main

_MOST_GROWTH = 2.0
_MOST_CORES = 0.8
"""The services are held to one core, so they read a little below 1 when it is not enough."""


@click.command(context_settings=CONTEXT)
@click.option(
    "--replicas",
    multiple=True,
    default=(4, 16, 64),
    show_default=True,
    type=click.IntRange(min=0),
    help="Real replicas of a run; repeat it for several runs. 0: no run.",
)
@click.option("--stand_ins", default=1024, show_default=True, type=click.IntRange(min=0), help="0: none.")
@click.option("--ranks", default=8, show_default=True, type=click.IntRange(min=1), help="Of each stand-in.")
@click.option("--interval_s", default=30.0, show_default=True, type=click.FloatRange(min=0.1), help="Of stand-ins.")
@click.option("--grace_s", type=click.FloatRange(min=0, min_open=True), help="Of stand-ins. [default: no window]")
@click.option("--syncs", default=3, show_default=True, type=click.IntRange(min=1), help="Measured in each part.")
@click.option("--kills", default=2, show_default=True, type=click.IntRange(min=0), help="In each run, after the syncs.")
@click.option("--limit_s", default=900.0, show_default=True, type=click.FloatRange(min=1), help="For each part.")
@click.option("--keep", type=click.Path(file_okay=False, path_type=Path), help="Keep run folders and logs here.")
@JSON
@FLAGS
def bench_replicas(
    replicas: tuple[int, ...],
    stand_ins: int,
    ranks: int,
    interval_s: float,
    grace_s: float | None,
    syncs: int,
    kills: int,
    limit_s: float,
    keep: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Run real replicas of a tiny model that sync every five steps of a second, and kill some. Then let stand-ins of
    replicas use the real registry and Lighthouse over TLS, which get one core. One stand-in is replaced in each
    interval. FLAGS go to the runs. 64 real replicas take 15 GB, and keep two cores busy even while they wait.

    \b
    Of each run:
    cpu_ms              processor time of all processes, for each replica and sync; by role in ranks_ms and so on
    interval_s          from one commit to the next
    start_s             until all replicas have committed
    return_s            from a kill until all have committed again, the longest
    growth              cpu_ms of the largest run to that of the smallest; the goal is at most 2

    \b
    Of the stand-ins:
    cores               used by the process of registry and Lighthouse; the goal is less than 0.8
    fewest_members      in a quorum; the goal is all
    quorum_s            from the last request until all have their quorum
    commit_s            from then until all have committed
    notice_s            from the report of an end until all have been told
    probe_s             the slowest answer to the controller's probe

    Nothing else should use the machine meanwhile.

    Exit code 0: the goals are met; 1: one is missed, or a part failed; 2: wrong use; 130: interrupted.
    """
    figures: dict[str, Any] = {"runs": []}
    with ExitStack() as stack:
        folder = keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.mkdir(parents=True, exist_ok=True)
        for count in sorted(set(replicas) - {0}):
            run_dir = folder / f"replicas_{count}"
            run = measure_run(count, syncs=syncs, kills=kills, limit_s=limit_s, run_dir=run_dir, flags=flags)
            figures["runs"].append(_show(run, as_json))
        if stand_ins:
            measured = _measure_stand_ins(
                (stand_ins, ranks, syncs, interval_s, grace_s), folder / "stand_ins.log", limit_s
            )
            figures["stand_ins"] = _show({"stand_ins": stand_ins, **measured}, as_json)
    figures |= judge(figures)
    click.echo(
        json.dumps(figures) if as_json else f"growth {figures['growth']}; missed: {figures['missed'] or 'nothing'}"
    )
    return FAILED if figures["missed"] else PASSED


def judge(figures: dict[str, Any]) -> dict[str, Any]:
    """Return ``growth``, and the goals that are ``missed``."""
    runs, crowd = figures["runs"], figures.get("stand_ins")
    missed = [f"the run of {run['replicas']} replicas" for run in runs if "error" in run]
    times = [run["cpu_ms"] for run in runs if "cpu_ms" in run]
    growth = round(times[-1] / times[0], 2) if len(times) == len(runs) > 1 else None
    if growth is not None and growth > _MOST_GROWTH:
        missed.append("growth")
    if crowd and ("error" in crowd or crowd["cores"] >= _MOST_CORES or crowd["fewest_members"] < crowd["stand_ins"]):
        missed.append("the stand-ins")
    return {"growth": growth, "missed": missed}


def _measure_stand_ins(
    settings: tuple[int, int, int, float, float | None], log: Path, limit_s: float
) -> dict[str, Any]:
    context = multiprocessing.get_context("spawn")
    parent_end, child_end = context.Pipe(duplex=False)
    process = context.Process(target=run_stand_ins, args=(*settings, log, child_end))
    process.start()
    try:
        if parent_end in wait([parent_end, process.sentinel], limit_s):
            return dict(parent_end.recv())
        return {"error": f"they failed or took over {limit_s:g} s:\n{log.read_text(errors='replace')[-1500:]}"}
    finally:
        with suppress(psutil.NoSuchProcess):
            for child in psutil.Process(process.pid).children(recursive=True):
                child.kill()
        children.end([process], [parent_end, child_end])


def _show(figures: dict[str, Any], as_json: bool) -> dict[str, Any]:
    """Print the rounded figures of one part, and return them."""
    rounded = {name: round(value, 3) if isinstance(value, float) else value for name, value in figures.items()}
    click.echo("\n".join(f"{name:20}{value}" for name, value in rounded.items()) + "\n", err=as_json)
    return rounded


if __name__ == "__main__":
    main(bench_replicas)
