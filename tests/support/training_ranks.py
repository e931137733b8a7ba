"""The ranks of one replica, which train a few steps in one layout after another: no supervision, no other replicas.

The layouts come as JSON on the standard input, ``[[ranks, flags], ...]``. A line of JSON comes back for each: losses
and gradient norms of the inner steps, and the loss of an evaluation between them. Ranks that begin with a joiner's
throw-away step also give the tokens of each expert in it, and fail if an inner step compiles again.

A layout of one rank makes its steps by torchtitan's ``train_step``, and any other by our parts of that.

A layout with the flag ``PLAIN_FLOAT8`` trains with torchtitan's own trainer and its own converter.

Each layout's ranks also check what they would copy for a checkpoint.

A model with experts gets padded sequences. Its ranks also give the last layer's bias, which shows what was counted.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torchtitan.models.common.moe import MoE
from torchtitan.trainer import Trainer

from elastic_train.config import RunConfig, load_config
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.checkpoint.content import copy_parameters
from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.compilation.compiler_fixes import adapt_compiler
from elastic_train.replica.steps import Pass
from elastic_train.replica.titan.padding import PaddingTrainer
from elastic_train.replica.titan.step_metrics import logging_rank
from elastic_train.replica.titan.step_parts import TitanStep
from elastic_train.replica.titan.throw_away_step import throw_away_step
from elastic_train.replica.titan.translate import translate
from elastic_train.replica.training_state import load_moments, moments
from elastic_train.tensors.shards import local
from tests.support.layouts import PLAIN_FLOAT8
from tests.support.paths import CONFIGS
from tests.support.plain_float8 import plain_float8_trainer

CONFIG = CONFIGS / "llama3_tiny.toml"
STEPS = 3


def warm_up_as_a_joiner(trainer: Trainer) -> list[list[float]]:
    """A throw-away step on weights that are NaN, and then the state of the start: it must leave no trace.

    Returns the tokens that this rank sent to each expert, by layer.
    """
    layers = [module for part in trainer.model_parts for module in part.modules() if isinstance(module, MoE)]
    loads: list[list[float]] = []
    step = trainer.optimizers.step

    def count_and_step() -> None:
        loads.extend(local(layer.tokens_per_expert_E).tolist() for layer in layers)
        step()

    shards = [local(p.detach()) for part in trainer.model_parts for p in part.parameters()]
    weights = [shard.clone() for shard in shards]
    for shard in shards:
        shard.fill_(float("nan"))
    with mock.patch.object(trainer.optimizers, "step", count_and_step):
        throw_away_step(trainer)
    assert all(shard.isnan().all() for shard in shards)
    assert moments(trainer.optimizers)
    load_moments(
        trainer.optimizers,
        {name: tensor.new_zeros(tensor.shape) for name, tensor in moments(trainer.optimizers).items()},
    )
    for shard, weight in zip(shards, weights, strict=True):
        shard.copy_(weight)
    return loads


def padded(batches: Iterator[Any]) -> Iterator[Any]:
    """Turn up to half of each sequence into padding. Its tokens decide how much, so that layouts agree."""
    for inputs, labels in batches:
        length = labels.size(1)
        in_padding = torch.arange(length) - (length - inputs["input"].sum(1, keepdim=True) % (length // 2))
        tokens = inputs["input"].masked_fill(in_padding >= 0, 0)
        positions = torch.where(in_padding >= 0, in_padding, inputs["positions"])
        yield {"input": tokens, "positions": positions}, labels.masked_fill(in_padding >= 0, -100)


def check_checkpoint_copies(trainer: Trainer, config: RunConfig) -> None:
    """Together the ranks copy all of torchtitan's entries, and only one copies what that has gathered on all."""
    entries = {name: value for part in trainer.model_parts for name, value in part.state_dict().items()}
    engine: Any = SimpleNamespace(momentum=dict)
    copies = copy_parameters(trainer.model_parts, engine, config.diloco, HostCopies(), torch.float32)
    assert all(torch.equal(local(copy), local(entries[name]).cpu().float()) for name, copy in copies.items())
    holders = Counter(" ".join(ReplicaGroup(180).gather_texts(" ".join(copies))).split())
    assert entries.keys() <= holders.keys()
    assert all(holders[name] == 1 for name in entries if re.search(r"qkv_linear\.w[qkv]\.", name)), holders


