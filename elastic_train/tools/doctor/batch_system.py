"""Check that the config's scheduler and its hosts are reachable."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from elastic_train.clock import Clock
from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.accelerator_limits import shared_torch_note
from elastic_train.config.errors import WARNING
from elastic_train.futures import in_daemon_thread
from elastic_train.orchestrator.remote_shell import RemoteShell
from elastic_train.orchestrator.scheduler import check_scheduler
from elastic_train.orchestrator.scheduler.other_code import REMEDY, WITHOUT_DIGEST, describe_other_code
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.orchestrator.scheduler.worker_command import (
    python_command,
    remote_command,
    remote_input,
    unset_variables_note,
)
from elastic_train.release import code_digest
from elastic_train.tools.doctor.finding import Finding, error, ok, warning
from elastic_train.tools.doctor.probe import NoAnswer, run_program
from elastic_train.tools.planning.job_notes import job_notes
from elastic_train.tools.planning.job_requests import dry_run_job

_COMMANDS = {
    "slurm": ("sbatch", "squeue", "scancel", "srun"),
    "kubernetes": ("kubectl",),
    "skypilot": ("sky",),
}
"""Client commands of each scheduler."""
_ASKED_ABOUT_JOBS = {
    "slurm": ("SLURM", "see sinfo, and the keys of scheduler.slurm"),
    "skypilot": ("SkyPilot", "see sky check, and the keys of scheduler.skypilot"),
}
"""Their names, and the advice after a refusal. Kubernetes is asked by ``check_scheduler`` already."""
_SAME = "same"
_ASK = (
    "import sys, time; from elastic_train.release import code_digest, full_version; "
    f"version = {_SAME!r} if code_digest() == sys.argv[1] else full_version(); print(repr(time.time()), version)"
)
_NO_DIGEST = "No module named 'elastic_train.release'"
_ANSWER_S = 10.0
_SKEW_S = 1.0
"""A larger clock skew makes the log's order misleading."""


@dataclass(frozen=True, kw_only=True)
class HostReply:
    """A host's reply over the remote shell."""

    host: str
    failure: str = ""
    other_version: str = ""
    """The host's version of elastic_train, if it has other code than this machine."""
    skew_s: float = 0.0
    """How far its clock is ahead of ours, at least; behind if negative."""


def judge_scheduler(config: RunConfig | None, which: Callable[[str], str | None] = shutil.which) -> Iterator[Finding]:
    """Check that the scheduler is available."""
    if config is None:
        commands = [name for names in _COMMANDS.values() for name in names if which(name)]
        yield ok(f"commands found: {', '.join(commands) or 'none of a batch system'}")
        return
    kind = config.scheduler.kind
    yield from map(warning, filter(None, [unset_variables_note(config), shared_torch_note(config)]))
    yield from (warning(note.removeprefix(WARNING)) for note in job_notes(config))
    try:
        check_scheduler(config)
    except EnvironmentProblem as refusal:
        yield error(str(refusal))
        return
    if kind == "ssh":
        program = shlex.split(config.scheduler.ssh_command)[0]
        if not which(program):
            yield error(f"scheduler.ssh_command: there is no {program}", "install it, or name it by its path")
            return
    yield ok(f"{kind} is available")


def judge_job(config: RunConfig) -> Iterator[Finding]:
    """Check that the batch system would accept a replica's job: partition, account, machines, limits."""
    if config.scheduler.kind not in _ASKED_ABOUT_JOBS:
        return
    name, advice = _ASKED_ABOUT_JOBS[config.scheduler.kind]
    try:
        dry_run_job(config)
    except JobRefused as refusal:
        yield error(f"{name} would not take a replica's job: {refusal}", advice)
    except QueueUnreachable as failure:
        yield warning(f"{name} did not say whether it would take a replica's job: {failure}")
    except EnvironmentProblem:
        # The scheduler check reports this.
        return
    else:
        yield ok("a replica's job would be taken")


def ask_hosts(config: RunConfig, clock: Clock, within_s: float = _ANSWER_S) -> list[HostReply]:
    """Query the time and the code of all ``scheduler.hosts`` in parallel."""
    shell = RemoteShell(config.scheduler.ssh_command)
    replies = [in_daemon_thread(_ask, config, shell, host, clock, within_s) for host in config.scheduler.hosts]
    return [reply.result() for reply in replies]


def judge_hosts(replies: Sequence[HostReply]) -> Iterator[Finding]:
    """Check each host's reachability, code and clock."""
    reachable = [reply for reply in replies if not reply.failure]
    for reply in replies:
        if reply.failure:
            yield error(
                f"{reply.host}: {reply.failure}",
                "check that scheduler.ssh_command logs in without a prompt, and that scheduler.python exists",
            )
        elif reply.other_version:
            yield error(f"{reply.host} {describe_other_code(reply.other_version)}", REMEDY)
        elif abs(reply.skew_s) > _SKEW_S:
            yield warning(
                f"the clock of {reply.host} is {abs(reply.skew_s):.1f} s {'ahead' if reply.skew_s > 0 else 'behind'}",
                "run chrony or systemd-timesyncd there: each host logs with its own clock",
            )
    if reachable:
        yield ok(f"{len(reachable)} of {len(replies)} hosts answer")


def _ask(config: RunConfig, shell: RemoteShell, host: str, clock: Clock, within_s: float) -> HostReply:
    # With -P, as for the worker: a checkout in the login folder must not answer for the installed package.
    words = [*shell.login(host), remote_command(config, [*python_command(config), "-P", "-c", _ASK, code_digest()])]
    asked = clock.now()
    try:
        reply = run_program(words, within_s, remote_input(config))
    except NoAnswer as no_answer:
        return HostReply(host=host, failure=str(no_answer))
    match reply.output.split():
        case [*_, seconds, version] if reply.code == 0:
            skew_s = _skew(float(seconds), asked, clock.now())
            return HostReply(host=host, other_version="" if version == _SAME else version, skew_s=skew_s)
    if _NO_DIGEST in reply.end:
        return HostReply(host=host, other_version=WITHOUT_DIGEST)
    return HostReply(host=host, failure=reply.end)


def _skew(reply: float, asked: float, received: float) -> float:
    """Return the smallest possible skew. The host read its clock between request and reply."""
    return min(reply - asked, 0.0) + max(reply - received, 0.0)
