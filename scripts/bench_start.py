"""Measure startup time, recovery time and host memory, optionally against another checkout."""

from __future__ import annotations

import json
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import click

from elastic_train.events import Record
from elastic_train.observe.report.figures import spread
from elastic_train.replica.health.process_watch import kill_process
from scripts.testbed.command_line import PASSED, main
from scripts.testbed.launched_run import ROOT, WITHOUT_HOLDOUT, LaunchedRun, process_of_rank

_WAIT_S = 300.0
_ENDLESS = ("--training.steps", "1000000", "--faults.at", "[]")
_NO_STANDBY = ("--recovery.standby", "false")

Launch = Callable[..., AbstractContextManager[LaunchedRun]]


@click.command()
@click.option(
    "--baseline",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="Checkout of another release, which is measured in turn with this one.",
)
@click.option("--starts", default=3, show_default=True, type=click.IntRange(min=1), help="Starts of each checkout.")
@click.option("--pairs", default=6, show_default=True, type=click.IntRange(min=1), help="Pairs of kills in each.")
def bench_start(baseline: Path | None, starts: int, pairs: int) -> int:
    """Print one JSON object with these figures for this checkout, for the baseline, and their ratios.

    \b
    start_s            from `elastic-train run configs/llama3_debug.toml` to the first step, the median
    kill_median_s,     from a SIGKILL to the replica's first step, with the tiny config. Kills come in pairs: the
    kill_worst_s       second hits another replica within a second. Standbys are ready before each pair
    again_s            the same for a replica that is killed again right after its first step
    survivor_wait_s    the longest wait at a sync for a replica that was killed in the last step before it, for good
    memory_mib         proportional set size of all processes of a run with 8 ranks; also without standbys

    without_standbys has the kills once more, in this checkout with recovery.standby = false.

    Nothing else should use the machine meanwhile.
    """
    checkouts = {"this": ROOT} | ({"baseline": baseline} if baseline else {})
    arms = {name: partial(_launch, checkout) for name, checkout in checkouts.items()}
    figures: dict[str, Any] = {}
    for name, launch in arms.items():
        figures[name] = {
            **_measure_kills(launch, pairs, has_standbys=True),
            "survivor_wait_s": _measure_survivor_wait_s(launch),
            "memory_mib": _measure_memory_mib(launch, has_standbys=True),
            "memory_without_standbys_mib": _measure_memory_mib(launch, has_standbys=False),
        }
    figures["without_standbys"] = _measure_kills(arms["this"], pairs, has_standbys=False)
    # Last, so that the corpus is in its cache.
    rounds = [{name: _measure_start_s(launch) for name, launch in arms.items()} for _ in range(starts)]
    for name in arms:
        figures[name]["start_s"] = statistics.median(start_s[name] for start_s in rounds)
    if baseline:
        figures["ratio"] = {key: value / figures["baseline"][key] for key, value in figures["this"].items()}
    click.echo(
        json.dumps({name: {key: round(value, 2) for key, value in arm.items()} for name, arm in figures.items()})
    )
    return PASSED


@contextmanager
def _launch(checkout: Path, config: str, *flags: str) -> Iterator[LaunchedRun]:
    # An earlier release may lack the key.
    flags = (*WITHOUT_HOLDOUT, *flags) if checkout == ROOT else flags
    prefix = ("env", "-C", str(checkout), f"PYTHONPATH={checkout}")
    with (
        tempfile.TemporaryDirectory() as folder,
        LaunchedRun(str(checkout.resolve() / "configs" / config), Path(folder) / "run", flags, prefix=prefix) as run,
    ):
        yield run


def _measure_start_s(launch: Launch) -> float:
    began = time.time()
    with launch("llama3_debug.toml") as run:
        return run.wait_for_event("first_step", _WAIT_S)["t"] - began


def _measure_kills(launch: Launch, pairs: int, *, has_standbys: bool) -> dict[str, float]:
    chance, away_s = random.Random(0), list[float]()
    killed_at = dict.fromkeys(range(3), 0.0)
    with launch(
        "llama3_tiny.toml", *_ENDLESS, "--recovery.forgive_after_s", "1", *(() if has_standbys else _NO_STANDBY)
    ) as run:

        def after_kill(name: str, slot: int) -> Record:
            return run.wait_for_event(name, _WAIT_S, lambda e: e["replica"] == slot and e["t"] > killed_at[slot])

        def wait_for_recovery() -> None:
            for slot in killed_at:
                after_kill("sync_committed", slot)
                if has_standbys:
                    after_kill("standby_ready", slot)
            # Failures are forgiven by then, and kills come at any point of an interval.
            time.sleep(chance.uniform(2.0, 4.0))

        def kill(slots: Sequence[int]) -> list[float]:
            for number, slot in enumerate(slots):
                time.sleep(chance.random() if number else 0.0)
                process = process_of_rank(run.events(), slot, 0)
                assert process is not None, "it has trained"
                killed_at[slot] = time.time()
                kill_process(process)
            return [after_kill("first_step", slot)["t"] - killed_at[slot] for slot in slots]

        for _ in range(pairs):
            wait_for_recovery()
            away_s += kill(chance.sample(range(3), 2))
        wait_for_recovery()
        kill([0])
        (again_s,) = kill([0])
    return {**{f"kill_{name}": value for name, value in asdict(spread(away_s)).items()}, "again_s": again_s}


def _measure_survivor_wait_s(launch: Launch) -> float:
    for_good = ("--recovery.restarts_in_place", "0", "--recovery.reallocations", "0", *_NO_STANDBY)
    faults = ("--training.steps", "60", "--faults.at", '["2.0@40:kill", "1.0@60:kill"]')
    with launch("llama3_tiny.toml", *for_good, *faults) as run:
        run.wait(_WAIT_S)
        return max(e["wait_s"] for e in run.events() if e["event"] == "sync_committed" and e["outer_step"] > 1)


def _measure_memory_mib(launch: Launch, *, has_standbys: bool) -> float:
    ranks = ("--orchestrator.replicas", "2", "--orchestrator.procs_per_replica", "4", "--diloco.sync_every", "2")
    with launch(
        "llama3_tiny.toml", *_ENDLESS, *ranks, "--debug.min_step_s", "2", *(() if has_standbys else _NO_STANDBY)
    ) as run:
        if has_standbys:
            run.wait_until(lambda: sum(event["event"] == "standby_ready" for event in run.events()) == 2, _WAIT_S)
        run.wait_for_event("sync_committed", _WAIT_S, lambda event: event["outer_step"] == 3)
        return sum(process.memory_full_info().pss for process in run.processes()) / 2**20


if __name__ == "__main__":
    main(bench_start)