def step_in_parts(trainer: Trainer, config: RunConfig, batches: Iterator[Any]) -> None:
    dims = trainer.parallel_dims
    parts = TitanStep(trainer, config, data_ranks=dims.dp_replicate * dims.dp_shard * dims.cp, counts_data=True)
    by_pass = parts.read(batches)
    divisor = parts.begin_step(by_pass)
    parts.finish_step([parts.run_pass(Pass(MicroBatch(0, 0), each, divisor, 0, list)) for each in by_pass])


def train(rank: int, ranks: int, flags: Mapping[str, str], store: str, results: Any) -> None:
    """One rank. The one that logs puts what it logged into ``results``."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks))
    titan_fixes.DEVICE.module.set_device(rank)
    meeting, timeout = dist.FileStore(store, ranks), timedelta(seconds=180)
    dist.init_process_group(titan_fixes.DEVICE.backend, store=meeting, rank=rank, world_size=ranks, timeout=timeout)
    given = {"orchestrator.replicas": "1", "orchestrator.procs_per_replica": str(ranks), "debug.seed": "7"}
    validation = {"validation.enable": "true", "validation.dataset": "stdlib", "validation.steps": "1"}
    settings = {key: value for key, value in flags.items() if key != PLAIN_FLOAT8}
    config = load_config(CONFIG, given | validation | settings, {}).config
    translated = translate(config, slot=0, run_dir=Path(store).parent)
    trainer = plain_float8_trainer(translated) if PLAIN_FLOAT8 in flags else PaddingTrainer(translated)
    adapt_compiler(trainer.model_parts, config)
    logged: dict[str, list[Any]] = {"losses": [], "grad_norms": [], "evaluated": []}
    joins = ranks > 1 or config.compile.enable
    if joins:
        logged["expert_loads"] = warm_up_as_a_joiner(trainer)

    def log(step: int, loss: float, max_loss: float, grad_norm: float, extra_metrics: object = None) -> None:
        logged["losses"].append(loss)
        logged["grad_norms"].append(grad_norm)

    metrics: Any = trainer.metrics_processor
    metrics.log = log
    metrics.log_validation = lambda loss, step, extra_metrics=None: logged["evaluated"].append(loss)
    experts = [module for part in trainer.model_parts for module in part.modules() if isinstance(module, MoE)]
    batches = trainer.batch_generator(padded(iter(trainer.dataloader)) if experts else trainer.dataloader)
    for step in range(1, STEPS + 1):
        trainer.step = step
        with torch.compiler.set_stance("fail_on_recompile") if joins else nullcontext():
            if ranks == 1 or PLAIN_FLOAT8 in flags:
                trainer.train_step(batches)
            else:
                step_in_parts(trainer, config, batches)
        if step == STEPS - 1:
            trainer.validator.validate(trainer.model_parts, step)
            for part in trainer.model_parts:
                for module in part.modules():
                    if isinstance(module, FSDPModule):
                        module.reshard()
    check_checkpoint_copies(trainer, config)
    if experts:
        logged["bias"] = local(experts[-1].expert_bias_E).tolist()
    if rank == logging_rank(trainer.parallel_dims, trainer.config.parallelism.pipeline_parallel_schedule):
        results.put(logged)
        results.close()
        results.join_thread()
    dist.barrier()
    os._exit(0)


def main() -> None:
    # Children that are forked have torchtitan imported already.
    context = multiprocessing.get_context("fork")
    for ranks, flags in json.load(sys.stdin):
        results = context.Queue()
        with tempfile.TemporaryDirectory() as folder:
            processes = [
                context.Process(target=train, args=(rank, ranks, flags, f"{folder}/store", results))
                for rank in range(ranks)
            ]
            for process in processes:
                process.start()
            for process in processes:
                process.join()
            failed = [process.exitcode for process in processes if process.exitcode]
            sys.stdout.write(json.dumps({"failed": failed} if failed else results.get()) + "\n")
