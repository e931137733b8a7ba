"""Checks of [scheduler.slurm]."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator

from elastic_train.config.derived import save_s
from elastic_train.config.keys import Problem, keys, sections, setting_text, value_of, value_text
from elastic_train.config.schema import RunConfig

_SLURM = "scheduler.slurm"
_FORBIDDEN = re.compile(r"[\"'\\\x00-\x1f\x7f]")
_WITH_SPACES = ("constraint", "comment")
_TIMES = ("time_limit", "controller_time_limit")
_DRAINS = {
    "time_limit": ("recovery.preemption_grace_s", "a replica starts to drain that long before the limit"),
    "controller_time_limit": ("orchestrator.drain_timeout_s", "the run starts to shut down that long before"),
}
_MEMORIES = ("mem", "controller_mem")
_MEMORY = re.compile(r"\d+[KMGT]?", re.IGNORECASE | re.ASCII)
_TIME_FIELD = re.compile(r"[0-9]{1,9}")
_CLOCK = (3600, 60, 1)
_DAY_S = 24 * 3600
_MOUNT = re.compile(r"/[^,:\"\x00-\x1f]*(?::/[^,:\"\x00-\x1f]*(?::[a-z+-]+)?)?")
_GPU_OPTIONS = ("--gpus", "-G", "--tres-per-task")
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
"""Options that elastic_train sets itself and relies on."""


def slurm_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler.slurm]: values that sbatch would refuse or misread."""
    for setting in sections()[_SLURM].keys:
        if setting.is_string:
            yield from _text(config, setting.path, spaces=setting.field in _WITH_SPACES)
    yield from _options(config, "extra", _KEYS)
    yield from _options(config, "srun_options", {})
    yield from _options(config, "controller_extra", _CONTROLLER_KEYS)
    for line in config.scheduler.slurm.setup:
        if not line.isprintable():
            yield Problem((f"{_SLURM}.setup",), f"{_SLURM}.setup: {value_text(line)} is not one line of shell")
    for name in _MEMORIES:
        key = f"{_SLURM}.{name}"
        if (value := value_of(config, key)) and not _MEMORY.fullmatch(value):
            yield Problem(
                (key,), f"{setting_text(config, key)} is not an amount of memory: write 900G, 512M or 0 for all"
            )
    yield from _times(config)
    yield from _accelerators(config)
    yield from _container(config)


def slurm_notes(config: RunConfig) -> Iterator[str]:
    """Yield warnings about requests that SLURM grants, but with less than a replica needs."""
    if config.scheduler.kind != "slurm":
        return
    settings = config.scheduler.slurm
    if not (settings.gpus_per_node or settings.gres or any(word.startswith(_GPU_OPTIONS) for word in settings.extra)):
        yield (
            f"the jobs request no GPUs, so they may train on the CPU, even on exclusive nodes: set "
            f"{_SLURM}.gpus_per_node to use GPUs"
        )
    if not (settings.exclusive or settings.cpus_per_task or any("--cpus-per-gpu" in word for word in settings.extra)):
        yield (
            f"{setting_text(config, f'{_SLURM}.exclusive')} gives all ranks of a node one core on most clusters: set "
            f"{_SLURM}.cpus_per_task"
        )
    yield from time_limit_notes(config)
    ranks = config.orchestrator.procs_per_replica // config.orchestrator.hosts_per_replica
    if 0 < settings.cpus_per_task < ranks:
        yield f"{setting_text(config, f'{_SLURM}.cpus_per_task')} is for all {ranks} ranks of a node together: raise it"


def time_limit_notes(config: RunConfig) -> Iterator[str]:
    """Yield a note for each time limit that leaves too little for the last checkpoint."""
    settings = config.scheduler.slurm
    for name in _TIMES:
        if (allowed_s := save_margin_s(config, getattr(settings, name))) < save_s(config):
            yield (
                f"{setting_text(config, f'{_SLURM}.{name}')} leaves {allowed_s} s for the last checkpoint, which takes "
                f"{save_s(config)} s at {setting_text(config, 'recovery.save_mb_per_s')}: raise the time limit"
            )


def save_margin_s(config: RunConfig, time_limit: str) -> int:
    """Return how much earlier a job with this limit drains, for the last checkpoint. Some time must stay to train."""
    return int(min(save_s(config), (time_limit_s(time_limit) or math.inf) / 3))


def shortest_limit_s(config: RunConfig) -> float:
    """Return what a time limit must exceed to suit both the replicas and the controller."""
    return 2 * max(float(value_of(config, key)) for key, _ in _DRAINS.values())


