"""What the keys of [scheduler.slurm] must be: what sbatch would refuse, or read as something else, is found at once."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator

from elastic_train.config.keys import keys, value_of
from elastic_train.config.problem import Problem, said_of
from elastic_train.config.schema import RunConfig
from elastic_train.config.toml_text import value_text

_SLURM = "scheduler.slurm"
_FORBIDDEN = re.compile(r"[\"'\\\x00-\x1f\x7f]")
_WITH_SPACES = ("constraint", "comment")
_TIMES = ("time_limit", "controller_time_limit")
_MEMORIES = ("mem", "controller_mem")
_MEMORY = re.compile(r"\d+[KMGT]?", re.IGNORECASE)
_CLOCK = (3600, 60, 1)
_DAY_S = 24 * 3600
_ENDLESS = ("INFINITE", "UNLIMITED")

_KEYS = {
    **{
        f"--{name.replace('_', '-')}": name
        for name in (
            *("partition", "account", "qos", "reservation", "constraint", "gpus_per_node", "gres", "cpus_per_task"),
            *("mem", "exclusive", "nodelist", "exclude", "nice", "comment"),
        )
    },
    "--time": "time_limit",
    "-p": "partition",
    "-A": "account",
    "-q": "qos",
    "-C": "constraint",
    "-t": "time_limit",
    "-c": "cpus_per_task",
    "-w": "nodelist",
    "-x": "exclude",
}
"""Options that have a key of their own."""
_CONTROLLER_KEYS = {
    option: f"controller_{name}" for option, name in _KEYS.items() if name in ("partition", "qos", "time_limit", "mem")
} | dict.fromkeys(("--cpus-per-task", "-c"), "controller_cpus")
_OURS = (
    *("--job-name", "-J", "--nodes", "-N", "--ntasks", "-n", "--ntasks-per-node", "--output", "-o", "--error", "-e"),
    *("--export", "--requeue", "--no-requeue", "--signal", "--array", "-a", "--wait", "-W", "--parsable", "--wrap"),
    *("--input", "-i", "--kill-on-bad-exit", "-K", "--label", "-l"),
)
"""Options on which what is submitted relies."""


def slurm(config: RunConfig) -> Iterator[Problem]:
    """Everything that is wrong with how jobs are submitted."""
    for name in _strings():
        yield from _text(config, f"{_SLURM}.{name}", spaces=name in _WITH_SPACES)
    yield from _options(config, "extra", _KEYS)
    yield from _options(config, "srun_options", {})
    yield from _options(config, "controller_extra", _CONTROLLER_KEYS)
    for line in config.scheduler.slurm.setup:
        if not line.isprintable():
            yield Problem((f"{_SLURM}.setup",), f"{_SLURM}.setup: {value_text(line)} is not one line of shell")
    for name in _MEMORIES:
        key = f"{_SLURM}.{name}"
        if (value := value_of(config, key)) and not _MEMORY.fullmatch(value):
            yield Problem((key,), f"{said_of(config, key)} is no amount of memory: write 900G, 512M or 0 for all")
    yield from _times(config)
    yield from _accelerators(config)


def time_limit_s(text: str) -> float | None:
    """Seconds of a time as SLURM writes it; infinity if it has no end.

    Returns:
        None: it is no such time.
    """
    if text.upper() in _ENDLESS:
        return math.inf
    days, dash, rest = text.rpartition("-")
    parts = rest.split(":")
    if len(parts) > len(_CLOCK) or not all(map(str.isdecimal, [*parts, *([days] if dash else [])])):
        return None
    # Behind days they begin with hours; without, what is no hours:minutes:seconds begins with minutes.
    first = 0 if dash or len(parts) == len(_CLOCK) else 1
    seconds = sum(int(part) * unit for part, unit in zip(parts, _CLOCK[first:], strict=False))
    return int(days or 0) * _DAY_S + seconds


def _strings() -> Iterator[str]:
    for key in keys().values():
        if key.section == _SLURM and key.is_string:
            yield key.field


def _text(config: RunConfig, key: str, *, spaces: bool) -> Iterator[Problem]:
    value = value_of(config, key)
    if _FORBIDDEN.search(value):
        yield Problem((key,), f"{said_of(config, key)} has a quote, a backslash or a line break, which sbatch misreads")
    elif not spaces and any(map(str.isspace, value)):
        yield Problem((key,), f"{said_of(config, key)} has a space in it")


def _options(config: RunConfig, name: str, own: dict[str, str]) -> Iterator[Problem]:
    key = f"{_SLURM}.{name}"
    for option in value_of(config, key):
        said, word = f"{key}: {value_text(option)}", re.split(r"[=\s]", option, maxsplit=1)[0]
        # "-p4" is "-p 4".
        short = word if word.startswith("--") else word[:2]
        if not re.match(r"--?[a-zA-Z]", option):
            yield Problem((key,), f'{said} is no option: write it as "--name=value"')
        elif _FORBIDDEN.search(option):
            yield Problem((key,), f"{said} has a quote, a backslash or a line break, which sbatch misreads")
        elif word in own or short in own:
            replacement = f"{_SLURM}.{own.get(word) or own[short]}"
            yield Problem((key, replacement), f"{said} has a key of its own: set {replacement}")
        elif word in _OURS or short in _OURS:
            yield Problem((key,), f"{said} is set by elastic_train itself: leave it out")


def _times(config: RunConfig) -> Iterator[Problem]:
    least = {
        "time_limit": ("recovery.preemption_grace_s", "a replica begins to leave so long before its time is over"),
        "controller_time_limit": ("orchestrator.drain_timeout_s", "the run begins to end so long before"),
    }
    for name in _TIMES:
        key, (other, why) = f"{_SLURM}.{name}", least[name]
        if not (value := value_of(config, key)) or _FORBIDDEN.search(value):
            continue
        seconds = time_limit_s(value)
        if seconds is None:
            yield Problem(
                (key,),
                f"{said_of(config, key)} is no time: write minutes, hours:minutes:seconds, days-hours or "
                "days-hours:minutes:seconds",
            )
        elif seconds <= 2 * value_of(config, other):
            yield Problem(
                (key, other), f"{said_of(config, key)} must be longer than twice {said_of(config, other)}: {why}"
            )


def _accelerators(config: RunConfig) -> Iterator[Problem]:
    settings, orchestrator = config.scheduler.slurm, config.orchestrator
    gpus, gres = f"{_SLURM}.gpus_per_node", f"{_SLURM}.gres"
    if settings.gpus_per_node and settings.gres:
        yield Problem(
            (gpus, gres), f"{said_of(config, gpus)} and {said_of(config, gres)} say the same: leave one of them out"
        )
    needed = -(-orchestrator.procs_per_replica // orchestrator.hosts_per_replica)
    if 0 < settings.gpus_per_node < needed:
        yield Problem(
            (gpus, "orchestrator.procs_per_replica"),
            f"{said_of(config, gpus)} is too few for {needed} ranks on each host, which take one each: "
            f"{said_of(config, 'orchestrator.procs_per_replica')} on "
            f"{said_of(config, 'orchestrator.hosts_per_replica')}",
        )
