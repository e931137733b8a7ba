"""Compute the cores and memory that a replica's job must ask for, and note what a config's jobs lack."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import NamedTuple

from elastic_train.config import RunConfig
from elastic_train.config.accelerator_limits import asks_for_accelerators, gpu_hints
from elastic_train.config.errors import WARNING
from elastic_train.config.keys import value_text
from elastic_train.config.scheduler import kubernetes_forms as forms
from elastic_train.config.scheduler.kubernetes_template import worker_of
from elastic_train.config.scheduler.mounts import mount_warnings
from elastic_train.config.scheduler.skypilot_checks import accelerator_count
from elastic_train.observe.messages import size as size_text
from elastic_train.tools.planning.memory import memory_of, needed_on_host, ranks_on_host
from elastic_train.tools.planning.traffic import CORES

_GIB = 1 << 30
_MARGIN = 1.25
"""A job is killed at its limit, and the estimate leaves out the compiler, the data loader and fragmentation."""
_OTHER_PROCESSES = 4 * _GIB
"""Assumed for those of a host that are no ranks: its worker, its actors and the conversion of data."""
_CORES_WITHOUT_GPU = 2
"""Of a rank. Such a run is a trial, and must fit the nodes of a small cluster."""
_USUAL_GPU_GB = 80
_LARGER_GPUS_GB = {"H200": 141, "B200": 180, "B300": 288, "MI300X": 192, "MI325X": 256, "MI350X": 288, "MI355X": 288}
_USABLE_SHARE = 0.9
"""Of a GPU's memory: the estimate leaves out fragmentation."""


class HostNeeds(NamedTuple):
    """What to ask for on each host of a replica."""

    cores: int
    memory_gib: int

    @property
    def pod_resources(self) -> list[str]:
        """The same as entries of ``scheduler.kubernetes.resources``."""
        return [f"cpu={self.cores}", f"memory={self.memory_gib}Gi"]


class _Limit(NamedTuple):
    """Of a host's memory or GPUs."""

    key: str = ""
    size: float = 0
    """Bytes or GPUs; 0: there is none."""


def host_needs(config: RunConfig) -> HostNeeds:
    """Return the cores that the plan assumes, and its memory with a margin. A pod's /dev/shm counts as its memory."""
    cores = ranks_on_host(config) * (CORES if asks_for_accelerators(config) else _CORES_WITHOUT_GPU)
    shared = config.scheduler.kubernetes.shared_memory if config.scheduler.kind == "kubernetes" else ""
    memory = _MARGIN * _estimate(config) + _OTHER_PROCESSES + forms.amount(shared or "0")
    return HostNeeds(cores, math.ceil(memory / _GIB))


def job_notes(config: RunConfig) -> Iterator[str]:
    """Yield notes and warnings on jobs that the scheduler takes, but whose hosts would lack something."""
    yield from mount_warnings(config)
    if config.scheduler.kind == "kubernetes":
        yield from _missing_requests(config)
    key, gpus = _gpu_limit(config)
    if 0 < gpus < (ranks := ranks_on_host(config)):
        yield (
            f"{WARNING}{key} gives a host {gpus:g} GPUs, too few for its {ranks} ranks, which take one each: raise "
            "orchestrator.hosts_per_replica, or ask for more GPUs"
        )
    key, asked = _memory_limit(config)
    if asked and asked < (estimate := _estimate(config)):
        yield (
            f"{WARNING}{key} gives a host {asked / _GIB:,.1f} GiB of memory, and the dry run estimates up to "
            f"{estimate / _GIB:,.1f} GiB, so its replica may be killed: ask for {host_needs(config).memory_gib} GiB"
        )
    if asks_for_accelerators(config) and not config.scheduler.is_on_this_machine:
        yield from gpu_memory_notes(config)


def least_gpu_bytes(config: RunConfig) -> int:
    """Return the memory of the smallest GPU that a rank fits."""
    return math.ceil(memory_of(config).on_device / _USABLE_SHARE)


def fits_its_gpus(config: RunConfig) -> bool:
    """Return whether a rank fits the GPU that the config names, or else a usual one."""
    return least_gpu_bytes(config) <= _gpu_gb(config) * 1e9


def gpu_memory_notes(config: RunConfig) -> Iterator[str]:
    """Yield a warning unless ``fits_its_gpus``."""
    if not fits_its_gpus(config):
        needed, has_gb = memory_of(config).on_device, _gpu_gb(config)
        means = "recomputation or " * (config.activation_checkpoint.mode != "full") + "tensor parallelism"
        yield (
            f"{WARNING}each GPU needs about {size_text(needed)}, which is too much for one of {has_gb} GB, as "
            f"a tenth must stay free: unless yours have {size_text(least_gpu_bytes(config))}, give a "
            f"replica more GPUs, or lower its activations by {means} (docs/tuning.md)"
        )


def _gpu_gb(config: RunConfig) -> int:
    named = re.findall("|".join(_LARGER_GPUS_GB), gpu_hints(config))
    return min((_LARGER_GPUS_GB[name] for name in named), default=_USUAL_GPU_GB)


def _estimate(config: RunConfig) -> int:
    return needed_on_host(config, accelerated=bool(asks_for_accelerators(config)))


def _missing_requests(config: RunConfig) -> Iterator[str]:
    settings = config.scheduler.kubernetes
    named = {forms.resource(entry)[0] for entry in settings.resources}
    # The server checks a template's form. It takes a limit as the request if there is none.
    if isinstance(of_template := worker_of(settings).get("resources"), dict):
        named.update(*(amounts for amounts in of_template.values() if isinstance(amounts, dict)))
    if missing := [name for name in ("cpu", "memory") if name not in named]:
        entries = [entry for entry in host_needs(config).pod_resources if entry.startswith(tuple(missing))]
        yield (
            f"the workers' pods request no {' and no '.join(missing)}, so they may get a node that has too little: add "
            f"{', '.join(map(value_text, entries))} to scheduler.kubernetes.resources"
        )


def _pod_limit(config: RunConfig, pattern: str) -> _Limit:
    """Return the workers' limit of the resource whose name fits. That of the config replaces the template's."""
    settings = config.scheduler.kubernetes
    of_template = worker_of(settings).get("resources")
    for key, limits in (
        ("scheduler.kubernetes.resources", dict(map(forms.resource, settings.resources))),
        ("the pod template", of_template.get("limits") if isinstance(of_template, dict) else None),
    ):
        for name, quantity in limits.items() if isinstance(limits, dict) else ():
            if re.fullmatch(pattern, name) and forms.is_quantity(str(quantity)):
                return _Limit(key, forms.amount(str(quantity)))
    return _Limit()


def _gpu_limit(config: RunConfig) -> _Limit:
    """SLURM's is checked with the config."""
    scheduler = config.scheduler
    if scheduler.kind == "skypilot":
        return _Limit("scheduler.skypilot.accelerators", accelerator_count(scheduler.skypilot.accelerators) or 0)
    return _pod_limit(config, ".+/gpu") if scheduler.kind == "kubernetes" else _Limit()


def _memory_limit(config: RunConfig) -> _Limit:
    scheduler = config.scheduler
    if scheduler.kind == "kubernetes":
        return _pod_limit(config, "memory")
    if scheduler.kind == "slurm" and (size := scheduler.slurm.mem.upper()):
        # SLURM's units are binary, and a bare number counts MiB.
        return _Limit("scheduler.slurm.mem", forms.amount(f"{size}Mi" if size.isdigit() else f"{size}i"))
    return _Limit()
