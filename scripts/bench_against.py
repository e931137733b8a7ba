"""Measure whether this checkout's steps and syncs are slower than those of another commit."""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import click
import psutil

from elastic_train.events import Record
from scripts.benchmarks.comparisons import mean_of
from scripts.testbed.command_line import CONFIG, CONTEXT, FAILED, FLAGS, JSON, PASSED, main
from scripts.testbed.launched_run import ROOT, LaunchedRun

WORKLOADS = {
    "step": ("--diloco.sync_every", "20"),
    "sync": ("--diloco.sync_every", "1"),
    "gradients": ("--diloco.averaging", "gradients"),
}
_FIXED = (
    "--orchestrator.replicas",
    "2",
    "--recovery.standby",
    "false",
    "--training.steps",
    "1000000",
    "--debug.min_step_s",
    "0",
    "--validation.enable",
    "false",
)
_START_S = 300.0
_TURN_S = 0.25
_WARM_STEPS = 50


@click.command(context_settings=CONTEXT)
@click.argument("other", type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path))
@CONFIG
@click.option("--rounds", default=4, show_default=True, type=click.IntRange(min=2), help="Runs of each workload.")
@click.option("--seconds", default=15, show_default=True, type=click.IntRange(min=1), help="Timed in each run.")
@JSON
@FLAGS
def bench_against(other: Path, config: str, rounds: int, seconds: int, as_json: bool, flags: tuple[str, ...]) -> int:
    """OTHER is a checkout of another commit, as `git worktree add OTHER COMMIT` makes it. It and this one each train a
    whole run at the same time, on a core of their own, and swap cores several times a second. So any added work shows,
    also that of the controller.

    \b
    The time of a step here over that in OTHER, as mean and standard error over the rounds:
    step        with DiLoCo and a sync every 20 steps
    sync        with DiLoCo and a sync after every step
    gradients   with averaged gradients

    FLAGS are further flags of `elastic-train run`. Nothing else should use the machine meanwhile: it needs two cores.

    With --json the last line has these figures. Exit code 0: measured; 1: a run failed, or was too slow for --seconds.
    """
    if not (other / "elastic_train" / "__main__.py").exists():
        raise click.UsageError(f"{other} is no checkout of elastic_train")
    if len(cores := sorted(os.sched_getaffinity(0))[:2]) < 2:
        raise click.UsageError("two runs need two cores")
    ratios: dict[str, list[float]] = {name: [] for name in WORKLOADS}
    try:
        for number in range(rounds):
            for name, workload in WORKLOADS.items():
                own_s, other_s = _time_steps((ROOT, other), cores, config, (*_FIXED, *workload, *flags), seconds)
                click.echo(f"round {number}, {name}: {1e3 * own_s:.2f} ms here, {1e3 * other_s:.2f} ms there", err=True)
                ratios[name].append(own_s / other_s)
    except TimeoutError as error:
        click.echo(str(error), err=True)
        return FAILED
    figures = {name: mean_of(values) for name, values in ratios.items()}
    lines = (f"{name}: {ratio['mean']:.3f} ± {ratio['error']:.3f} times as long" for name, ratio in figures.items())
    click.echo(json.dumps(figures) if as_json else "\n".join(lines))
    return PASSED


def _time_steps(
    checkouts: Sequence[Path], cores: Sequence[int], config: str, flags: Sequence[str], seconds: float
) -> list[float]:
    """Run all checkouts at once, and return the time of a step in each. Raises TimeoutError."""
    with tempfile.TemporaryDirectory(prefix="bench_against-") as folder, ExitStack() as stack:
        runs = []
        for checkout, core in zip(checkouts, cores, strict=True):
            prefix = ("env", f"PYTHONPATH={checkout}", "taskset", "--cpu-list", str(core))
            runs.append(stack.enter_context(LaunchedRun(config, Path(folder) / str(core), flags, prefix=prefix)))
        for run in runs:
            run.wait_for_event("sync_committed", _START_S, lambda event: event["inner_step"] >= _WARM_STEPS)
        began = time.time()
        _take_turns(runs, cores, seconds)
        return [step_s(run.events(), began) for run in runs]


def _threads(run: LaunchedRun) -> Iterator[int]:
    for process in run.processes():
        with suppress(psutil.NoSuchProcess):
            yield from (thread.id for thread in process.threads())


def _take_turns(runs: Sequence[LaunchedRun], cores: Sequence[int], seconds: float) -> None:
    """Let the runs change cores again and again. A virtual machine's cores can differ by a tenth, for minutes."""
    threads_by_run = [list(_threads(run)) for run in runs]
    for turn in range(round(seconds / _TURN_S)):
        for number, threads in enumerate(threads_by_run):
            for thread in threads:
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(thread, {cores[(number + turn) % len(cores)]})
        time.sleep(_TURN_S)


def step_s(events: Sequence[Record], since: float) -> float:
    """Return the mean time of an inner step, between replica 0's commits from a unix time on. Raises TimeoutError."""
    commits = [event for event in events if event["event"] == "sync_committed" and event["replica"] == 0]
    commits = [commit for commit in commits if commit["t"] >= since]
    if len(commits) < 2:
        raise TimeoutError("a run has made fewer than two commits while it was timed: raise --seconds")
    first, last = commits[0], commits[-1]
    return float((last["t"] - first["t"]) / (last["inner_step"] - first["inner_step"]))


if __name__ == "__main__":
    main(bench_against)
