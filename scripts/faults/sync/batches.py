"""What a world that averages gradients trains on, and by which rules. Its ranks and its oracle share these."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

from scripts.faults.sync.model import EXPERTS

PASS_TOKENS = 8
MASKED = -100
MAX_NORM = 2.5
"""Most steps of three micro-batches exceed it, and larger ones do not."""

_BIAS_RATE = 1e-3


class Batch(NamedTuple):
    """Rows of inputs, each with a label or ``MASKED``."""

    inputs: torch.Tensor
    labels: torch.Tensor

    def expert_counts(self) -> torch.Tensor:
        """Return the rows that each expert gets. The inputs alone decide that, so that rounding cannot."""
        return self.inputs[:, :EXPERTS].argmax(1).bincount(minlength=EXPERTS)


def sample(width: int, slot: int, position: int) -> Batch:
    """Return the micro-batch that follows ``position`` others in a slot's data. It has from one label to all."""
    rng = np.random.default_rng((slot, position))
    inputs = rng.standard_normal((PASS_TOKENS, width), dtype=np.float32)
    labels = inputs.argmax(1)
    labels[rng.permutation(PASS_TOKENS)[: rng.integers(PASS_TOKENS)]] = MASKED
    return Batch(torch.from_numpy(inputs), torch.from_numpy(labels))


def make_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    # With the usual epsilon, rounding would decide the direction of the smallest gradients.
    return torch.optim.AdamW(parameters, betas=(0.9, 0.95), eps=1e-3, weight_decay=0.1, fused=True)


def set_rate(optimizer: torch.optim.Optimizer, step: int) -> None:
    """Set the learning rate of a step. No two neighbours have the same."""
    optimizer.param_groups[0]["lr"] = 2e-4 * (1 + step % 5)


def balance(bias: torch.Tensor, expert_counts: torch.Tensor) -> None:
    """Move the experts' bias against the counts of a step."""
    counts = expert_counts.to(bias.dtype)
    bias += _BIAS_RATE * (counts.mean() - counts)
