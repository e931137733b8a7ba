"""Reads a job's status from ``scontrol show job``, which asks for that job alone and is alike in all versions."""

from __future__ import annotations

import re
from dataclasses import dataclass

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
        # Restarts from the beginning: its hosts will connect again.
        *("REQUEUED", "REQUEUE_FED"),
        # It has its nodes, and nothing runs on them.
        *("STOPPED", "SUSPENDED"),
    }
)
_RUNNING = frozenset({"RESIZING", "RUNNING", "SIGNALING"})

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

_FIELD = re.compile(r"(?:^| )(JobState|Reason|ExitCode|NodeList|PreemptTime)=(\S*)")
_EXIT = re.compile(r"([0-9]{1,3}):([0-9]{1,3})")
_HOSTLIST_LIMIT = 100_000
"""Characters of a list of nodes. It becomes one argument of scontrol."""
_REASON_LIMIT = 2000


@dataclass(frozen=True, kw_only=True)
class ShownJob:
    """The status of one job."""

    phase: JobPhase
    reason: str = ""
    """Why it waits or how it ended."""
    nodes: str = ""
    """Its nodes while it runs, as SLURM writes lists."""
    is_preempted: bool = False


def read_job(line: str) -> ShownJob:
    """Parse a job's line.

    Raises:
        QueueUnreachable: its state is unknown, or its nodes are not a list.
    """
    # The first of each name counts: the comment, which comes later, is free text.
    fields = dict(reversed(_FIELD.findall(line)))
    state, reason = fields.get("JobState", ""), fields.get("Reason", "None")[:_REASON_LIMIT]
    reason = "" if reason == "None" else reason.replace("_", " ")
    is_preempted = fields.get("PreemptTime", "None") != "None"
    if state in _ENDED:
        # COMPLETING hides the final state. A cancelled job's reason says why it waited, not why it ended.
        how = "PREEMPTED" if state == "COMPLETING" and is_preempted else state
        told = (how, "" if state == "CANCELLED" else reason, _exit(fields.get("ExitCode", "")))
        return ShownJob(phase=JobPhase.ENDED, reason=" ".join(filter(None, told)), is_preempted=is_preempted)
    if state in _PENDING:
        # Some have a list of nodes behind them.
        meaning = _MEANINGS.get(reason.split(",")[0])
        told = ("" if state == "PENDING" else state, reason, f"({meaning})" if meaning else "")
        return ShownJob(phase=JobPhase.PENDING, reason=" ".join(filter(None, told)), is_preempted=is_preempted)
    if state not in _RUNNING:
        raise QueueUnreachable(f"scontrol printed the job state {state[:80]!r}, which is not known")
    nodes = fields.get("NodeList", "").removeprefix("(null)")
    if len(nodes) > _HOSTLIST_LIMIT or nodes.startswith("-") or not nodes.isprintable():
        raise QueueUnreachable(f"scontrol printed {nodes[:80]!r}, which is not a list of nodes")
    return ShownJob(phase=JobPhase.RUNNING, nodes=nodes, is_preempted=is_preempted)


def _exit(text: str) -> str:
    """Describe CODE:SIGNAL; "" for success."""
    code, signal = map(int, found.groups()) if (found := _EXIT.fullmatch(text)) else (0, 0)
    return f"(signal {signal})" if signal else f"(exit code {code})" if code else ""
