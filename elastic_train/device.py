"""The accelerator under a rank: the only module that knows cpu, cuda and rocm apart.

ROCm presents itself through ``torch.cuda``; its collective library answers to the name "nccl" (it is RCCL).
"""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, Literal

import torch

Kind = Literal["cpu", "cuda", "rocm"]

_CACHED_NUMEL = 1 << 19
"""For each thread. Smaller pieces lose more in Python than they gain in the cache."""


@dataclass(frozen=True)
class Device:
    """One rank's device. ``kind`` is what the machine has; ``type`` is torch's name for it."""

    kind: Kind

    @property
    def type(self) -> str:
        return "cpu" if self.kind == "cpu" else "cuda"

    @property
    def backend(self) -> str:
        """The collective backend for tensors on this device ("nccl" is RCCL on ROCm)."""
        return "gloo" if self.kind == "cpu" else "nccl"

    @property
    def module(self) -> ModuleType:
        """What ``torch.cuda`` is for a GPU; on CPU a module of the same shape that does nothing."""
        return _CpuModule() if self.kind == "cpu" else torch.cuda

    @property
    def pins_memory(self) -> bool:
        return self.kind != "cpu"


def detect() -> Device:
    """The device of this process: rocm or cuda where torch sees one, else cpu."""
    if not torch.cuda.is_available():
        return Device("cpu")
    return Device("rocm" if torch.version.hip else "cuda")


@contextmanager
def unasked(present: bool) -> Iterator[None]:
    """Have torch take it for granted for a while whether there is an accelerator. To find out, it starts the driver,
    which no fork of this process could use then.
    """
    ask = torch.cuda.is_available
    torch.cuda.is_available = lambda: present
    try:
        yield
    finally:
        torch.cuda.is_available = ask


def fork_finds(expected: Device) -> bool:
    """Whether this process has the device that the process took for granted of which it is a fork."""
    if torch.cuda._is_in_bad_fork() or detect() != expected:
        return False
    visible = os.environ.get("HIP_VISIBLE_DEVICES" if expected.kind == "rocm" else "CUDA_VISIBLE_DEVICES")
    # The driver could have read the variable before the fork, when it had another value.
    return expected.kind == "cpu" or visible is None or torch.cuda.device_count() == len(visible.split(","))


def numa_node_of(device: torch.device, buses: Path = Path("/sys/bus/pci/devices")) -> int | None:
    """Return the NUMA node next to an accelerator. None for a CPU, or if the kernel knows none."""
    if device.type == "cpu":
        return None
    found: Any = torch.cuda.get_device_properties(device)
    address = f"{found.pci_domain_id:04x}:{found.pci_bus_id:02x}:{found.pci_device_id:02x}.0"
    try:
        node = int((buses / address / "numa_node").read_text())
    except (OSError, ValueError):
        return None
    return node if node >= 0 else None


def page_lock(address: int, size: int) -> None:
    """Page-lock host memory of this process, whole pages, so that an accelerator copies from and to it at full speed.

    Raises:
        RuntimeError: the accelerator's driver refuses it, or there is none.
    """
    if not torch.cuda.is_available():
        raise RuntimeError("there is no accelerator")
    runtime: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    failure = int(runtime.cudaHostRegister(address, size, 0))
    if failure:
        with suppress(RuntimeError):
            # It stays with this thread until a launch reports it, which must be none that matters.
            torch.zeros(1, device="cuda")
    torch.cuda.check_error(failure)


def page_unlock(address: int) -> None:
    """Undo ``page_lock``, before the memory is unmapped."""
    torch.cuda.cudart().cudaHostUnregister(address)  # type: ignore[no-untyped-call]


def cache_spans(tensor: torch.Tensor) -> list[slice]:
    """Cut a flat float32 tensor so that each piece stays in the cores' caches through a chain of operations.

    An accelerator takes it whole.
    """
    numel = tensor.numel()
    size = _CACHED_NUMEL * torch.get_num_threads() if tensor.is_cpu else max(numel, 1)
    return [slice(start, min(start + size, numel)) for start in range(0, numel, size)]


def new_stream(device: torch.device) -> torch.cuda.Stream | None:
    """Return a stream for ``side_stream``. A CPU has none."""
    return torch.cuda.Stream(device) if device.type == "cuda" else None  # type: ignore[no-untyped-call]


@contextmanager
def side_stream(
    device: torch.device, *, after_main: bool = True, stream: torch.cuda.Stream | None = None
) -> Iterator[None]:
    """Work of a thread on ``device`` beside what its main thread does there; nothing special on the CPU.

    A new thread has the first accelerator as its own. On the way out what was begun inside is finished.

    Args:
        after_main: what the main thread began before is waited for; not needed for memory that it has never used.
        stream: None: a new one.
    """
    stream = stream or new_stream(device)
    if stream is None:
        yield
        return
    torch.cuda.set_device(device)
    if after_main:
        stream.wait_stream(torch.cuda.default_stream(device))
    with torch.cuda.stream(stream):
        yield
    stream.synchronize()


class _CpuModule(ModuleType):
    """The part of ``torch.cuda``'s interface that trainers call, for a machine without an accelerator.

    Memory figures are those of the process: peak resident size, and the machine's memory as the total.
    """

    def __init__(self) -> None:
        super().__init__("elastic_train.cpu_device")
        self.memory = SimpleNamespace(_record_memory_history=lambda **_: None, _snapshot=dict)

    def device_count(self) -> int:
        return 1

    def current_device(self) -> int:
        return 0

    def set_device(self, device: object) -> None:
        return None

    def synchronize(self, device: object = None) -> None:
        return None

    def empty_cache(self) -> None:
        return None

    def reset_peak_memory_stats(self, device: object = None) -> None:
        return None

    def get_device_name(self, device: object = None) -> str:
        return "CPU"

    def get_device_properties(self, device: object = None) -> SimpleNamespace:
        return SimpleNamespace(name="CPU", total_memory=host_memory())

    def memory_stats(self, device: object = None) -> dict[str, Any]:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        return {
            "active_bytes.all.peak": peak,
            "reserved_bytes.all.peak": peak,
            "num_alloc_retries": 0,
            "num_ooms": 0,
        }


def host_memory() -> int:
    """Bytes of memory that this machine has."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
