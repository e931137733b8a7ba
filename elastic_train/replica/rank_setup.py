"""What surrounds torchtitan's build of a rank: the environment before it, and checks, notes and a store after it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from elastic_train import runtime
from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.model.parameter_count import total
from elastic_train.config.model.schema import is_wrapped, shape_of
from elastic_train.device import detect
from elastic_train.events import EventWriter
from elastic_train.exchange.store import open_store
from elastic_train.process_setup import nccl_variables, raise_open_file_limit
from elastic_train.replica.accelerator_checks import FREE_WITHIN_S, MemoryNeed
from elastic_train.replica.compilation.cache import compiles
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.rank_context import RankContext

_ON_CPU = "on a CPU the model trains in float32, since there is no fast bfloat16"
_UNMASKED = "; it attends across the borders of packed documents, unless model.mask_documents is true"
_COMPILES = "the ranks compile in their first step and their first evaluation, which can take minutes without a cache"
_AUTO_IS_GLOO = (
    'diloco.backend = "auto" means gloo between replicas, through host memory, on accelerators too: '
    'set it to "nccl" for NCCL or RCCL'
)
_LARGE_NUMEL = 10_000_000
"""Parameters of a rank."""


def builds_slowly(config: RunConfig) -> bool:
    """Return False for a small model on a CPU. A throw-away step or a prefetch would only delay its return."""
    numel = total(shape_of(config.model)) // config.orchestrator.procs_per_replica
    return detect().kind != "cpu" or config.compile.enable or numel >= _LARGE_NUMEL


def set_environment(incarnation: Incarnation) -> None:
    """Set the variables that torchtitan and NCCL read, unless the user has, and the limit of open files."""
    # Each group, also a prepared one, has connections to every peer. A planner's stores have one from every rank.
    raise_open_file_limit()
    config = incarnation.config
    if config.diloco.backend == "nccl":
        os.environ.update(nccl_variables(f"{incarnation.host}-replica-{incarnation.slot}"))
    if not config.job.script:
        # torchtitan warns unless the rank with the pipeline's loss keeps its log. All ranks keep theirs.
        os.environ.setdefault("LOG_RANK", ",".join(map(str, range(config.orchestrator.procs_per_replica))))


def await_free_memory(incarnation: Incarnation, rank: int, events: EventWriter) -> None:
    """Wait until the accelerator has the memory that this rank's last incarnation took.

    A script's rank waits only when the script starts CUDA. If CUDA ran before, torch would choose no device for it.
    """

    def free_bytes() -> int:
        # A script may have hidden the devices of the other ranks.
        return torch.cuda.mem_get_info(min(rank - incarnation.ranks.start, torch.cuda.device_count() - 1))[0]

    def wait() -> None:
        if not MemoryNeed(incarnation.memory_need_file(rank)).wait(free_bytes):
            events.emit("note", text=f"the accelerator's memory is still in use after {FREE_WITHIN_S:g} s; going on")

    if incarnation.config.job.script:
        torch.cuda._lazy_call(wait)  # type: ignore[no-untyped-call]
    else:
        wait()


def check_vocabulary(title: str, *, tokenizer_size: int, model_size: int) -> None:
    """Raise ``ConfigError`` if the tokenizer has more tokens than the model."""
    if tokenizer_size > model_size:
        raise ConfigError(
            f"the tokenizer has {tokenizer_size} tokens, the model {title} room for "
            f"{model_size}: raise model.vocab_size, or set model.hf_assets_path to one that fits"
        )


def device_notes(config: RunConfig) -> Iterable[str]:
    """Yield what the user should know about training on this device."""
    if detect().kind == "cpu" and not config.job.script:
        yield _ON_CPU + ("" if config.model.mask_documents or is_wrapped(config.model) else _UNMASKED)
    elif detect().kind != "cpu" and config.diloco.backend == "auto":
        yield _AUTO_IS_GLOO
    if compiles(config) and not config.job.script:
        yield _COMPILES


def lift_collective_timeouts() -> Callable[[], None]:
    """Leave it to the watchdog to end a collective that hangs, in all groups so far. Their timeouts count pauses.

    Returns:
        A call that puts the timeouts back.
    """
    c10d = dist.distributed_c10d
    # It is public from torch 2.14 on.
    set_timeout = getattr(dist, "set_timeout", None) or c10d._set_pg_timeout
    # torchtitan has a fake group for each kind of parallelism that is not used.
    groups: list[Any] = [group for group, (backend, _) in c10d._world.pg_map.items() if backend != "fake"]
    timeouts = {group: group._get_backend(group._device_types[0]).options._timeout for group in groups}
    for group in groups:
        set_timeout(timedelta(seconds=runtime.LONGEST_PAUSE_S), group)

    def put_back() -> None:
        for group in timeouts.keys() & c10d._world.pg_map.keys():
            set_timeout(timeouts[group], group)

    return put_back


def open_replica_store(context: RankContext) -> dist.TCPStore:
    """Open the store in which peers rendezvous. Rank 0 hosts a new one in each incarnation."""
    host, timeout = context.incarnation.hosts[0], timedelta(seconds=runtime.LONGEST_PAUSE_S)
    if context.rank == 0:
        store = open_store(host, timeout)
        context.replica_group.broadcast_int(store.port)
        return store
    port = context.replica_group.broadcast_int(0)
    return dist.TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout)
