"""Checks [scheduler] and its subsections, also against the shape of the replicas."""

from __future__ import annotations

import math
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

from elastic_train.config import kubernetes_forms as forms
from elastic_train.config.keys import Problem, keys, setting_text, value_of, value_text
from elastic_train.config.schema import RunConfig

_SLURM = "scheduler.slurm"
_FORBIDDEN = re.compile(r"[\"'\\\x00-\x1f\x7f]")
_WITH_SPACES = ("constraint", "comment")
_TIMES = ("time_limit", "controller_time_limit")
_MEMORIES = ("mem", "controller_mem")
_MEMORY = re.compile(r"\d+[KMGT]?", re.IGNORECASE | re.ASCII)
_TIME_FIELD = re.compile(r"[0-9]{1,9}")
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
"""Options that elastic_train sets itself and relies on."""

_KUBERNETES = "scheduler.kubernetes"
_FORMS: dict[str, Callable[[str], object]] = {
    f"{_KUBERNETES}.resources": forms.resource,
    f"{_KUBERNETES}.controller_resources": forms.resource,
    f"{_KUBERNETES}.node_selector": forms.label,
    f"{_KUBERNETES}.labels": forms.label,
    f"{_KUBERNETES}.tolerations": forms.toleration,
    f"{_KUBERNETES}.volumes": forms.volume,
}
_OBJECTS = tuple(
    f"{_KUBERNETES}.{name}" for name in ("image_pull_secrets", "environment_from", "priority_class", "service_account")
)

_SKYPILOT = "scheduler.skypilot"
_AT_LEAST = r"[0-9]+(?:\.[0-9]+)?\+?"

_ON_THIS_MACHINE = ("local", "process")


def scheduler(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler]."""
    yield from _spread(config)
    match config.scheduler.kind:
        case "ssh":
            yield from _hosts(config)
        case "slurm":
            yield from slurm(config)
        case "kubernetes":
            yield from kubernetes(config)
        case "skypilot":
            yield from skypilot(config)
    if config.scheduler.kind != "local":
        yield from _addresses(config)


def slurm(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler.slurm]: values that sbatch would refuse or misread."""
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
            yield Problem(
                (key,), f"{setting_text(config, key)} is not an amount of memory: write 900G, 512M or 0 for all"
            )
    yield from _times(config)
    yield from _accelerators(config)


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


def _strings() -> Iterator[str]:
    for key in keys().values():
        if key.section == _SLURM and key.is_string:
            yield key.field


def _text(config: RunConfig, key: str, *, spaces: bool) -> Iterator[Problem]:
    value = value_of(config, key)
    if _FORBIDDEN.search(value):
        yield Problem(
            (key,), f"{setting_text(config, key)} has a quote, a backslash or a line break, which sbatch misreads"
        )
    elif not spaces and any(map(str.isspace, value)):
        yield Problem((key,), f"{setting_text(config, key)} has a space in it")


def _options(config: RunConfig, name: str, own: dict[str, str]) -> Iterator[Problem]:
    key = f"{_SLURM}.{name}"
    for option in value_of(config, key):
        setting, word = f"{key}: {value_text(option)}", re.split(r"[=\s]", option, maxsplit=1)[0]
        # "-p4" is "-p 4".
        short = word if word.startswith("--") else word[:2]
        if not re.match(r"--?[a-zA-Z]", option):
            yield Problem((key,), f'{setting} is not an option: write it as "--name=value"')
        elif _FORBIDDEN.search(option):
            yield Problem((key,), f"{setting} has a quote, a backslash or a line break, which sbatch misreads")
        elif word in own or short in own:
            replacement = f"{_SLURM}.{own.get(word) or own[short]}"
            yield Problem((key, replacement), f"{setting} has a key of its own: set {replacement}")
        elif word in _OURS or short in _OURS:
            yield Problem((key,), f"{setting} is set by elastic_train itself: leave it out")


def _times(config: RunConfig) -> Iterator[Problem]:
    least = {
        "time_limit": ("recovery.preemption_grace_s", "a replica starts to drain that long before the limit"),
        "controller_time_limit": ("orchestrator.drain_timeout_s", "the run starts to shut down that long before"),
    }
    for name in _TIMES:
        key, (other, why) = f"{_SLURM}.{name}", least[name]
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
                f"{setting_text(config, key)} must be longer than twice {setting_text(config, other)}: {why}",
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


