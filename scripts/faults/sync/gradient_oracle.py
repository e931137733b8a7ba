"""What averaged gradients must give: one process that trains on the whole batch, in float64."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import nn

from scripts.faults.sync.batches import MAX_NORM, Batch, balance, make_optimizer, sample, set_rate
from scripts.faults.sync.model import Arrays, build, state_by_name
from scripts.faults.sync.spec import WorldSpec


class GradientOracle:
    """The state, the metrics and the data of a world after its steps."""

    def __init__(self, spec: WorldSpec, slots_of_steps: Iterable[Sequence[int]]) -> None:
        """``slots_of_steps`` has for each step the slots whose data it trains on."""
        model = build(spec.width, 1, has_experts=True).double()
        optimizer = make_optimizer(model.parameters())
        self.samples = [0] * spec.replicas
        """By slot: its micro-batches that are in the model."""
        self.metrics: list[dict[str, float]] = []
        """Of each step."""
        for step, slots in enumerate(slots_of_steps, 1):
            parts = [sample(spec.width, slot, self.samples[slot] + n) for slot in slots for n in range(spec.passes)]
            batch = Batch(*map(torch.cat, zip(*parts, strict=True)))
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(batch.inputs.double()), batch.labels)
            loss.backward()  # type: ignore[no-untyped-call]
            grad_norm = nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
            set_rate(optimizer, step)
            optimizer.step()
            balance(model.get_buffer("expert_bias"), batch.expert_counts())
            self.metrics.append({"loss": loss.item(), "grad_norm": grad_norm.item()})
            for slot in slots:
                self.samples[slot] += spec.passes
        tensors = state_by_name(dict(model.named_parameters()), model, optimizer)
        self.state: Arrays = {name: tensor.detach().numpy() for name, tensor in tensors.items()}
        """As ``state_by_name``, not sharded."""
