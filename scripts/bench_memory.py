"""Measure how each kind of process grows, and extrapolate to a month on many hosts."""

from __future__ import annotations

import json
import tempfile
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from scripts.benchmarks.memory_growth import LOADS, SHARED, measure
from scripts.testbed.command_line import CONTEXT, FAILED, FLAGS, JSON, PASSED, main

_MONTH_S = 30 * 24 * 3600
_MOST_MB = 100.0
_POSITIVE = click.FloatRange(min=0, min_open=True)


@click.command(context_settings=CONTEXT)
@click.option("--load", "loads", multiple=True, type=click.Choice(list(LOADS)), help="Repeat it for several; else all.")
@click.option("--seconds", default=600.0, show_default=True, type=_POSITIVE, help="For each load.")
@click.option("--hosts", default=32, show_default=True, type=click.IntRange(min=1), help="In the month.")
@click.option("--step_s", default=1.0, show_default=True, type=_POSITIVE, help="In the month.")
@click.option("--sync_s", default=30.0, show_default=True, type=_POSITIVE, help="In the month.")
@click.option("--restarts", default=72.0, show_default=True, type=click.FloatRange(min=0), help="A day, on all hosts.")
@click.option("--new_hosts", default=2.0, show_default=True, type=click.FloatRange(min=0), help="A day, in all.")
@click.option("--keep", type=click.Path(file_okay=False, path_type=Path), help="Keep the run folders here.")
@JSON
@FLAGS
def bench_memory(
    loads: tuple[str, ...],
    seconds: float,
    hosts: int,
    step_s: float,
    sync_s: float,
    restarts: float,
    new_hosts: float,
    keep: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Run two replicas of a tiny model on hosts of their own (scheduler.kind = "process"), once for each load. Fit the
    growth of each process, and add it up for 30 days. FLAGS go to the runs.

    \b
    The loads, and what they count:
    seconds     of a host, with heartbeats, pings, probes and Monarch's polls up to 50 times as often
    steps       inner steps of a replica, without a pause or a sync
    syncs       of a replica, after each step
    restarts    of a killed rank, in place
    new_hosts   in place of a killed one

    \b
    bytes, threads, descriptors   what the worst process of a role gains with each repetition
    month_mb                      the sum over the loads; the goal is less than 100 for each role

    Each load also does some of the others' work, and memory grows in pages. So the sum is too high, the more so the
    shorter the runs.

    Exit code 0: the goal is met; 1: it is missed, or a run failed; 2: wrong use; 130: interrupted.
    """
    figures: dict[str, Any] = {"loads": {}}
    with ExitStack() as stack:
        folder = (keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))).absolute()
        folder.mkdir(parents=True, exist_ok=True)
        for name in dict.fromkeys(loads or LOADS):
            try:
                found = measure(LOADS[name], seconds, folder / name, flags)
            except TimeoutError as error:
                found = {"error": str(error)}
            figures["loads"][name] = found
            click.echo("\n".join([name, *(f"  {key:13}{value}" for key, value in found.items())]), err=as_json)
    of_a_host = {
        "seconds": _MONTH_S,
        "steps": _MONTH_S / step_s,
        "syncs": _MONTH_S / sync_s,
        "restarts": 30 * restarts / hosts,
        "new_hosts": 30 * new_hosts / hosts,
    }
    figures |= judge(figures["loads"], of_a_host, hosts)
    verdict = f"month_mb {figures['month_mb']}; missed: {figures['missed'] or 'nothing'}"
    click.echo(json.dumps(figures) if as_json else verdict)
    return FAILED if figures["missed"] else PASSED


def judge(loads: Mapping[str, Any], of_a_host: Mapping[str, float], hosts: int) -> dict[str, Any]:
    """Return ``month_mb`` by role, and what is ``missed``. ``of_a_host`` has each load's repetitions in a month."""
    month: dict[str, Any] = Counter()
    for name, found in loads.items():
        for role, size in found.get("bytes", {}).items():
            month[role] += size * of_a_host[name] * (hosts if role in SHARED else 1) / 1e6
    missed = [f"the run of {name}" for name, found in loads.items() if "error" in found or not found["count"]]
    missed += [role for role, size in month.items() if size >= _MOST_MB]
    return {"month_mb": {role: round(size, 1) for role, size in month.items()}, "missed": missed}


if __name__ == "__main__":
    main(bench_memory)
