"""Measure how each kind of process grows, and extrapolate to a month on many hosts."""

from __future__ import annotations

import json
import math
import tempfile
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from scripts.benchmarks.memory_growth import FIGURES, LOADS, SHARED, STRUCK, measure
from scripts.testbed.command_line import CONTEXT, FAILED, FLAGS, JSON, PASSED, main

_DAYS = 30
_MOST_MB = 100.0
_JUDGED = ("controller", "lighthouse", "replica_actor", "rank")
_POSITIVE = click.FloatRange(min=0, min_open=True)


@dataclass(frozen=True, kw_only=True)
class Month:
    """The rates of the run that the slopes are extrapolated to, as in the options."""

    hosts: int
    step_s: float
    log_freq: int
    sync_s: float
    checkpoints: float
    restarts: float
    new_hosts: float

    def repetitions(self, load: str, role: str) -> float:
        """Return how often a load's event concerns one process."""
        if LOADS[load].is_of_run:
            return _DAYS * float(getattr(self, load)) / (self.hosts if role.startswith(STRUCK) else 1)
        step_s = self.step_s if role == "rank" else self.step_s * self.log_freq
        period_s = {"steps": step_s, "syncs": self.sync_s}.get(load, 1.0)
        return _DAYS * 24 * 3600 / period_s * (self.hosts if role in SHARED else 1)


@click.command(context_settings=CONTEXT)
@click.option("--load", "loads", multiple=True, type=click.Choice(list(LOADS)), help="Repeat it for several; else all.")
@click.option("--seconds", default=1200.0, show_default=True, type=_POSITIVE, help="For each load.")
@click.option("--hosts", default=32, show_default=True, type=click.IntRange(min=1), help="In the month.")
@click.option("--step_s", default=1.0, show_default=True, type=_POSITIVE, help="In the month.")
@click.option("--log_freq", default=10, show_default=True, type=click.IntRange(min=1), help="In the month.")
@click.option("--sync_s", default=30.0, show_default=True, type=_POSITIVE, help="In the month.")
@click.option("--checkpoints", default=48.0, show_default=True, type=click.FloatRange(min=0), help="A day.")
@click.option("--restarts", default=72.0, show_default=True, type=click.FloatRange(min=0), help="A day, on all hosts.")
@click.option("--new_hosts", default=2.0, show_default=True, type=click.FloatRange(min=0), help="A day, in all.")
@click.option("--keep", type=click.Path(file_okay=False, path_type=Path), help="Keep run folders and samples here.")
@JSON
@FLAGS
def bench_memory(
    loads: tuple[str, ...], seconds: float, keep: Path | None, as_json: bool, flags: tuple[str, ...], **rates: Any
) -> int:
    """Run replicas of a tiny model on hosts of their own (scheduler.kind = "process"), once for each load. Fit the
    growth of each process, and add it up for 30 days. FLAGS go to the runs.

    \b
    The loads, and what they count:
    host_seconds  of a host, with the controller's heartbeats and reads as often as the processors allow
    rank_seconds  likewise, with the heartbeats to the Lighthouse; other timers run 12 times as fast in both
    steps         inner steps of a replica, all logged, without a pause; a sync after 20
    syncs         of a replica, after each step; with eight replicas, where the other loads have two
    checkpoints   with an evaluation, after every fourth step
    restarts      of a killed rank, in place
    new_hosts     in place of a killed one

    \b
    What the worst process of a role gains with each repetition, each with its error at 95 %:
    allocated   bytes that malloc has handed out, with Python's objects
    resident    bytes; it also moves with the allocator's spare pages, so short runs say little
    mappings, threads, descriptors

    month_mb is the sum of the allocated bytes over the loads. The goal is less than 100 with its error, for controller,
    Lighthouse, ReplicaActor and rank. Each load also does some of the others' work, so the sum is too high. The
    first third of a run is not measured. It should last over five minutes, as every process gains 0.5 MB once by then.

    Exit code 0: the goal is met; 1: it is not shown, or a run failed; 2: wrong use; 130: interrupted.
    """
    month, growth, failed = Month(**rates), {}, []
    with ExitStack() as stack:
        folder = (keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))).absolute()
        folder.mkdir(parents=True, exist_ok=True)
        for name in dict.fromkeys(loads or LOADS):
            try:
                growth[name] = measure(LOADS[name], seconds, folder / name, flags)
            except TimeoutError as error:
                failed.append(f"the run of {name}")
                click.echo(f"{name}: {error}", err=True)
            else:
                click.echo(_table(name, growth[name]), err=as_json)
    figures = {"month": asdict(month), "loads": growth, **judge(growth, month)}
    figures["missed"] += failed
    sums = ", ".join(f"{role} {mean} ± {error}" for role, (mean, error) in figures["month_mb"].items())
    click.echo(json.dumps(figures) if as_json else f"month_mb: {sums}; missed: {figures['missed'] or 'nothing'}")
    return FAILED if figures["missed"] else PASSED


def judge(loads: Mapping[str, Mapping[str, Any]], month: Month) -> dict[str, Any]:
    """Return ``month_mb`` by role with its error, and what is ``missed``."""
    parts: dict[str, list[tuple[float, float]]] = defaultdict(list)
    missed = []
    for name, roles in loads.items():
        for role, slopes in roles.items():
            (mean, error), scale = slopes["allocated"], month.repetitions(name, role) / 1e6
            # What shrinks under one load makes up for no leak under another.
            parts[role.removeprefix(STRUCK)].append((max(0.0, mean) * scale, error * scale))
        expected = [role for role in _JUDGED if role in (LOADS[name].roles or _JUDGED)]
        missed += [f"samples of the {role} under {name}" for role in expected if role not in roles]
    sums = {
        role: (round(sum(mean for mean, _ in terms), 1), round(math.hypot(*(error for _, error in terms)), 1))
        for role, terms in parts.items()
    }
    return {"month_mb": sums, "missed": missed + [role for role in _JUDGED if sum(sums.get(role, ())) >= _MOST_MB]}


def _table(load: str, roles: Mapping[str, Any]) -> str:
    lines = [f"{load:24}{'count':>8}" + "".join(f"{figure:>22}" for figure in FIGURES)]
    for role, slopes in sorted(roles.items()):
        cells = (f"{mean:.4g} ± {error:.2g}" for mean, error in map(slopes.get, FIGURES))
        lines.append(f"  {role:22}{slopes['count']:8}" + "".join(f"{slope:>22}" for slope in cells))
    return "\n".join(lines)


if __name__ == "__main__":
    main(bench_memory)
