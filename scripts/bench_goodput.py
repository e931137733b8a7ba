"""Compare goodput under SIGKILLs: the elastic engine, the torchft engine, and restarts from checkpoints."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from scripts.benchmarks.comparisons import pop_command, ratio
from scripts.benchmarks.goodput_methods import (
    CHECKPOINT_STEPS,
    ELASTIC,
    STOCK_TORCHFT,
    TORCHRUN_CHECKPOINT,
    Arm,
    start_arm,
)
from scripts.benchmarks.goodput_methods import FLAGS as ARM_FLAGS
from scripts.benchmarks.kill_schedule import Kill, schedule
from scripts.benchmarks.loss_at_changes import loss_at_changes
from scripts.benchmarks.resize import resize
from scripts.benchmarks.step_time import step_time
from scripts.benchmarks.time_to_loss import time_to_loss
from scripts.faults.faulted_run import Target, make_target
from scripts.testbed.command_line import CONFIG, CONTEXT, FAILED, FLAGS, JSON, PASSED, main, show_table

ARMS = (ELASTIC, STOCK_TORCHFT, TORCHRUN_CHECKPOINT)
RUN_IN_S = 10.0

_START_S = 300.0
_POLL_S = 0.02
# The processes' logs are merged into the run's log with a delay.
_LATE_S = 3.0


@dataclass(frozen=True, kw_only=True)
class Spans:
    """Limits of the measured periods, in seconds after the first inner step."""

    calm: float
    struck: float
    end: float

    @classmethod
    def of(cls, *, calm_s: float, struck_s: float) -> Spans:
        return cls(calm=RUN_IN_S, struck=RUN_IN_S + calm_s, end=RUN_IN_S + calm_s + struck_s)


@dataclass(frozen=True, kw_only=True)
class Measured:
    """The result of one arm."""

    tokens_a_minute: float = 0.0
    """Under faults."""
    calm_tokens_a_minute: float = 0.0
    kills: int = 0
    """Kills that hit a process."""
    resumed: int = 0
    """Restarted incarnations that trained."""
    started_s: float | None = None
    """From its start to the end of its first inner step; not part of any figure."""
    failed: Sequence[str] = ()

    @property
    def efficiency(self) -> float | None:
        """Goodput with faults divided by goodput without."""
        return ratio(self.tokens_a_minute, self.calm_tokens_a_minute)


@click.command(context_settings=CONTEXT)
@CONFIG
@click.option(
    "--minutes", default=5.0, show_default=True, type=click.FloatRange(min=0.1), help="Minutes with faults, per arm."
)
@click.option(
    "--calm_minutes", default=2.0, show_default=True, type=click.FloatRange(min=0.1), help="Fault-free minutes first."
)
@click.option(
    "--every_s",
    default=30.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="Seconds from one SIGKILL to the next.",
)
@click.option("--seed", default=0, show_default=True, help="Decides which ranks are killed; also debug.seed.")
@click.option("--arms", default=",".join(ARMS), show_default=True, metavar="A,B,...", help="Arms to run, in order.")
@click.option(
    "--run_dir", type=click.Path(path_type=Path), help="Folder of the runs. [default: outputs/bench_goodput-...]"
)
@JSON
@FLAGS
def bench_goodput(
    config: str,
    minutes: float,
    calm_minutes: float,
    every_s: float,
    seed: int,
    arms: str,
    run_dir: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Train the same model three times, one after the other, and kill the same ranks with SIGKILL at the same times,
    by pid and from outside:

    \b
    elastic              this program
    stock_torchft        this program with torchft's DiLoCo as it is: its transport, uniform weights, no standby
    torchrun_checkpoint  torchtitan's trainer, synchronous data parallel over all ranks, a checkpoint every 20 steps
                         (waited for; in memory, where there is /dev/shm) and torchrun, which restarts all ranks

    All have as many processes, as many tokens for a rank and a step, and the same debug.min_step_s, the sleep that
    stands for an accelerator. Time runs from the end of an arm's first inner step, so no start counts: 10 s of warm-up,
    --calm_minutes without faults, --minutes with a SIGKILL at their beginning and every --every_s. A kill hits the
    current process of the drawn rank, even during a recovery. If there is none, it hits the next one.

    Tokens that count are those in the global model that were not lost: with DiLoCo those of committed outer steps, with
    checkpoints those of the steps that the model contains, or, while the ranks are restarted, of its last checkpoint.

    \b
    elastic, stock_torchft, torchrun_checkpoint   tokens a minute that count, with faults
    calm                                          for each arm the same without faults
    efficiency                                    for each arm the first by the second
    ratios                                        elastic_to_stock_torchft, elastic_to_torchrun_checkpoint, with faults
    arms                                          for each arm also: kills (delivered), resumed (restarted
                                                  incarnations that trained), started_s (not part of any figure)

    FLAGS are further flags of `elastic-train run`, for all arms alike. The script itself decides training.steps,
    debug.seed, faults, checkpoint.enable and recovery.restarts_in_place: no arm may run out of restarts. Nothing else
    should use the machine meanwhile.

    With --json the last line has these figures, and: minutes, calm_minutes, kills (the schedule), config, flags, note,
    failed (why a figure cannot be trusted), run_dir.

    \b
    Two more comparisons are of diloco.averaging = "gradients", each with its own --help:
    bench_goodput step          the time of a step without faults, against plain HSDP and torchft's
    bench_goodput time_to_loss  the time to a held-out loss under kills, against torchft's HSDP and checkpoints

    \b
    And two are of changes to a live run:
    bench_goodput resize           the cost of growing, shrinking and moving, against stopping and leaving first
    bench_goodput loss_at_changes  DiLoCo's held-out loss after a change of its replicas or its interval

    Exit code 0: measured; 1: an arm failed; 2: wrong use; 130: interrupted.
    """
    chosen = tuple(dict.fromkeys(arms.split(",")))
    if unknown := set(chosen) - set(ARMS):
        raise click.UsageError(f"no such arm: {', '.join(sorted(unknown))}; there are {', '.join(ARMS)}")
    folder = run_dir or Path("outputs") / time.strftime("bench_goodput-%Y%m%d-%H%M%S")
    if folder.exists():
        raise click.UsageError(f"{folder} exists already: choose another --run_dir")
    spans = Spans.of(calm_s=60 * calm_minutes, struck_s=60 * minutes)
    targets = {arm: _target(config, arm, int(60 * minutes / every_s), seed, flags) for arm in chosen}
    first = targets[chosen[0]]
    try:
        kills = schedule(seed, span_s=60 * minutes, every_s=every_s, replicas=first.replicas, ranks=first.ranks)
    except ValueError as error:
        raise click.UsageError(f"{error}: choose more --minutes or a smaller --every_s") from error
    measured: dict[str, Measured] = {}
    for arm in chosen:
        with start_arm(arm, targets[arm], (folder / arm).resolve(), max_restarts=2 * len(kills)) as training:
            measured[arm] = measure(training, spans, kills)
        click.echo(f"{arm}: {measured[arm]}", err=True)
    figures = {
        **summarize(measured),
        "minutes": minutes,
        "calm_minutes": calm_minutes,
        "kills": [asdict(kill) for kill in kills],
        "checkpoint_steps": CHECKPOINT_STEPS,
        "config": Path(config).name,
        "flags": list(flags),
        "note": first.note,
        "failed": [f"{arm}: {reason}" for arm, result in measured.items() for reason in result.failed],
        "run_dir": str(folder),
    }
    if as_json:
        click.echo(json.dumps(figures))
    else:
        _show(figures)
    return FAILED if figures["failed"] else PASSED


