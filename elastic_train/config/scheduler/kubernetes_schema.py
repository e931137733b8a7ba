"""The [scheduler.kubernetes] section."""

from __future__ import annotations

from typing import Literal

from elastic_train.config.section import Count, Name, PositiveInt, Strings, section


@section
class KubernetesConfig:
    """The pods of the replicas, and their cluster."""

    provision: Literal["pods", "monarchmesh"] = "pods"
    """pods: one pod for each host, which we create; monarchmesh: one MonarchMesh for each replica, whose pods Monarch's
    operator in the cluster creates."""

    namespace: Name = "default"
    """Namespace of the pods."""

    image: str = ""
    """Container image with elastic_train in it, at the path of scheduler.python."""

    image_pull_policy: Literal["auto", "Always", "IfNotPresent", "Never"] = "auto"
    """When a node pulls the image; auto: the cluster's default."""

    image_pull_secrets: Strings = ()
    """Secrets of the namespace with the registry's credentials."""

    resources: Strings = ()
    """Requests and limits of each pod, as "name=quantity": "nvidia.com/gpu=8", "amd.com/gpu=8", "cpu=64",
    "memory=900Gi"."""

    shared_memory: str = ""
    """Size of /dev/shm in each pod, as "64Gi", which counts toward its memory; empty: the container runtime's default,
    often 64 MiB and too little for NCCL."""

    volumes: Strings = ()
    """Volumes of each pod: "claim:/path" for a PersistentVolumeClaim of the namespace, "/on/the/node:/path" for a
    folder of the node. Append ":ro" for read-only."""

    environment_from: Strings = ()
    """Secrets of the namespace whose entries become variables of the pods, such as the credentials of a data source."""

    tolerations: Strings = ()
    """Taints that the pods tolerate, as kubectl writes taints: "key=value:Effect", "key:Effect", or "key" for any
    effect."""

    node_selector: Strings = ()
    """Labels that a node must have, each "key=value"."""

    labels: Strings = ()
    """Labels for the pods, each "key=value", such as the queue of a quota system."""

    priority_class: str = ""
    """PriorityClass of the pods; empty: the cluster's default."""

    service_account: str = ""
    """ServiceAccount of the pods, which never call the API server; empty: the namespace's default."""

    host_network: bool = False
    """Whether the pods use the network of their node, which some fabrics need. No NetworkPolicy protects them then."""

    pod_security: Literal["none", "restricted"] = "none"
    """restricted: the pods get the security context that the Pod Security level of that name requires, and do not run
    as root; none: they get no security context."""

    run_as_user: Count = 0
    """Numeric user of the pods; 0: the image's user, or the one that the cluster assigns, as OpenShift does."""

    pod_template: str = ""
    """Path of a YAML file with a Pod, whose fields are added to every pod of the run. The other keys take
    precedence."""

    pod_template_text: str = ""
    """The same YAML as text, in place of pod_template. `elastic-train manifests` copies the file here."""

    termination_grace_s: PositiveInt = 60
    """Termination grace period of an evicted pod; at least recovery.preemption_grace_s. The time for the last
    checkpoint is added (recovery.save_mb_per_s)."""

    kubeconfig: str = ""
    """Path of the kubeconfig file; empty: the pod's own service account inside a pod, else kubectl's default. A
    program that it runs for credentials gets five minutes."""

    context: str = ""
    """Context in that file; empty: its current one."""

    controller_resources: Strings = ("cpu=4", "memory=8Gi")
    """Resources of the controller's pod in the output of `elastic-train manifests`, written like resources."""
