"""The sections of the batch systems that hosts can come from."""

from __future__ import annotations

from typing import Literal

from elastic_train.config.section import Count, Name, PositiveInt, Strings, section


@section
class SlurmConfig:
    """How jobs are submitted to SLURM: one for each replica, and with elastic-train submit one for the controller.
    What is empty, or 0, is left to the cluster."""

    partition: str = ""
    """Partition, or several with commas between them."""

    account: str = ""
    """Account that is charged."""

    qos: str = ""
    """Quality of service."""

    reservation: str = ""
    """Reservation whose nodes are used."""

    constraint: str = ""
    """Features that nodes must have, as in mi300x&ib."""

    time_limit: str = ""
    """How long each replica's job may last, as [days-]hours:minutes:seconds or another of SLURM's forms. What ends then
    is a replica; its slot gets another job."""

    gpus_per_node: Count = 0
    """Accelerators of each node; one for each rank there."""

    gres: str = ""
    """The same as generic resources, as in gpu:mi300x:8; not beside gpus_per_node."""

    cpus_per_task: Count = 0
    """Cores of each node, for all ranks there together; with exclusive they are all given anyway."""

    mem: str = ""
    """Memory of each node, as in 900G; 0: all of it, which exclusive alone does not give everywhere."""

    exclusive: bool = True
    """Let no other job run on the nodes."""

    nodelist: str = ""
    """Nodes that may be given, as SLURM writes lists: node[1-8,12]. All others are excluded."""

    exclude: str = ""
    """Nodes that are never given, beside those that have failed within scheduler.cool_down_s."""

    nice: Count = 0
    """How much priority is given up."""

    comment: str = ""
    """Comment of each job."""

    extra: Strings = ()
    """Further options of sbatch for the replicas' jobs, one in each string, as in "--switches=1@10:00"."""

    setup: Strings = ()
    """Lines of shell that each job runs first, as in "module load rocm"."""

    srun_options: Strings = ()
    """Further options of srun, which starts a replica's nodes, one in each string, as in "--mpi=none"."""

    controller_partition: str = ""
    """Partition of the controller's job, which needs no accelerator; empty: scheduler.slurm.partition."""

    controller_qos: str = ""
    """Quality of service of the controller's job."""

    controller_time_limit: str = ""
    """How long the controller's job may last. The run ends in order before that is over."""

    controller_cpus: PositiveInt = 2
    """Cores of the controller's job."""

    controller_mem: str = "4G"
    """Memory of the controller's job; empty: what the cluster gives."""

    controller_requeue: bool = True
    """Queue the controller's job again when its time is over or its node fails; the run then goes on from its newest
    snapshot."""

    controller_extra: Strings = ()
    """Further options of sbatch for the controller's job."""


@section
class KubernetesConfig:
    """What runs as pods, and where."""

    provision: Literal["pods", "monarchmesh"] = "pods"
    """pods: one pod for each host, which we create; monarchmesh: one MonarchMesh for each replica, whose pods Monarch's
    operator in the cluster creates."""

    namespace: Name = "default"
    """Namespace of the pods."""

    image: str = ""
    """Container image with elastic_train in it, at the path of scheduler.python."""

    image_pull_policy: Literal["auto", "Always", "IfNotPresent", "Never"] = "auto"
    """When a node fetches the image; auto: as the cluster does where nothing is said."""

    image_pull_secrets: Strings = ()
    """Secrets of the namespace with the registry's credentials."""

    resources: Strings = ()
    """What each pod requests and is limited to, each "name=quantity": "nvidia.com/gpu=8", "amd.com/gpu=8", "cpu=64",
    "memory=900Gi"."""

    shared_memory: str = ""
    """Size of /dev/shm in each pod, as "64Gi", which counts as its memory; empty: what the container runtime gives,
    often 64 MiB, too little for NCCL."""

    volumes: Strings = ()
    """What is mounted into each pod: "claim:/path" for a PersistentVolumeClaim of the namespace, "/on/the/node:/path"
    for a folder of the node; with ":ro" behind it, read-only."""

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
    """ServiceAccount of the pods, which ask nothing of the API server; empty: the namespace's default."""

    host_network: bool = False
    """Whether the pods use the network of their node, which some fabrics need. No NetworkPolicy protects them then."""

    termination_grace_s: PositiveInt = 60
    """How long a pod that is evicted may take to leave; it must cover recovery.preemption_grace_s."""

    kubeconfig: str = ""
    """File that says how the cluster is reached; empty: in a pod, the pod's own account, else what kubectl would
    use."""

    context: str = ""
    """Context in that file; empty: its current one."""

    controller_resources: Strings = ("cpu=4", "memory=8Gi")
    """What the pod of the controller requests in the objects of `elastic-train manifests`, as resources does for the
    others."""


@section
class SkypilotConfig:
    """Which cloud machines SkyPilot gets."""

    infra: str = ""
    """Cloud, and after slashes region and zone, as SkyPilot writes them: "aws/us-east-1", "kubernetes/context"; empty:
    the cheapest that has what is asked for."""

    accelerators: str = ""
    """Accelerators of each machine, as "H100:8"."""

    instance_type: str = ""
    """Type of machine in the cloud's words; empty: the cheapest that fits."""

    cpus: str = ""
    """Cores of each machine: "16", or "16+" for at least so many."""

    memory: str = ""
    """GiB of memory of each machine: "64", or "64+" for at least so many."""

    use_spot: bool = False
    """Whether machines may be taken away at any time, for a lower price."""

    image_id: str = ""
    """Image of the machines, as "docker:registry/image:tag"; empty: SkyPilot's own."""

    disk_size: Count = 0
    """GiB of disk of each machine; 0: SkyPilot's default."""

    setup: Strings = ()
    """Lines of shell that make a new machine ready, before the worker starts."""

    idle_minutes: PositiveInt = 10
    """How long after its last worker a machine waits until it takes itself down, also if the controller has died."""

    sdk_python: str = ""
    """Interpreter, on this machine, of the environment that skypilot is installed in, which needs other versions of
    some libraries than we do; empty: the one that runs here."""
