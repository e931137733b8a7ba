"""Kubernetes as a batch system: a job is a Secret with its variables, plus pods or a MonarchMesh.

The Secret owns the job's pods, and the controller's pod owns the Secret. With a controller outside the cluster, the
Secret is deleted with its last pod, if the account may patch it. Nodes are never read, because that needs a right for
the whole cluster.

A pod on a dead node stays Terminating until the node returns or is deleted. Its successor does not wait for it, unless
a quota is full.

Monarch's own job class for a MonarchMesh is not used. It overrides the process's transport and the client's global
configuration. It also takes over an object of the same name, and sets no owner on its objects.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path

from elastic_train import runtime
from elastic_train.config import ConfigError, EnvironmentProblem
from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig
from elastic_train.config.scheduler.kubernetes_template import with_template_inside
from elastic_train.orchestrator.scheduler.kubernetes import objects
from elastic_train.orchestrator.scheduler.kubernetes.api import ApiFailed, KubernetesApi
from elastic_train.orchestrator.scheduler.kubernetes.objects import Object, Owner, to_yaml
from elastic_train.orchestrator.scheduler.kubernetes.pod_status import job_status, pod_count_of
from elastic_train.orchestrator.scheduler.queue import (
    BatchQueue,
    JobLook,
    JobPhase,
    JobRefused,
    JobRequest,
    QueueUnreachable,
)
from elastic_train.storage.relay import Relay

logger = logging.getLogger(__name__)

_LOG_WAIT_S = 2.0
"""A stalled disk gets a pod's log later: the next pod must not wait for it."""


POD_NAME_VARIABLE = "ELASTIC_TRAIN_POD_NAME"
POD_UID_VARIABLE = "ELASTIC_TRAIN_POD_UID"
"""Set in the controller's pod. The run's objects are deleted with that pod."""

_CANCEL_GRACE_S = 5
"""Short, because a released host has no work left."""
_REFUSALS = (400, 401, 403, 404, 405, 409, 413, 422)
"""HTTP statuses of requests that the server rejects."""
_ALREADY_EXISTS = "AlreadyExists"
"""The name belongs to a foreign object, which must not be deleted."""
_CONFLICT = "Conflict"
"""A concurrent update, such as of a quota's count. A retry may succeed."""
_QUOTA_WAITS = ("exceeded quota", "status unknown for quota")
"""The server's words for a quota that is full, or not counted yet. Its status is 403, as for a missing right."""
_NO_OPERATOR = (
    "the cluster does not know the kind MonarchMesh: install Monarch's operator, or set "
    'scheduler.kubernetes.provision = "pods"'
)
_HIDDEN = "(secret)"


class QuotaFull(QueueUnreachable):
    """A ResourceQuota has no room for the job now."""


