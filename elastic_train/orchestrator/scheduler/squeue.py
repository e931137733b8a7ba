"""What ``squeue --json`` says of a job, in the form of SLURM 22.05 and in those of later ones.

At first a state is one word and an exit code the number that wait(2) gives; later, states are a list and numbers are
objects. The list of nodes is a string in all of them, but in places that differ.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from elastic_train.orchestrator.scheduler.queue import JobPhase, QueueUnreachable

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
