"""The [scheduler] section, with a subsection for each batch system."""

from __future__ import annotations

from typing import Literal

from elastic_train.config.section import Count, Name, NonNegative, Port, Positive, PositiveInt, Strings, section


@section
class SlurmConfig:
    """SLURM jobs: one for each replica, and with elastic-train submit one for the controller. Empty or 0 means the
    cluster's default."""

    partition: str = ""
    """Partition, or a comma-separated list."""

    account: str = ""
    """Account that is charged."""

    qos: str = ""
    """Quality of service."""

    reservation: str = ""
    """Reservation whose nodes are used."""

    constraint: str = ""
    """Features that nodes must have, as in mi300x&ib."""

    time_limit: str = ""
    """Time limit of each replica's job, as [days-]hours:minutes:seconds or another SLURM format. At the limit only that
    replica ends, and it gets a new job."""

    gpus_per_node: Count = 0
    """GPUs per node, one for each rank there."""

    gres: str = ""
    """GPUs as generic resources, as in gpu:mi300x:8. Set either this or gpus_per_node."""

    cpus_per_task: Count = 0
    """Cores of each node, for all ranks there together; with exclusive they are all given anyway."""

    mem: str = ""
    """Memory of each node, as in 900G; 0: all of it, which exclusive alone does not give everywhere."""

    exclusive: bool = True
    """Let no other job run on the nodes."""

    nodelist: str = ""
    """Allowed nodes, as a SLURM host list: node[1-8,12]. All others are excluded."""

    exclude: str = ""
    """Nodes to exclude, in addition to those that failed within scheduler.cool_down_s."""

    nice: Count = 0
    """Nice value, which lowers the jobs' priority."""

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
    """Time limit of the controller's job. The run shuts down gracefully before it."""

    controller_cpus: PositiveInt = 2
    """Cores of the controller's job."""

    controller_mem: str = "4G"
    """Memory of the controller's job; empty: the cluster's default."""

    controller_requeue: bool = True
    """Requeue the controller's job at its time limit or when its node fails. The run then resumes from its newest
    checkpoint."""

    controller_extra: Strings = ()
    """Further options of sbatch for the controller's job."""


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

    termination_grace_s: PositiveInt = 60
    """Termination grace period of an evicted pod; at least recovery.preemption_grace_s."""

    kubeconfig: str = ""
    """Path of the kubeconfig file; empty: the pod's own service account inside a pod, else kubectl's default."""

    context: str = ""
    """Context in that file; empty: its current one."""

    controller_resources: Strings = ("cpu=4", "memory=8Gi")
    """Resources of the controller's pod in the output of `elastic-train manifests`, written like resources."""


@section
class SkypilotConfig:
    """The cloud machines that SkyPilot launches."""

    infra: str = ""
    """Cloud, and after slashes region and zone, as SkyPilot writes them: "aws/us-east-1", "kubernetes/context"; empty:
    the cheapest that fits."""

    accelerators: str = ""
    """Accelerators of each machine, as "H100:8"."""

    instance_type: str = ""
    """The cloud's instance type; empty: the cheapest that fits."""

    cpus: str = ""
    """Cores of each machine: "16", or "16+" for at least 16."""

    memory: str = ""
    """GiB of memory of each machine: "64", or "64+" for at least 64."""

    use_spot: bool = False
    """Use spot instances, which cost less and may be preempted at any time."""

    image_id: str = ""
    """Image of the machines, as "docker:registry/image:tag"; empty: SkyPilot's own."""

    disk_size: Count = 0
    """GiB of disk of each machine; 0: SkyPilot's default."""

    setup: Strings = ()
    """Shell lines that set up a new machine before its worker starts."""

    idle_minutes: PositiveInt = 10
    """Idle time after its last worker until a machine shuts itself down, even if the controller has died."""

    sdk_python: str = ""
    """Local Python interpreter that has skypilot installed; empty: the current one. SkyPilot needs other versions of
    some libraries than elastic_train."""


@section
class SchedulerConfig:
    """The scheduler that allocates hosts for the replicas."""

    kind: Literal["local", "process", "ssh", "slurm", "kubernetes", "skypilot"] = "local"
    """local: all replicas on this machine. process: also on this machine, with one process standing in for each host,
    to try a multi-host config. ssh: on scheduler.hosts, through a remote shell. slurm, kubernetes, skypilot: on hosts
    from that system."""

    hosts: Strings = ()
    """Hosts for the replicas, each a name or an address, optionally as user@host. A string may name several:
    "a,b", "node[01-04,07]", "10.0.0.1-4"."""

    replicas_per_host: Count = 0
    """Most replicas, or parts of replicas, that share one host's cores and accelerators; 0: just enough to spread all
    replicas evenly. Capacity beyond the replicas leaves spare hosts."""

    ssh_command: Name = "ssh -o BatchMode=yes"
    """Remote shell, called with a host and a shell command. It must forward standard input, and its end (EOF), to the
    command."""

    python: str = ""
    """Python interpreter on the hosts, with the same elastic_train installed; empty: the path of the current one."""

    start_timeout_s: Positive = 60.0
    """Timeout for a host to start its worker. After it another host is tried."""

    cool_down_s: NonNegative = 60.0
    """How long a failed host is excluded, unless no other is free."""

    port: Port = 0
    """Rendezvous port on this machine, to which the hosts of a batch system connect; 0: any free port."""

    poll_s: Positive = 10.0
    """Interval at which the batch system is polled for a job's status."""

    slurm: SlurmConfig = SlurmConfig()
    """SLURM."""

    kubernetes: KubernetesConfig = KubernetesConfig()
    """Kubernetes."""

    skypilot: SkypilotConfig = SkypilotConfig()
    """SkyPilot."""
