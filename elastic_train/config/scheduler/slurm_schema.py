"""The [scheduler.slurm] section."""

from __future__ import annotations

from typing import Literal

from elastic_train.config.section import Count, PositiveInt, Strings, section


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
    """Nodes to exclude, in addition to those that cool down after a failure (scheduler.cool_down_s)."""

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

    container_image: str = ""
    """Image in which the replicas run, as the runtime names it: a file, or an image in a registry. Empty: no container.
    scheduler.python is then a path in the image."""

    container_runtime: Literal["apptainer", "pyxis"] = "apptainer"
    """apptainer: the nodes' command of that name. pyxis: NVIDIA's plugin of srun, with Enroot."""

    container_mounts: Strings = ()
    """Folders for the container, each PATH, SOURCE:TARGET or SOURCE:TARGET:ro. The working folder and the folder above
    the run's are always mounted."""

    container_options: Strings = ()
    """Further options of apptainer exec or of Pyxis, one in each string, as in "--writable-tmpfs"."""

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
