"""Builds the Kubernetes objects of a job, with each pod merged over the user's pod template.

The functions are pure, so ``describe`` shows exactly what is submitted.

Mappings are merged key by key, and our value wins a conflict. Lists are merged by ``MERGE_KEYS``, joined (``_JOINED``),
or else replaced by ours. Only the template's spread constraints and security contexts win over our defaults.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import yaml

from elastic_train.config.scheduler import kubernetes_forms as forms
from elastic_train.config.scheduler.kubernetes_schema import KubernetesConfig
from elastic_train.config.scheduler.kubernetes_template import (
    CONTROLLER,
    MERGE_KEYS,
    WORKER,
    parse_template,
    with_template_inside,
)
from elastic_train.orchestrator.scheduler.queue import JobRequest

Object = dict[str, Any]

PART_VARIABLE = "ELASTIC_TRAIN_PART"
NODE_VARIABLE = "ELASTIC_TRAIN_NODE"

APP = "elastic-train"
APP_LABEL = "app.kubernetes.io/name"
COMPONENT_LABEL = "app.kubernetes.io/component"
RUN_LABEL = "elastic-train/run"
"""The name of the run's folder. Selects all objects of a run, also for deletion."""
JOB_LABEL = "elastic-train/job"
PARTS_LABEL = "elastic-train/parts"
"""The job's number of pods."""
PART_LABEL = "elastic-train/part"

MESH_GROUP, MESH_VERSION, MESH_PLURAL = "monarch.pytorch.org", "v1alpha1", "monarchmeshes"
MESH_LABEL = "monarch.pytorch.org/mesh-name"
"""Set by Monarch's operator on the pods of a MonarchMesh."""
_MESH_INDEX_LABEL = "apps.kubernetes.io/pod-index"
_MESH_PORT = 26600
"""Monarch's default, unused: the worker picks a free port and reports it."""

_SKEW_WHILE_AVOIDING = 5
"""A larger skew weakens the spreading. At 1 it outweighs the avoidance of a failed node, which is the emptiest."""
_SIGNAL_RANKS = "import os, signal; os.kill(-1, signal.SIGTERM)"

_JOINED = ("envFrom", "tolerations", "preferredDuringSchedulingIgnoredDuringExecution")
"""Lists that keep the entries of both sides. Of other lists without a merge key, the upper one stays."""
_REPLACED = ("env", "volumes", "volumeMounts", "preStop")
"""Their fields exclude each other, as a variable's value and valueFrom do, so the upper entry replaces the lower."""
_WORKER_ONLY = ("resources", "resourceClaims", "automountServiceAccountToken")
"""Fields that the controller does not inherit: it needs no accelerator, and it needs its account's token."""


@dataclass(frozen=True, kw_only=True)
class Owner:
    """An object whose deletion also deletes its dependents."""

    api_version: str
    kind: str
    name: str
    uid: str

    def reference(self) -> Object:
        """Return the ``ownerReferences`` entry."""
        return {"apiVersion": self.api_version, "kind": self.kind, "name": self.name, "uid": self.uid}

    @classmethod
    def of(cls, created: Mapping[str, Any], *, api_version: str = "v1", kind: str = "Pod") -> Owner:
        """Build from an object that the API server created. List responses omit the kind."""
        metadata = created["metadata"]
        return cls(api_version=api_version, kind=kind, name=metadata["name"], uid=metadata["uid"])


def label_of(name: str) -> str:
    """A name as the value of a label: letters, digits and hyphens, at most 63."""
    kept = "".join(letter if letter.isascii() and letter.isalnum() else "-" for letter in name)
    return kept[-63:].strip("-")


def job_labels(request: JobRequest, run: str) -> dict[str, str]:
    """Return the labels of all objects of a job."""
    return {
        APP_LABEL: APP,
        COMPONENT_LABEL: WORKER,
        RUN_LABEL: run,
        JOB_LABEL: request.name,
        PARTS_LABEL: str(request.hosts),
    }


def secret(request: JobRequest, run: str, owner: Owner | None) -> Object:
    """Return the Secret with the hosts' variables. They include the run's token, so no pod spec holds them."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "Opaque",
        "metadata": _metadata(request.name, job_labels(request, run), owner),
        "stringData": dict(request.environment),
    }


def pods(settings: KubernetesConfig, request: JobRequest, run: str, owner: Owner | None) -> list[Object]:
    """One pod for each host. It ends with its worker and is never started again."""
    labels = dict(map(forms.label, settings.labels)) | job_labels(request, run)
    spec = _pod_spec(settings, request, run, PART_LABEL) | {"restartPolicy": "Never"}
    pod = finished_pod(settings, {"metadata": {"labels": labels}, "spec": spec})
    return [
        {"apiVersion": "v1", "kind": "Pod"}
        | _merged(pod, {"metadata": _metadata(f"{request.name}-{host_index}", {PART_LABEL: str(host_index)}, owner)})
        for host_index in range(request.hosts)
    ]


def mesh_name(job: str) -> str:
    """A job's name as that of a MonarchMesh, which may have letters and digits only."""
    return job.replace("-", "")


