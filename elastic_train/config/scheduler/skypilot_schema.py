"""The [scheduler.skypilot] section."""

from __future__ import annotations

from typing import NamedTuple

from elastic_train.config.section import Count, PositiveInt, Strings, section


@section
class SkypilotConfig:
    """The cloud machines that SkyPilot launches."""

    infra: str = ""
    """Cloud, and after slashes region and zone, as SkyPilot writes them: "aws/us-east-1", "kubernetes/context"; empty:
    the cheapest that fits."""

    accelerators: str = ""
    """Accelerators of each machine, as "H100:8"."""

    fallback_infra: Strings = ()
    """Places to try in order when `infra` has no machines, as ["aws/us-west-2"]. They must reach the controller."""

    fallback_accelerators: Strings = ()
    """Accelerators to try in this order when no place has `accelerators`, as ["H200:8"]. Their number must be equal."""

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

    file_mounts: Strings = ()
    """Files and folders copied to each machine before `setup`, as "PLACE=SOURCE". The source is a path on this machine,
    or the URL of a bucket: ["~/dist=/home/me/dist", "/data=s3://bucket/data"]."""

    buckets: Strings = ()
    """Existing buckets that all machines mount and can write to, as ["/shared=s3://bucket"]."""

    volumes: Strings = ()
    """Volumes of `sky volumes ls` that all machines mount, as ["/shared=name"]."""

    notice_s: Count = 120
    """How long SkyPilot holds a machine back for its replica to leave in order, on `sky down` and when Kubernetes
    evicts its pod; 0: the replica gets no notice."""

    idle_minutes: PositiveInt = 10
    """Idle time after its last worker until a machine shuts itself down, even if the controller has died."""

    sdk_python: str = ""
    """Local Python interpreter that has skypilot installed; empty: the current one. SkyPilot needs other versions of
    some libraries than elastic_train."""


class FileMount(NamedTuple):
    """A path on a cluster's machines, and what SkyPilot puts there."""

    target: str
    source: str


def mount_of(entry: str) -> FileMount:
    """Split "PLACE=SOURCE". SkyPilot refuses a target that ends with a slash."""
    target, _, source = entry.partition("=")
    return FileMount(target.strip().rstrip("/"), source.strip())
