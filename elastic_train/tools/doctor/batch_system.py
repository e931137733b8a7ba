"""The scheduler of a config: whether it can be asked from here, and what its hosts say."""

from __future__ import annotations

import shlex
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from elastic_train import __version__
from elastic_train.clock import Clock
from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.orchestrator.scheduler import check_scheduler
from elastic_train.orchestrator.scheduler.queue import JobRefused, QueueUnreachable
from elastic_train.tools.doctor.finding import Finding, error, ok, problem, warning
from elastic_train.tools.doctor.probe import NoAnswer, ask
from elastic_train.tools.planning.job_requests import rehearse

_COMMANDS = {
    "slurm": ("sbatch", "squeue", "scancel", "srun"),
    "kubernetes": ("kubectl",),
    "skypilot": ("sky",),
}
"""Programs that somebody who uses the scheduler has."""
_ASK = "import time, elastic_train; print(repr(time.time()), elastic_train.__version__)"
_ANSWER_S = 10.0
_SKEW_S = 1.0
"""Beyond it the log's order misleads."""


@dataclass(frozen=True, kw_only=True)
class SchedulerReply:
    """What a host said by the remote shell."""

    host: str
    failure: str = ""
    version: str = ""
    """Of elastic_train there."""
    skew_s: float = 0.0
    """How far its clock is ahead of ours, at least; behind if negative."""


def judge_scheduler(config: RunConfig | None, which: Callable[[str], str | None] = shutil.which) -> Iterator[Finding]:
    """Whether the scheduler can be asked for hosts."""
    if config is None:
        found = [name for names in _COMMANDS.values() for name in names if which(name)]
        yield ok(f"commands found: {', '.join(found) or 'none of a batch system'}")
        return
    kind = config.scheduler.kind
    try:
        check_scheduler(config)
    except EnvironmentProblem as refusal:
        yield problem(refusal)
        return
    if kind == "ssh":
        program = shlex.split(config.scheduler.ssh_command)[0]
        if not which(program):
            yield error(f"scheduler.ssh_command: there is no {program}", "install it, or name it by its path")
            return
    yield ok(f"{kind} can be asked")


def judge_job(config: RunConfig | None) -> Iterator[Finding]:
    """Whether SLURM would take the job of a replica: partition, account, nodes, limits."""
    if config is None or config.scheduler.kind != "slurm":
        return
    try:
        rehearse(config)
    except JobRefused as refusal:
        yield error(f"SLURM would not take a replica's job: {refusal}", "see sinfo, and the keys of scheduler.slurm")
    except (EnvironmentProblem, QueueUnreachable):
        # Told by the check of the scheduler.
        return
    else:
        yield ok("a replica's job would be taken")


def ask_hosts(config: RunConfig, clock: Clock, within_s: float = _ANSWER_S) -> list[SchedulerReply]:
    """Ask each of ``scheduler.hosts`` for its time and its version, all at once."""
    answers: dict[str, SchedulerReply] = {}

    def ask_one(host: str) -> None:
        answers[host] = _ask(config, host, clock, within_s)

    asking = [threading.Thread(target=ask_one, args=(host,), daemon=True) for host in config.scheduler.hosts]
    for each in asking:
        each.start()
    for each in asking:
        each.join()
    return [answers[host] for host in config.scheduler.hosts]


def judge_hosts(answers: Sequence[SchedulerReply], needs: str = __version__) -> Iterator[Finding]:
    """Whether they can be used."""
    fine = [each for each in answers if not each.failure]
    for each in answers:
        if each.failure:
            yield error(
                f"{each.host}: {each.failure}",
                "see that scheduler.ssh_command logs in without a question, and that scheduler.python is there",
            )
        elif each.version != needs:
            yield error(f"{each.host} has elastic_train {each.version}, and here is {needs}", "install the same")
        elif abs(each.skew_s) > _SKEW_S:
            yield warning(
                f"the clock of {each.host} is {abs(each.skew_s):.1f} s {'ahead' if each.skew_s > 0 else 'behind'}",
                "run chrony or systemd-timesyncd there: the log's times are those of who wrote it",
            )
    if fine:
        yield ok(f"{len(fine)} of {len(answers)} hosts answer")


def _ask(config: RunConfig, host: str, clock: Clock, within_s: float) -> SchedulerReply:
    python = config.scheduler.python or sys.executable
    words = [*shlex.split(config.scheduler.ssh_command), host, shlex.join(["exec", python, "-c", _ASK])]
    asked = clock.now()
    try:
        said = ask(words, within_s)
    except NoAnswer as silence:
        return SchedulerReply(host=host, failure=str(silence))
    match said.output.split():
        case [*_, seconds, version] if said.code == 0:
            return SchedulerReply(host=host, version=version, skew_s=_skew(float(seconds), asked, clock.now()))
    return SchedulerReply(host=host, failure=said.end)


def _skew(said: float, asked: float, heard: float) -> float:
    """Its time may be from any moment in between."""
    return min(said - asked, 0.0) + max(said - heard, 0.0)