def mesh(
    settings: KubernetesConfig, request: JobRequest, run: str, owner: Owner | None, *, bare: bool = False
) -> Object:
    """All hosts of a job as one MonarchMesh. Its operator makes a StatefulSet of it, whose pods start again for ever.

    Args:
        bare: its podTemplate is a pod's spec alone, without metadata.
    """
    labels = dict(map(forms.label, settings.labels)) | job_labels(request, run)
    spec = _pod_spec(settings, request, run, _MESH_INDEX_LABEL)
    pod = finished_pod(settings, {"metadata": {"labels": labels}, "spec": spec})
    return {
        "apiVersion": f"{MESH_GROUP}/{MESH_VERSION}",
        "kind": "MonarchMesh",
        "metadata": _metadata(mesh_name(request.name), labels, owner),
        "spec": {
            "replicas": request.hosts,
            "port": _MESH_PORT,
            "podTemplate": pod["spec"] if bare else pod,
        },
    }


def finished_pod(settings: KubernetesConfig, pod: Object) -> Object:
    """Return a pod's ``metadata`` and ``spec`` with the security context, merged over the user's template.

    The pod's first container is its main one.

    Raises:
        ConfigError: the template's file cannot be read, or is not a pod template.
    """
    if text := with_template_inside(settings).pod_template_text:
        pod = _over_template(parse_template(text), pod)
    spec = pod["spec"]
    if settings.pod_security == "restricted":
        # The level also applies to the template's containers.
        defaults = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
        spec = _secured(spec, {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}) | {
            field: [_secured(container, defaults) for container in spec[field]]
            for field in ("containers", "initContainers")
            if field in spec
        }
    if settings.run_as_user:
        spec = _merged(spec, {"securityContext": {"runAsUser": settings.run_as_user}})
    return pod | {"spec": spec}


class PodVolumes(NamedTuple):
    """A pod's volumes, and where its container mounts them."""

    sources: list[Object]
    mounts: list[Object]


def volumes_of(settings: KubernetesConfig) -> PodVolumes:
    """Return the pods' volumes and their mounts."""
    sources: list[Object] = []
    mounts: list[Object] = []
    for number, volume in enumerate(map(forms.volume, settings.volumes)):
        name = f"volume-{number}"
        source = (
            {"persistentVolumeClaim": {"claimName": volume.source}}
            if volume.is_claim
            else {"hostPath": {"path": volume.source}}
        )
        sources.append({"name": name, **source})
        mounts.append({"name": name, "mountPath": volume.path, **({"readOnly": True} if volume.read_only else {})})
    return PodVolumes(sources, mounts)


def container_of(settings: KubernetesConfig, name: str, command: Iterable[str]) -> Object:
    """Return a container that runs a command in the run's image."""
    container: Object = {"name": name, "image": settings.image}
    if settings.image_pull_policy != "auto":
        container["imagePullPolicy"] = settings.image_pull_policy
    # The kubelet replaces $(NAME), but not where the dollar is doubled.
    return container | {"command": [word.replace("$", "$$") for word in command]}


def common_spec(settings: KubernetesConfig) -> Object:
    """Return the fields of a pod's spec that the controller and the workers have alike."""
    spec: Object = {}
    if settings.image_pull_secrets:
        spec["imagePullSecrets"] = [{"name": name} for name in settings.image_pull_secrets]
    if settings.tolerations:
        spec["tolerations"] = [_toleration_of(entry) for entry in settings.tolerations]
    if settings.priority_class:
        spec["priorityClassName"] = settings.priority_class
    if settings.host_network:
        spec |= {"hostNetwork": True, "dnsPolicy": "ClusterFirstWithHostNet"}
    return spec


def amounts(entries: tuple[str, ...]) -> Object:
    """Requests that are limits as well: accelerators must be both, and a pod with both is evicted last."""
    if not entries:
        return {}
    quantities = dict(map(forms.resource, entries))
    return {"resources": {"requests": quantities, "limits": quantities}}


def from_field(name: str, path: str) -> Object:
    """Return an environment variable that is read from a field of the pod."""
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}


