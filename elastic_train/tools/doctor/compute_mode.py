"""Reads and judges the compute mode of NVIDIA's GPUs, which says how many processes may use one.

A rank is not always alone on its GPU. Standbys and a joiner's prefetch make no context, and a restarted rank waits for
that of its predecessor to end. But with ``diloco.backend = "nccl"`` other processes do make one.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence

from elastic_train.config import RunConfig
from elastic_train.tools.doctor.finding import Finding, error, ok, warning
from elastic_train.tools.planning.memory import ranks_on_host

DEFAULT, EXCLUSIVE, PROHIBITED = "DEFAULT", "EXCLUSIVE_PROCESS", "PROHIBITED"

# From cuda.h.
_MODES = {0: DEFAULT, 2: PROHIBITED, 3: EXCLUSIVE}
_COMPUTE_MODE, _MPS_ENABLED = 20, 133

_RESET = "have an administrator run `nvidia-smi -c DEFAULT`"


def read_mode(number: int, library: str = "libcuda.so.1") -> str:
    """Return the mode of the GPU that torch gives this number; empty if it is unknown. This makes no context."""
    device, mode, has_mps = ctypes.c_int(), ctypes.c_int(), ctypes.c_int()
    try:
        driver = ctypes.CDLL(library)
        if driver.cuInit(0) or driver.cuDeviceGet(ctypes.byref(device), number):
            return ""
        if driver.cuDeviceGetAttribute(ctypes.byref(mode), _COMPUTE_MODE, device):
            return ""
        # Drivers before CUDA 12.3 refuse this, and leave the 0.
        driver.cuDeviceGetAttribute(ctypes.byref(has_mps), _MPS_ENABLED, device)
    except (OSError, AttributeError):
        return ""
    # The server of MPS is the one process, and serves many.
    return DEFAULT if has_mps.value else _MODES.get(mode.value, "")


def judge_modes(modes: Sequence[str], config: RunConfig | None) -> Iterator[Finding]:
    """Check that the GPUs admit all processes that a run starts on them."""
    # The hosts of a cluster may differ from this one, and a local run takes the first GPUs.
    is_local = config is not None and config.scheduler.is_on_this_machine
    used = modes[: config.orchestrator.replicas * config.orchestrator.procs_per_replica] if config and is_local else ()
    if PROHIBITED in modes:
        text = f"{_how_many(modes, PROHIBITED)}: no process may use them"
        yield (error if PROHIBITED in used else warning)(text, _RESET)
    if EXCLUSIVE in modes:
        text = f"{_how_many(modes, EXCLUSIVE)} admits one process each"
        yield _judge_exclusive(text, config, is_used=EXCLUSIVE in used)
    if set(modes) == {DEFAULT}:
        yield ok("several processes may use a GPU")


def _how_many(modes: Sequence[str], mode: str) -> str:
    return f"{mode} on {modes.count(mode)} of {len(modes)} GPUs"


def _judge_exclusive(text: str, config: RunConfig | None, *, is_used: bool) -> Finding:
    if config is None:
        return warning(f'{text}, which is too few for some runs with diloco.backend = "nccl"', "name your config")
    if config.diloco.backend == "nccl" and config.diloco.overlaps:
        keys = "diloco.overlap_backward = false and diloco.overlap_steps = 0"
        return (error if is_used and config.orchestrator.replicas > 1 else warning)(
            f"{text}, but an overlapped exchange runs NCCL in a second one",
            f'{_RESET}, set {keys}, or use diloco.backend = "gloo"',
        )
    if config.diloco.backend == "nccl" and ranks_on_host(config) > 1:
        return warning(
            f"{text}, but torch's NCCL groups between replicas make each rank use its replica's first GPU too",
            f'{_RESET}, or use diloco.backend = "gloo" if `elastic-train check-device` fails',
        )
    return ok(f"{text}, which is enough for this config")
