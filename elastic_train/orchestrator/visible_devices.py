"""Finds this machine's accelerators and divides them among the replicas, without importing torch.

torch takes what its visible-devices variable names and, when nothing usable is left, quietly trains on the CPU. So the
shares are made and checked here, before anything starts.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

from elastic_train.config import EnvironmentProblem
from elastic_train.process_setup import ALLOCATOR_VARIABLES, DEFAULT_ALLOCATOR
from elastic_train.storage.optional_file import read_or_empty

_NVIDIA_DEVICES = "nvidia[0-9]*"
_NVIDIA = "CUDA_VISIBLE_DEVICES"
_ROCR = "ROCR_VISIBLE_DEVICES"
_AMD_NODES = Path("/sys/class/kfd/kfd/topology/nodes")


@dataclass(frozen=True)
class Accelerators:
    """The accelerators that a run on this machine may use."""

    variable: str
    """The environment variable that selects a process's accelerators."""
    ids: tuple[str, ...]

    def share(self, slot: int, procs: int) -> dict[str, str]:
        """Return the environment that gives a replica its accelerators; empty on a machine without any."""
        if not self.ids:
            return {}
        return {self.variable: ",".join(self.ids[slot * procs : (slot + 1) * procs])}

    def allocator(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the setting of torch's allocator for the ranks; empty if the user has one, under any of its names.

        Expandable segments fragment less. On ROCm they are new, and reported to hang (pytorch/pytorch#192259).
        """
        is_nvidia = bool(self.ids) and self.variable == _NVIDIA
        is_set = any(name in environ for name in ALLOCATOR_VARIABLES)
        return {ALLOCATOR_VARIABLES[0]: DEFAULT_ALLOCATOR} if is_nvidia and not is_set else {}

    def suffice_for(self, procs: int) -> bool:
        """Return whether each of so many processes gets one. On a machine without any, they train on the CPU."""
        return not self.ids or len(self.ids) >= procs

    def check(self, replicas: int, procs: int) -> None:
        """
        Raises:
            EnvironmentProblem: there are some, but not enough for one per process.
        """
        if not self.suffice_for(replicas * procs):
            raise EnvironmentProblem(
                f"{replicas} replicas of {procs} processes need {replicas * procs} GPUs, and there are "
                f"{len(self.ids)} ({self.variable}): lower orchestrator.replicas or "
                f"orchestrator.procs_per_replica, or hide them with {self.variable}= to train on the CPU"
            )


def find(
    environ: Mapping[str, str],
    *,
    torch_version: str | None = None,
    devices: Path = Path("/dev"),
    nodes: Path = _AMD_NODES,
) -> Accelerators:
    """Return the accelerators visible in the environment, else all in the kernel; none for a CPU build of torch.

    Args:
        torch_version: None looks up what is installed.
    """
    is_amd = (devices / "kfd").exists()
    variable = "HIP_VISIBLE_DEVICES" if is_amd else _NVIDIA
    if (torch_version or version("torch")).endswith("+cpu"):
        return Accelerators(variable, ())
    rocr_ids = _parse_ids(environ[_ROCR]) if is_amd and _ROCR in environ else None
    # HIP reads CUDA's variable if its own is not set.
    for name in (variable, _NVIDIA):
        if name in environ:
            ids = _parse_ids(environ[name])
            if rocr_ids is not None:
                # Batch systems set both to the same numbers, although HIP counts among those that ROCr has left.
                left = _numbered(len(rocr_ids))
                ids = left if ids == rocr_ids else tuple(device for device in ids if device in left)
            return Accelerators(variable, ids)
    if rocr_ids is not None:
        return Accelerators(variable, _numbered(len(rocr_ids)))
    count = sum(1 for node in nodes.glob("*") if _is_gpu(node)) if is_amd else len(list(devices.glob(_NVIDIA_DEVICES)))
    return Accelerators(variable, _numbered(count))


def _parse_ids(value: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in value.split(",") if name.strip() not in ("", "-1"))


def _numbered(count: int) -> tuple[str, ...]:
    return tuple(map(str, range(count)))


def _is_gpu(node: Path) -> bool:
    """A node of the AMD driver's topology that is not a CPU has SIMD units."""
    properties = read_or_empty(node / "properties").decode().split()
    values = dict(zip(properties[::2], properties[1::2], strict=False))
    return int(values.get("simd_count", "0")) > 0
