"""``bench_goodput step``: the time of a step without faults, with averaged gradients and with two kinds of HSDP."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from elastic_train.events import Record
from scripts.benchmarks.comparisons import RUN_DIR, arms_option, new_folder, ratio, report, timed_target
from scripts.benchmarks.goodput_methods import ELASTIC, PLAIN_HSDP, TORCHFT_HSDP, Arm, start_arm
from scripts.testbed.command_line import CONFIG, CONTEXT, FLAGS, JSON, show_table

ARMS = (ELASTIC, PLAIN_HSDP, TORCHFT_HSDP)

_DEFAULTS = {"metrics.log_freq": 10}
"""torchtitan's default."""
_WARM_UP_STEPS = 10
_SAME_NORM = 0.01
_SILENCE_S = 300.0
"""An arm that logs no step for so long has failed."""


@click.command("step", context_settings=CONTEXT)
@CONFIG
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(min=1), help="Runs of each arm.")
@click.option("--steps", default=40, show_default=True, type=click.IntRange(min=1), help="Measured steps of a run.")
@arms_option(ARMS)
@RUN_DIR
@JSON
@FLAGS
def step_time(
    config: str,
    rounds: int,
    steps: int,
    arms: tuple[str, ...],
    run_dir: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Time the steps of the same training without faults. The arms take turns, and each round begins with another.

    \b
    elastic       this program with diloco.averaging = "gradients"
    plain_hsdp    torchtitan's trainer under torchrun, with data_parallel_replicate_degree; no checkpoints
    torchft_hsdp  torchft's Manager, Lighthouse and gloo group in FSDP's all-reduce hook; a quorum and a vote each step

    A run's figure is the mean of --steps steps after a warm-up of 10, so it includes the logging and the hash checks.
    All arms have the same weights, samples, optimizer, threads and metrics.log_freq. The script checks that their
    first logged gradient norms agree.

    The default is 2 replicas of one process, each with 4 sequences of 128 tokens for Llama's debugmodel. FLAGS are
    flags of `elastic-train run` for all arms, such as `-- --training.local_batch_size 16`. With gradient accumulation,
    both baselines reduce after every micro-batch, as torchtitan does. Nothing else should use the machine meanwhile.

    \b
    With --json the last line has:
    step_s   for each arm: mean, least, most, and rounds (the figure of each)
    ratios   elastic_to_plain_hsdp, elastic_to_torchft_hsdp: the mean (of all steps), and least, most and rounds (of
             the runs of one round); above 1, elastic is slower
    and grad_norms, steps, config, flags, note, failed (why a figure cannot be trusted), run_dir.

    Exit code 0: measured; 1: an arm failed; 2: wrong use; 130: interrupted.
    """
    target = timed_target(config, flags, _DEFAULTS, seed=0)
    log_freq = target.resolved.metrics.log_freq
    if steps % (period := math.lcm(log_freq, target.resolved.diloco.sync_every)):
        raise click.UsageError(f"--steps must be a multiple of {period}, for metrics.log_freq and diloco.sync_every")
    first = log_freq * math.ceil(_WARM_UP_STEPS / log_freq)
    folder = new_folder(run_dir, "bench_goodput-step")
    seconds: dict[str, list[float]] = {arm: [] for arm in arms}
    norms: dict[str, float] = {}
    failed: list[str] = []
    for number, arm in turns(arms, rounds):
        with start_arm(arm, target, folder / f"{arm}_{number}", max_restarts=0) as training:
            logged, problems = _train(training, first + steps)
        failed += [f"{arm}: {problem}" for problem in problems]
        if first + steps not in logged:
            break
        seconds[arm].append((logged[first + steps]["t"] - logged[first]["t"]) / steps)
        norms[arm] = logged[first]["grad_norm"]
        click.echo(f"round {number + 1}, {arm}: {seconds[arm][-1]:.4f} s", err=True)
    if norms and max(norms.values()) > (1 + _SAME_NORM) * min(norms.values()):
        failed.append(f"the arms do not train alike: their gradient norms at step {first} are {norms}")
    figures = {
        **summarize(seconds),
        "grad_norms": norms,
        "steps": steps,
        "config": Path(config).name,
        "flags": list(target.flags),
        "note": target.note,
        "failed": failed,
        "run_dir": str(folder),
    }
    return report(figures, _show, as_json=as_json)


def turns(arms: Sequence[str], rounds: int) -> list[tuple[int, str]]:
    """Return round and arm of each run. The arms change places, so that a drift of the machine favours none."""
    return [(number, arms[(number + place) % len(arms)]) for number in range(rounds) for place in range(len(arms))]


def summarize(seconds: Mapping[str, Sequence[float]]) -> dict[str, Any]:
    """Return the figures from each arm's seconds a step, by round. Ratios are of the rounds that both arms have."""
    ratios = {}
    for other in (PLAIN_HSDP, TORCHFT_HSDP):
        if pairs := list(zip(seconds.get(ELASTIC, ()), seconds.get(other, ()), strict=False)):
            mean = ratio(sum(ours for ours, _ in pairs), sum(theirs for _, theirs in pairs))
            ratios[f"{ELASTIC}_to_{other}"] = _spread([ours / theirs for ours, theirs in pairs]) | {"mean": mean}
    return {"step_s": {arm: _spread(rounds) for arm, rounds in seconds.items() if rounds}, "ratios": ratios}


def _spread(rounds: Sequence[float]) -> dict[str, Any]:
    rounded = [round(value, 4) for value in rounds]
    return {"mean": round(statistics.fmean(rounds), 4), "least": min(rounded), "most": max(rounded), "rounds": rounded}


def _train(training: Arm, last: int) -> tuple[dict[int, Record], list[str]]:
    """Let the arm train up to a step. Return its logged steps, and any problems."""
    count = 0

    def has_logged_more() -> bool:
        return len(training.logged_steps()) > count

    while last not in training.logged_steps():
        if not training.wait_for(has_logged_more, _SILENCE_S):
            return {}, [f"it did not come to step {last}: {training.process.tail(1)}"]
        count = len(training.logged_steps())
    problems = ["a replica was restarted"] if training.resumed() else []
    return training.logged_steps(), [*problems, *training.stop()]


def _show(figures: Mapping[str, Any]) -> None:
    table = Table(title=f"A step without faults: mean and range of the rounds ({figures['note']})", box=None)
    for name in ("", "seconds", "elastic takes"):
        table.add_column(name)
    text = "{mean:.3f} ({least:.3f} to {most:.3f})".format_map
    for arm, seconds in figures["step_s"].items():
        times = figures["ratios"].get(f"{ELASTIC}_to_{arm}")
        table.add_row(arm, text(seconds), "" if times is None else f"{text(times)} times as long")
    show_table(table)
