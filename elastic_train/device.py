"""A rank's device. This is the only module that distinguishes cpu, cuda and rocm.

ROCm appears as ``torch.cuda``, and torch calls its collective library (RCCL) "nccl".
"""

from __future__ import annotations

import os
import re
import resource
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, Literal

import torch

from elastic_train.machine_limits import usable_memory
from elastic_train.storage.optional_file import read_or_empty

Kind = Literal["cpu", "cuda", "rocm"]


@dataclass(frozen=True)
class Device:
    """One rank's device. ``kind`` is the hardware; ``type`` is torch's name for it."""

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
        """``torch.cuda`` on a GPU; on a CPU, a stub with the same interface."""
        return _CpuModule() if self.kind == "cpu" else torch.cuda

    @property
    def pins_memory(self) -> bool:
        return self.kind != "cpu"


def detect() -> Device:
    """Return this process's device: rocm or cuda if torch finds one, else cpu."""
    if not torch.cuda.is_available():
        return Device("cpu")
    return Device("rocm" if torch.version.hip else "cuda")


@contextmanager
def assume_cuda_available(is_available: bool) -> Iterator[None]:
    """Make ``torch.cuda.is_available`` return ``is_available`` inside the context.

    The real check initializes the driver, which no fork of this process could then use.
    """
    original = torch.cuda.is_available
    torch.cuda.is_available = lambda: is_available
    try:
        yield
    finally:
        torch.cuda.is_available = original


def fork_has_device(expected: Device) -> bool:
    """Return whether this forked process has the device that its parent assumed."""
    if torch.cuda._is_in_bad_fork() or detect() != expected:
        return False
    visible = os.environ.get("HIP_VISIBLE_DEVICES" if expected.kind == "rocm" else "CUDA_VISIBLE_DEVICES")
    # The driver could have read the variable before the fork, when it had another value.
    return expected.kind == "cpu" or visible is None or torch.cuda.device_count() == len(visible.split(","))


def describe_hardware(device: torch.device) -> str:
    """Return a text that is the same for ranks that should be equally fast."""
    if device.type != "cpu":
        return torch.cuda.get_device_name(device)
    model = re.search(rb"model name\s*: (.+)", read_or_empty(Path("/proc/cpuinfo")))
    name = model[1].decode(errors="replace") if model else "CPU"
    return f"{name}, {torch.backends.cpu.get_cpu_capability()}, {torch.get_num_threads()} threads"


def numa_node_of(device: torch.device, buses: Path = Path("/sys/bus/pci/devices")) -> int | None:
    """Return the NUMA node next to an accelerator. None for a CPU, or if the kernel reports none."""
    if device.type == "cpu":
        return None
    properties: Any = torch.cuda.get_device_properties(device)
    address = f"{properties.pci_domain_id:04x}:{properties.pci_bus_id:02x}:{properties.pci_device_id:02x}.0"
    try:
        node = int((buses / address / "numa_node").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None
    return node if node >= 0 else None


def current_accelerator() -> torch.device | None:
    """Return the accelerator that this thread has selected, if there is any."""
    return torch.device("cuda", torch.cuda.current_device()) if torch.cuda.is_available() else None


def page_lock(address: int, size: int, device: torch.device | None = None) -> None:
    """Page-lock host memory of this process, whole pages, so that an accelerator copies from and to it at full speed.

    Args:
        device: the thread selects it. A new thread would otherwise make a context on the first accelerator.

    Raises:
        RuntimeError: the accelerator's driver refuses it, or there is none.
    """
    if not torch.cuda.is_available():
        raise RuntimeError("there is no accelerator")
    if device is not None:
        torch.cuda.set_device(device)
    runtime: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    error_code = int(runtime.cudaHostRegister(address, size, 0))
    if error_code:
        with suppress(RuntimeError):
            # The error stays pending in this thread. Clear it with a dummy kernel launch.
            torch.zeros(1, device="cuda")
    torch.cuda.check_error(error_code)


def page_unlock(address: int, device: torch.device | None = None) -> None:
    """Undo ``page_lock``, before the memory is unmapped."""
    if device is not None:
        torch.cuda.set_device(device)
    torch.cuda.cudart().cudaHostUnregister(address)  # type: ignore[no-untyped-call]


def read_scalars(scalars: Iterable[torch.Tensor | float]) -> list[Any]:
    """Return scalars as Python's numbers. It waits for an accelerator once for each type, not for each scalar."""
    numbers: list[Any] = list(scalars)
    alike = defaultdict(list)
    for index, scalar in enumerate(numbers):
        # A subclass, such as DTensor, may have its own way to a number.
        if type(scalar) is torch.Tensor and not scalar.is_cpu:
            alike[scalar.device, scalar.dtype].append(index)
        elif isinstance(scalar, torch.Tensor):
            numbers[index] = scalar.item()
    for indices in alike.values():
        stacked = torch.stack([numbers[index].reshape(()) for index in indices])
        for index, number in zip(indices, stacked.tolist(), strict=True):
            numbers[index] = number
    return numbers


def new_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


@contextmanager
def side_stream(device: torch.device, *, after_main: bool = True) -> Iterator[None]:
    """Run this thread's work on a separate stream of ``device``, and wait for it on exit. No effect on a CPU.

    It also selects ``device``, because a new thread defaults to the first accelerator.

    Args:
        after_main: first wait for the main stream's queued work. Unnecessary for memory that it never used.
    """
    if device.type != "cuda":
        yield
        return
    stream = new_stream(device)
    torch.cuda.set_device(device)
    if after_main:
        stream.wait_stream(torch.cuda.default_stream(device))
    try:
        with torch.cuda.stream(stream):
            yield
    except torch.OutOfMemoryError:
        # Its queued copies would write into memory that a retry uses. After other errors the stream may never end.
        stream.synchronize()
        raise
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
        return SimpleNamespace(name="CPU", total_memory=usable_memory().total)

    def memory_stats(self, device: object = None) -> dict[str, Any]:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        return {
            "active_bytes.all.peak": peak,
            "reserved_bytes.all.peak": peak,
            "num_alloc_retries": 0,
            "num_ooms": 0,
        }


def host_memory() -> int:
    """Return the whole machine's memory in bytes. Unlike a container's limit, it cannot be raised during a run."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def choose_cpu_kernels() -> None:
    """Have MKL choose its kernels for ``sqrt``, ``cos`` and the like, on one thread.

    It does so in the first such call of a process. If several threads share that call, one may get a kernel with errors
    of 1e-4, and replicas that must compute the same bits would differ.
    """
    torch.ones(1).sqrt()
