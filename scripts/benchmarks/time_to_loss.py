"""``bench_goodput time_to_loss``: the time to a given held-out loss under kills, with averaged gradients."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from elastic_train.events import Record, read_all
from scripts.benchmarks.checkpoint_progress import SAVED, TRAINED, progress_path
from scripts.benchmarks.comparisons import RUN_DIR, arms_option, new_folder, ratio, report, timed_target
from scripts.benchmarks.goodput_methods import (
    ELASTIC,
    HEARTBEAT_TIMEOUT_MS,
    TORCHFT_HSDP,
    TORCHRUN_CHECKPOINT,
    Arm,
    start_arm,
)
from scripts.benchmarks.kill_schedule import Kill, schedule
from scripts.faults.faulted_run import Target
from scripts.testbed.command_line import CONFIG, CONTEXT, FLAGS, JSON, seconds, show_table

ARMS = (ELASTIC, TORCHFT_HSDP, TORCHRUN_CHECKPOINT)

_DEFAULTS = {
    "metrics.log_freq": 1,
    "validation.holdout": 0.05,
    "validation.freq": 20,
    "validation.steps": 4,
    # The baselines restart at once too.
    "recovery.backoff_initial_s": 0,
}
_START_S = 300.0
_TRIAL_INTERVAL, _TRIAL_SAVES = 2, 6


@dataclass(frozen=True, kw_only=True)
class Arrival:
    """The result of one arm."""

    seconds: float | None = None
    """From the end of its first step to the loss; None: it did not get there."""
    step: float | None = None
    kills: int = 0
    """Kills that hit a process until then."""
    resumed: int = 0
    """Restarts that succeeded, until the arm was stopped."""
    evaluation_s: float = 0.0
    """Spent on evaluations until then."""
    curve: Sequence[tuple[float, int, float]] = ()
    """Seconds, step and held-out loss of each evaluation."""
    failed: Sequence[str] = ()


@click.command("time_to_loss", context_settings=CONTEXT)
@CONFIG
@click.option("--loss", default=5.3, show_default=True, help="The held-out loss to reach; it suits the default sizes.")
@click.option(
    "--every_s",
    default=20.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="Seconds from one SIGKILL to the next.",
)
@click.option(
    "--minutes", default=6.0, show_default=True, type=click.FloatRange(min=0.1), help="An arm fails after so long."
)
@click.option(
    "--checkpoint_steps",
    type=click.IntRange(min=1),
    help="torchrun's checkpoint interval. [default: the best for the times of a short trial]",
)
@click.option(
    "--heartbeat_timeout_ms",
    default=HEARTBEAT_TIMEOUT_MS,
    show_default=True,
    type=click.IntRange(min=1),
    help="Of torchft's Lighthouse. Its survivors wait so long after a death; its own default is 5000.",
)
@click.option("--seed", default=0, show_default=True, help="Decides which ranks are killed; also debug.seed.")
@arms_option(ARMS)
@RUN_DIR
@JSON
@FLAGS
def time_to_loss(
    config: str,
    loss: float,
    every_s: float,
    minutes: float,
    checkpoint_steps: int | None,
    heartbeat_timeout_ms: int,
    seed: int,
    arms: tuple[str, ...],
    run_dir: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Train until the held-out loss is --loss, and kill the same ranks at the same times, by pid and from outside.

    \b
    elastic              this program with diloco.averaging = "gradients"
    torchft_hsdp         torchft's HSDP; torchrun restarts a killed replica at once, which heals over torchft's HTTP
    torchrun_checkpoint  torchtitan's trainer with checkpoints (in memory, where there is /dev/shm); torchrun restarts
                         all ranks at once. A short trial times steps and checkpoints, to choose the interval.

    Time runs from the end of an arm's first step. The first kill comes after half of --every_s. All arms evaluate the
    same batches at the same steps, and take as long for that as one replica does. The step at which an arm reaches the
    loss is interpolated between two evaluations. Its time is when the arm first trained that step, even if a kill
    then took it back.

    The sizes are those of `bench_goodput step`, and the learning rate is constant after its warm-up. FLAGS are flags
    of `elastic-train run` for all arms. Nothing else should use the machine meanwhile.

    \b
    With --json the last line has:
    seconds  for each arm; null if it did not reach the loss
    ratios   elastic_to_torchft_hsdp, elastic_to_torchrun_checkpoint; below 1, elastic is faster
    arms     for each arm also: step, kills, resumed, evaluation_s (a part of seconds), curve (seconds, step, loss)
    and loss, every_s, checkpoint_steps, heartbeat_timeout_ms, config, flags, note, failed (why a figure cannot be
    trusted), run_dir.

    Exit code 0: measured; 1: an arm failed; 2: wrong use; 130: interrupted.
    """
    restarts = 2 * math.ceil(60 * minutes / every_s)
    target = timed_target(config, flags, {**_DEFAULTS, "recovery.restarts_in_place": restarts}, seed=seed)
    if not target.resolved.validation.enable or target.resolved.metrics.log_freq != 1:
        raise click.UsageError("it needs evaluations and the time of every step: leave these flags out")
    try:
        drawn = schedule(seed, span_s=60 * minutes, every_s=every_s, replicas=target.replicas, ranks=target.ranks)
    except ValueError as error:
        raise click.UsageError(f"{error}: choose more --minutes or a smaller --every_s") from error
    kills = [replace(kill, after_s=kill.after_s + every_s / 2) for kill in drawn]
    folder = new_folder(run_dir, "bench_goodput-time_to_loss")
    arrivals: dict[str, Arrival] = {}
    for arm in arms:
        if arm == TORCHRUN_CHECKPOINT:
            checkpoint_steps = checkpoint_steps or _try_checkpoints(target, folder / "checkpoint_trial", every_s)
            if checkpoint_steps is None:
                arrivals[arm] = Arrival(failed=("its trial wrote too few checkpoints: see checkpoint_trial.console",))
                continue
        with start_arm(
            arm,
            target,
            folder / arm,
            max_restarts=restarts,
            checkpoint_steps=checkpoint_steps or 0,
            heartbeat_timeout_ms=heartbeat_timeout_ms,
        ) as training:
            arrivals[arm] = measure(training, loss, kills, limit_s=60 * minutes)
        click.echo(f"{arm}: {replace(arrivals[arm], curve=())}", err=True)
    times = {arm: arrival.seconds for arm, arrival in arrivals.items()}
    figures = {
        "seconds": times,
        "ratios": {f"{ELASTIC}_to_{other}": ratio(times.get(ELASTIC), times.get(other)) for other in ARMS[1:]},
        "arms": {arm: asdict(arrival) for arm, arrival in arrivals.items()},
        "loss": loss,
        "every_s": every_s,
        "checkpoint_steps": checkpoint_steps,
        "heartbeat_timeout_ms": heartbeat_timeout_ms,
        "config": Path(config).name,
        "flags": list(target.flags),
        "note": target.note,
        "failed": [f"{arm}: {reason}" for arm, arrival in arrivals.items() for reason in arrival.failed],
        "run_dir": str(folder),
    }
    return report(figures, _show, as_json=as_json)


