"""Checks [scheduler], also against the shape of the replicas."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from functools import partial

from elastic_train.config.keys import ENVIRONMENT, Problem, setting_text, value_of, without_values
from elastic_train.config.scheduler.kubernetes_checks import kubernetes_problems
from elastic_train.config.scheduler.skypilot_checks import skypilot_problems
from elastic_train.config.scheduler.slurm_checks import slurm_problems
from elastic_train.config.schema import RunConfig

_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_OWN_VARIABLES = ("ELASTIC_TRAIN_CALL_TOKEN", "ELASTIC_TRAIN_AUTHORITY")
_SHOWN = 60


def scheduler_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler]."""
    yield from _spread(config)
    match config.scheduler.kind:
        case "ssh":
            yield from _hosts(config)
        case "slurm":
            yield from slurm_problems(config)
        case "kubernetes":
            yield from kubernetes_problems(config)
        case "skypilot":
            yield from skypilot_problems(config)
    if config.scheduler.kind != "local":
        yield from _addresses(config)
        yield from _environment(config)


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
    capacity = config.replicas_per_host * len(hosts) // config.orchestrator.hosts_per_replica
    if hosts and config.orchestrator.replicas > capacity:
        yield Problem(
            ("scheduler.replicas_per_host", "scheduler.hosts", "orchestrator.replicas"),
            f"{setting('scheduler.replicas_per_host')} on {len(hosts)} hosts are {capacity} replicas at most, but "
            f"{setting('orchestrator.replicas')}",
        )


def _addresses(config: RunConfig) -> Iterator[Problem]:
    if not config.scheduler.is_on_this_machine:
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


def _environment(config: RunConfig) -> Iterator[Problem]:
    key, seen = ENVIRONMENT, set()
    for entry in config.scheduler.environment:
        # A message never has the value, which may be a secret.
        name, _, value = entry.partition("=")
        if not _VARIABLE.fullmatch(name):
            reason = 'is not the name of a variable: write "NAME=value" or "NAME", without spaces around the name'
        elif name in _OWN_VARIABLES:
            reason = "is set by the controller: leave it out"
        elif name in seen:
            reason = "is there more than once: keep one"
        elif any(character in value for character in "\0\r\n"):
            reason = "has a line break or NUL in its value: set it for the controller, and give only its name"
        else:
            seen.add(name)
            continue
        yield Problem((key,), f'{key}: "{without_values(key, name)[:_SHOWN]}" {reason}')
        return


def _words(command: str) -> list[str]:
    """Split a command as a shell does; return no words if that fails."""
    try:
        return shlex.split(command)
    except ValueError:
        return []


def _is_unreachable(host: str) -> bool:
    """Whether no other host can reach this one by that name."""
    return host in ("localhost", "::1", "0.0.0.0", "::") or host.startswith("127.")
