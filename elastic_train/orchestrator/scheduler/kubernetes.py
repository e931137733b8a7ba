"""Kubernetes as a batch system: a job is a Secret with its variables, plus pods or a MonarchMesh.

Monarch's own job class for a MonarchMesh is not used. It overrides the process's transport and the client's global
configuration. It also takes over an object of the same name, and sets no owner on its objects.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from elastic_train.config import EnvironmentProblem
from elastic_train.config.kubernetes_schema import KubernetesConfig
from elastic_train.orchestrator.scheduler import kubernetes_objects as objects
from elastic_train.orchestrator.scheduler.kubernetes_api import ApiFailed, KubernetesApi
from elastic_train.orchestrator.scheduler.kubernetes_objects import PARTS_LABEL, Object, Owner
from elastic_train.orchestrator.scheduler.kubernetes_yaml import to_yaml
from elastic_train.orchestrator.scheduler.queue import (
    BatchQueue,
    JobLook,
    JobPhase,
    JobRefused,
    JobRequest,
    QueueUnreachable,
)

logger = logging.getLogger(__name__)

Pod = Mapping[str, Any]

POD_NAME_VARIABLE = "ELASTIC_TRAIN_POD_NAME"
POD_UID_VARIABLE = "ELASTIC_TRAIN_POD_UID"
"""Set in the controller's pod. The run's objects are deleted with that pod."""

_CANCEL_GRACE_S = 5
"""Short, because a released host has no work left."""
_REFUSALS = (400, 401, 403, 404, 405, 409, 413, 422)
"""HTTP statuses of requests that the server rejects."""
_TAKEN = "AlreadyExists"
"""The name belongs to a foreign object, which must not be deleted."""
_CONFLICT = "Conflict"
"""A concurrent update, such as of a quota's count. A retry may succeed."""
_HIDDEN = "(secret)"


