"""Compute the plan of a run from its config, and format it as text."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from elastic_train.config import RunConfig
from elastic_train.config.accelerator_limits import asks_for_accelerators
from elastic_train.config.derived import checkpoint_bytes, tokens_of_step
from elastic_train.config.model.parameter_count import active, total
from elastic_train.config.model.schema import model_title, shape_of
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.observe import messages
from elastic_train.storage.store_path import is_url
from elastic_train.tools.planning.averaging import choice_lines, gradient_cost, passes_of
from elastic_train.tools.planning.memory import Item, Memory, Share, memory_of, pieces_of, share_of
from elastic_train.tools.planning.phases import phases_of
from elastic_train.tools.planning.traffic import (
    ACCELERATOR_TFLOPS,
    BUS_GB_S,
    LINKS_GBIT_S,
    MEASURED,
    MEASURED_GRADIENTS,
    Traffic,
    accelerated_sync_seconds,
    seconds,
    step_seconds,
    sync_seconds,
    traffic_of,
)

_COMMON_GBIT_S = 10
"""Link speed assumed of every cluster."""
_CORES = (1, 4, 16)


@dataclass(frozen=True, kw_only=True)
class AllocationPlan:
    """The hosts of one replica."""

    name: str
    ranks: tuple[range, ...]
    """Ranks of the replica on each of its hosts."""


@dataclass(frozen=True, kw_only=True)
class Degree:
    """A kind of parallelism within a replica, and its degree."""

    name: str
    ranks: int


@dataclass(frozen=True, kw_only=True)
class Tokens:
    """Token counts of a run."""

    replica_step: int
    """Tokens in one inner step of one replica."""
    step: int
    """Tokens in one inner step of all of them."""
    sync: int
    """From one sync to the next."""
    run: int
    passes: int
    """Forward and backward passes of a rank in one inner step."""


@dataclass(frozen=True, kw_only=True)
class RunPlan:
    """Layout, memory, traffic and schedule of a run."""

    model: str
    parameters: int
    active_parameters: int
    allocations: tuple[AllocationPlan, ...]
    processes: int
    """Ranks of all replicas."""
    degrees: tuple[Degree, ...]
    share: Share
    memory: Memory
    tokens: Tokens
    traffic: Traffic
    schedule: OuterSchedule
    on_cpu: bool
    """It is for this machine's processors, so accelerators and links do not matter."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """A scheduler request: a command or a job script."""

    title: str
    text: str


def plan_of(config: RunConfig, *, on_cpu: bool = False) -> RunPlan:
    """Compute the plan from the config alone."""
    replicas, procs = config.orchestrator.replicas, config.orchestrator.procs_per_replica
    return RunPlan(
        model=model_title(config.model),
        active_parameters=active(shape_of(config.model)),
        parameters=total(shape_of(config.model)),
        allocations=tuple(
            AllocationPlan(name=f"replica_{slot}", ranks=_ranks(procs, config.orchestrator.hosts_per_replica))
            for slot in range(replicas)
        ),
        processes=replicas * procs,
        degrees=_degrees(config),
        share=share_of(config),
        memory=memory_of(config, accelerated=not on_cpu),
        tokens=_tokens(config),
        traffic=traffic_of(config),
        schedule=OuterSchedule.of(config),
        on_cpu=on_cpu,
    )


def _ranks(procs: int, hosts: int) -> tuple[range, ...]:
    per_host = procs // hosts
    return tuple(range(host * per_host, (host + 1) * per_host) for host in range(hosts))


def _degrees(config: RunConfig) -> tuple[Degree, ...]:
    parallelism = config.parallelism
    return (
        Degree(name="FSDP", ranks=config.data_parallel_shard_degree),
        Degree(name="HSDP copies", ranks=parallelism.data_parallel_replicate_degree),
        Degree(name="tensor parallel", ranks=parallelism.tensor_parallel_degree),
        Degree(name="context parallel", ranks=parallelism.context_parallel_degree),
        Degree(name="pipeline", ranks=parallelism.pipeline_parallel_degree),
    )


