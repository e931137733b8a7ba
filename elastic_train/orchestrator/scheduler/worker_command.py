"""The command line and environment of ``host_worker``."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Mapping

from elastic_train.config import RunConfig
from elastic_train.orchestrator.certificates import authority_of
from elastic_train.orchestrator.monarch_env import SETTINGS
from elastic_train.orchestrator.scheduler.controller_link import AUTHORITY_VARIABLE, TOKEN_VARIABLE, as_word
from elastic_train.orchestrator.scheduler.queue import BatchQueue, JobRequest
from elastic_train.peer_ckpt.tls import Tls
from elastic_train.process_setup import current_folder


def worker_command(config: RunConfig, *way: str, position: int = 0) -> list[str]:
    """Return the command line of a host's worker.

    Args:
        way: the arguments by which ``host_worker`` and the controller reach each other.
        position: among the replicas that share the host.
    """
    orchestrator, site = config.orchestrator, Tls.of_site(config.peer_ckpt)
    return [
        config.scheduler.python or sys.executable,
        "-P",
        "-m",
        "elastic_train.orchestrator.scheduler.host_worker",
        *way,
        *("--folder", current_folder()),
        *("--position", str(position)),
        *("--replicas", str(config.replicas_per_host)),
        *("--procs", str(orchestrator.procs_per_replica // orchestrator.hosts_per_replica)),
        *("--isolation", str(config.recovery.isolation_timeout_s)),
        *(["--tls"] if config.has_tls else []),
        *(["--site_tls", *site.paths] if config.has_tls and site is not None else []),
    ]


def worker_environment(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return this process's Monarch settings, which every host must share."""
    return {name: environ[name] for name in SETTINGS if name in environ}


def remote_words(config: RunConfig, host: str, address: str, *, position: int = 0) -> list[str]:
    """Return the remote shell command that starts a host's worker with this process's Monarch settings.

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
    """Return the job request for one replica.

    Args:
        call: host:port that its hosts connect to.
        token: the token that they send.
    """
    command = worker_command(
        config,
        *("--call", call),
        *("--job", name),
        *("--part_variable", queue.part_variable),
        *("--host_variable", queue.host_variable),
    )
    environment = {**worker_environment(), TOKEN_VARIABLE: token}
    if (authority := authority_of(config)) is not None:
        environment[AUTHORITY_VARIABLE] = as_word(authority.certificate)
    return JobRequest(
        name=name,
        hosts=config.orchestrator.hosts_per_replica,
        command=tuple(command),
        environment=environment,
        avoid=avoid,
    )
