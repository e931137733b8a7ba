"""``bench_goodput step``: the time of a step without faults, with averaged gradients and with two kinds of HSDP."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
import psutil
from rich.table import Table

from scripts.benchmarks.comparisons import RUN_DIR, arms_option, mean_of, new_folder, ratio, report, timed_target
from scripts.benchmarks.goodput_methods import ELASTIC, PLAIN_HSDP, TORCHFT_HSDP, Training, start_arm
from scripts.testbed.command_line import CONFIG, CONTEXT, FLAGS, JSON, show_table

ARMS = (ELASTIC, PLAIN_HSDP, TORCHFT_HSDP)

WARM_UP_STEPS = 10
_SAME_NORM = 0.01
_SILENCE_S = 300
"""An arm that does not come to a step within so long has failed."""
_KEEP_FREED_MEMORY = {
    "MALLOC_TOP_PAD_": str(64 << 20),
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(1 << 30),
}
MAY_BE_SUSPENDED = {
    "lighthouse.heartbeat_timeout_ms": 1000 * _SILENCE_S,
    "lighthouse.silence_timeout_s": _SILENCE_S,
    "recovery.silence_timeout_s": _SILENCE_S,
    "recovery.host_timeout_s": 28,
    "recovery.isolation_timeout_s": 3 * _SILENCE_S,
}
"""A suspended arm must not count as dead."""


class Usage(NamedTuple):
    """The processor seconds of an arm's processes up to a step, by pid."""

    step: int
    cpu_s: Mapping[int, float]


