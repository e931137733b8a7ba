"""Derives a job's status from its pods, with the reason why it waits or has ended."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from elastic_train.config.scheduler.kubernetes_template import WORKER
from elastic_train.orchestrator.scheduler.kubernetes.objects import PARTS_LABEL
from elastic_train.orchestrator.scheduler.queue import (
    JobLook,
    JobPhase,
    QueueUnreachable,
)

Pod = Mapping[str, Any]


def look_at(pods: Sequence[Pod], parts: int, *, made_by: str = "") -> JobLook:
    """Derive a job's status from its pods.

    Args:
        parts: the job's number of pods.
        made_by: the operator that creates the pods later; empty: all were created at submission.
    """
    hosts = tuple(node for pod in pods if (node := pod.get("spec", {}).get("nodeName")))
    for pod in pods:
        if reason := _end_of(pod):
            return JobLook(phase=JobPhase.ENDED, reason=reason, hosts=hosts)
    if missing := parts - len(pods):
        if made_by:
            waits = f"{made_by} has made {len(pods)} of {parts} pods"
            return JobLook(phase=JobPhase.PENDING, reason=waits, hosts=hosts)
        return JobLook(phase=JobPhase.ENDED, reason=f"{missing} of its {parts} pods gone", hosts=hosts)
    for pod in pods:
        if reason := _wait_of(pod):
            return JobLook(phase=JobPhase.PENDING, reason=reason, hosts=hosts)
    warnings = [warning for pod in pods if (warning := _warning_of(pod))]
    return JobLook(phase=JobPhase.RUNNING, reason=warnings[0] if warnings else "", hosts=hosts)


def parts_of(pods: Sequence[Pod]) -> int:
    """Return a job's number of pods, from their label; 0 if there are none. Raises QueueUnreachable."""
    if not pods:
        return 0
    metadata = pods[0]["metadata"]
    parts = metadata.get("labels", {}).get(PARTS_LABEL, "")
    if not parts.isdecimal() or len(parts) > 9:
        raise QueueUnreachable(f"pod {metadata['name']} has {parts[:80]!r} as its label {PARTS_LABEL}, not a count")
    return int(parts)


def _end_of(pod: Pod) -> str:
    """How a pod has ended or is about to; empty: it has not."""
    name, status = pod["metadata"]["name"], pod.get("status", {})
    # A sidecar may end or restart while the worker runs.
    workers = (container for container in _containers(status) if container.get("name", WORKER) == WORKER)
    ended = [state for container in workers if (state := _terminated(container)) is not None]
    is_over = status.get("phase") in ("Failed", "Succeeded")
    is_taken = "deletionTimestamp" in pod["metadata"]
    # A restarted container counts as ended: the controller does not expect its new worker.
    if not (is_over or is_taken or ended):
        return ""
    causes = [
        _joined(status.get("reason"), status.get("message")),
        *(_joined(condition.get("reason"), condition.get("message")) for condition in _disrupted(status)),
        *(_exit(state) for state in ended),
        *_failed_inits(status),
    ]
    what = "is being deleted" if is_taken else "has ended"
    return _joined(f"pod {name} {what}", "; ".join(cause for cause in causes if cause))


def _wait_of(pod: Pod) -> str:
    """Why a pod does not run yet; empty: it runs."""
    name, status = pod["metadata"]["name"], pod.get("status", {})
    if status.get("phase", "Pending") != "Pending":
        return ""
    for condition in status.get("conditions") or ():
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            return _joined(f"pod {name}", _joined(condition.get("reason"), condition.get("message")))
    for container in (*status.get("initContainerStatuses", ()), *_containers(status)):
        if waiting := container.get("state", {}).get("waiting"):
            return _joined(f"pod {name}", _joined(waiting.get("reason"), waiting.get("message")))
    return (
        f"pod {name}: not scheduled yet" if "nodeName" not in pod.get("spec", {}) else f"pod {name}: its node starts it"
    )


def _warning_of(pod: Pod) -> str:
    """Return why a running pod may be unhealthy, or ""."""
    name, status = pod["metadata"]["name"], pod.get("status", {})
    node = pod.get("spec", {}).get("nodeName", "its node")
    if status.get("phase") == "Unknown":
        return f"pod {name}: {node} does not answer"
    for condition in status.get("conditions") or ():
        # Our containers have no probes, so that a pod which runs is ready for as long as its node is.
        if condition.get("type") == "Ready" and condition.get("status") != "True":
            why = _joined(condition.get("reason"), condition.get("message"))
            return _joined(f"pod {name} is not ready, so {node} may not be either", why)
    return ""


def _containers(status: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    yield from status.get("containerStatuses") or ()


def _failed_inits(status: Mapping[str, Any]) -> Iterator[str]:
    for container in status.get("initContainerStatuses", ()):
        if (state := _terminated(container)) and state.get("exitCode"):
            yield f"init container {container.get('name')}: {_exit(state)}"


def _terminated(container: Mapping[str, Any]) -> Mapping[str, Any] | None:
    now, before = container.get("state") or {}, container.get("lastState") or {}
    return now.get("terminated") or before.get("terminated")


def _disrupted(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    conditions = status.get("conditions") or ()
    return [each for each in conditions if each.get("type") == "DisruptionTarget" and each.get("status") == "True"]


def _exit(state: Mapping[str, Any]) -> str:
    code = f"exit code {state['exitCode']}" if "exitCode" in state else ""
    return ", ".join(part for part in (state.get("reason", ""), code, state.get("message", "")) if part)


def _joined(head: str | None, tail: str | None) -> str:
    return ": ".join(part.strip() for part in (head, tail) if part)
