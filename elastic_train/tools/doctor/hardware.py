"""Accelerators, and the cards that carry their traffic to other hosts.

Whether the model fits: the plan's estimate of memory against what there is here.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import psutil

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.observe import messages
from elastic_train.orchestrator.visible_devices import Accelerators
from elastic_train.tools.doctor.finding import Finding, error, ok, problem, warning
from elastic_train.tools.doctor.probe import Accelerator, Probe
from elastic_train.tools.planning.memory import memory_of

_CARDS = Path("/sys/class/infiniband")
ON_THIS_MACHINE = ("local", "process")
"""Kinds of schedulers whose replicas run here."""

_TIGHT = 0.9
"""Part of the memory beyond which an estimate does not promise that it fits."""


@dataclass(frozen=True, kw_only=True)
class RdmaPort:
    """A port of a card that reads and writes the memory of other hosts."""

    name: str
    state: str
    """As the kernel says it: ACTIVE, DOWN, ..."""
    link: str
    """InfiniBand or Ethernet."""
    rate: str


def rdma_ports(cards: Path = _CARDS) -> tuple[RdmaPort, ...]:
    """What the kernel knows of them."""
    return tuple(
        RdmaPort(
            name=f"{port.parents[1].name}:{port.name}",
            # The kernel writes a number before the word.
            state=_said(port / "state").rpartition(" ")[2],
            link=_said(port / "link_layer"),
            rate=_said(port / "rate"),
        )
        for port in sorted(cards.glob("*/ports/*"))
    )


def judge_accelerators(found: Accelerators, probe: Probe, config: RunConfig | None) -> Iterator[Finding]:
    """
    Args:
        found: what the environment and the kernel show.
        probe: what torch sees.
    """
    seen = probe.accelerators
    here = config is not None and config.scheduler.kind in ON_THIS_MACHINE
    if len(seen) < len(found.ids):
        yield error(
            f"torch sees {len(seen)} of {len(found.ids)} accelerators ({found.variable}, or the kernel's devices)",
            f"this torch is built for {probe.build}: install the build that fits the driver, and look whether other "
            "tools (nvidia-smi, rocm-smi) see them",
        )
    if not seen:
        if here and config is not None and config.diloco.backend == "nccl":
            yield error(
                'none, but diloco.backend = "nccl"', 'use "auto" or "gloo", or run where there are accelerators'
            )
        elif config is None or here:
            yield ok("none: a run on this machine trains on its CPU")
        else:
            yield ok("none here; each host of the run sees to its own")
        return
    yield ok(", ".join(_counted(seen)))
    if config is None:
        return
    if config.diloco.backend == "nccl" and probe.cuda and not probe.reconfigurable:
        yield error(
            f'diloco.backend = "nccl" needs reconfigurable NCCL groups, which torch {probe.torch} lacks',
            'install torch 2.14 or newer with NCCL 2.28 or newer, or use "gloo"',
        )
    orchestrator = config.orchestrator
    if here:
        try:
            found.check(orchestrator.replicas, orchestrator.procs_per_replica)
        except EnvironmentProblem as refusal:
            yield problem(refusal)
        return
    per_host = config.replicas_per_host * orchestrator.procs_per_replica // orchestrator.hosts_per_replica
    if len(seen) < per_host:
        yield warning(
            f"a host of this config needs {per_host}", "if this machine is to be one: fewer ranks for each host"
        )


def judge_rdma(ports: Sequence[RdmaPort], probe: Probe, config: RunConfig | None) -> Iterator[Finding]:
    """Whether collectives between hosts have a fast way."""
    if not ports:
        several = config is not None and config.scheduler.kind not in ON_THIS_MACHINE
        if several and probe.accelerators:
            yield warning(
                "no RDMA device: collectives between hosts go by TCP",
                "if the machine has one, load its driver, and give the container /dev/infiniband",
            )
        else:
            yield ok("no RDMA device")
        return
    active = [port for port in ports if port.state == "ACTIVE"]
    if active:
        yield ok(", ".join(f"{port.name} {port.link} {port.rate}" for port in active))
    if down := [f"{port.name} is {port.state}" for port in ports if port not in active]:
        yield warning(", ".join(down), "look at cable and switch, or leave it out with NCCL_IB_HCA")


def _counted(accelerators: Sequence[Accelerator]) -> Iterator[str]:
    for each, same in groupby(sorted(accelerators, key=lambda one: (one.name, one.memory))):
        yield f"{len(list(same))} x {each.name} with {messages.size(each.memory)}"


def _said(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:
        return ""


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
    told = f"a rank needs about {messages.size(needed)}"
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
        told = f"{told}, and an accelerator here has {messages.size(has)}"
        yield error(told, remedy) if config.scheduler.kind in ON_THIS_MACHINE else warning(told, remedy)
    elif needed > _TIGHT * has:
        yield warning(f"{told} of {messages.size(has)}, which is tight for an estimate", remedy)
    else:
        yield ok(f"{told} of {messages.size(has)}")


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
        yield ok(f"a host needs about {messages.size(needed)}; this machine has {messages.size(has.total)}")
    elif needed > has.total:
        yield error(f"{messages.size(needed)} are needed, and this machine has {messages.size(has.total)}", remedy)
    elif needed > has.available:
        yield warning(
            f"{messages.size(needed)} are needed, and {messages.size(has.available)} of {messages.size(has.total)} are free",
            remedy,
        )
    else:
        yield ok(f"about {messages.size(needed)} of {messages.size(has.total)}")
