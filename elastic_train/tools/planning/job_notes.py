"""Compute the cores and memory that a replica's job must ask for, and note what a config's jobs lack."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

from elastic_train.config import RunConfig
from elastic_train.config.accelerator_limits import asks_for_accelerators
from elastic_train.config.errors import WARNING
from elastic_train.config.keys import value_text
from elastic_train.config.scheduler import kubernetes_forms as forms
from elastic_train.config.scheduler.kubernetes_template import worker_of
from elastic_train.config.scheduler.mounts import mount_warnings
from elastic_train.tools.planning.memory import needed_on_host, ranks_on_host
from elastic_train.tools.planning.traffic import CORES

_GIB = 1 << 30
_MARGIN = 1.25
"""A job is killed at its limit, and the estimate leaves out the compiler, the data loader and fragmentation."""
_OTHER_PROCESSES = 4 * _GIB
"""Assumed for those of a host that are no ranks: its worker, its actors and the conversion of data."""
_CORES_WITHOUT_GPU = 2
"""Of a rank. Such a run is a trial, and must fit the nodes of a small cluster."""


class HostNeeds(NamedTuple):
    """What to ask for on each host of a replica."""

    cores: int
    memory_gib: int

    @property
    def pod_resources(self) -> list[str]:
        """The same as entries of ``scheduler.kubernetes.resources``."""
        return [f"cpu={self.cores}", f"memory={self.memory_gib}Gi"]


class _Limit(NamedTuple):
    """Of a host's memory."""

    key: str = ""
    size: float = 0
    """Bytes; 0: there is none."""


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
    key, asked = _memory_limit(config)
    if asked and asked < (estimate := _estimate(config)):
        yield (
            f"{WARNING}{key} gives a host {asked / _GIB:,.1f} GiB of memory, and the dry run estimates up to "
            f"{estimate / _GIB:,.1f} GiB, so its replica may be killed: ask for {host_needs(config).memory_gib} GiB"
        )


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


def _memory_limit(config: RunConfig) -> _Limit:
    scheduler = config.scheduler
    if scheduler.kind == "kubernetes":
        quantity = dict(map(forms.resource, scheduler.kubernetes.resources)).get("memory", "0")
        return _Limit("scheduler.kubernetes.resources", forms.amount(quantity))
    if scheduler.kind == "slurm" and (size := scheduler.slurm.mem.upper()):
        # SLURM's units are binary, and a bare number counts MiB.
        return _Limit("scheduler.slurm.mem", forms.amount(f"{size}Mi" if size.isdigit() else f"{size}i"))
    return _Limit()