@click.command("step", context_settings=CONTEXT)
@CONFIG
@click.option("--rounds", default=30, show_default=True, type=click.IntRange(min=1), help="Turns of each arm.")
@click.option("--steps", default=4, show_default=True, type=click.IntRange(min=1), help="Measured steps of a turn.")
@click.option(
    "--keep_freed_memory",
    is_flag=True,
    help="Set glibc's malloc so in all arms. Otherwise a rank has between 400 and 13,000 page faults a step.",
)
@arms_option(ARMS)
@RUN_DIR
@JSON
@FLAGS
def step_time(
    config: str,
    rounds: int,
    steps: int,
    keep_freed_memory: bool,
    arms: tuple[str, ...],
    run_dir: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Time the steps of the same training without faults. The arms take short turns, and are suspended between.

    \b
    elastic       this program with diloco.averaging = "gradients"
    plain_hsdp    torchtitan's trainer under torchrun, with data_parallel_replicate_degree; no checkpoints
    torchft_hsdp  torchft's Manager, Lighthouse and gloo group in FSDP's all-reduce hook; a quorum and a vote each step

    A shared machine changes its speed within seconds, by more than the arms differ. So each turn has only --steps
    steps or a few more, after a warm-up of 10. They include the logging, the hash checks and all supervising processes.
    All arms have the same weights, samples, optimizer and threads. The script checks that their gradient norms agree.

    The default is 2 replicas of one process, each with 4 sequences of 128 tokens for Llama's debugmodel. FLAGS are
    flags of `elastic-train run` for all arms, such as `-- --training.local_batch_size 16`. With gradient accumulation,
    both baselines reduce after every micro-batch, as torchtitan does. Nothing else should use the machine meanwhile.

    \b
    With --json the last line has:
    step_s   for each arm: mean, its standard error, and rounds (the figure of each turn)
    ratios   elastic_to_plain_hsdp, elastic_to_torchft_hsdp: the same, of the two turns of each round;
             above 1, elastic is slower
    cpu_s    for each arm: processor seconds a step, of all its ranks and of its other processes
    and grad_norms, steps, keep_freed_memory, config, flags, note, failed (why a figure cannot be trusted), run_dir.

    Exit code 0: measured; 1: an arm failed; 2: wrong use; 130: interrupted.
    """
    target = timed_target(config, flags, {"metrics.log_freq": 1, **MAY_BE_SUSPENDED}, seed=0)
    if target.resolved.metrics.log_freq != 1:
        raise click.UsageError("it needs the time of every step: leave --metrics.log_freq out")
    folder = new_folder(run_dir, "bench_goodput-step")
    seconds: dict[str, list[float]] = {arm: [] for arm in arms}
    if keep_freed_memory:
        os.environ.update(_KEEP_FREED_MEMORY)
    with contextlib.ExitStack() as stack:
        trainings = {
            arm: stack.enter_context(
                start_arm(arm, target, folder / arm, max_restarts=0, heartbeat_timeout_ms=1000 * _SILENCE_S)
            )
            for arm in arms
        }
        failed = [
            f"{arm}: it did not come to step {WARM_UP_STEPS}: {training.process.tail(1)}"
            for arm, training in trainings.items()
            if not await_step(training, WARM_UP_STEPS)
        ]
        for training in trainings.values():
            signal_all(training, signal.SIGSTOP)
        norms = {} if failed else {arm: t.logged_steps()[WARM_UP_STEPS]["grad_norm"] for arm, t in trainings.items()}
        before = {} if failed else {arm: _read_usage(training) for arm, training in trainings.items()}
        for arm in arms * (0 if failed else rounds):
            if (step_s := time_turn(trainings[arm], steps)) is None:
                failed.append(f"{arm}: it stopped training: {trainings[arm].process.tail(1)}")
                break
            seconds[arm].append(step_s)
        ranks = target.resolved.orchestrator.replicas * target.resolved.orchestrator.procs_per_replica
        cpu_s = {arm: cpu_of_step(usage, _read_usage(trainings[arm]), ranks) for arm, usage in before.items()}
        failed += [f"{arm}: a replica was restarted" for arm, training in trainings.items() if training.resumed()]
    if norms and max(norms.values()) > (1 + _SAME_NORM) * min(norms.values()):
        failed.append(f"the arms do not train alike: their gradient norms at step {WARM_UP_STEPS} are {norms}")
    figures = {
        **summarize(seconds),
        "cpu_s": cpu_s,
        "grad_norms": norms,
        "steps": steps,
        "keep_freed_memory": keep_freed_memory,
        "config": Path(config).name,
        "flags": list(target.flags),
        "note": target.note,
        "failed": failed,
        "run_dir": str(folder),
    }
    return report(figures, _show, as_json=as_json)


def summarize(seconds: Mapping[str, Sequence[float]]) -> dict[str, Any]:
    """Return the figures from each arm's seconds a step, by round. Ratios are of the rounds that both arms have."""
    ratios = {}
    for other in (PLAIN_HSDP, TORCHFT_HSDP):
        if pairs := list(zip(seconds.get(ELASTIC, ()), seconds.get(other, ()), strict=False)):
            mean = ratio(sum(ours for ours, _ in pairs), sum(theirs for _, theirs in pairs))
            ratios[f"{ELASTIC}_to_{other}"] = mean_of([ours / theirs for ours, theirs in pairs]) | {"mean": mean}
    return {"step_s": {arm: mean_of(rounds) for arm, rounds in seconds.items() if rounds}, "ratios": ratios}


def cpu_of_step(before: Usage, after: Usage, ranks: int) -> dict[str, float]:
    """Return the processor seconds of a step between two readings. The ranks are the busiest processes."""
    spent = sorted((seconds - before.cpu_s.get(pid, 0.0) for pid, seconds in after.cpu_s.items()), reverse=True)
    steps = max(1, after.step - before.step)
    return {"ranks": round(sum(spent[:ranks]) / steps, 4), "others": round(sum(spent[ranks:]) / steps, 4)}


def _read_usage(training: Training) -> Usage:
    cpu_s = {}
    for process in training.process.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            cpu_s[process.pid] = times.user + times.system
    return Usage(max(training.logged_steps()), cpu_s)


def await_step(training: Training, step: int) -> bool:
    return training.wait_for(lambda: step in training.logged_steps(), _SILENCE_S)


def _train_to(training: Training, step: int) -> bool:
    """Let the arm train until it has logged that step, and suspend its processes. Return whether it got there."""
    signal_all(training, signal.SIGCONT)
    has_arrived = await_step(training, step)
    signal_all(training, signal.SIGSTOP)
    return has_arrived


def time_turn(training: Training, steps: int) -> float | None:
    """Return the mean seconds of the arm's next steps, without the one that was suspended; None if it fails."""
    # The log may lag behind the ranks.
    began, last = time.time(), max(training.logged_steps()) + 1
    while _train_to(training, last := last + steps):
        ends = sorted(record["t"] for record in training.logged_steps().values() if record["t"] > began)
        if len(ends) > 1:
            return float(ends[-1] - ends[0]) / (len(ends) - 1)
        began = time.time()
    return None


def signal_all(training: Training, number: signal.Signals) -> None:
    for process in training.process.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def _show(figures: Mapping[str, Any]) -> None:
    table = Table(title=f"A step without faults: mean and its standard error ({figures['note']})", box=None)
    for name in ("", "seconds", "elastic takes", "CPU s: ranks", "others"):
        table.add_column(name)
    text = "{mean:.3f} ± {error:.3f}".format_map
    for arm, seconds in figures["step_s"].items():
        times = figures["ratios"].get(f"{ELASTIC}_to_{arm}")
        cpu_s = (f"{spent_s:.3f}" for spent_s in figures["cpu_s"][arm].values())
        table.add_row(arm, text(seconds), "" if times is None else f"{text(times)} times as long", *cpu_s)
    show_table(table)