def kubernetes(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler.kubernetes]."""
    setting, settings = partial(setting_text, config), config.scheduler.kubernetes
    if not settings.image or any(map(str.isspace, settings.image)):
        yield Problem(
            (f"{_KUBERNETES}.image", "scheduler.kind"),
            f'{setting("scheduler.kind")} needs a container image in {_KUBERNETES}.image, as "registry/name:tag"',
        )
    if not forms.is_namespace(settings.namespace):
        yield Problem(
            (f"{_KUBERNETES}.namespace",), f"{setting(f'{_KUBERNETES}.namespace')} is not the name of a namespace"
        )
    if settings.shared_memory and not forms.is_quantity(settings.shared_memory):
        yield Problem(
            (f"{_KUBERNETES}.shared_memory",), f'{setting(f"{_KUBERNETES}.shared_memory")} is not a size: write "64Gi"'
        )
    for key in _OBJECTS:
        value = value_of(config, key)
        names = [value] if isinstance(value, str) and value else value
        yield from (
            Problem((key,), f'{key}: "{name}" is not the name of an object')
            for name in names
            if not forms.is_object_name(name)
        )
    for key, form in _FORMS.items():
        yield from _malformed(key, value_of(config, key), form)
    paths = Counter(volume.path for volume in _volumes(settings.volumes))
    if twice := [path for path, count in paths.items() if count > 1]:
        yield Problem((f"{_KUBERNETES}.volumes",), f"{_KUBERNETES}.volumes mounts more than one volume at {twice[0]}")
    if settings.termination_grace_s < config.recovery.preemption_grace_s:
        yield Problem(
            (f"{_KUBERNETES}.termination_grace_s", "recovery.preemption_grace_s"),
            f"{setting(f'{_KUBERNETES}.termination_grace_s')} must not be shorter than "
            f"{setting('recovery.preemption_grace_s')}: a pod that is evicted would be killed before it can leave",
        )


def _malformed(key: str, entries: tuple[str, ...], form: Callable[[str], object]) -> Iterator[Problem]:
    for entry in entries:
        try:
            form(entry)
        except ValueError as error:
            yield Problem((key,), f'{key}: "{entry}" is not understood: {error}')


def _volumes(entries: tuple[str, ...]) -> Iterator[forms.Volume]:
    for entry in entries:
        try:
            yield forms.volume(entry)
        except ValueError:
            # _malformed reports it.
            continue


def skypilot(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler.skypilot]. SkyPilot itself checks later what each cloud offers."""
    settings = config.scheduler.skypilot
    for name, value in (("cpus", settings.cpus), ("memory", settings.memory)):
        if value and not re.fullmatch(_AT_LEAST, value):
            key = f"{_SKYPILOT}.{name}"
            yield Problem((key,), f'{setting_text(config, key)} is not an amount: write "16", or "16+" for at least 16')
    if settings.accelerators and not re.fullmatch(r"[A-Za-z0-9._-]+(?::\d+(?:\.\d+)?)?", settings.accelerators):
        key = f"{_SKYPILOT}.accelerators"
        yield Problem((key,), f'{setting_text(config, key)} is not understood: write name:number, as "H100:8"')
    if settings.image_id and not config.scheduler.python:
        yield Problem(
            ("scheduler.python", f"{_SKYPILOT}.image_id"),
            f"{setting_text(config, f'{_SKYPILOT}.image_id')} needs scheduler.python, the interpreter in that image",
        )


def _spread(config: RunConfig) -> Iterator[Problem]:
    setting, orchestrator = partial(setting_text, config), config.orchestrator
    if orchestrator.procs_per_replica % orchestrator.hosts_per_replica:
        yield Problem(
            ("orchestrator.procs_per_replica", "orchestrator.hosts_per_replica"),
            f"{setting('orchestrator.procs_per_replica')} is not divisible by "
            f"{setting('orchestrator.hosts_per_replica')}: "
            "each host of a replica has as many of its ranks",
        )
    if config.scheduler.kind == "local" and orchestrator.hosts_per_replica > 1:
        yield Problem(
            ("orchestrator.hosts_per_replica", "scheduler.kind"),
            f"{setting('orchestrator.hosts_per_replica')} needs more hosts than this machine: set scheduler.kind, to "
            '"process" to try it here',
        )


def _hosts(config: RunConfig) -> Iterator[Problem]:
    setting, hosts = partial(setting_text, config), config.scheduler.hosts
    if not hosts:
        yield Problem(
            ("scheduler.hosts", "scheduler.kind"),
            f"{setting('scheduler.kind')} needs at least one host in scheduler.hosts",
        )
    if not _words(config.scheduler.ssh_command):
        yield Problem(
            ("scheduler.ssh_command",),
            f"{setting('scheduler.ssh_command')} is not a command as a shell reads it: look at its quotes",
        )
    if 0 < len(hosts) < config.orchestrator.hosts_per_replica:
        yield Problem(
            ("orchestrator.hosts_per_replica", "scheduler.hosts"),
            f"{setting('orchestrator.hosts_per_replica')} needs as many in scheduler.hosts, which has {len(hosts)}",
        )
        return
    places = config.replicas_per_host * len(hosts) // config.orchestrator.hosts_per_replica
    if hosts and config.orchestrator.replicas > places:
        yield Problem(
            ("scheduler.replicas_per_host", "scheduler.hosts", "orchestrator.replicas"),
            f"{setting('scheduler.replicas_per_host')} on {len(hosts)} hosts are {places} replicas at most, but "
            f"{setting('orchestrator.replicas')}",
        )


def _addresses(config: RunConfig) -> Iterator[Problem]:
    if config.scheduler.kind not in _ON_THIS_MACHINE:
        for key in ("orchestrator.advertise_host", "lighthouse.host"):
            if _is_unreachable(value_of(config, key)):
                yield Problem(
                    (key, "scheduler.kind"),
                    f"{setting_text(config, key)} is not reached from other hosts: leave it empty, or give "
                    "this machine's address",
                )
    if config.peer_ckpt.advertise_host:
        yield Problem(
            ("peer_ckpt.advertise_host", "scheduler.kind"),
            f"{setting_text(config, 'peer_ckpt.advertise_host')} can be the name of one host only: leave it empty",
        )


def _words(command: str) -> list[str]:
    """Split a command as a shell does; return no words if that fails."""
    try:
        return shlex.split(command)
    except ValueError:
        return []


def _is_unreachable(host: str) -> bool:
    """Whether no other host can reach this one by that name."""
    return host in ("localhost", "::1", "0.0.0.0", "::") or host.startswith("127.")
