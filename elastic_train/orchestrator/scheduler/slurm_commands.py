"""SLURM's commands, as far as they are used: what they are asked, and what their failures mean.

What ``squeue --json`` says of a job, in the form of SLURM 22.05 and in those of later ones.

At first a state is one word and an exit code the number that wait(2) gives; later, states are a list and numbers are
objects. The list of nodes is a string in all of them, but in places that differ.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from elastic_train.config import EnvironmentProblem
from elastic_train.orchestrator.scheduler.queue import JobPhase, JobRefused, QueueUnreachable

_ENDED = frozenset(
    {
        *("BOOT_FAIL", "CANCELLED", "COMPLETED", "COMPLETING", "DEADLINE", "FAILED", "LAUNCH_FAILED", "NODE_FAIL"),
        *("OUT_OF_MEMORY", "PREEMPTED", "RECONFIG_FAIL", "REVOKED", "STAGE_OUT", "TIMEOUT"),
        # It waits for a person to release it: another job comes sooner.
        *("REQUEUE_HOLD", "SPECIAL_EXIT"),
    }
)
_PENDING = frozenset(
    {
        *("CONFIGURING", "PENDING", "POWER_UP_NODE", "RESV_DEL_HOLD"),
        # Again, from the beginning: its hosts will call anew.
        *("REQUEUED", "REQUEUE_FED"),
        # It has its nodes, and nothing runs on them.
        *("STOPPED", "SUSPENDED"),
    }
)
_RUNNING = frozenset({"RESIZING", "RUNNING", "SIGNALING"})
_AGAIN = frozenset({"PENDING", "REQUEUED"})

_MEANINGS = {
    "AssocGrpCpuLimit": "the account has used up its cores",
    "AssocGrpGRES": "the account has used up its accelerators",
    "AssocMaxJobsLimit": "the account has as many jobs as it may",
    "BadConstraints": "no node is as it must be: look at constraint, mem and gres",
    "BeginTime": "it starts later",
    "JobHeldAdmin": "an administrator holds it",
    "JobHeldUser": "somebody holds it: scontrol release",
    "NodeDown": "a node that it needs is down",
    "PartitionDown": "the partition is down",
    "PartitionInactive": "the partition is closed",
    "PartitionNodeLimit": "more nodes than the partition gives",
    "PartitionTimeLimit": "time_limit is longer than the partition allows",
    "Priority": "others come first",
    "QOSGrpGRES": "the quality of service has used up its accelerators",
    "QOSMaxJobsPerUserLimit": "as many jobs as the quality of service allows",
    "ReqNodeNotAvail": "nodes that it needs are down, drained or reserved",
    "Reservation": "the reservation has not begun",
    "Resources": "no nodes are free",
}

_NO_JOB = "0"
_COMMANDS = ("sbatch", "squeue", "scancel", "scontrol", "sinfo")
_ANSWER_S = 30.0
_NUMBER = re.compile(r"^(\d+)(?:;\S+)?$", re.MULTILINE)
_STATE = re.compile(r"\bJobState=([A-Z_]+)")
_SPEAKER = re.compile(r"^(?:sbatch|squeue|scancel|scontrol|sinfo): (?:error: )?|^slurm_load_jobs error: ")
_OUTAGES = (
    "unable to contact slurm controller",
    "socket timed out",
    "connection refused",
    "connection timed out",
    "communication connection failure",
    "zero bytes were transmitted or received",
    "slurm backup controller in standby mode",
    "transport endpoint is not connected",
    "resource temporarily unavailable",
    "slurm_receive_msg",
    "slurmctld is in shutdown",
)
"""Of what slurmctld says, or is said of it, while it is away for a moment."""
_UNKNOWN_JOB = "invalid job id"
_OVER = ("already completing or completed", _UNKNOWN_JOB)


@dataclass(frozen=True, kw_only=True)
class SqueueReply:
    """What was said of one job."""

    phase: JobPhase
    reason: str
    """Why it waits or how it ended; "" if there is nothing to say."""
    nodes: str
    """Its nodes, as SLURM writes lists; "" if it has none."""


def find(text: str, job: str) -> SqueueReply | None:
    """What an answer says of a job; None: it does not list it.

    Raises:
        QueueUnreachable: it is no answer.
    """
    try:
        answer = json.loads(text)
        listed = answer["jobs"]
        found = next((entry for entry in listed if str(entry["job_id"]) == job), None)
        # That SLURM is away is such an answer as well.
        troubles = [str(trouble.get("error") or trouble.get("description")) for trouble in answer.get("errors") or ()]
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        said = " ".join(text.split())[:80] or "nothing"
        raise QueueUnreachable(f"squeue printed {said}, which is no answer") from error
    if found is None and troubles:
        raise QueueUnreachable(f"squeue says: {'; '.join(troubles)}")
    return None if found is None else _reply_of(found)


def is_end(state: str) -> bool:
    """Whether a job in that state is over."""
    return state in _ENDED


def _reply_of(entry: Mapping[str, Any]) -> SqueueReply:
    states = _states(entry.get("job_state"))
    # One that is cleaned up to be queued again is not over.
    ended = states & (_ENDED - {"COMPLETING"} if states & _AGAIN else _ENDED)
    if ended:
        # How it ended says more than that the nodes are being cleaned up.
        how = _spoken(ended - {"COMPLETING"} or ended)
        # What one waited for that was cancelled is no reason for its end.
        why = "" if "CANCELLED" in ended else _reason(entry)
        reason = " ".join(filter(None, (how, why, _exit(entry.get("exit_code")))))
        return SqueueReply(phase=JobPhase.ENDED, reason=reason, nodes="")
    if states & _PENDING:
        return SqueueReply(phase=JobPhase.PENDING, reason=_waits_for(states, entry), nodes="")
    if states & _RUNNING:
        return SqueueReply(phase=JobPhase.RUNNING, reason="", nodes=_nodes(entry))
    raise QueueUnreachable(f"the state {_spoken(states) or 'that squeue does not name'} is not known")


def _states(given: object) -> frozenset[str]:
    words = given if isinstance(given, list) else [given]
    return frozenset(word.upper() for word in words if isinstance(word, str))


def _spoken(states: frozenset[str]) -> str:
    return " ".join(sorted(states))


def _waits_for(states: frozenset[str], entry: Mapping[str, Any]) -> str:
    reason = _reason(entry)
    # Some have a list of nodes behind them.
    meaning = _MEANINGS.get(reason.split(",")[0])
    if description := entry.get("state_description"):
        meaning = description
    state = _spoken(states - {"PENDING"})
    return " ".join(filter(None, (state, reason, f"({meaning})" if meaning else "")))


def _reason(entry: Mapping[str, Any]) -> str:
    reason = entry.get("state_reason") or ""
    return "" if reason in ("None", "NoReason") else str(reason)


def _exit(code: object) -> str:
    """What the exit code adds; "" for success."""
    match code:
        case int() if code and os.WIFSIGNALED(code):
            return f"(signal {os.WTERMSIG(code)})"
        case int() if code:
            return f"(exit code {os.waitstatus_to_exitcode(code)})"
        case {"signal": {"id": {"set": True, "number": int(number)}}} if number:
            return f"(signal {number})"
        case {"signal": {"signal_id": int(number)}} if number:
            return f"(signal {number})"
        case {"return_code": {"set": True, "number": int(number)} | int(number)} if number:
            return f"(exit code {number})"
    return ""


def _nodes(entry: Mapping[str, Any]) -> str:
    match entry:
        case {"nodes": str(nodes)} if nodes:
            return nodes
        case {"job_resources": {"nodes": str(nodes)}} | {"job_resources": {"nodes": {"list": str(nodes)}}} if nodes:
            return nodes
        case {"job_resources": {"nodes": {"allocation": list(allocation)}}}:
            return ",".join(node["name"] for node in allocation if isinstance(node, dict) and node.get("name"))
    return ""


def check() -> None:
    """
    Raises:
        EnvironmentProblem: SLURM's commands are not here, or do not do what is needed.
    """
    for command in _COMMANDS:
        if not shutil.which(command):
            raise EnvironmentProblem(
                f'scheduler.kind = "slurm" needs SLURM\'s commands, and there is no {command} here: start on a login '
                "node of the cluster, with its SLURM on the PATH"
            )
    try:
        done = _run("squeue", "--json", "--me")
    except QueueUnreachable as error:
        raise EnvironmentProblem(f'scheduler.kind = "slurm", but SLURM does not answer: {error}') from error
    if done.returncode == 0:
        try:
            find(done.stdout, _NO_JOB)
        except QueueUnreachable as error:
            raise EnvironmentProblem(f'scheduler.kind = "slurm", but SLURM does not answer: {error}') from error
    else:
        said = _said(done)
        what = "SLURM does not answer" if _is_outage(said) else "squeue --json fails, which takes SLURM 21.08 or newer"
        raise EnvironmentProblem(f'scheduler.kind = "slurm", but {what}: {said}')


def sbatch(script: str, environment: Mapping[str, str]) -> str:
    """Submit a script; the number of its job.

    Raises:
        JobRefused: SLURM does not take it.
        QueueUnreachable: there was no answer. It may have been taken all the same.
    """
    done = _run("sbatch", "--parsable", given=script, environment=environment)
    said = _said(done)
    if done.returncode == 0:
        if numbers := _NUMBER.findall(done.stdout):
            return str(numbers[-1])
        raise QueueUnreachable(f"sbatch named no job: {said}")
    if _is_outage(said):
        raise QueueUnreachable(said)
    raise JobRefused(said)


def test(script: str, environment: Mapping[str, str]) -> None:
    """Ask whether a script would be taken.

    Raises:
        JobRefused: it would not.
        QueueUnreachable: there was no answer.
    """
    done = _run("sbatch", "--test-only", given=script, environment=environment)
    if done.returncode != 0:
        said = _said(done)
        raise QueueUnreachable(said) if _is_outage(said) else JobRefused(said)


def squeue(job: str) -> str | None:
    """What squeue prints of a job; None: it says that there is no such job.

    Raises:
        QueueUnreachable: there was no answer.
    """
    done = _run("squeue", "--json", "--jobs", job)
    if done.returncode == 0:
        return done.stdout
    said = _said(done)
    if _UNKNOWN_JOB in said.lower():
        return None
    raise QueueUnreachable(said)


def state(job: str) -> str:
    """How a job stands that SLURM still knows, as in COMPLETED; "" if it knows it no more.

    Raises:
        QueueUnreachable: there was no answer.
    """
    shown = _shown(job)
    if shown is None:
        return ""
    found = _STATE.search(shown)
    return found[1] if found else "UNKNOWN"


def is_preempted(job: str) -> bool:
    """Whether a job is taken away for another, and not cancelled.

    Raises:
        QueueUnreachable: there was no answer.
    """
    return bool(re.search(r" PreemptTime=\d", _shown(job) or ""))


def scancel(*what: str) -> None:
    """Cancel jobs, by number or by an option of scancel; nothing is wrong if they are over.

    Raises:
        QueueUnreachable: there was no answer.
    """
    done = _run("scancel", "--quiet", *what)
    said = _said(done)
    if done.returncode != 0 and not any(words in said.lower() for words in _OVER):
        raise QueueUnreachable(said)


def requeue(job: str) -> None:
    """Queue a job again that runs.

    Raises:
        JobRefused: SLURM does not.
        QueueUnreachable: there was no answer.
    """
    done = _run("scontrol", "requeue", job)
    if done.returncode != 0:
        said = _said(done)
        raise QueueUnreachable(said) if _is_outage(said) else JobRefused(said)


def names(nodes: str) -> tuple[str, ...]:
    """The nodes of a list as SLURM writes it.

    Raises:
        QueueUnreachable: there was no answer.
    """
    if "[" not in nodes:
        return tuple(name for name in nodes.split(",") if name)
    return tuple(_answer("scontrol", "show", "hostnames", nodes).split())


def compressed(nodes: tuple[str, ...]) -> str:
    """Nodes as SLURM writes lists.

    Raises:
        QueueUnreachable: there was no answer.
    """
    return _answer("scontrol", "show", "hostlist", ",".join(nodes)).strip() if nodes else ""


def all_nodes() -> tuple[str, ...]:
    """Every node of the cluster.

    Raises:
        QueueUnreachable: there was no answer.
    """
    return tuple(sorted(set(_answer("sinfo", "--noheader", "--Node", "--format=%N").split())))


def _shown(job: str) -> str | None:
    """What SLURM shows of a job; None: it says that there is no such job."""
    done = _run("scontrol", "--oneliner", "show", "job", job)
    if done.returncode == 0 and f"JobId={job} " in done.stdout:
        return done.stdout
    if _UNKNOWN_JOB in (said := _said(done)).lower():
        return None
    raise QueueUnreachable(said)


def _answer(*words: str) -> str:
    done = _run(*words)
    if done.returncode != 0:
        raise QueueUnreachable(_said(done))
    return done.stdout


def _run(
    *words: str, given: str = "", environment: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """
    Raises:
        QueueUnreachable: it did not end in time, or was not even started.
    """
    try:
        return subprocess.run(
            words,
            input=given,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=_ANSWER_S,
            env=dict(os.environ if environment is None else environment),
        )
    except subprocess.TimeoutExpired as error:
        # It may have said what it waits for.
        said = (error.stderr or b"").decode(errors="replace").strip().splitlines()
        why = f": {_SPEAKER.sub('', said[-1].strip())}" if said else ""
        raise QueueUnreachable(f"{words[0]} did not answer within {_ANSWER_S:g} s{why}") from error
    except OSError as error:
        raise QueueUnreachable(f"{words[0]} cannot be started ({error.strerror})") from error


def _said(done: subprocess.CompletedProcess[str]) -> str:
    """What a command has said, in one line."""
    lines = (done.stderr.strip() or done.stdout.strip()).splitlines()
    spoken = [_SPEAKER.sub("", line.strip()) for line in lines if line.strip()]
    return "; ".join(spoken) or f"{done.args[0]} ended with exit code {done.returncode}"


def _is_outage(said: str) -> bool:
    return any(words in said.lower() for words in _OUTAGES)
