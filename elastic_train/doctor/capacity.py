"""Whether the model fits: the plan's estimate of memory against what there is here."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import psutil

from elastic_train.config import RunConfig
from elastic_train.doctor.finding import Finding, error, ok, warning
from elastic_train.doctor.hardware import ON_THIS_MACHINE
from elastic_train.doctor.probe import Probe
from elastic_train.observe import words
from elastic_train.planning.memory import memory_of

_TIGHT = 0.9
"""Part of the memory beyond which an estimate does not promise that it fits."""


@dataclass(frozen=True, kw_only=True)
class HostMemory:
    """Bytes."""

    total: int
    available: int


def host_memory() -> HostMemory:
    found = psutil.virtual_memory()
    return HostMemory(total=found.total, available=found.available)


def judge_device(config: RunConfig | None, probe: Probe) -> Iterator[Finding]:
    """An accelerator's memory."""
    if config is None:
        return
    needed = memory_of(config).on_device
    told = f"a rank needs about {words.size(needed)}"
    if not probe.accelerators:
        if config.scheduler.kind not in ON_THIS_MACHINE:
            yield ok(f"{told} on its accelerator")
        return
    has = min(each.memory for each in probe.accelerators)
    remedy = (
        "shard over more ranks (orchestrator.procs_per_replica), recompute more (activation_checkpoint.mode = "
        '"full"), or lower training.local_batch_size or training.seq_len'
    )
    if needed > has:
        told = f"{told}, and an accelerator here has {words.size(has)}"
        yield error(told, remedy) if config.scheduler.kind in ON_THIS_MACHINE else warning(told, remedy)
    elif needed > _TIGHT * has:
        yield warning(f"{told} of {words.size(has)}, which is tight for an estimate", remedy)
    else:
        yield ok(f"{told} of {words.size(has)}")


def judge_host(config: RunConfig | None, probe: Probe, has: HostMemory) -> Iterator[Finding]:
    """The host's memory, for all ranks that share it and one replica that serves a slow peer."""
    if config is None:
        return
    here = config.scheduler.kind in ON_THIS_MACHINE
    memory = memory_of(config, accelerated=bool(probe.accelerators) or not here)
    orchestrator = config.orchestrator
    ranks = orchestrator.procs_per_replica // orchestrator.hosts_per_replica
    on_host = memory.on_host + (memory.on_device if here and not probe.accelerators else 0)
    needed = ranks * (config.replicas_per_host * on_host + memory.spare)
    remedy = (
        "lower peer_ckpt.snapshots to 1, set recovery.standby = false, use more "
        "hosts for a replica, or fewer replicas on a host"
    )
    if not here:
        yield ok(f"a host needs about {words.size(needed)}; this machine has {words.size(has.total)}")
    elif needed > has.total:
        yield error(f"{words.size(needed)} are needed, and this machine has {words.size(has.total)}", remedy)
    elif needed > has.available:
        yield warning(
            f"{words.size(needed)} are needed, and {words.size(has.available)} of {words.size(has.total)} are free",
            remedy,
        )
    else:
        yield ok(f"about {words.size(needed)} of {words.size(has.total)}")
