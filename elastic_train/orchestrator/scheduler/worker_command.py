"""The command line and environment of ``host_worker``."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence

from elastic_train.config import RunConfig
from elastic_train.config.secret_values import is_secret
from elastic_train.net.tls import Tls
from elastic_train.orchestrator.certificates import authority_of
from elastic_train.orchestrator.monarch_env import SETTINGS
from elastic_train.orchestrator.remote_shell import RemoteShell
from elastic_train.orchestrator.scheduler.controller_link import AUTHORITY_VARIABLE, TOKEN_VARIABLE, as_word
from elastic_train.orchestrator.scheduler.queue import BatchQueue, JobRequest
from elastic_train.process_setup import current_folder, hash_seed

_READ_VARIABLES = 'IFS= read -r line && eval "export $(printf %b "$line")" && exec "$@"'
"""A script for sh. It takes only the first line of its input, and leaves the rest to the program."""


def worker_command(config: RunConfig, *connection_arguments: str, position: int = 0) -> list[str]:
    """Return the command line of a host's worker.

    Args:
        connection_arguments: the arguments by which ``host_worker`` and the controller reach each other.
        position: among the replicas that share the host.
    """
    orchestrator, site = config.orchestrator, Tls.of_site(config.peer_ckpt)
    return [
        *python_command(config),
        "-P",
        "-m",
        "elastic_train.orchestrator.scheduler.host_worker",
        *connection_arguments,
        *("--folder", current_folder()),
        *("--position", str(position)),
        *("--replicas", str(config.replicas_per_host)),
        *("--procs", str(orchestrator.procs_per_replica // orchestrator.hosts_per_replica)),
        *("--isolation", str(config.recovery.isolation_timeout_s)),
        *(["--script", "--hash_seed", hash_seed()] if config.job.script else []),
        *(["--tls"] if config.has_tls else []),
        *(["--site_tls", *site.paths] if config.has_tls and site is not None else []),
    ]


def python_command(config: RunConfig) -> list[str]:
    """Return the command that starts a host's interpreter, with ``given_variables``."""
    # A batch job has them in its environment. Its command begins with the interpreter, which queues rely on.
    variables = given_variables(config) if config.scheduler.kind in ("process", "ssh") else {}
    settings = ["env", *(f"{name}={value}" for name, value in variables.items())] if variables else []
    return [*settings, config.scheduler.python or sys.executable]


def given_variables(config: RunConfig) -> dict[str, str]:
    """Return each "NAME=value" of ``scheduler.environment`` that a command line may show."""
    parts = (entry.partition("=") for entry in config.scheduler.environment if not is_secret(entry))
    return {name: value for name, equals, value in parts if equals}


def passed_variables(config: RunConfig) -> dict[str, str]:
    """Return the other values of ``scheduler.environment``, which may be secrets. A "NAME" has the controller's."""
    entries = config.scheduler.environment
    secrets = {name: value for name, _, value in (entry.partition("=") for entry in entries if is_secret(entry))}
    return {name: os.environ[name] for name in entries if name in os.environ} | secrets


def unset_variables_note(config: RunConfig) -> str:
    """Return a note if ``scheduler.environment`` names variables that the controller lacks, else ""."""
    unset = [name for name in config.scheduler.environment if "=" not in name and name not in os.environ]
    if not unset:
        return ""
    return (
        f"scheduler.environment names {', '.join(unset)}, which the controller does not have: export it before the "
        'start, or write "NAME=value"'
    )


def worker_environment() -> dict[str, str]:
    """Return this process's Monarch settings, which every host must share."""
    return {name: os.environ[name] for name in SETTINGS if name in os.environ}


def ssh_command_line(config: RunConfig, host: str, address: str) -> list[str]:
    """Return the whole command line that starts a host's first worker. ``address`` is as for ``remote_worker``."""
    login = RemoteShell(config.scheduler.ssh_command).login(host)
    return [*login, remote_worker(config, address)]


def remote_worker(config: RunConfig, address: str, *, position: int = 0) -> str:
    """Return the shell command that starts a host's worker with this process's Monarch settings.

    Args:
        address: of the host, at which others reach it.
        position: as for ``worker_command``.
    """
    settings = (f"{name}={value}" for name, value in worker_environment().items())
    return remote_command(config, ["env", *settings, *worker_command(config, "--address", address, position=position)])


def remote_command(config: RunConfig, command: Sequence[str]) -> str:
    """Return the shell command that runs ``command`` on a host. Its input must begin with ``remote_input``."""
    return shlex.join(["exec", *variables_reader(config), *command])


def variables_reader(config: RunConfig) -> list[str]:
    """Return the words before a command that give it the variables of ``remote_input``."""
    return ["sh", "-c", _READ_VARIABLES, "sh"] if passed_variables(config) else []


def remote_input(config: RunConfig) -> bytes:
    """Return the line that carries the passed variables, if any. On a command line, other users could read them."""
    assignments = shlex.join(f"{name}={value}" for name, value in passed_variables(config).items())
    return os.fsencode(assignments.replace("\\", "\\\\").replace("\n", "\\n") + "\n") if assignments else b""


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
    environment = {**worker_environment(), **given_variables(config), **passed_variables(config), TOKEN_VARIABLE: token}
    if (authority := authority_of(config)) is not None:
        environment[AUTHORITY_VARIABLE] = as_word(authority.certificate)
    return JobRequest(
        name=name,
        hosts=config.orchestrator.hosts_per_replica,
        command=tuple(command),
        environment=environment,
        avoid=avoid,
    )