class KubernetesQueue(BatchQueue):
    """Pods of one namespace."""

    part_variable = objects.PART_VARIABLE
    host_variable = objects.NODE_VARIABLE
    avoids_softly = True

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

        Raises:
            EnvironmentProblem: the pod template is unusable. It is read once, so that all pods of a run are alike.
        """
        try:
            self._settings = with_template_inside(settings)
        except ConfigError as error:
            raise EnvironmentProblem(str(error)) from error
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
        """Rehearse a job. A full quota passes, because a run waits for it.

        Raises:
            EnvironmentProblem: the cluster is unreachable, or refuses a request that a run needs.
        """
        request = JobRequest(name="check", hosts=1, command=("python3",), environment={"CHECK": "1"})
        try:
            self.rehearse(request)
        except QuotaFull as full:
            logger.info("%s", full)
        except (JobRefused, QueueUnreachable) as error:
            raise EnvironmentProblem(
                f"the cluster at {self._api.server} cannot start pods in namespace {self._settings.namespace}: {error}"
            ) from error

    def rehearse(self, request: JobRequest) -> None:
        """Send the requests of a job's whole life with ``dryRun=All``."""
        # No stored object has this name, so the job cannot clash with a real one.
        job = f"check-{runtime.token_hex(6)}"
        api = self._api.dry()
        try:
            api.list_pods(self._selector(job))
            if self._is_mesh:
                self._ignore_missing(lambda: api.read_mesh(objects.mesh_name(job)))
            else:
                self._delete_pod(api, job, job)
            self._delete(api, job)
            self._ignore_missing(lambda: self._hand_over_secret(api, job, []))
            # Last, so that a full quota hides no missing right.
            self._create(api, replace(request, name=job, hosts=1))
        except ApiFailed as error:
            raise self._failure(error) from error

    def submit(self, request: JobRequest) -> str:
        job = request.name
        try:
            self._hand_over_secret(self._api, job, self._create(self._api, request))
        except ApiFailed as error:
            if error.reason != _ALREADY_EXISTS:
                self._undo(job)
            raise self._failure(error) from error
        return job

    def look(self, job: str) -> JobLook:
        try:
            if not self._is_mesh:
                pods = self._api.list_pods(_job_selector(job))
                return (
                    job_status(pods, pod_count_of(pods))
                    if pods
                    else JobLook(phase=JobPhase.ENDED, reason="its pods are gone")
                )
            name = objects.mesh_name(job)
            replicas = int(self._api.read_mesh(name)["spec"]["replicas"])
            return job_status(self._api.list_pods(self._selector(job)), replicas, created_by="Monarch's operator")
        except ApiFailed as error:
            if error.status == 404 and error.reason == "NotFound":
                return JobLook(phase=JobPhase.ENDED, reason=f"the MonarchMesh {objects.mesh_name(job)} is gone")
            raise QueueUnreachable(str(error)) from error

    def read_outputs(self, request: JobRequest, hosts: Sequence[str]) -> Mapping[str, str]:
        outputs = {}
        try:
            for pod in self._api.list_pods(self._selector(request.name)):
                # A pod that has not started has no log.
                with suppress(ApiFailed):
                    outputs[pod.get("spec", {}).get("nodeName", "")] = self._api.read_log(pod["metadata"]["name"])
        except ApiFailed as error:
            raise QueueUnreachable(str(error)) from error
        return outputs

    def cancel(self, job: str) -> None:
        self._save_logs(job)
        try:
            self._delete(self._api, job)
        except ApiFailed as error:
            # Not 401: credentials that have expired are renewed.
            if error.status == 403 and error.reason == "Forbidden":
                raise JobRefused(str(error)) from error
            raise QueueUnreachable(str(error)) from error

    def describe(self, request: JobRequest) -> str:
        secret = objects.secret(request, self._run, self._owner)
        hidden = secret | {"stringData": dict.fromkeys(secret["stringData"], _HIDDEN)}
        workload = (
            [objects.mesh(self._settings, request, self._run, self._owner)]
            if self._is_mesh
            else objects.pods(self._settings, request, self._run, None)
        )
        return to_yaml([hidden, *workload])

    @property
    def _is_mesh(self) -> bool:
        return self._settings.provision == "monarchmesh"

    def _hand_over_secret(self, api: KubernetesApi, job: str, owners: Sequence[Owner]) -> None:
        """Make a job's pods or mesh the owners of its Secret, so that it is deleted with them."""
        if self._owner and not self._is_mesh:
            # Pods and Secret would own each other, and outlive the controller's pod.
            return
        try:
            api.patch_secret(job, {"metadata": {"ownerReferences": [owner.reference() for owner in owners]}})
        except ApiFailed as error:
            # The Role for pods lacks this right. The Secret is deleted with its job all the same.
            if error.status != 403 or self._is_mesh:
                raise

    def _selector(self, job: str) -> str:
        return f"{objects.MESH_LABEL}={objects.mesh_name(job)}" if self._is_mesh else _job_selector(job)

    def _failure(self, error: ApiFailed) -> JobRefused | QueueUnreachable:
        """Classify a failed submission, and add the remedy where the server's message does not imply it."""
        message = str(error)
        if error.status == 403 and any(phrase in message for phrase in _QUOTA_WAITS):
            return QuotaFull(f"waiting for quota: {message}")
        if error.status not in _REFUSALS or error.reason == _CONFLICT:
            return QueueUnreachable(message)
        if "violates PodSecurity" in message and self._settings.pod_security == "none":
            message += ': set scheduler.kubernetes.pod_security = "restricted"'
        elif f'namespaces "{self._settings.namespace}" not found' in message:
            message += ": create it, or change scheduler.kubernetes.namespace"
        elif error.status == 403 and " in API group " in message:
            message += ": ask for the rights of the Role that `elastic-train manifests` prints"
        return JobRefused(message)

    def _create(self, api: KubernetesApi, request: JobRequest) -> list[Owner]:
        """Create a job's objects, and return its pods or its mesh."""
        # First, so that no pod holds a node while it waits for the Secret.
        secret = api.create_secret(objects.secret(request, self._run, self._owner))
        if self._is_mesh:
            return [self._create_mesh(api, request)]
        # The Secret controls the pods, so they have a controller also if ours is outside the cluster. With the
        # controller's pod as their owner, Kueue would take them for parts of its Job, and admit them without quota.
        pods = objects.pods(self._settings, request, self._run, Owner.of(secret, kind="Secret"))
        return [Owner.of(api.create_pod(pod)) for pod in pods]

    def _create_mesh(self, api: KubernetesApi, request: JobRequest) -> Owner:
        def create(*, bare: bool) -> Object:
            mesh = objects.mesh(self._settings, request, self._run, self._owner, bare=bare)
            return api.create_mesh(mesh)

        try:
            created = create(bare=False)
        except ApiFailed as error:
            if error.status == 404:
                raise ApiFailed(error.status, error.reason, f"{_NO_OPERATOR} ({error})") from error
            # Monarch and its operator do not agree on the form in every version.
            if error.status not in (400, 422) or "podTemplate" not in str(error):
                raise
            created = create(bare=True)
        return Owner.of(created, api_version=f"{objects.MESH_GROUP}/{objects.MESH_VERSION}", kind="MonarchMesh")

    def _delete(self, api: KubernetesApi, job: str) -> None:
        try:
            if self._is_mesh:
                self._ignore_missing(lambda: api.delete_mesh(objects.mesh_name(job)))
            else:
                for pod in api.list_pods(_job_selector(job)):
                    self._delete_pod(api, job, pod["metadata"]["name"])
        except ApiFailed as error:
            if error.status == 403:
                # The Secret has the run's token, and takes its pods with it.
                self._delete_secret(api, job)
            raise
        self._delete_secret(api, job)

    def _delete_pod(self, api: KubernetesApi, job: str, name: str) -> None:
        by_label = partial(api.delete_pods, _job_selector(job), _CANCEL_GRACE_S)
        self._delete_object(partial(api.delete_pod, name, _CANCEL_GRACE_S), by_label)

    def _delete_secret(self, api: KubernetesApi, job: str) -> None:
        self._delete_object(partial(api.delete_secret, job), partial(api.delete_secrets, _job_selector(job)))

    def _delete_object(self, by_name: Callable[[], None], by_label: Callable[[], None]) -> None:
        """Delete by name. An account with the Role of an earlier release may only delete by label."""
        try:
            self._ignore_missing(by_name)
        except ApiFailed as error:
            if error.status != 403:
                raise
            try:
                by_label()
            except ApiFailed as second:
                # The message names the right to ask for.
                raise (error if second.status == 403 else second) from None

    def _undo(self, job: str) -> None:
        """Delete a partly created job. Leftover pods end by themselves, because the controller rejects them."""
        try:
            self._delete(self._api, job)
        except ApiFailed as error:
            logger.warning("the objects of job %s could not be deleted: %s", job, error)

    def _ignore_missing(self, send: Callable[[], object]) -> None:
        try:
            send()
        except ApiFailed as error:
            if error.status != 404:
                raise

    def _save_logs(self, job: str) -> None:
        if self._logs is None:
            return
        try:
            for pod in self._api.list_pods(self._selector(job)):
                self._save_log(pod["metadata"]["name"], self._logs)
        except ApiFailed as error:
            logger.info("cannot save the pod logs of job %s: %s", job, error)

    def _save_log(self, pod: str, folder: Path) -> None:
        try:
            output = self._api.read_log(pod)
            with closing(Relay(folder / f"{pod}.log", "new text")) as log:
                log.write(output.encode())
            log.wait(_LOG_WAIT_S)
        except (ApiFailed, OSError) as error:
            # The pod has not started, or its node is gone. Delete it anyway.
            logger.info("cannot save the log of pod %s: %s", pod, error)


def _job_selector(job: str) -> str:
    return f"{objects.JOB_LABEL}={job}"


def _owner(environ: Mapping[str, str]) -> Owner | None:
    name, uid = environ.get(POD_NAME_VARIABLE, ""), environ.get(POD_UID_VARIABLE, "")
    return Owner(api_version="v1", kind="Pod", name=name, uid=uid) if name and uid else None