def time_limit_s(text: str) -> float | None:
    """Return the seconds of a SLURM time: infinity if it is unlimited, None if it is invalid."""
    if text.upper() in _ENDLESS:
        return math.inf
    days, dash, rest = text.rpartition("-")
    parts = rest.split(":")
    if len(parts) > len(_CLOCK) or not all(map(_TIME_FIELD.fullmatch, [*parts, *([days] if dash else [])])):
        return None
    # The first field is hours after days and in hours:minutes:seconds. Otherwise it is minutes.
    first = 0 if dash or len(parts) == len(_CLOCK) else 1
    seconds = sum(int(part) * unit for part, unit in zip(parts, _CLOCK[first:], strict=False))
    return int(days or 0) * _DAY_S + seconds


def _text(config: RunConfig, key: str, *, spaces: bool) -> Iterator[Problem]:
    value = value_of(config, key)
    if _FORBIDDEN.search(value):
        yield Problem(
            (key,), f"{setting_text(config, key)} has a quote, a backslash or a line break, which sbatch misreads"
        )
    elif not spaces and any(map(str.isspace, value)):
        yield Problem((key,), f"{setting_text(config, key)} has a space in it")


def _options(config: RunConfig, name: str, option_keys: dict[str, str]) -> Iterator[Problem]:
    key = f"{_SLURM}.{name}"
    for option in value_of(config, key):
        setting, word = f"{key}: {value_text(option)}", re.split(r"[=\s]", option, maxsplit=1)[0]
        # "-p4" is "-p 4".
        short = word if word.startswith("--") else word[:2]
        if not re.match(r"--?[a-zA-Z]", option):
            yield Problem((key,), f'{setting} is not an option: write it as "--name=value"')
        elif _FORBIDDEN.search(option):
            yield Problem((key,), f"{setting} has a quote, a backslash or a line break, which sbatch misreads")
        elif short in option_keys:
            replacement = f"{_SLURM}.{option_keys[short]}"
            yield Problem((key, replacement), f"{setting} has a key of its own: set {replacement}")
        elif short in _OURS:
            yield Problem((key,), f"{setting} is set by elastic_train itself: leave it out")


def _container(config: RunConfig) -> Iterator[Problem]:
    settings, image, mounts = config.scheduler.slurm, f"{_SLURM}.container_image", f"{_SLURM}.container_mounts"
    yield from _options(config, "container_options", {})
    for key in (f"{_SLURM}.container_runtime", mounts, f"{_SLURM}.container_options"):
        if not settings.container_image and value_of(config, key) != keys()[key].default:
            yield Problem((key, image), f"{setting_text(config, key)} needs a container: set {image}")
    if settings.container_image.startswith(("-", "~")):
        yield Problem((image,), f"{setting_text(config, image)} is not an image: write its name, or its path from /")
    for mount in settings.container_mounts:
        if not _MOUNT.fullmatch(mount):
            yield Problem(
                (mounts,),
                f"{mounts}: {value_text(mount)} is not one mount: write /PATH, /SOURCE:/TARGET or /SOURCE:/TARGET:ro",
            )


def _times(config: RunConfig) -> Iterator[Problem]:
    for name in _TIMES:
        key, (other, reason) = f"{_SLURM}.{name}", _DRAINS[name]
        if not (value := value_of(config, key)) or _FORBIDDEN.search(value):
            continue
        seconds = time_limit_s(value)
        if seconds is None:
            yield Problem(
                (key,),
                f"{setting_text(config, key)} is not a time: write minutes, hours:minutes:seconds, days-hours or "
                "days-hours:minutes:seconds",
            )
        elif seconds <= 2 * value_of(config, other):
            yield Problem(
                (key, other),
                f"{setting_text(config, key)} must be longer than twice {setting_text(config, other)}: {reason}",
            )


def _accelerators(config: RunConfig) -> Iterator[Problem]:
    settings, orchestrator = config.scheduler.slurm, config.orchestrator
    gpus, gres = f"{_SLURM}.gpus_per_node", f"{_SLURM}.gres"
    if settings.gpus_per_node and settings.gres:
        yield Problem(
            (gpus, gres),
            f"{setting_text(config, gpus)} and {setting_text(config, gres)} both request GPUs: leave one of them out",
        )
    needed = -(-orchestrator.procs_per_replica // orchestrator.hosts_per_replica)
    if 0 < settings.gpus_per_node < needed:
        yield Problem(
            (gpus, "orchestrator.procs_per_replica"),
            f"{setting_text(config, gpus)} is too few for {needed} ranks on each host, which take one each: "
            f"{setting_text(config, 'orchestrator.procs_per_replica')} on "
            f"{setting_text(config, 'orchestrator.hosts_per_replica')}",
        )
