"""What the dry run says of this machine: whether its memory and its torch suit the run."""

from __future__ import annotations

import os
from collections.abc import Iterator

from elastic_train.config import RunConfig
from elastic_train.config.accelerator_limits import asks_for_accelerators
from elastic_train.machine_limits import usable_memory
from elastic_train.observe import messages
from elastic_train.orchestrator import visible_devices
from elastic_train.tools.planning.memory import has_library_processes, needed_on_host


def torch_notes(config: RunConfig) -> Iterator[str]:
    """Yield what follows from this environment's torch. A plan is often made where no run will start."""
    if config.diloco.backend == "nccl" and not has_library_processes(config):
        yield (
            "the memory is estimated for CUDA, as this environment's torch is not built for ROCm; "
            "RCCL's processes take several GB more for each rank, also on its host"
        )


def suits_this_cpu(config: RunConfig) -> bool:
    """Return whether the run is for this machine's processors. One that is too large for them is planned elsewhere."""
    is_here = config.scheduler.kind == "local" and not asks_for_accelerators(config)
    return is_here and not visible_devices.find(os.environ).ids and not machine_notes(config)


def machine_notes(config: RunConfig) -> list[str]:
    """Return a note if the ranks would not fit."""
    if not config.scheduler.is_on_this_machine:
        return []
    needed, host_memory = (
        needed_on_host(config, accelerated=bool(visible_devices.find(os.environ).ids)),
        usable_memory(),
    )
    if needed <= host_memory.total:
        return []
    return [
        f"the ranks need about {messages.size(needed)} of memory, "
        f"and {host_memory.owner} has {messages.size(host_memory.total)}"
    ]