def measure(training: Arm, loss: float, kills: Sequence[Kill], *, limit_s: float) -> Arrival:
    """Kill the arm's processes on schedule until it has evaluated at most ``loss``, and stop it."""

    def has_arrived() -> bool:
        return any(_loss_of(evaluation) <= loss for evaluation in training.evaluations())

    training.wait_for(lambda: training.first_step() is not None, _START_S)
    if (began := training.first_step()) is None:
        return Arrival(failed=(f"it did not come to its first step: {training.process.tail(1)}",))
    kill_times: list[float] = []
    for kill in kills:
        if training.wait_for(has_arrived, began + kill.after_s - time.time()):
            break
        kill_times += training.kill(kill, until=began + limit_s)
    training.wait_for(has_arrived, began + limit_s - time.time())
    failed = [f"it ended by itself: {training.process.tail(1)}"] if training.has_ended else training.stop()
    ends = {step: record["t"] for step, record in training.logged_steps().items()}
    result = arrival_at(loss, training.evaluations(), ends, kill_times, began=began)
    if result.seconds is None:
        failed.append(f"it did not reach a loss of {loss:g}: raise --loss or --minutes")
    elif result.kills < (due := sum(kill.after_s < result.seconds - 1 for kill in kills)):
        failed.append(f"only {result.kills} of {due} kills found their process")
    return replace(result, resumed=training.resumed(), failed=tuple(failed))


