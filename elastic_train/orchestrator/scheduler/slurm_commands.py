"""Runs SLURM's commands, parses their output and classifies their failures.

``squeue --json`` differs by version. In SLURM 22.05 a state is one word, and an exit code a wait(2) status. Later,
states are a list and numbers are objects. The node list is always a string, but its place varies.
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
        # Restarts from the beginning: its hosts will connect again.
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
    "BadConstraints": "no node matches: check constraint, mem and gres",
    "BeginTime": "it starts later",
    "JobHeldAdmin": "an administrator holds it",
    "JobHeldUser": "a user holds it: scontrol release",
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
_NUMBER = re.compile(r"^([0-9]{1,20})(?:;\S+)?$", re.MULTILINE)
HOSTLIST_LIMIT = 100_000
"""Characters of a list of nodes. It becomes one argument of scontrol."""
_MESSAGE_LIMIT = 2000
_STATE = re.compile(r"\bJobState=([A-Z_]+)")
_COMMAND_PREFIX = re.compile(r"^(?:sbatch|squeue|scancel|scontrol|sinfo): (?:error: )?|^slurm_load_jobs error: ")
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
"""Messages that indicate a temporary outage of slurmctld."""
_UNKNOWN_JOB = "invalid job id"
_OVER = ("already completing or completed", _UNKNOWN_JOB)


def check() -> None:
    """
    Raises:
        EnvironmentProblem: SLURM's commands are missing or do not work.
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
        message = _message(done)
        what = (
            "SLURM does not answer" if _is_outage(message) else "squeue --json fails, which takes SLURM 21.08 or newer"
        )
        raise EnvironmentProblem(f'scheduler.kind = "slurm", but {what}: {message}')


def sbatch(script: str, environment: Mapping[str, str]) -> str:
    """Submit a script and return the job id.

    Raises:
        JobRefused: SLURM does not take it.
        QueueUnreachable: there was no answer. It may have been taken all the same.
    """
    done = _run("sbatch", "--parsable", given=script, environment=environment)
    message = _message(done)
    if done.returncode == 0:
        if numbers := _NUMBER.findall(done.stdout):
            return str(numbers[-1])
        raise QueueUnreachable(f"sbatch named no job: {message}")
    if _is_outage(message):
        raise QueueUnreachable(message)
    raise JobRefused(message)


def test(script: str, environment: Mapping[str, str]) -> None:
    """Check that SLURM would accept a script.

    Raises:
        JobRefused: it would not.
        QueueUnreachable: there was no answer.
    """
    done = _run("sbatch", "--test-only", given=script, environment=environment)
    if done.returncode != 0:
        message = _message(done)
        raise QueueUnreachable(message) if _is_outage(message) else JobRefused(message)


def squeue(job: str) -> str | None:
    """Return squeue's output for a job; None if there is no such job.

    Raises:
        QueueUnreachable: there was no answer.
    """
    done = _run("squeue", "--json", "--jobs", job)
    if done.returncode == 0:
        return done.stdout
    message = _message(done)
    if _UNKNOWN_JOB in message.lower():
        return None
    raise QueueUnreachable(message)


def state(job: str) -> str:
    """Return a job's state, such as COMPLETED; "" if SLURM has no record of it.

    Raises:
        QueueUnreachable: there was no answer.
    """
    shown = _shown(job)
    if shown is None:
        return ""
    found = _STATE.search(shown)
    return found[1] if found else "UNKNOWN"


def is_preempted(job: str) -> bool:
    """Whether a job was preempted rather than cancelled.

    Raises:
        QueueUnreachable: there was no answer.
    """
    return bool(re.search(r" PreemptTime=\d", _shown(job) or ""))


def scancel(*what: str) -> None:
    """Cancel jobs by id or by an option of scancel. Ended jobs are ignored.

    Raises:
        QueueUnreachable: there was no answer.
    """
    done = _run("scancel", "--quiet", *what)
    message = _message(done)
    if done.returncode != 0 and not any(words in message.lower() for words in _OVER):
        raise QueueUnreachable(message)


def requeue(job: str) -> None:
    """Requeue a running job.

    Raises:
        JobRefused: SLURM refuses.
        QueueUnreachable: there was no answer.
    """
    done = _run("scontrol", "requeue", job)
    if done.returncode != 0:
        message = _message(done)
        raise QueueUnreachable(message) if _is_outage(message) else JobRefused(message)


def names(nodes: str) -> tuple[str, ...]:
    """Expand a SLURM hostlist.

    Raises:
        QueueUnreachable: there was no answer.
    """
    if "[" not in nodes:
        return tuple(name for name in nodes.split(",") if name)
    return tuple(_answer("scontrol", "show", "hostnames", nodes).split())


def compressed(nodes: tuple[str, ...]) -> str:
    """Compress node names into a SLURM hostlist.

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
    """Return scontrol's output for a job; None if there is no such job."""
    done = _run("scontrol", "--oneliner", "show", "job", job)
    if done.returncode == 0 and f"JobId={job} " in done.stdout:
        return done.stdout
    if _UNKNOWN_JOB in (message := _message(done)).lower():
        return None
    raise QueueUnreachable(message)