def measure(training: Arm, spans: Spans, kills: Sequence[Kill]) -> Measured:
    """Run one arm through both periods, kill its processes on schedule, and stop it."""
    launched = time.time()
    with contextlib.suppress(TimeoutError):
        training.process.wait_until(lambda: training.has_ended or training.first_step() is not None, _START_S)
    began = training.first_step()
    if began is None:
        return Measured(failed=(f"it did not come to its first step: {training.process.tail(1)}",))
    kill_times: list[float] = []
    for kill in kills:
        _wait(training, began + spans.struck + kill.after_s)
        kill_times += training.kill(kill, began + spans.end)
    _wait(training, began + spans.end + _LATE_S)
    failed = []
    if training.has_ended:
        failed.append(
            f"it ended by itself, {time.time() - began:.0f} s after its first step: {training.process.tail(1)}"
        )
    else:
        failed += training.stop()
    if len(kill_times) < len(kills):
        failed.append(f"only {len(kill_times)} of {len(kills)} kills found their process")

    def rate(since: float, until: float) -> float:
        tokens = training.tokens(began + until, kill_times) - training.tokens(began + since, kill_times)
        return round(60 * tokens / (until - since), 1)

    return Measured(
        tokens_a_minute=rate(spans.struck, spans.end),
        calm_tokens_a_minute=rate(spans.calm, spans.struck),
        kills=len(kill_times),
        resumed=training.resumed(),
        started_s=round(began - launched, 1),
        failed=tuple(failed),
    )


