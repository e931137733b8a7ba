"""Check accelerators and RDMA cards, and that the estimated memory fits this machine."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.parallelism import machine_problem
from elastic_train.machine_limits import HostMemory
from elastic_train.observe import messages
from elastic_train.orchestrator.visible_devices import Accelerators
from elastic_train.storage.optional_file import read_or_empty
from elastic_train.tools.doctor.finding import Finding, error, ok, warning
from elastic_train.tools.doctor.probe import Accelerator, Probe
from elastic_train.tools.planning.memory import memory_of, needed_on_host

_CARDS = Path("/sys/class/infiniband")
TIGHT = 0.9
"""Above this fraction of the memory, the estimate is too rough to promise a fit."""


@dataclass(frozen=True, kw_only=True)
class RdmaPort:
    """A port of an RDMA card."""

    name: str
    state: str
    """As the kernel reports it: ACTIVE, DOWN, ..."""
    link: str
    """InfiniBand or Ethernet."""
    rate: str


def rdma_ports(cards: Path = _CARDS) -> tuple[RdmaPort, ...]:
    """Read the RDMA ports from sysfs."""
    return tuple(
        RdmaPort(
            name=f"{port.parents[1].name}:{port.name}",
            # The kernel writes a number before the word.
            state=_read(port / "state").rpartition(" ")[2],
            link=_read(port / "link_layer"),
            rate=_read(port / "rate"),
        )
        for port in sorted(cards.glob("*/ports/*"))
    )


def judge_accelerators(accelerators: Accelerators, probe: Probe, config: RunConfig | None) -> Iterator[Finding]:
    """
    Args:
        accelerators: what the environment and the kernel show.
        probe: what torch sees.
    """
    seen = probe.accelerators
    is_local = config is not None and config.scheduler.is_on_this_machine
    if is_local and config is not None and (reason := machine_problem(config, accelerated=bool(seen))):
        yield error(reason)
    if len(seen) < len(accelerators.ids):
        yield error(
            f"torch sees {len(seen)} of {len(accelerators.ids)} GPUs "
            f"({accelerators.variable}, or the kernel's devices)",
            f"this torch is built for {probe.build}: install the build that fits the driver, and check whether other "
            "tools (nvidia-smi, rocm-smi) see them",
        )
    if not seen:
        if is_local and config is not None and config.diloco.backend == "nccl":
            yield error('none, but diloco.backend = "nccl"', 'use "auto" or "gloo", or run where there are GPUs')
        elif config is None or is_local:
            yield ok("none: a run on this machine trains on its CPU")
        else:
            yield ok("none here; each host of the run checks its own")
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
    if is_local:
        try:
            accelerators.check(orchestrator.replicas, orchestrator.procs_per_replica)
        except EnvironmentProblem as refusal:
            yield error(str(refusal))
        return
    per_host = config.replicas_per_host * orchestrator.procs_per_replica // orchestrator.hosts_per_replica
    if len(seen) < per_host:
        yield warning(
            f"a host of this config needs {per_host}", "if this machine is to be one: fewer ranks for each host"
        )


def judge_rdma(ports: Sequence[RdmaPort], probe: Probe, config: RunConfig | None) -> Iterator[Finding]:
    """Check that collectives between hosts can use RDMA."""
    if not ports:
        several = config is not None and not config.scheduler.is_on_this_machine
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
        yield warning(", ".join(down), "check cable and switch, or exclude the port with NCCL_IB_HCA")


def _counted(accelerators: Sequence[Accelerator]) -> Iterator[str]:
    for accelerator, same in groupby(sorted(accelerators, key=lambda device: (device.name, device.memory))):
        yield f"{len(list(same))} x {accelerator.name} with {messages.size(accelerator.memory)}"


def _read(file: Path) -> str:
    return read_or_empty(file).decode().strip()


def judge_device(config: RunConfig, probe: Probe) -> Iterator[Finding]:
    """Check that a rank fits into an accelerator's memory."""
    needed = memory_of(config).on_device
    text = f"a rank needs about {messages.size(needed)}"
    if not probe.accelerators:
        if not config.scheduler.is_on_this_machine:
            yield ok(f"{text} on its GPU")
        return
    device_bytes = min(accelerator.memory for accelerator in probe.accelerators)
    remedy = (
        "shard over more ranks (orchestrator.procs_per_replica), recompute more (activation_checkpoint.mode = "
        '"full"), or lower training.local_batch_size or training.seq_len'
    )
    if needed > device_bytes:
        text = f"{text}, and a GPU here has {messages.size(device_bytes)}"
        yield error(text, remedy) if config.scheduler.is_on_this_machine else warning(text, remedy)
    elif needed > TIGHT * device_bytes:
        yield warning(f"{text} of {messages.size(device_bytes)}, which is tight for an estimate", remedy)
    else:
        yield ok(f"{text} of {messages.size(device_bytes)}")


def judge_host(config: RunConfig, probe: Probe, host_memory: HostMemory) -> Iterator[Finding]:
    """Check host memory for all ranks on the host, with one replica serving a slow peer."""
    is_local = config.scheduler.is_on_this_machine
    needed = needed_on_host(config, accelerated=bool(probe.accelerators) or not is_local)
    remedy = (
        "use more hosts for a replica or fewer replicas on a host, set recovery.standby = false, or in a run without "
        "periodic checkpoints lower peer_ckpt.snapshots to 1"
    )
    needs, has, free = map(messages.size, (needed, host_memory.total, host_memory.available))
    if not is_local:
        yield ok(f"a host needs about {needs}; {host_memory.owner} has {has}")
    elif needed > host_memory.total:
        yield error(f"{needs} are needed, and {host_memory.owner} has {has}", remedy)
    elif needed > host_memory.available:
        yield warning(f"{needs} are needed, and {free} of {has} are free", remedy)
    else:
        yield ok(f"about {needs} of {has}" + (f" in {host_memory.owner}" * host_memory.is_limited))