def _answer(*words: str) -> str:
    done = _run(*words)
    if done.returncode != 0:
        raise QueueUnreachable(_message(done))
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
            encoding="utf-8",
            errors="replace",
            check=False,
            timeout=_ANSWER_S,
            env=dict(os.environ if environment is None else environment),
        )
    except subprocess.TimeoutExpired as error:
        # Its stderr may name the cause.
        message = (error.stderr or b"").decode(errors="replace").strip().splitlines()
        why = f": {_COMMAND_PREFIX.sub('', message[-1].strip())}" if message else ""
        raise QueueUnreachable(f"{words[0]} did not answer within {_ANSWER_S:g} s{why}") from error
    except OSError as error:
        raise QueueUnreachable(f"{words[0]} cannot be started ({error.strerror})") from error


def _message(done: subprocess.CompletedProcess[str]) -> str:
    """Return a command's message as one line."""
    lines = (done.stderr.strip() or done.stdout.strip()).splitlines()
    stripped = [_COMMAND_PREFIX.sub("", line.strip()) for line in lines if line.strip()]
    return "; ".join(stripped)[-_MESSAGE_LIMIT:] or f"{done.args[0]} ended with exit code {done.returncode}"


def _is_outage(message: str) -> bool:
    return any(words in message.lower() for words in _OUTAGES)


@dataclass(frozen=True, kw_only=True)
class SqueueReply:
    """The status of one job in squeue's output."""

    phase: JobPhase
    reason: str
    """Why it waits or how it ended; may be empty."""
    nodes: str
    """Its nodes, as SLURM writes lists; "" if it has none."""


def find(text: str, job: str) -> SqueueReply | None:
    """Find a job in squeue's output; None if it is not listed.

    Raises:
        QueueUnreachable: the output is invalid or reports an error.
    """
    try:
        answer = json.loads(text)
        listed = answer["jobs"]
        found = next((entry for entry in listed if str(entry["job_id"]) == job), None)
        if not isinstance(listed, list):
            raise TypeError("jobs is not a list")
        # An outage of SLURM also arrives as valid JSON.
        troubles = [str(trouble.get("error") or trouble.get("description")) for trouble in answer.get("errors") or ()]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        message = " ".join(text[:_MESSAGE_LIMIT].split())[:80] or "nothing"
        raise QueueUnreachable(f"squeue printed {message}, which is not a job list") from error
    if found is None and troubles:
        raise QueueUnreachable(f"squeue says: {'; '.join(troubles)[:_MESSAGE_LIMIT]}")
    return None if found is None else _reply_of(found)


def is_end(state: str) -> bool:
    """Whether a job in that state is over."""
    return state in _ENDED


def _reply_of(entry: Mapping[str, Any]) -> SqueueReply:
    states = _states(entry.get("job_state"))
    # A job that is being cleaned up for a requeue has not ended.
    ended = states & (_ENDED - {"COMPLETING"} if states & _AGAIN else _ENDED)
    if ended:
        # The final state is more informative than COMPLETING.
        how = _joined(ended - {"COMPLETING"} or ended)
        # A cancelled job's pending reason does not explain its end.
        why = "" if "CANCELLED" in ended else _reason(entry)
        reason = " ".join(filter(None, (how, why, _exit(entry.get("exit_code")))))
        return SqueueReply(phase=JobPhase.ENDED, reason=reason, nodes="")
    if states & _PENDING:
        return SqueueReply(phase=JobPhase.PENDING, reason=_waits_for(states, entry), nodes="")
    if states & _RUNNING:
        nodes = _nodes(entry)
        if len(nodes) > HOSTLIST_LIMIT or nodes.startswith("-") or not nodes.isprintable():
            raise QueueUnreachable(f"squeue printed {nodes[:80]!r}, which is not a list of nodes")
        return SqueueReply(phase=JobPhase.RUNNING, reason="", nodes=nodes)
    raise QueueUnreachable(f"the state {_joined(states) or 'that squeue does not name'} is not known")


def _states(given: object) -> frozenset[str]:
    words = given if isinstance(given, list) else [given]
    return frozenset(word.upper() for word in words if isinstance(word, str))


def _joined(states: frozenset[str]) -> str:
    return " ".join(sorted(states))


def _waits_for(states: frozenset[str], entry: Mapping[str, Any]) -> str:
    reason = _reason(entry)
    # Some have a list of nodes behind them.
    meaning = _MEANINGS.get(reason.split(",")[0])
    if description := _text(entry, "state_description"):
        meaning = description
    state = _joined(states - {"PENDING"})
    return " ".join(filter(None, (state, reason, f"({meaning})" if meaning else "")))


def _reason(entry: Mapping[str, Any]) -> str:
    reason = _text(entry, "state_reason")
    return "" if reason in ("None", "NoReason") else reason


def _text(entry: Mapping[str, Any], name: str) -> str:
    value = entry.get(name)
    return value[:_MESSAGE_LIMIT] if isinstance(value, str) else ""


def _exit(code: object) -> str:
    """Describe an exit code; "" for success."""
    match code:
        case int() if not 0 < code < 1 << 16:
            # Not a wait(2) status: SLURM writes 2**32 - 2 for "no value".
            return ""
        case int() if os.WIFSIGNALED(code):
            return f"(signal {os.WTERMSIG(code)})"
        case int() if os.WIFEXITED(code):
            return f"(exit code {os.WEXITSTATUS(code)})"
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
            return ",".join(name for node in allocation if isinstance(node, dict) and (name := _text(node, "name")))
    return ""
