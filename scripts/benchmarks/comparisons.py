"""What the comparisons of averaged gradients share: their choice on the command line, their sizes and their output."""

from __future__ import annotations

import json
import math
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from scripts.faults.faulted_run import Target, make_target
from scripts.testbed.command_line import FAILED, PASSED

RUN_DIR = click.option(
    "--run_dir", type=click.Path(path_type=Path), help="Folder of the runs. [default: a new one in outputs/]"
)
OVERRIDES = click.option(
    "--set",
    "overrides",
    type=(str, str),
    multiple=True,
    metavar="KEY VALUE",
    help="A config key for all runs, such as --set optimizer.beta2 0.95.",
)

_SIZES = {
    "orchestrator.replicas": 2,
    "orchestrator.procs_per_replica": 1,
    "model.flavor": "debugmodel",
    "training.local_batch_size": 4,
    "training.seq_len": 128,
    "optimizer.lr": 1e-3,
    "lr_scheduler.warmup_steps": 20,
    "debug.min_step_s": 0,
}
_FIXED = {
    "diloco.averaging": "gradients",
    "training.steps": 1_000_000,
    "faults.at": "[]",
    "faults.every_s": 0,
    "checkpoint.enable": "false",
}


def pop_command(default: click.Command, *others: click.Command) -> click.Command:
    """Return the command that the first argument names, and remove that. A group could not take ``-- FLAGS``."""
    for command in others:
        if sys.argv[1:2] == [command.name]:
            del sys.argv[1]
            command.options_metavar = f"{command.name} [OPTIONS]"
            return command
    return default


def mean_of(rounds: Sequence[float]) -> dict[str, Any]:
    """Return the mean of the rounds' figures, with its standard error and the figures themselves."""
    error = statistics.stdev(rounds) / math.sqrt(len(rounds)) if len(rounds) > 1 else 0.0
    return {
        "mean": round(statistics.fmean(rounds), 4),
        "error": round(error, 4),
        "rounds": [round(r, 4) for r in rounds],
    }


def as_flags(values: Mapping[str, object]) -> list[str]:
    """Return config keys with their values as words of a command line."""
    return [word for key, value in values.items() for word in (f"--{key}", str(value))]


def timed_target(config: str, flags: Sequence[str], defaults: Mapping[str, object], *, seed: int) -> Target:
    """Return the endless training that all arms of a timed comparison run. ``flags`` override sizes and defaults.

    Raises:
        ConfigError: the config or a flag is wrong.
    """
    fixed = as_flags({**_FIXED, "debug.seed": seed})
    return make_target(config, [*as_flags({**_SIZES, **defaults}), *flags, *fixed])


def arms_option(arms: Sequence[str]) -> Callable[[Any], Any]:
    """Return the option ``--arms``, which gives a tuple of some of these."""

    def convert(context: click.Context, option: click.Parameter, text: str) -> tuple[str, ...]:
        return tuple(dict.fromkeys(click.Choice(arms).convert(word, option, context) for word in text.split(",")))

    return click.option(
        "--arms", default=",".join(arms), show_default=True, callback=convert, metavar="A,...", help="Arms to run."
    )


def new_folder(run_dir: Path | None, name: str) -> Path:
    """Return the folder for a comparison's runs, which must not exist yet."""
    folder = run_dir or Path("outputs") / time.strftime(f"{name}-%Y%m%d-%H%M%S")
    if folder.exists():
        raise click.UsageError(f"{folder} exists already: choose another --run_dir")
    return folder.resolve()


def ratio(dividend: float | None, divisor: float | None) -> float | None:
    """Return the ratio, or None if the divisor is not positive."""
    return round(dividend / divisor, 4) if dividend is not None and divisor is not None and divisor > 0 else None


def report(figures: Mapping[str, Any], show: Callable[[Mapping[str, Any]], None], *, as_json: bool) -> int:
    """Print the figures, and return the exit code."""
    if as_json:
        click.echo(json.dumps(figures))
    else:
        show(figures)
        for reason in figures["failed"]:
            click.echo(f"not to be trusted: {reason}")
        if "run_dir" in figures:
            click.echo(f"runs: {figures['run_dir']}")
    return FAILED if figures["failed"] else PASSED
