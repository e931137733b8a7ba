"""What a scheduler would be asked for a config, word by word, without asking it."""

from __future__ import annotations

import contextlib
import shlex
from dataclasses import dataclass
from pathlib import Path

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.orchestrator import monarch_env
from elastic_train.orchestrator.addresses import address_of, bracketed, with_addresses
from elastic_train.orchestrator.scheduler import make_queue
from elastic_train.orchestrator.scheduler.queue import BatchQueue, JobRefused, JobRequest, QueueUnreachable
from elastic_train.orchestrator.scheduler.worker_command import job_request, remote_words, worker_command

_UNKNOWN = "CONTROLLER"
"""Stands for an address that is not known here."""
_ANY_PORT = "PORT"
"""Stands for one that is chosen when the run starts."""
_MARK = "dryrun"
"""Stands for what sets the jobs of one run apart from those of others."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """What is asked, and for whom."""

    title: str
    text: str


def requests_of(config: RunConfig) -> tuple[Request, ...]:
    """The first replica's; those of the others differ in what the title says.

    Raises:
        EnvironmentProblem: what is needed to ask this scheduler is not here.
    """
    monarch_env.configure()
    match config.scheduler.kind:
        case "local":
            return ()
        case "process":
            return (_process(config),)
        case "ssh":
            return (_ssh(config),)
    return (_job(config),)


def _process(config: RunConfig) -> Request:
    command = worker_command(config, "--address", config.orchestrator.advertise_host or "127.0.0.1")
    return Request(title="what stands for the first host; the others have another --position", text=shlex.join(command))


def _ssh(config: RunConfig) -> Request:
    host = config.scheduler.hosts[0]
    address = host.rpartition("@")[2]
    with contextlib.suppress(OSError):
        address = address_of(host)
    return Request(
        title="the remote shell to the first host; the others have their own name and --address, and --position counts "
        "the replicas that share one",
        text=shlex.join(remote_words(config, host, address)),
    )


def rehearse(config: RunConfig) -> None:
    """Ask a batch system whether it would take the first replica's job, and for nothing more.

    Raises:
        EnvironmentProblem: what is needed to ask it is not here.
        JobRefused: it would not.
        QueueUnreachable: there was no answer.
    """
    monarch_env.configure()
    queue, request, _ = _example(config)
    queue.rehearse(request)


def _job(config: RunConfig) -> Request:
    queue, request, stands = _example(config)
    try:
        text = queue.describe(request).rstrip()
    except (JobRefused, QueueUnreachable) as failure:
        raise EnvironmentProblem(f"what would be asked of {config.scheduler.kind} is not known: {failure}") from failure
    return Request(
        title=f"the job of replica 0; those of the others have their own name ({', '.join(stands)})",
        text=text,
    )


def _example(config: RunConfig) -> tuple[BatchQueue, JobRequest, list[str]]:
    """A batch system, the first replica's job, and what in it stands for something that only a run has."""
    address = config.orchestrator.advertise_host
    if not address:
        address = _UNKNOWN
        with contextlib.suppress(EnvironmentProblem):
            address = with_addresses(config).orchestrator.advertise_host
    queue = make_queue(config, Path(config.job.dump_folder) / "RUN" / "logs" / "hosts")
    request = job_request(
        config,
        queue,
        name=f"replica-0-{_MARK}-1",
        call=f"{bracketed(address)}:{config.scheduler.port or _ANY_PORT}",
        token="",
    )
    stands = [f"{_MARK} stands for a mark of the run"]
    if not config.scheduler.port:
        stands.append(f"{_ANY_PORT} for a free port of the controller")
    if address == _UNKNOWN:
        stands.append(f"{_UNKNOWN} for its address")
    return queue, request, stands
