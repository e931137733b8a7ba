"""The first rank of a replica on the null device: the real trainer, engine and NCCL groups, at the config's size.

The replica's other ranks do not exist. The null device's NCCL needs none, and this rank is alone in its gloo groups.
"""

from __future__ import annotations

import faulthandler
import os
from dataclasses import asdict
from pathlib import Path
from threading import Barrier
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist

from elastic_train.device import assume_cuda_available

# The replicas are forks of the process that imports this module.
with assume_cuda_available(True):
    from elastic_train.replica import trainer as trainer_module
    from elastic_train.replica.titan.translate import translate

from elastic_train import host_kernels
from elastic_train.clock import SystemClock
from elastic_train.config import RunConfig
from elastic_train.diloco.engine import SyncKind
from elastic_train.diloco.gradients.model_state import ModelState
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.events import EventWriter
from elastic_train.exchange.store import open_store
from elastic_train.process_setup import redirect_output
from elastic_train.replica.compilation.cache import CompileCache, archive_name
from elastic_train.replica.compilation.compiler_fixes import adapt_compiler
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.health.heartbeat import Heartbeat
from elastic_train.replica.incarnation import Incarnation, SegmentPaths
from elastic_train.replica.trainer import ElasticTrainer
from elastic_train.replica.trainer_actor import set_torchrun_env, use_agent_store
from elastic_train.storage.line_file import LineFile
from scripts.benchmarks.overhead_replica import run_inner_step
from scripts.testbed.null_device.runtime import Counts, counted, totals


class _LoneRank(ReplicaGroup):
    def __init__(self, timeout_s: float) -> None:
        self.rank, self.ranks, self._group, self._aborted = 0, 1, None, False


def train(incarnation: Incarnation, compile_folder: Path | None, all_done: Barrier) -> dict[str, Any]:
    """Train to the end of the run, and return the figures that ``bench_device`` describes.

    Args:
        compile_folder: has the archives of the compile cache. None: leave out the forward and backward passes.
        all_done: of all replicas. One that ended sooner would close the connections of their last sync.
    """
    config = incarnation.config
    redirect_output(incarnation.run_dir / f"replica_{incarnation.slot}.log")
    faulthandler.enable(all_threads=False)
    paths = SegmentPaths.of(incarnation.run_dir, incarnation.slot)
    events = EventWriter(paths.events, SystemClock(), replica=incarnation.slot)
    cache = CompileCache(events)
    if compile_folder is not None:
        cache.open(compile_folder / archive_name(0, 0), os.getpid())
    # The outer state and its snapshots are 32 GB of zeros, whose sum this is. Reading them would take most of the time.
    host_kernels.hash_sum = lambda words, start: 0
    cached_kernels = _count_kernels(compile_folder)
    store = open_store(incarnation.host)
    use_agent_store()
    set_torchrun_env(incarnation, 0, store.port)
    trainer = _build(incarnation, events, paths)
    adapt_compiler(trainer.model_parts, config)
    if compile_folder is None:
        _leave_out_passes(trainer)
    try:
        figures = _train_intervals(trainer, config)
        peaks = {"allocated": torch.cuda.max_memory_allocated(), "reserved": torch.cuda.max_memory_reserved()}
        state = ModelState(trainer.model_parts, trainer.optimizers)
        with counted() as figures["state_hash"]:
            state.hash()
        all_done.wait()
    finally:
        trainer.close()
    cache.pack_if_compiled()
    compiler = _compiled() | {"kernels_compiled": _count_kernels(compile_folder) - cached_kernels}
    return {name: asdict(counts) for name, counts in figures.items()} | {"peak_bytes": peaks, "compiler": compiler}


def _build(incarnation: Incarnation, events: EventWriter, paths: SegmentPaths) -> ElasticTrainer:
    new_group = dist.new_group

    def alone_in_gloo(*arguments: Any, **options: Any) -> Any:
        return new_group(*arguments, **options | ({"ranks": [0]} if options.get("backend") == "gloo" else {}))

    def without_weights(config: RunConfig, **options: Any) -> Any:
        """The host would draw them for half a minute, and the device keeps none."""
        return translate(config, **options | {"new_weights": False})

    with (
        mock.patch.object(dist, "new_group", alone_in_gloo),
        mock.patch.object(trainer_module, "ReplicaGroup", _LoneRank),
        mock.patch.object(trainer_module, "translate", without_weights),
    ):
        return ElasticTrainer(
            incarnation,
            events=events,
            metrics=LineFile(paths.metrics),
            heartbeat=Heartbeat(incarnation.heartbeat_file(0)),
            faults=FaultPlan((), replica=incarnation.slot, rank=0, announce=lambda spec: None, supervisor_pid=0),
            drain_request=DrainRequest(),
        )


def _leave_out_passes(trainer: ElasticTrainer) -> None:
    def make_gradients(*_: Any) -> torch.Tensor:
        for parameter in trainer.model_parts[0].parameters():
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
        return torch.empty((), device=trainer.device)

    trainer.fwd_bwd_fn = make_gradients
    trainer.model_parts[0].get_attention_masks = lambda **_: None


def _train_intervals(trainer: ElasticTrainer, config: RunConfig) -> dict[str, Counts]:
    """Return the counts of the last step that logs and compares nothing, and with DiLoCo those of the last sync."""
    loop, engine, figures = trainer.loop, trainer.loop.engine, {}
    averages_gradients = config.diloco.traits.averages_gradients

    def run_sync() -> None:
        loop.apply_sync(sync := engine.sync())
        if sync.kind not in (SyncKind.COMMITTED, SyncKind.DEALT):
            raise RuntimeError(f"a sync did not commit: {sync}")
        # The snapshot's copy belongs to the sync.
        engine.before_optimizer()

    engine.enter()
    while engine.outer_step < loop.context.schedule.outer_steps:
        is_plain = engine.next_step == config.training.steps - 1
        with counted() as counts:
            if is_sync := engine.due:
                run_sync()
            else:
                run_inner_step(trainer)
                if averages_gradients:
                    run_sync()
        if is_sync and not averages_gradients:
            figures["sync"] = counts
        elif is_plain:
            figures["step"] = counts
    return figures


def _count_kernels(compile_folder: Path | None) -> int:
    return 0 if compile_folder is None else len(list(compile_folder.rglob("*.cubin")))


def _compiled() -> dict[str, int]:
    from torch._dynamo.utils import counters

    inductor = counters["inductor"]
    return {
        "graphs_compiled": inductor["fxgraph_cache_miss"] + inductor["fxgraph_cache_bypass"],
        "graphs_from_cache": inductor["fxgraph_cache_hit"],
        "kernels_loaded": totals().kernels_loaded,
    }
