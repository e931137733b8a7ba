"""``torch.cuda`` for the simulated device."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Self

import torch

from scripts.testbed.simulated_device.runtime import counters, library
from scripts.testbed.simulated_device.settings import REPORTS_VARIABLE, Settings

AnyDevice = torch.device | str | int | None

_driver = SimpleNamespace(pid=None, devices=[], is_initialized=False)
"""The process that has started the driver, and the devices that it saw then. Its forks cannot use them.

A question for the devices starts the driver too, but torch counts as initialized only from their first use on.
"""


def _start_driver() -> None:
    if _driver.pid is None:
        settings = Settings.of_process()
        _driver.devices = settings.present()
        library().simulated_start(len(_driver.devices), settings.memory, os.fsencode(os.environ[REPORTS_VARIABLE]))
        _driver.pid = os.getpid()
        torch.cuda.default_generators = tuple(map(torch.ops.simulated.default_generator, range(len(_driver.devices))))


def _is_in_bad_fork() -> bool:
    return _driver.pid not in (None, os.getpid())


def _lazy_init() -> None:
    _start_driver()
    if _is_in_bad_fork():
        raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")
    if not _driver.devices:
        raise RuntimeError("No CUDA GPUs are available")
    if not _driver.is_initialized:
        _driver.is_initialized = True
        for call, _ in filter(None, (*torch.cuda._queued_calls, *torch.cuda._lazy_seed_tracker.get_calls())):
            call()


def is_initialized() -> bool:
    return _driver.is_initialized and not _is_in_bad_fork()


def is_available() -> bool:
    if os.getenv("PYTORCH_NVML_BASED_CUDA_CHECK") != "1":
        _start_driver()
    return device_count() > 0


def device_count() -> int:
    return len(_driver.devices if _driver.pid else Settings.of_process().present())


def current_device() -> int:
    _lazy_init()
    return torch._C._accelerator_getDeviceIndex()


def _index(device: AnyDevice) -> int:
    current = current_device()
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return current if index is None else index


def set_device(device: AnyDevice) -> None:
    torch._C._accelerator_setDeviceIndex(_index(device))
    library().simulated_make_context(_index(device))


def _exchange_device(index: int) -> int:
    if index < 0:
        return -1
    before = current_device()
    torch._C._accelerator_setDeviceIndex(index)
    return before


def _maybe_exchange_device(index: int) -> int:
    # Not an alias: Dynamo has a rule for each of the two functions.
    return _exchange_device(index)


def get_device_properties(device: AnyDevice = None) -> SimpleNamespace:
    rocm = bool(torch.version.hip)
    index = _index(device)
    return SimpleNamespace(
        name="simulated MI300X" if rocm else "simulated H100",
        gcnArchName="gfx942" if rocm else "simulated H100",
        major=9,
        minor=4 if rocm else 0,
        multi_processor_count=304 if rocm else 132,
        total_memory=counters().capacity,
        # A domain that no machine has, so that the device is on no NUMA node.
        pci_domain_id=0xFFFF,
        pci_bus_id=int(_driver.devices[index]),
        pci_device_id=0,
    )


def synchronize(device: AnyDevice = None) -> None:
    torch._C._accelerator_synchronizeDevice(_index(device))


class Stream(torch.Stream):
    def __new__(cls, device: AnyDevice = None, priority: int = 0, **identity: int) -> Self:
        return super().__new__(cls, **identity) if identity else super().__new__(cls, f"cuda:{_index(device)}")


class Event(torch.Event):
    def __new__(cls, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False) -> Self:
        return super().__new__(cls, "cuda", enable_timing=enable_timing)


def current_stream(device: AnyDevice = None) -> torch.Stream:
    return torch._C._accelerator_getStream(_index(device))


def default_stream(device: AnyDevice = None) -> torch.Stream:
    return Stream(stream_id=0, device_index=_index(device), device_type=int(torch._C._autograd.DeviceType.CUDA))


def set_stream(stream: torch.Stream) -> None:
    torch._C._accelerator_setStream(stream)


@contextmanager
def stream(stream: torch.Stream | None) -> Iterator[None]:
    if stream is None:
        yield
        return
    # Setting a stream selects its device, so the current device's comes last.
    before = current_stream(stream.device), current_stream()
    set_stream(stream)
    try:
        yield
    finally:
        for previous in before:
            set_stream(previous)


def mem_get_info(device: AnyDevice = None) -> tuple[int, int]:
    library().simulated_make_context(_index(device))
    return counters().capacity - counters().reserved, counters().capacity


def memory_stats(device: AnyDevice = None) -> dict[str, int]:
    """What is reserved is the most that was allocated since ``empty_cache``: nothing is lost to fragmentation."""
    now = counters()
    statistics = {"num_alloc_retries": 0, "num_ooms": now.refusals}
    for name in ("allocated", "active", "requested"):
        statistics |= {f"{name}_bytes.all.current": now.allocated, f"{name}_bytes.all.peak": now.peak_allocated}
    return statistics | {"reserved_bytes.all.current": now.reserved, "reserved_bytes.all.peak": now.peak_reserved}


def reset_peak_memory_stats(device: AnyDevice = None) -> None:
    now = counters()
    now.peak_allocated, now.peak_reserved = now.allocated, now.reserved


def empty_cache() -> None:
    counters().reserved = counters().allocated


def cudart() -> SimpleNamespace:
    _lazy_init()
    return SimpleNamespace(
        cudaHostRegister=lambda address, size, flags: library().simulated_host_register(address, size),
        cudaHostUnregister=library().simulated_host_unregister,
    )


def check_error(number: int) -> None:
    if number:
        raise RuntimeError(f"CUDA error {number}")


def _resize_storage(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
    if storage.device.type != "cuda":
        return torch._C.StorageBase.resize_(storage, size)
    with torch._C._DisableTorchDispatch():
        torch.ops.simulated.resize_storage(torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage), size)
    return storage


def install(settings: Settings) -> None:
    """Replace torch's functions and classes with this module's of the same names."""
    replacements = {name: value for name, value in globals().items() if getattr(value, "__module__", None) == __name__}
    replacements |= {
        "is_current_stream_capturing": lambda: False,
        "is_bf16_supported": lambda including_emulation=True: True,
    }
    for module in (torch.cuda, torch.cuda.memory, torch.cuda.random):
        vars(module).update({name: value for name, value in replacements.items() if name in vars(module)})
    # What torch has queued while it was imported checks the real hardware.
    torch.cuda._queued_calls.clear()
    torch.UntypedStorage.resize_ = _resize_storage
    torch.version.cuda, torch.version.hip = (None, "7.0") if settings.rocm else ("13.0", None)