class KubernetesQueue(BatchQueue):
    """Pods of one namespace."""

    part_variable = objects.PART_VARIABLE
    host_variable = objects.NODE_VARIABLE

    def __init__(
        self,
        settings: KubernetesConfig,
        *,
        run: str,
        logs: Path | None = None,
        environ: Mapping[str, str] = os.environ,
    ) -> None:
        """
        Args:
            run: name of the run, which all its objects carry as a label.
            logs: folder in which to save the pods' logs before deletion; None: discard them.
        """
        self._settings = settings
        self._run = objects.label_of(run)
        self._logs = logs
        self._environ = environ
        self._owner = _owner(environ)

    @cached_property
    def _api(self) -> KubernetesApi:
        """Created on first use, so that ``describe`` works without a cluster.

        Raises:
            EnvironmentProblem: there is no client, or there are no credentials.
        """
        return KubernetesApi(self._settings, self._environ)

    def check(self) -> None:
        """
        Raises:
            EnvironmentProblem: the cluster is unreachable, or forbids listing pods.
        """
        try:
            self._api.pods(f"{objects.RUN_LABEL}={self._run}")
        except ApiFailed as error:
            raise EnvironmentProblem(
                f"the cluster at {self._api.server} does not list the pods of namespace {self._settings.namespace}: "
                f"{error}"
            ) from error

    def submit(self, request: JobRequest) -> str:
        job = request.name
        try:
            # First, so that no pod holds a node while it waits for the Secret.
            self._api.create_secret(objects.secret(request, self._run, self._owner))
            owners = [self._create_mesh(request)] if self._is_mesh else self._create_pods(request)
            self._api.patch_secret(job, {"metadata": {"ownerReferences": [owner.reference() for owner in owners]}})
        except ApiFailed as error:
            if error.reason != _TAKEN:
                self._undo(job)
            if error.status in _REFUSALS and error.reason != _CONFLICT:
                raise JobRefused(str(error)) from error
            raise QueueUnreachable(str(error)) from error
        return job

    def look(self, job: str) -> JobLook:
        try:
            if not self._is_mesh:
                pods = self._api.pods(_of_job(job))
                return (
                    look_at(pods, parts_of(pods)) if pods else JobLook(phase=JobPhase.ENDED, reason="its pods are gone")
                )
            name = objects.mesh_name(job)
            replicas = int(self._api.mesh(name)["spec"]["replicas"])
            return look_at(self._api.pods(self._selector(job)), replicas, made_by="Monarch's operator")
        except ApiFailed as error:
            if error.status == 404 and error.reason == "NotFound":
                return JobLook(phase=JobPhase.ENDED, reason=f"the MonarchMesh {objects.mesh_name(job)} is gone")
            raise QueueUnreachable(str(error)) from error

    def cancel(self, job: str) -> None:
        self._keep_logs(job)
        try:
            self._delete(job)
        except ApiFailed as error:
            raise QueueUnreachable(str(error)) from error

    def describe(self, request: JobRequest) -> str:
        secret = objects.secret(request, self._run, self._owner)
        hidden = secret | {"stringData": dict.fromkeys(secret["stringData"], _HIDDEN)}
        made = (
            [objects.mesh(self._settings, request, self._run, self._owner)]
            if self._is_mesh
            else objects.pods(self._settings, request, self._run, self._owner)
        )
        return to_yaml([hidden, *made])

    @property
    def _is_mesh(self) -> bool:
        return self._settings.provision == "monarchmesh"

    def _selector(self, job: str) -> str:
        return f"{objects.MESH_LABEL}={objects.mesh_name(job)}" if self._is_mesh else _of_job(job)

    def _create_pods(self, request: JobRequest) -> list[Owner]:
        pods = objects.pods(self._settings, request, self._run, self._owner)
        return [Owner.of(self._api.create_pod(pod)) for pod in pods]

    def _create_mesh(self, request: JobRequest) -> Owner:
        def make(*, bare: bool) -> Object:
            mesh = objects.mesh(self._settings, request, self._run, self._owner, bare=bare)
            return self._api.create_mesh(mesh)

        try:
            made = make(bare=False)
        except ApiFailed as error:
            # Monarch and its operator do not agree on the form in every version.
            if error.status not in (400, 422) or "podTemplate" not in str(error):
                raise
            made = make(bare=True)
        return Owner.of(made, api_version=f"{objects.MESH_GROUP}/{objects.MESH_VERSION}", kind="MonarchMesh")

    def _delete(self, job: str) -> None:
        if self._is_mesh:
            self._ignore_missing(lambda: self._api.delete_mesh(objects.mesh_name(job)))
        else:
            self._api.delete_pods(_of_job(job), _CANCEL_GRACE_S)
        self._api.delete_secrets(_of_job(job))

    def _undo(self, job: str) -> None:
        """Delete a partly created job. Leftover pods end by themselves, because the controller rejects them."""
        try:
            self._delete(job)
        except ApiFailed as error:
            logger.warning("the objects of job %s could not be deleted: %s", job, error)

    def _ignore_missing(self, delete: Callable[[], None]) -> None:
        try:
            delete()
        except ApiFailed as error:
            if error.status != 404:
                raise

    def _keep_logs(self, job: str) -> None:
        if self._logs is None:
            return
        try:
            for pod in self._api.pods(self._selector(job)):
                self._keep_log(pod["metadata"]["name"], self._logs)
        except ApiFailed as error:
            logger.info("cannot save the pod logs of job %s: %s", job, error)

    def _keep_log(self, pod: str, folder: Path) -> None:
        try:
            printed = self._api.log_of(pod)
            folder.mkdir(parents=True, exist_ok=True)
            (folder / f"{pod}.log").write_text(printed, encoding="utf-8")
        except (ApiFailed, OSError) as error:
            # The pod has not started, its node is gone, or the disk is full. Delete it anyway.
            logger.info("cannot save the log of pod %s: %s", pod, error)


def _of_job(job: str) -> str:
    return f"{objects.JOB_LABEL}={job}"


def _owner(environ: Mapping[str, str]) -> Owner | None:
    name, uid = environ.get(POD_NAME_VARIABLE, ""), environ.get(POD_UID_VARIABLE, "")
    return Owner(api_version="v1", kind="Pod", name=name, uid=uid) if name and uid else None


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
    ended = [state for container in _containers(status) if (state := _terminated(container)) is not None]
    is_over = status.get("phase") in ("Failed", "Succeeded")
    is_taken = "deletionTimestamp" in pod["metadata"]
    # A restarted container counts as ended: the controller does not expect its new worker.
    if not (is_over or is_taken or ended):
        return ""
    causes = [
        _joined(status.get("reason"), status.get("message")),
        *(_joined(condition.get("reason"), condition.get("message")) for condition in _disrupted(status)),
        *(_exit(state) for state in ended),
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
    for container in _containers(status):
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
