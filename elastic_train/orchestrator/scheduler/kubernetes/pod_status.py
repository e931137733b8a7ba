"""Derives a job's status from its pods, with the reason why it waits or has ended."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from elastic_train.config.scheduler.kubernetes_template import WORKER
from elastic_train.orchestrator.scheduler.kubernetes.objects import PARTS_LABEL
from elastic_train.orchestrator.scheduler.queue import JobLook, JobPhase, QueueUnreachable

Pod = Mapping[str, Any]


def job_status(pods: Sequence[Pod], pod_count: int, *, created_by: str = "") -> JobLook:
    """Derive a job's status from its pods.

    Args:
        pod_count: the job's number of pods.
        created_by: the operator that creates the pods later; empty: all were created at submission.
    """
    hosts = tuple(node for pod in pods if (node := pod.get("spec", {}).get("nodeName")))
    for pod in pods:
        if reason := _end_reason(pod):
            return JobLook(phase=JobPhase.ENDED, reason=reason, hosts=hosts)
    if missing := pod_count - len(pods):
        if created_by:
            progress = f"{created_by} has made {len(pods)} of {pod_count} pods"
            return JobLook(phase=JobPhase.PENDING, reason=progress, hosts=hosts)
        return JobLook(phase=JobPhase.ENDED, reason=f"{missing} of its {pod_count} pods gone", hosts=hosts)
    for pod in pods:
        if reason := _pending_reason(pod):
            return JobLook(phase=JobPhase.PENDING, reason=reason, hosts=hosts)
    warnings = [warning for pod in pods if (warning := _warning_of(pod))]
    return JobLook(phase=JobPhase.RUNNING, reason=warnings[0] if warnings else "", hosts=hosts)


def pod_count_of(pods: Sequence[Pod]) -> int:
    """Return a job's number of pods, from their label; 0 if there are none. Raises QueueUnreachable."""
    if not pods:
        return 0
    metadata = pods[0]["metadata"]
    pod_count = metadata.get("labels", {}).get(PARTS_LABEL, "")
    if not pod_count.isdecimal() or len(pod_count) > 9:
        raise QueueUnreachable(f"pod {metadata['name']} has {pod_count[:80]!r} as its label {PARTS_LABEL}, not a count")
    return int(pod_count)


def _end_reason(pod: Pod) -> str:
    """How a pod has ended or is about to; empty: it has not."""
    name, status = pod["metadata"]["name"], pod.get("status", {})
    # A sidecar may end or restart while the worker runs.
    workers = (
        container for container in status.get("containerStatuses", ()) if container.get("name", WORKER) == WORKER
    )
    ended = [state for container in workers if (state := _terminated(container)) is not None]
    is_over = status.get("phase") in ("Failed", "Succeeded")
    is_deleted = "deletionTimestamp" in pod["metadata"]
    # A restarted container counts as ended: the controller does not expect its new worker.
    if not (is_over or is_deleted or ended):
        return ""
    causes = [
        _joined(status.get("reason"), status.get("message")),
        *(_joined(condition.get("reason"), condition.get("message")) for condition in _disrupted(status)),
        *(_exit(state) for state in ended),
        *_failed_inits(status),
    ]
    outcome = "is being deleted" if is_deleted else "has ended"
    return _joined(f"pod {name} {outcome}", "; ".join(cause for cause in causes if cause))


def _pending_reason(pod: Pod) -> str:
    """Why a pod does not run yet; empty: it runs."""
    name, status = pod["metadata"]["name"], pod.get("status", {})
    if status.get("phase", "Pending") != "Pending":
        return ""
    for condition in status.get("conditions") or ():
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            return _joined(f"pod {name}", _joined(condition.get("reason"), condition.get("message")))
    for container in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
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
            reason = _joined(condition.get("reason"), condition.get("message"))
            return _joined(f"pod {name} is not ready, so {node} may not be either", reason)
    return ""


def _failed_inits(status: Mapping[str, Any]) -> Iterator[str]:
    for container in status.get("initContainerStatuses", ()):
        if (state := _terminated(container)) and state.get("exitCode"):
            yield f"init container {container.get('name')}: {_exit(state)}"


def _terminated(container: Mapping[str, Any]) -> Mapping[str, Any] | None:
    now, before = container.get("state") or {}, container.get("lastState") or {}
    return now.get("terminated") or before.get("terminated")


def _disrupted(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    conditions = status.get("conditions") or ()
    return [
        condition
        for condition in conditions
        if condition.get("type") == "DisruptionTarget" and condition.get("status") == "True"
    ]


def _exit(state: Mapping[str, Any]) -> str:
    code = f"exit code {state['exitCode']}" if "exitCode" in state else ""
    return ", ".join(part for part in (state.get("reason", ""), code, state.get("message", "")) if part)


def _joined(head: str | None, tail: str | None) -> str:
    return ": ".join(part.strip() for part in (head, tail) if part)
