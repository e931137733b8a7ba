"""Tells which of a script's tensors and arrays look like its trained weights, and which follow them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor, Shard

from elastic_train.tensors.samples import Numbers, is_plain_float, sample

_LEAST_NUMBERS = 4
_ROUNDINGS, _CLEAR = 2, 8
"""An update may err by so many roundings, and says nothing unless it is so many times larger than that."""
_MANY_NUMBERS, _NEAR, _NEAR_WITH_FEW = 16, 0.9, 0.99
"""Cosines that unrelated numbers hardly reach."""


class Matrices:
    """A model's trained matrices. A tensor with the shape of a bias may well be a statistic of the batches."""

    def __init__(self, model: nn.Module) -> None:
        trained = [each for each in model.parameters() if each.requires_grad]
        self.numbers = sum(map(torch.numel, trained))
        """Of all trained parameters."""
        self._by_shape: dict[tuple[int, ...], list[list[nn.Parameter]]] = defaultdict(list)
        for parameter in trained:
            if parameter.dim() > 1:
                self._by_shape[parameter.shape].append([parameter])
        if len(trained) > 1 and not any(isinstance(each, DTensor) for each in trained):
            # As parameters_to_vector makes it.
            self._by_shape[self.numbers,].append(trained)

    def fit(self, value: Any) -> bool:
        """Return whether the value has the shape of one."""
        return is_plain_float(value) and value.shape in self._by_shape

    def sample_of(self, value: Numbers) -> torch.Tensor:
        """Return one of a value that fits, from the places of ``samples``: of a gathered copy only this rank's part."""
        like = self._by_shape[value.shape][0][0]
        if isinstance(like, DTensor) and not isinstance(value, DTensor):
            mesh = like.device_mesh
            for axis, placement in enumerate(like.placements):
                if isinstance(placement, Shard):
                    rows = -(-value.shape[placement.dim] // mesh.size(axis))
                    first = rows * mesh.get_local_rank(axis)
                    value = value[(slice(None),) * placement.dim + (slice(first, first + rows),)]
        return sample(value)

    def samples(self, shape: tuple[int, ...]) -> list[torch.Tensor]:
        """Return a sample of each that has this shape."""
        return [sample(*parts) for parts in self._by_shape[shape]]


def is_near(numbers: torch.Tensor, weights: Iterable[torch.Tensor]) -> bool:
    """Return whether a sample points where one of the ``weights`` does, as a recent copy, an average or a sum does."""
    own, alike = numbers.double(), [each.double() for each in weights if each.shape == numbers.shape]
    least = _NEAR if len(own) >= _MANY_NUMBERS else _NEAR_WITH_FEW
    return len(own) > 1 and any(own.dot(each) > least * own.norm() * each.norm() for each in alike)


def is_averaged(before: torch.Tensor, after: torch.Tensor, weights: Iterable[torch.Tensor]) -> bool:
    """Return whether all numbers of a sample have moved the same part of the way to those of one of the ``weights``.

    An EMA and SWA do so to the last bits. A plain copy goes all the way, and gradients or noise go elsewhere.
    """
    if before.shape != after.shape or int((before != after).sum()) < _LEAST_NUMBERS:
        return False
    start, end = before.double(), after.double()
    # The sums below round too, which counts for weights of float64.
    precision = torch.finfo(after.dtype).eps + _ROUNDINGS * torch.finfo(torch.float64).eps
    rounding = _ROUNDINGS * precision * max(start.norm(), end.norm())
    move, targets = end - start, [each.double() for each in weights if each.shape == start.shape]
    # Weight decay alone moves in a straight line, on which a copy of an earlier step lies part of the way too.
    unscaled = move - start * (move.dot(start) / start.dot(start)).nan_to_num()
    if min(each.norm() for each in (unscaled, *(target - end for target in targets))) <= _CLEAR * rounding:
        return False
    for way in (target - start for target in targets):
        share = move.dot(way) / way.dot(way)
        if 0 < share < 1 and (move - share * way).norm() <= rounding:
            return True
    return False
