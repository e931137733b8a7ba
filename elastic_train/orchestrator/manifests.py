"""The Kubernetes objects that start a run's controller in a cluster, for ``kubectl apply``.

The controller creates its pods itself, with only the permissions listed here.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
import os
import re
from pathlib import Path
from typing import Any

from elastic_train.config import RunConfig, to_toml
from elastic_train.config.errors import ConfigError
from elastic_train.config.kubernetes_forms import label
from elastic_train.orchestrator.scheduler import kubernetes_objects as objects
from elastic_train.orchestrator.scheduler.kubernetes import POD_NAME_VARIABLE, POD_UID_VARIABLE
from elastic_train.orchestrator.scheduler.kubernetes_yaml import to_yaml

Object = dict[str, Any]

INSTANCE_LABEL = "app.kubernetes.io/instance"

_MOUNT = "/etc/elastic-train"
_FILE = "run.toml"
_CONTROLLER = "controller"
_RBAC = "rbac.authorization.k8s.io"
_END_S = 60
"""Time for a run's shutdown, in addition to its drain."""
_NAME_LETTERS = 52
"""Kubernetes appends to a Job's name, and a label has at most 63 letters."""


def manifests(config: RunConfig, name: str) -> list[Object]:
    """Return the objects, in the order to apply them.

    Args:
        name: of the run; the objects are named after it.

    Raises:
        ConfigError: the config is not for Kubernetes.
    """
    if config.scheduler.kind != "kubernetes":
        raise ConfigError(
            f'scheduler.kind = "{config.scheduler.kind}" makes no objects of Kubernetes: set scheduler.kind = '
            '"kubernetes"'
        )
    called = _object_name(name)
    settings = config.scheduler.kubernetes
    labels = {objects.APP_LABEL: objects.APP, INSTANCE_LABEL: called}
    in_namespace = {"name": called, "namespace": settings.namespace, "labels": labels}
    made = [] if settings.namespace == "default" else [_namespace(settings.namespace)]
    return [
        *made,
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": in_namespace},
        {"apiVersion": f"{_RBAC}/v1", "kind": "Role", "metadata": in_namespace, "rules": rules(config)},
        {
            "apiVersion": f"{_RBAC}/v1",
            "kind": "RoleBinding",
            "metadata": in_namespace,
            "roleRef": {"apiGroup": _RBAC, "kind": "Role", "name": called},
            "subjects": [{"kind": "ServiceAccount", "name": called, "namespace": settings.namespace}],
        },
        _network_policy(in_namespace),
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": in_namespace,
            "data": {_FILE: to_toml(_in_cluster(config, called))},
        },
        _job(config, in_namespace),
    ]


def _object_name(name: str) -> str:
    """Return the name of a run's objects. A hash keeps names apart that lose letters on the way."""
    whole = f"{objects.APP}-{objects.label_of(name).lower()}"
    # Underscores and dots alone get no hash: the first release named such runs without one.
    if len(whole) <= _NAME_LETTERS and re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{,62}", name):
        return whole
    mark = hashlib.blake2b(os.fsencode(name), digest_size=3).hexdigest()
    return f"{whole[: _NAME_LETTERS - len(mark) - 1].rstrip('-')}-{mark}"


def rules(config: RunConfig) -> list[Object]:
    """Return the minimal RBAC rules of the controller."""
    pods = (
        ["list"] if config.scheduler.kubernetes.provision == "monarchmesh" else ["create", "list", "deletecollection"]
    )
    mesh = {"apiGroups": [objects.MESH_GROUP], "resources": [objects.MESH_PLURAL], "verbs": ["create", "get", "delete"]}
    return [
        {"apiGroups": [""], "resources": ["pods"], "verbs": pods},
        {"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"]},
        # With OwnerReferencesPermissionEnforcement, as on OpenShift, changing a Secret's owners needs "delete".
        {"apiGroups": [""], "resources": ["secrets"], "verbs": ["create", "patch", "delete", "deletecollection"]},
        *([mesh] if config.scheduler.kubernetes.provision == "monarchmesh" else []),
    ]


def write(made: list[Object], folder: Path) -> list[Path]:
    """Write one file per object. The names sort in the order to apply them."""
    folder.mkdir(parents=True, exist_ok=True)
    files = [folder / f"{number:02d}-{each['kind'].lower()}.yaml" for number, each in enumerate(made)]
    for file, each in zip(files, made, strict=True):
        file.write_text(to_yaml([each]), encoding="utf-8")
    return files


def _namespace(name: str) -> Object:
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}


def _network_policy(metadata: Object) -> Object:
    """Admit only pods of the same run. The ports of torchft, the stores and the collectives ask for no secret."""
    own: Object = {"matchLabels": {INSTANCE_LABEL: metadata["name"]}}
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": metadata,
        "spec": {"podSelector": own, "policyTypes": ["Ingress"], "ingress": [{"from": [{"podSelector": own}]}]},
    }


def _in_cluster(config: RunConfig, instance: str) -> RunConfig:
    """Return the config for the controller's pod: with the pod's own account, and the network policy's label."""
    settings = config.scheduler.kubernetes
    labels = (*(each for each in settings.labels if label(each)[0] != INSTANCE_LABEL), f"{INSTANCE_LABEL}={instance}")
    changed = dataclasses.replace(settings, kubeconfig="", context="", labels=labels)
    return dataclasses.replace(config, scheduler=dataclasses.replace(config.scheduler, kubernetes=changed))


def _job(config: RunConfig, metadata: Object) -> Object:
    settings = config.scheduler.kubernetes
    sources, mounts = objects.volumes_of(settings)
    image, pull_secrets = objects.image_of(settings)
    container: Object = {
        "name": _CONTROLLER,
        **image,
        "command": [config.scheduler.python or "python3", "-P", "-m", "elastic_train", "run", f"{_MOUNT}/{_FILE}"],
        "env": [
            objects.from_field(POD_NAME_VARIABLE, "metadata.name"),
            objects.from_field(POD_UID_VARIABLE, "metadata.uid"),
            {"name": "PYTHONUNBUFFERED", "value": "1"},
        ],
        "volumeMounts": [*mounts, {"name": "config", "mountPath": _MOUNT, "readOnly": True}],
        **objects.amounts(settings.controller_resources),
    }
    if settings.environment_from:
        container["envFrom"] = [{"secretRef": {"name": name}} for name in settings.environment_from]
    spec: Object = {
        "serviceAccountName": metadata["name"],
        "restartPolicy": "Never",
        # On SIGTERM the controller drains and ends its run.
        "terminationGracePeriodSeconds": math.ceil(config.orchestrator.drain_timeout_s) + _END_S,
        **pull_secrets,
        "containers": [container],
        "volumes": [*sources, {"name": "config", "configMap": {"name": metadata["name"]}}],
    }
    if settings.host_network:
        spec |= {"hostNetwork": True, "dnsPolicy": "ClusterFirstWithHostNet"}
    labels = metadata["labels"] | {objects.COMPONENT_LABEL: _CONTROLLER}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": metadata | {"labels": labels},
        "spec": {"backoffLimit": 0, "template": {"metadata": {"labels": labels}, "spec": spec}},
    }
