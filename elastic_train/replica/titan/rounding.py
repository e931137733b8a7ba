"""Optimizer steps on bfloat16 tensors that keep small updates, without a float32 copy of the model.

bfloat16 has 8 significant bits: 1 + 0.003 is 1 again, so a norm would never learn, and weight decay never act. Here a
step is computed in float32, piece by piece. Each result is rounded up or down at random, so that it is right on average
(stochastic rounding).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
import xxhash
from torch.distributed.tensor import DTensor
from torch.optim.adam import adam

from elastic_train.tensors.shards import local

_PIECE = 1 << 24
"""Numbers of a tensor that are in float32 at once."""
_DROPPED = 1 << 16
"""bfloat16 is float32 without its lower 16 bits."""


def round_stochastically(values: torch.Tensor, generator: torch.Generator) -> torch.Tensor:
    """Return one of the two bfloat16 neighbours of each float32 value, the nearer one more often. NaN stays NaN."""
    noise = torch.randint(_DROPPED, values.shape, generator=generator, dtype=torch.int32, device=values.device)
    rounded = noise.add_(values.view(torch.int32)).bitwise_and_(-_DROPPED).view(torch.float32)
    # The sum can carry an accelerator's NaN, whose bits are all set, over into a zero.
    return torch.where(values.isnan(), values, rounded).bfloat16()


def generator_for(parameter: torch.Tensor, *key: object) -> torch.Generator:
    """Return random numbers for this rank's shard. Ranks with copies of it get the same, so the copies stay equal."""
    shard: list[int] = []
    if isinstance(parameter, DTensor):
        coordinates = zip(parameter.device_mesh.get_coordinate() or (), parameter.placements, strict=True)
        shard = [coordinate for coordinate, placement in coordinates if not placement.is_replicate()]
    seed = xxhash.xxh3_64_intdigest(repr((key, shard)).encode())
    return torch.Generator(local(parameter).device).manual_seed(seed)


def in_float32(
    changed: Sequence[torch.Tensor], read: torch.Tensor, generator: torch.Generator
) -> Iterator[list[torch.Tensor]]:
    """Yield float32 copies of the local tensors, piece by piece. The caller's changes are rounded into ``changed``."""
    flat = [*(local(tensor).view(-1) for tensor in changed), local(read).reshape(-1)]
    for pieces in zip(*(torch.split(tensor, _PIECE) for tensor in flat), strict=True):
        copies = [piece.float() for piece in pieces]
        yield copies
        for piece, copy in zip(pieces[:-1], copies, strict=False):
            piece.copy_(round_stochastically(copy, generator))


class RoundingAdam(torch.optim.Optimizer):
    """torch's Adam or AdamW, with the same state, for bfloat16 parameters.

    The moments are rounded stochastically too: with a beta2 of 0.999 the second could otherwise never fall.
    """

    def __init__(self, groups: list[dict[str, Any]], *, seed: int, fused: bool, foreach: bool, **defaults: Any) -> None:
        """
        Args:
            groups: with ``param_names``.
            seed: with a parameter's name and step, it decides the rounding, so a resumed run computes the same.
            defaults: ``lr``, ``betas``, ``eps``, ``weight_decay`` and ``decoupled_weight_decay``.
        """
        super().__init__(groups, defaults)
        self._seed = seed
        # Not in the groups: the step counters of a fused group are loaded to the device, and reading them would wait.
        self._kernel: dict[str, Any] = {"fused": fused, "foreach": foreach}

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for name, parameter in zip(group["param_names"], group["params"], strict=True):
                if parameter.grad is not None:
                    self._update(name, parameter, parameter.grad, group)

    def _update(self, name: str, parameter: torch.Tensor, gradient: torch.Tensor, group: dict[str, Any]) -> None:
        state = self.state[parameter]
        if not state:
            state["step"] = torch.zeros((), dtype=torch.float32)
            state["exp_avg"], state["exp_avg_sq"] = torch.zeros_like(parameter), torch.zeros_like(parameter)
        step = int(state["step"])
        generator = generator_for(parameter, self._seed, name, step)
        changed = (parameter, state["exp_avg"], state["exp_avg_sq"])
        for weights, first, second, gradients in in_float32(changed, gradient, generator):
            counter = torch.full(
                (), step, dtype=torch.float32, device=weights.device if self._kernel["fused"] else "cpu"
            )
            adam(
                [weights], [gradients], [first], [second], [], [counter],
                beta1=group["betas"][0], beta2=group["betas"][1], amsgrad=False, maximize=False,
                **{key: group[key] for key in ("lr", "eps", "weight_decay", "decoupled_weight_decay")}, **self._kernel,
            )  # fmt: skip
        state["step"] += 1