def summarize(measured: Mapping[str, Measured]) -> dict[str, Any]:
    """The figures over all arms; None where an arm was left out, or did nothing."""
    rates = {arm: measured[arm].tokens_a_minute if arm in measured else None for arm in ARMS}
    return {
        **rates,
        "calm": {arm: result.calm_tokens_a_minute for arm, result in measured.items()},
        "efficiency": {arm: result.efficiency for arm, result in measured.items()},
        "ratios": {
            f"{ELASTIC}_to_{other}": ratio(rates[ELASTIC], rates[other])
            for other in (STOCK_TORCHFT, TORCHRUN_CHECKPOINT)
        },
        "arms": {arm: asdict(result) for arm, result in measured.items()},
    }


def _target(config: str, arm: str, kills: int, seed: int, flags: Sequence[str]) -> Target:
    fixed_flags = [
        *("--training.steps", "1000000"),
        *("--debug.seed", str(seed)),
        *("--faults.at", "[]"),
        *("--faults.every_s", "0"),
        *("--checkpoint.enable", "false"),
        *("--recovery.restarts_in_place", str(2 * kills)),
    ]
    return make_target(config, [*flags, *fixed_flags, *ARM_FLAGS[arm]])


def _wait(training: Arm, until: float) -> None:
    """Wait until the deadline or the end of the training."""
    while not training.has_ended and (left := until - time.time()) > 0:
        time.sleep(min(left, _POLL_S))


def _show(figures: Mapping[str, Any]) -> None:
    table = Table(
        title=f"Tokens a minute that count, with {len(figures['kills'])} SIGKILLs in {figures['minutes']:g} minutes "
        f"({figures['note']})",
        box=None,
    )
    for name in ("", "with faults", "without", "efficiency", "elastic does"):
        table.add_column(name, justify="right" if name else "left")
    for arm in figures["arms"]:
        efficiency, times = figures["efficiency"][arm], figures["ratios"].get(f"{ELASTIC}_to_{arm}")
        table.add_row(
            arm,
            f"{figures[arm]:.0f}",
            f"{figures['calm'][arm]:.0f}",
            "-" if efficiency is None else f"{100 * efficiency:.1f} %",
            "" if times is None else f"{times:.2f} times as much",
        )
    show_table(table)
    for reason in figures["failed"]:
        click.echo(f"not to be trusted: {reason}")
    click.echo(f"runs: {figures['run_dir']}")


if __name__ == "__main__":
    main(pop_command(bench_goodput, step_time, time_to_loss, resize, loss_at_changes))