def _pod_spec(settings: KubernetesConfig, request: JobRequest, run: str, index_label: str) -> Object:
    sources, mounts = volumes_of(settings)
    if settings.shared_memory:
        sources.append({"name": "shm", "emptyDir": {"medium": "Memory", "sizeLimit": settings.shared_memory}})
        mounts.append({"name": "shm", "mountPath": "/dev/shm"})
    container: Object = {
        **container_of(settings, WORKER, request.command),
        "env": [
            from_field(PART_VARIABLE, f"metadata.labels['{index_label}']"),
            from_field(NODE_VARIABLE, "spec.nodeName"),
        ],
        "envFrom": [{"secretRef": {"name": name}} for name in (*settings.environment_from, request.name)],
        # Eviction signals only the pod's first process, so this hook signals the ranks.
        "lifecycle": {"preStop": {"exec": {"command": [request.command[0], "-c", _SIGNAL_RANKS]}}},
        **amounts(settings.resources),
        **({"volumeMounts": mounts} if mounts else {}),
    }
    spec: Object = {
        "containers": [container],
        "automountServiceAccountToken": False,
        "terminationGracePeriodSeconds": settings.termination_grace_s,
        "topologySpreadConstraints": [
            {
                "topologyKey": "kubernetes.io/hostname",
                "maxSkew": _SKEW_WHILE_AVOIDING if request.avoid else 1,
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": {"matchLabels": {RUN_LABEL: run, COMPONENT_LABEL: WORKER}},
            }
        ],
        **common_spec(settings),
        **({"volumes": sources} if sources else {}),
    }
    if settings.node_selector:
        spec["nodeSelector"] = dict(map(forms.label, settings.node_selector))
    if settings.service_account:
        spec["serviceAccountName"] = settings.service_account
    if request.avoid:
        spec["affinity"] = _avoidance_affinity(request.avoid)
    return spec


def _secured(spec: Object, defaults: Object) -> Object:
    """Add a security context to a pod's spec or a container. The template's own, such as a seccomp profile, wins."""
    return spec | {"securityContext": _merged(defaults, spec.get("securityContext", {}))}


def _metadata(name: str, labels: dict[str, str], owner: Owner | None) -> Object:
    # kubectl drain refuses to evict a pod that has no controller.
    owners = {"ownerReferences": [owner.reference() | {"controller": True}]} if owner else {}
    return {"name": name, "labels": labels, **owners}


def _toleration_of(entry: str) -> Object:
    """Return an entry of ``tolerations`` as a pod has it."""
    taint = forms.toleration(entry)
    operator = {"operator": "Exists"} if taint.value is None else {"operator": "Equal", "value": taint.value}
    return {"key": taint.key, **operator, **({"effect": taint.effect} if taint.effect else {})}


def _avoidance_affinity(nodes: tuple[str, ...]) -> Object:
    # Match the node's name, which may differ from its label kubernetes.io/hostname. Each term takes one name.
    terms = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]
    # Only a preference: with a requirement the pod would wait beside a free node.
    preferred = [{"weight": 100, "preference": {"matchFields": terms}}]
    return {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}


def _over_template(template: dict[str, Any], pod: dict[str, Any]) -> dict[str, Any]:
    """Return the pod with the template's fields added. Its first container is the main one, and stays first."""
    main = pod["spec"]["containers"][0]["name"]
    containers = {container["name"]: container for container in template["spec"].get("containers", ())}
    main_container, controller_container = containers.pop(WORKER, {}), containers.pop(CONTROLLER, {})
    spec = template["spec"]
    if main == CONTROLLER:
        main_container = _merged(_without(main_container, _WORKER_ONLY), controller_container)
        spec = _without(spec, _WORKER_ONLY)
    if "topologySpreadConstraints" in spec:
        # Ours is only a default, and the server refuses two constraints for one topology key.
        pod = pod | {"spec": _without(pod["spec"], ("topologySpreadConstraints",))}
    spec = spec | {"containers": [main_container | {"name": main}, *containers.values()]}
    return dict(_merged(template | {"spec": spec}, pod))


def _merged(lower: Any, upper: Any, field: str = "") -> Any:
    """Return the union of two values of a field. Where they conflict, the upper one wins."""
    if isinstance(lower, dict) and isinstance(upper, dict) and field not in _REPLACED:
        combined = {name: _merged(lower.get(name), value, name) for name, value in upper.items()}
        return combined | {name: value for name, value in lower.items() if name not in upper}
    if isinstance(lower, list) and isinstance(upper, list):
        if field in _JOINED:
            return [*(entry for entry in lower if entry not in upper), *upper]
        if key := MERGE_KEYS.get(field):
            entries = {entry[key]: entry for entry in lower}
            for entry in upper:
                entries[entry[key]] = _merged(entries.get(entry[key]), entry, field)
            return list(entries.values())
    return upper


def _without(spec: dict[str, Any], fields: tuple[str, ...]) -> dict[str, Any]:
    return {name: value for name, value in spec.items() if name not in fields}


def to_yaml(objects: Iterable[dict[str, Any]]) -> str:
    """Return one YAML document per object, with multi-line text as blocks."""

    class Dumper(yaml.SafeDumper):
        def ignore_aliases(self, data: Any) -> bool:
            return True

    def text(dumper: yaml.SafeDumper, data: str) -> yaml.Node:
        return dumper.represent_scalar("tag:yaml.org,2002:str", data, style="|" if "\n" in data else None)

    Dumper.add_representer(str, text)
    return yaml.dump_all(objects, Dumper=Dumper, sort_keys=False, allow_unicode=True, width=120)
