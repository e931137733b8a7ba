"""The [scheduler.skypilot] section."""

from __future__ import annotations

from elastic_train.config.section import Count, PositiveInt, Strings, section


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
