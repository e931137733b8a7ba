"""A plan in lines for people."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from elastic_train.config import RunConfig
from elastic_train.observe import words
from elastic_train.planning.durations import ACCELERATOR_TFLOPS, interval_seconds, sync_seconds
from elastic_train.planning.memory import Item
from elastic_train.planning.plan import RunPlan
from elastic_train.planning.requests import Request
from elastic_train.planning.traffic import seconds

_LINKS_GBIT_S = (25, 100, 400)
"""Of a host, for times that can be compared."""
_COMMON_GBIT_S = 10
"""What every cluster is taken to have."""
_CORES = (1, 4, 16)


def plan_lines(config: RunConfig, plan: RunPlan, requests: Sequence[Request]) -> list[str]:
    """The plan, then what the scheduler is asked. No line of a request is changed."""
    return [
        *_model(plan),
        "",
        *_places(config, plan),
        "",
        *_training(plan),
        "",
        *_memory(plan),
        "",
        *_traffic(config, plan),
        *(line for request in requests for line in ("", f"{request.title}:", "", *request.text.splitlines())),
    ]


def _model(plan: RunPlan) -> Iterator[str]:
    yield f"Llama 3 {plan.flavor}, {plan.parameters:,} parameters; nothing was started"


def _places(config: RunConfig, plan: RunPlan) -> Iterator[str]:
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
    used = [f"{degree.what} {degree.ranks}" for degree in plan.degrees if degree.ranks > 1]
    yield f"  a replica's ranks: {' x '.join(used) or 'one, with the whole model'}"
    yield f"  the fullest rank has {plan.share.numel:,} parameters, of {_count(plan.share.layers, 'layer')}"


def _training(plan: RunPlan) -> Iterator[str]:
    tokens, schedule = plan.tokens, plan.schedule
    passes = f", in {tokens.passes} passes" if tokens.passes > 1 else ""
    yield f"{schedule.steps:,} inner steps, {tokens.run:,} tokens"
    yield f"  an inner step: {tokens.replica_step:,} tokens a replica{passes}, {tokens.step:,} in all"
    part = "" if schedule.fragments == 1 else f", each of one of {schedule.fragments} fragments"
    yield (
        f"  an outer sync every {_count(schedule.interval, 'step')}{part}: {tokens.sync:,} tokens; "
        f"{schedule.outer_steps:,} in all"
    )


def _memory(plan: RunPlan) -> Iterator[str]:
    memory = plan.memory
    yield f"memory of a rank on its accelerator, estimated: {words.size(memory.on_device)}"
    yield from _items(memory.device)
    yield f"memory of a rank on its host, estimated: {words.size(memory.on_host)}"
    yield from _items(memory.host)
    if memory.spare:
        yield f"  {words.size(memory.spare):>9}  more at most, once a slow peer has read its state"
    of_host = (memory.on_host + memory.spare) * max(len(ranks) for ranks in plan.allocations[0].ranks)
    yield f"  a host needs up to {words.size(of_host)} for each replica, or part of one, that is on it"


def _items(items: Iterable[Item]) -> Iterator[str]:
    return (f"  {words.size(item.size):>9}  {item.what}" for item in items if item.size)


def _traffic(config: RunConfig, plan: RunPlan) -> Iterator[str]:
    traffic, compression = plan.traffic, config.diloco.compression
    how = "uncompressed" if compression == "none" else compression
    yield (
        f"an outer sync sends {words.size(traffic.sync_rank)} from a rank, {words.size(traffic.sync_replica)} from a "
        f"replica ({how})"
    )
    if traffic.sync_host:
        yield f"  the host of one replica needs {_times(traffic.sync_host)}"
    if config.diloco.engine == "elastic":
        yield f"  a rank works on it for {_sync_times(config, plan)}"
        yield (
            f"a replica that comes back takes {words.size(traffic.state_replica)} from its peers, beside their training"
        )
        hosts = config.orchestrator.hosts_per_replica
        yield f"  its host needs {_times(traffic.state_replica // hosts)}"
        if config.scheduler.kind not in ("local", "process") and config.orchestrator.replicas > 1:
            yield from _late_state(config, traffic.state_replica // hosts)


def _sync_times(config: RunConfig, plan: RunPlan) -> str:
    diloco = config.diloco
    estimate = partial(
        sync_seconds,
        plan.share.numel // diloco.fragments,
        replicas=config.orchestrator.replicas,
        compression=diloco.compression,
        gloo=diloco.backend != "nccl",
    )
    times = ", ".join(f"{words.seconds(estimate(cores=cores))} with {_count(cores, 'core')}" for cores in _CORES)
    return f"{times}, at the rates of a Xeon at 2.0 GHz"


def _late_state(config: RunConfig, size: int) -> Iterator[str]:
    interval_s = interval_seconds(config)
    needed_gbit_s = seconds(size, 1) / (2 * interval_s)
    if needed_gbit_s > _COMMON_GBIT_S:
        yield (
            f"  warning: below {needed_gbit_s:.0f} Gbit/s it cannot arrive within two intervals (each "
            f"{words.seconds(interval_s)} at an assumed {ACCELERATOR_TFLOPS} TFLOP/s): raise diloco.sync_every there"
        )


def _times(size: int) -> str:
    times = [f"{words.seconds(seconds(size, link))} at {link} Gbit/s" for link in _LINKS_GBIT_S]
    return f"{', '.join(times)}, if nothing else is slower"


def _count(number: int, what: str) -> str:
    return f"{number} {what}" if number == 1 else f"{number} {what}s"
