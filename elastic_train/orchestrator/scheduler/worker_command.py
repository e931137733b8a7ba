"""What a host is to run so that the controller gets processes there."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Mapping

from elastic_train.config import RunConfig
from elastic_train.orchestrator.monarch_env import SETTINGS
from elastic_train.orchestrator.scheduler.host_worker import TOKEN_VARIABLE
from elastic_train.orchestrator.scheduler.queue import BatchQueue, JobRequest


def worker_command(config: RunConfig, *way: str, position: int = 0) -> list[str]:
    """The program of a host and its arguments.

    Args:
        way: how it and the controller reach each other, as ``host_worker`` takes it.
        position: among the replicas that share the host.
    """
    orchestrator = config.orchestrator
    return [
        config.scheduler.python or sys.executable,
        "-P",
        "-m",
        "elastic_train.orchestrator.scheduler.host_worker",
        *way,
        *("--folder", os.getcwd()),
        *("--position", str(position)),
        *("--replicas", str(config.replicas_per_host)),
        *("--procs", str(orchestrator.procs_per_replica // orchestrator.hosts_per_replica)),
        *("--isolation", str(config.recovery.isolation_timeout_s)),
    ]


def worker_environment(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Monarch's settings that hold here, which must hold on every host."""
    return {name: environ[name] for name in SETTINGS if name in environ}


def remote_words(config: RunConfig, host: str, address: str, *, position: int = 0) -> list[str]:
    """The remote shell with what it is to run on a host, under Monarch's settings that hold here.

    Args:
        address: of the host, at which others reach it.
        position: as for ``worker_command``.
    """
    settings = (f"{name}={value}" for name, value in worker_environment().items())
    command = worker_command(config, "--address", address, position=position)
    return [*shlex.split(config.scheduler.ssh_command), host, shlex.join(["exec", "env", *settings, *command])]


def job_request(
    config: RunConfig, queue: BatchQueue, *, name: str, call: str, token: str, avoid: tuple[str, ...] = ()
) -> JobRequest:
    """What is asked for one replica.

    Args:
        call: where its hosts call, host:port.
        token: the secret that they show.
    """
    command = worker_command(
        config,
        *("--call", call),
        *("--job", name),
        *("--part_variable", queue.part_variable),
        *("--host_variable", queue.host_variable),
    )
    return JobRequest(
        name=name,
        hosts=config.orchestrator.hosts_per_replica,
        command=tuple(command),
        environment={**worker_environment(), TOKEN_VARIABLE: token},
        avoid=avoid,
    )
