"""Measure what a death and a join add to the survivors' syncs, if the set-up of a group is slow."""

from __future__ import annotations

import json
import statistics
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import psutil

from elastic_train.events import Record
from scripts.testbed import slow_setup
from scripts.testbed.command_line import CONFIG, CONTEXT, FAILED, FLAGS, JSON, PASSED, main
from scripts.testbed.launched_run import LaunchedRun, process_of_rank

_REPLICAS = 3
_GOAL_S = 0.3
_WAIT_S = 300.0
_SECONDS = click.FloatRange(min=0, min_open=True)


@dataclass(frozen=True, kw_only=True)
class Kill:
    """One kill, with the outer steps from the first after it to the one in which the victim is back."""

    slot: int
    lead_s: float
    outer_steps: range


@click.command(context_settings=CONTEXT)
@CONFIG
@click.option("--setup_s", default=3.0, show_default=True, type=_SECONDS, metavar="S", help="Added to each set-up.")
@click.option("--step_s", default=0.9, show_default=True, type=_SECONDS, metavar="S", help="An inner step.")
@click.option("--interval_s", default=9.0, show_default=True, type=_SECONDS, metavar="S", help="Between two syncs.")
@click.option(
    "--lead_s",
    "leads",
    default=(3.3, 3.6, 4.0, 4.4, 6.0, 8.0),
    multiple=True,
    show_default=True,
    type=_SECONDS,
    metavar="S",
    help="Kill a replica this long before a sync; once for each value.",
)
@click.option("--backend", default="gloo", show_default=True, type=click.Choice(["gloo", "nccl"]))
@click.option("--only_prepared", is_flag=True, help="Leave out the run that prepares no group.")
@JSON
@FLAGS
def bench_next_group(
    config: str,
    setup_s: float,
    step_s: float,
    interval_s: float,
    leads: tuple[float, ...],
    backend: str,
    only_prepared: bool,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Train three replicas, and kill one after the other. The first victim is the one that plans the groups. A second
    run prepares no group. A sync's seconds are those of the survivor that arrives last, from its arrival to its commit.

    \b
    undisturbed_s   median of the syncs without a change of members
    kills           for each, every sync until the victim is back: its participants, and its seconds above that median
    most_extra_s    the largest of those; the goal is 0.3

    Exit code 0: the goal is met; 1: it is missed; 2: wrong use; 130: interrupted.
    """
    if max(leads) >= interval_s:
        raise click.UsageError("every --lead_s must be shorter than --interval_s")
    settings = {
        "orchestrator.replicas": _REPLICAS,
        "training.steps": 1_000_000,
        "metrics.log_freq": 1000,
        "debug.min_step_s": step_s,
        "diloco.backend": backend,
        "diloco.sync_every": round(interval_s / step_s),
        "recovery.forgive_after_s": 0.01,
    }
    words = [*(word for key, value in settings.items() for word in (f"--{key}", str(value))), *flags]
    figures: dict[str, Any] = {"setup_s": setup_s, "step_s": step_s, "interval_s": interval_s, "backend": backend}
    for name in ["prepared"] if only_prepared else ["prepared", "unprepared"]:
        with ExitStack() as stack:
            folder, site = (Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2))
            prefix = slow_setup.prefix(site, setup_s, nccl=backend == "nccl")
            arm_flags = ["--diloco.prepare_groups", json.dumps(name == "prepared")]
            run = stack.enter_context(LaunchedRun(config, folder / "run", [*words, *arm_flags], prefix=prefix))
            kills = _disturb(run, leads)
            figures[name] = figures_of(run.events(), kills)
    click.echo(json.dumps(figures, indent=None if as_json else 2))
    return PASSED if figures["prepared"]["most_extra_s"] <= _GOAL_S else FAILED


def _disturb(run: LaunchedRun, leads: Sequence[float]) -> list[Kill]:
    """Kill a replica for each lead. An undisturbed interval comes before each, and tells when the next sync is."""
    kills, last = [], _await_sync_of_all(run, 0)
    for number, lead_s in enumerate(leads):
        before, slot = _await_sync_of_all(run, last["outer_step"]), number % _REPLICAS
        arrival = 2 * before["t"] - last["t"] - before["wait_s"] - before["reduce_s"]
        time.sleep(max(0.0, arrival - lead_s - time.time()))
        victim = process_of_rank(run.events(), slot, 0)
        assert victim is not None
        psutil.Process(victim.pid).kill()
        last = _await_sync_of_all(run, before["outer_step"])
        kills.append(
            Kill(slot=slot, lead_s=lead_s, outer_steps=range(before["outer_step"] + 1, last["outer_step"] + 1))
        )
    _await_sync_of_all(run, last["outer_step"])
    return kills


def _await_sync_of_all(run: LaunchedRun, after: int) -> Record:
    return run.wait_for_event(
        "sync_committed", _WAIT_S, lambda event: event["outer_step"] > after and len(event["participants"]) == _REPLICAS
    )


def figures_of(events: Sequence[Record], kills: Sequence[Kill]) -> dict[str, Any]:
    """Return the figures of one run."""
    commits = [event for event in events if event["event"] == "sync_committed"]

    def last_arrival(outer_step: int, victim: int | None = None) -> tuple[float, list[int]]:
        survivor_commits = (
            commit for commit in commits if commit["outer_step"] == outer_step and commit["replica"] != victim
        )
        return min((commit["wait_s"] + commit["reduce_s"], commit["participants"]) for commit in survivor_commits)

    # The first sync sets up a group too.
    calm = {commit["outer_step"] for commit in commits}.difference([1], *(kill.outer_steps for kill in kills))
    usual_s = statistics.median(last_arrival(outer_step)[0] for outer_step in calm)
    kill_figures: list[dict[str, Any]] = []
    for kill in kills:
        syncs = [last_arrival(outer_step, kill.slot) for outer_step in kill.outer_steps]
        extras = [{"participants": slots, "extra_s": round(seconds - usual_s, 3)} for seconds, slots in syncs]
        kill_figures.append({"replica": kill.slot, "lead_s": kill.lead_s, "syncs": extras})
    return {
        "undisturbed_s": round(usual_s, 3),
        "kills": kill_figures,
        "most_extra_s": max(sync["extra_s"] for kill in kill_figures for sync in kill["syncs"]),
        "retries": sum(event["event"] == "sync_retried" for event in events),
    }


if __name__ == "__main__":
    main(bench_next_group)