def arrival_at(
    loss: float, evaluations: Sequence[Record], ends: Mapping[int, float], kills: Sequence[float], *, began: float
) -> Arrival:
    """Return when the held-out loss first fell to ``loss``. All times are unix seconds.

    Args:
        evaluations: in the order of their time. A step that was trained again may have several.
        ends: when each step was first trained. A killed replica may not have logged its last one.
    """
    curve = {e["inner_step"]: (round(e["t"] - began, 2), e["inner_step"], _loss_of(e)) for e in reversed(evaluations)}
    # Only the product evaluates its starting weights.
    points = [curve[step] for step in sorted(curve) if step and math.isfinite(curve[step][2])]
    reached = next((number for number, (_, _, value) in enumerate(points) if value <= loss), None)
    if reached is None:
        return Arrival(kills=len(kills), curve=points)
    seconds_then, last, below = points[reached]
    step = float(last)
    if reached:
        _, before, above = points[reached - 1]
        step = before + (last - before) * (above - loss) / (above - below)
    arrived = min((t for number, t in ends.items() if number >= step), default=began + seconds_then)
    return Arrival(
        seconds=round(arrived - began, 2),
        step=round(step, 1),
        kills=sum(t < arrived for t in kills),
        evaluation_s=round(sum(e["duration_s"] for e in evaluations if began < e["t"] < arrived), 2),
        curve=points,
    )


def best_interval(*, step_s: float, save_s: float, up_s: float) -> int:
    """Return the steps between checkpoints that lose least, if the ranks train for ``up_s`` between two kills.

    This is Young's formula: each checkpoint costs ``save_s``, and each kill half an interval.
    """
    return max(1, round(math.sqrt(2 * save_s * max(up_s, 0.0)) / step_s))


def _try_checkpoints(target: Target, run_dir: Path, every_s: float) -> int | None:
    """Time the start, steps and checkpoints of torchrun's ranks, and return the best interval; None if they fail."""
    progress = progress_path(run_dir)
    with start_arm(TORCHRUN_CHECKPOINT, target, run_dir, max_restarts=0, checkpoint_steps=_TRIAL_INTERVAL) as training:
        if not training.wait_for(lambda: sum(r["kind"] == SAVED for r in read_all(progress)) >= _TRIAL_SAVES, _START_S):
            return None
        rank, records = training.rank_process(0, 0), read_all(progress)
        start_s = 0.0 if rank is None else records[0]["t"] - rank.create_time()
    step_s, save_s = (
        statistics.median(record["t"] - before["t"] for before, record in pairwise(records) if record["kind"] == kind)
        for kind in (TRAINED, SAVED)
    )
    interval = best_interval(step_s=step_s, save_s=save_s, up_s=every_s - start_s)
    click.echo(
        f"torchrun starts in {start_s:.1f} s, steps in {step_s:.2f} s and saves in {save_s:.2f} s: "
        f"a checkpoint every {interval} steps",
        err=True,
    )
    return interval


def _loss_of(evaluation: Record) -> float:
    """A log has no number for a loss that is not finite."""
    loss = evaluation.get("loss")
    return round(loss, 5) if isinstance(loss, float) else math.inf


def _show(figures: Mapping[str, Any]) -> None:
    table = Table(
        title=f"To a held-out loss of {figures['loss']:g}, with a SIGKILL every {figures['every_s']:g} s "
        f"({figures['note']})",
        box=None,
    )
    for name in ("", "seconds", "of them evaluating", "step", "kills", "elastic takes"):
        table.add_column(name, justify="right" if name else "left")
    for arm, arrival in figures["arms"].items():
        times = figures["ratios"].get(f"{ELASTIC}_to_{arm}")
        table.add_row(
            arm,
            seconds(arrival["seconds"]),
            seconds(arrival["evaluation_s"]),
            str(arrival["step"] or "-"),
            str(arrival["kills"]),
            "" if times is None else f"{times:.2f} times as long",
        )
    show_table(table)
