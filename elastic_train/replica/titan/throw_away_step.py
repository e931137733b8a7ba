"""A joiner's throw-away step, which compiles and allocates before any peer waits for this replica."""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from contextlib import nullcontext

import torch
from torchtitan.models.common.moe import MoE
from torchtitan.trainer import Trainer

from elastic_train.replica.titan.models import routing_evenly
from elastic_train.tensors.shards import local


def throw_away_step(trainer: Trainer) -> None:
    """Train one step with all ranks. It spoils weights and moments, which a peer's state must replace."""
    training, passes = trainer.config.training, trainer.num_pipeline_parallel_microbatches
    shape = (training.local_batch_size // passes, training.seq_len)
    positions = torch.arange(training.seq_len, device=trainer.device).repeat(shape[0], 1)
    tokens = torch.arange(positions.numel(), device=trainer.device).view(shape) % trainer.model_config.vocab_size
    inputs = [{"input": tokens.clone(), "positions": positions.clone()} for _ in range(passes)]
    labels = [tokens.clone() for _ in range(passes)]
    pipelined = trainer.parallel_dims.pp_enabled
    # The step would move the balance of experts.
    buffers = [local(buffer) for part in trainer.model_parts for buffer in part.buffers()]
    before = [buffer.clone() for buffer in buffers]
    # A joiner's weights are NaN. They would send all tokens to the same experts, whose rank may lack the memory. The
    # routers' own switch for an even load would be compiled in, and the next step would compile again.
    has_experts = any(trainer.model_config.traverse(MoE.Config))
    weights = routing_evenly(trainer.model_parts) if has_experts else nullcontext()
    with weights, torch.autograd.set_detect_anomaly(False):
        trainer.forward_backward_step(
            input_dict=inputs if pipelined else inputs[0],
            labels=labels if pipelined else labels[0],
            global_valid_tokens=torch.tensor(passes * positions.numel(), device=trainer.device),
        )
        trainer.optimizers.step()
    for buffer, value in zip(buffers, before, strict=True):
        buffer.copy_(value)