def _tokens(config: RunConfig) -> Tokens:
    diloco = phases_of(config)[-1].diloco
    replica_step = tokens_of_step(config)
    step = replica_step * config.orchestrator.replicas
    return Tokens(
        replica_step=replica_step,
        step=step,
        sync=step * (1 if diloco.traits.averages_gradients else diloco.sync_every // diloco.fragments),
        run=step * config.training.steps,
        passes=passes_of(config),
    )


def plan_lines(config: RunConfig, plan: RunPlan, requests: Sequence[Request]) -> list[str]:
    """Format the plan, followed by the scheduler requests verbatim."""
    has_choice = config.diloco.traits.is_modelled and len(plan.allocations) > 1 and not plan.on_cpu
    return [
        *_model(plan),
        "",
        *_layout(config, plan),
        "",
        *_training(plan),
        "",
        *_memory(plan),
        "",
        *(line for phase in phases_of(config) for line in _traffic(phase, plan.share, plan.on_cpu)),
        *_uploads(config),
        *(("", *choice_lines(config)) if has_choice else ()),
        *(line for request in requests for line in ("", f"{request.title}:", "", *request.text.splitlines())),
    ]


def _model(plan: RunPlan) -> Iterator[str]:
    used = f", {plan.active_parameters:,} for each token" if plan.active_parameters < plan.parameters else ""
    yield f"{plan.model}, {plan.parameters:,} parameters{used}; nothing was started"


def _layout(config: RunConfig, plan: RunPlan) -> Iterator[str]:
    replicas, procs = len(plan.allocations), config.orchestrator.procs_per_replica
    hosts = config.orchestrator.hosts_per_replica
    yield f"{_count(replicas, 'replica')} of {_count(procs, 'rank')}: {plan.processes} processes"
    per_host = config.replicas_per_host
    match config.scheduler.kind:
        case "local":
            yield "  all on this machine"
        case "process":
            yield f"  {replicas * hosts} hosts, each a process of this machine"
        case "ssh":
            yield f"  on {len(config.scheduler.hosts)} hosts by ssh, at most {_count(per_host, 'replica')} on each"
        case kind:
            yield f"  {replicas} allocations from {kind}, one for each replica, of {_count(hosts, 'host')}"
    first, last = plan.allocations[0], plan.allocations[-1]
    names = first.name if first == last else f"{first.name} to {last.name}"
    yield f"  {names}: " + ", ".join(
        f"host {number} ranks {ranks[0]} to {ranks[-1]}" if len(ranks) > 1 else f"host {number} rank {ranks[0]}"
        for number, ranks in enumerate(first.ranks)
    )
    used = [f"{degree.name} {degree.ranks}" for degree in plan.degrees if degree.ranks > 1]
    yield f"  a replica's ranks: {' x '.join(used) or 'one, with the whole model'}"
    if (expert := config.parallelism.expert_parallel_degree) > 1:
        yield f"  expert parallel {expert}: each has {shape_of(config.model).experts // expert} of a layer's experts"
    yield f"  the fullest rank has {plan.share.numel:,} parameters, of {_count(plan.share.layers, 'layer')}"


def _training(plan: RunPlan) -> Iterator[str]:
    tokens, schedule = plan.tokens, plan.schedule
    passes = f", in {tokens.passes} passes" if tokens.passes > 1 else ""
    yield f"{schedule.steps:,} inner steps, {tokens.run:,} tokens"
    yield f"  an inner step: {tokens.replica_step:,} tokens a replica{passes}, {tokens.step:,} in all"
    if schedule.gradient_steps == schedule.steps:
        yield "  the replicas average their gradients at every step"
        return
    if schedule.gradient_steps:
        yield f"  the replicas average their gradients up to step {schedule.gradient_steps:,}, then change to DiLoCo"
    part = "" if schedule.fragments == 1 else f", each of one of {schedule.fragments} fragments"
    yield (
        f"  an outer sync every {_count(schedule.interval, 'step')}{part}: {tokens.sync:,} tokens; "
        f"{schedule.outer_steps - schedule.gradient_steps:,} in all"
    )


def _memory(plan: RunPlan) -> Iterator[str]:
    memory = plan.memory
    if plan.on_cpu:
        memory = replace(memory, device=(), host=(*memory.device, *memory.host))
    else:
        yield f"memory of a rank on its accelerator, estimated: {messages.size(memory.on_device)}"
        yield from _items(memory.device)
    yield f"memory of a rank on its host, estimated: {messages.size(memory.on_host)}"
    yield from _items(memory.host)
    if memory.spare:
        has_snapshots = plan.schedule.gradient_steps < plan.schedule.steps
        when = "once a slow peer has read its state" if has_snapshots else "while a joiner fetches its state"
        yield f"  {messages.size(memory.spare):>9}  more at most, {when}"
    of_host = (memory.on_host + memory.spare) * max(len(ranks) for ranks in plan.allocations[0].ranks)
    yield f"  a host needs up to {messages.size(of_host)} for each replica, or part of one, that is on it"


def _items(items: Iterable[Item]) -> Iterator[str]:
    return (f"  {messages.size(item.size):>9}  {item.name}" for item in items if item.size)


def _traffic(config: RunConfig, share: Share, on_cpu: bool) -> Iterator[str]:
    """Yield the traffic of one phase of the run."""
    traffic, compression, traits = traffic_of(config), config.diloco.compression, config.diloco.traits
    exchange = "a step with averaged gradients" if traits.averages_gradients else "an outer sync"
    how = "uncompressed" if compression == "none" else compression
    yield (
        f"{exchange} sends {messages.size(traffic.sync_rank)} from a rank, "
        f"{messages.size(traffic.sync_replica)} from a replica ({how})"
    )
    if on_cpu:
        return
    if traffic.sync_host:
        yield f"  the host of one replica needs {_times(traffic.sync_host)}"
    if traits.is_modelled:
        yield from _sync_times(config, share)
    if traits.serves_snapshots or traits.averages_gradients:
        yield (
            f"a replica that comes back takes {messages.size(traffic.state_replica)} from its peers, "
            "beside their training"
        )
        hosts = config.orchestrator.hosts_per_replica
        yield f"  its host needs {_times(traffic.state_replica // hosts)}"
        if traits.averages_gradients:
            yield f"  it trains after {_count(pieces_of(config, share), 'step')} at the earliest: one for each piece"
        elif config.scheduler.kind not in ("local", "process") and config.orchestrator.replicas > 1:
            yield from _late_state(config, traffic.state_replica // hosts)


def _uploads(config: RunConfig) -> Iterator[str]:
    if is_url(folder := config.checkpoint.folder):
        size = checkpoint_bytes(config)
        yield f"a checkpoint sends {messages.size(size)} from one replica to {folder}; hosts need share no folder"
        yield f"  its host needs {_times(size // config.orchestrator.hosts_per_replica)}"


def _sync_times(config: RunConfig, share: Share) -> Iterator[str]:
    diloco, replicas = config.diloco, config.orchestrator.replicas
    numel = share.numel // diloco.fragments

    def by_cores(estimate: Callable[..., float]) -> str:
        times = {cores: messages.seconds(estimate(cores=cores)) for cores in _CORES}
        if len(set(times.values())) == 1:
            return times[_CORES[0]]
        return ", ".join(f"{time} with {_count(cores, 'core')}" for cores, time in times.items())

    accelerated = by_cores(partial(accelerated_sync_seconds, numel, diloco, replicas=replicas))
    if diloco.traits.averages_gradients and diloco.backend == "nccl" and (work_s := gradient_cost(config).work_s):
        yield f"  a rank copies it through the host to the library's process and back, in {messages.seconds(work_s)}"
    else:
        yield f"  a rank with an accelerator works on it for {accelerated}, if it copies {BUS_GB_S} GB/s"
    if not asks_for_accelerators(config):
        rates = MEASURED_GRADIENTS if diloco.traits.averages_gradients else MEASURED
        on_cpu = by_cores(partial(sync_seconds, numel, replicas=replicas, compression=diloco.compression, rates=rates))
        yield f"  one without for {on_cpu}, at the rates in docs/measurements.json"


def _late_state(config: RunConfig, size: int) -> Iterator[str]:
    interval_s = config.diloco.sync_every // config.diloco.fragments * step_seconds(config)
    needed_gbit_s = seconds(size, 1) / (2 * interval_s)
    if needed_gbit_s > _COMMON_GBIT_S:
        yield (
            f"  warning: below {needed_gbit_s:.0f} Gbit/s the state takes longer than two intervals (each "
            f"{messages.seconds(interval_s)} at an assumed {ACCELERATOR_TFLOPS} TFLOP/s): "
            "with such a link, raise diloco.sync_every"
        )


def _times(size: int) -> str:
    times = [f"{messages.seconds(seconds(size, link))} at {link} Gbit/s" for link in LINKS_GBIT_S]
    return f"{', '.join(times)}, if nothing else is slower"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
