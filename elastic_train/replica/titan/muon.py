"""Muon on sharded parameters, with the mathematics of ``torch.optim.Muon(adjust_lr_fn="match_rms_adamw")``.

torch's own takes no stacks of experts, and would multiply the shards of every matrix on all ranks. torchtitan's needs
CUDA, and refuses tensor and pipeline parallelism.

Here the momentum is sharded like its parameter. Matrices of one shape are dealt out to the ranks, one to each. A rank
orthogonalizes its matrix whole, and sends the shards back. So none is computed twice or gathered on all ranks.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Shard

from elastic_train.replica.titan.rounding import generator_for, in_float32
from elastic_train.tensors.shards import local

Fusion = tuple[int, ...]
"""The rows that each of several fused projections has in turn: (1, 1) for two that alternate."""

_MOMENTUM = 0.95
_COEFFICIENTS = (3.4445, -4.7750, 2.0315)
_ITERATIONS = 5
_EPS = 1e-7
_ADAMW_RMS = 0.2
"""The usual size of AdamW's updates, in units of the learning rate (arXiv 2502.16982, section 2.2)."""


def orthogonalize(matrices: torch.Tensor) -> torch.Tensor:
    """Return bfloat16 ``[n, rows, columns]`` with all singular values near 1, by the Newton-Schulz iteration."""
    is_tall = matrices.size(1) > matrices.size(2)
    x = matrices.mT if is_tall else matrices
    x = x / torch.linalg.matrix_norm(x, keepdim=True).clamp(min=_EPS)
    # Most CPUs multiply bfloat16 some 50 times slower. The results are the same: its kernels also add up in float32.
    wide = torch.float32 if x.is_cpu else torch.bfloat16
    a, b, c = _COEFFICIENTS
    for _ in range(_ITERATIONS):
        x = x.to(wide)
        gram = torch.bmm(x, x.mT).bfloat16().to(wide)
        polynomial = torch.baddbmm(gram, gram, gram, beta=b, alpha=c).bfloat16().to(wide)
        x = torch.baddbmm(x, polynomial, x, beta=a).bfloat16()
    return x.mT if is_tall else x


class Muon(torch.optim.Optimizer):
    """Muon for matrices and for stacks of them. All ranks that share the parameters must call ``step``."""

    def __init__(
        self,
        groups: list[dict[str, Any]],
        *,
        lr: float,
        weight_decay: float,
        fusions: Mapping[str, Fusion],
        rounding_seed: int | None,
    ) -> None:
        """
        Args:
            groups: with ``param_names``.
            fusions: by name, the parameters that hold several projections. Each is orthogonalized by itself.
            rounding_seed: for the stochastic rounding of bfloat16 parameters; None: round to the nearest number.
        """
        super().__init__(groups, {"lr": lr, "weight_decay": weight_decay})
        self._fusions = fusions
        self._rounding_seed = rounding_seed

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            decay_factor = 1 - group["lr"] * group["weight_decay"]
            for fusion, named_parameters in self._batches(group):
                parameters = [parameter for _, parameter in named_parameters]
                generators = [self._begin_step(name, parameter) for name, parameter in named_parameters]
                first = parameters[0]
                stack = torch.stack(list(map(self._advance_momentum, parameters, generators)))
                # With CPU offloading the parameters are on the host, and their mesh is that of the accelerators.
                device = first.device_mesh.device_type if isinstance(first, DTensor) else first.device
                updates = _orthogonalize_shards(stack.flatten(0, -3).to(device), first, fusion).reshape(stack.shape)
                rate = group["lr"] * _update_scale(first.shape, fusion)
                for parameter, update, generator in zip(parameters, updates, generators, strict=True):
                    for weights, change in _mutable_pieces(parameter, update.to(local(parameter).device), generator):
                        weights.mul_(decay_factor).add_(change, alpha=-rate)

    def largest_step(self) -> float:
        """Return about the most that a step moves one number, in learning rates: an orthogonal matrix may hold a 1."""
        return max(_update_scale(parameter.shape, (1,)) for group in self.param_groups for parameter in group["params"])

    def _batches(self, group: dict[str, Any]) -> Iterator[tuple[Fusion, list[tuple[str, torch.Tensor]]]]:
        """Yield parameters that are alike, with a matrix for each rank if there are enough. All ranks get the same."""
        alike: dict[Any, list[tuple[str, torch.Tensor]]] = defaultdict(list)
        for name, parameter in zip(group["param_names"], group["params"], strict=True):
            if parameter.grad is not None:
                layout = (parameter.device_mesh, parameter.placements) if isinstance(parameter, DTensor) else None
                alike[self._fusions.get(name, (1,)), parameter.shape, layout].append((name, parameter))
        for (fusion, shape, layout), named_parameters in alike.items():
            count = layout[0].size() if layout and len(shape) == 2 else 1
            for start in range(0, len(named_parameters), count):
                yield fusion, named_parameters[start : start + count]

    def _begin_step(self, name: str, parameter: torch.Tensor) -> torch.Generator | None:
        """Count a step of the parameter. Return the random numbers of its rounding, if that is stochastic."""
        state = self.state[parameter]
        if not state:
            state.update(step=torch.zeros((), dtype=torch.float32), momentum_buffer=torch.zeros_like(parameter))
        state["step"] += 1
        seed = self._rounding_seed
        return None if seed is None else generator_for(parameter, seed, name, int(state["step"]))

    def _advance_momentum(self, parameter: torch.Tensor, generator: torch.Generator | None) -> torch.Tensor:
        """Add the gradient to the momentum. Return this rank's shard of Nesterov's direction, in bfloat16."""
        assert parameter.grad is not None
        gradient, momentum = local(parameter.grad), local(self.state[parameter]["momentum_buffer"])
        for average, newest in _mutable_pieces(momentum, gradient, generator):
            average.lerp_(newest, 1 - _MOMENTUM)
        return gradient.lerp(momentum, _MOMENTUM).bfloat16()


def _mutable_pieces(
    changed: torch.Tensor, read: torch.Tensor, generator: torch.Generator | None
) -> Iterable[list[torch.Tensor]]:
    """Return both shards for the caller to change the first: themselves, or with a generator their float32 pieces."""
    return [[local(changed), read]] if generator is None else in_float32([changed], read, generator)


def _update_scale(shape: Sequence[int], fusion: Fusion, part: int = 0) -> float:
    """Return the factor that gives the orthogonal update of one fused projection the size of AdamW's."""
    return _ADAMW_RMS * math.sqrt(max(shape[-2] // sum(fusion) * fusion[part], shape[-1]))


def _orthogonalize_shards(stack: torch.Tensor, like: torch.Tensor, fusion: Fusion, axis: int = 0) -> torch.Tensor:
    """Orthogonalize matrices that are given and returned as this rank's shards, ``[n, rows, columns]``.

    Along one axis of the mesh after the other, the ranks trade shards of all matrices for larger parts of fewer.
    ``DTensor.redistribute`` is not used: with two axes it gathers, which takes gigabytes for a model of 8B.

    Args:
        like: a parameter with their shape and sharding.
    """
    if not isinstance(like, DTensor) or axis == like.device_mesh.ndim:
        return _orthogonalize_fused(stack, fusion)
    mesh, dims = like.device_mesh, [_stacked_dim(like, placement) for placement in like.placements]
    ranks, dim, count = mesh.size(axis), dims[axis], len(stack)
    along_next_axis = partial(_orthogonalize_shards, like=like, fusion=fusion, axis=axis + 1)
    # Ranks that split the experts among them have different matrices already.
    if ranks == 1 or dim == 0 or count == 0:
        return along_next_axis(stack)
    group, per_rank = mesh.get_group(axis), math.ceil(count / ranks)
    if dim is None:
        local_updates = along_next_axis(_padded(stack, 0, per_rank * ranks).chunk(ranks)[mesh.get_local_rank(axis)])
        gathered = local_updates.new_empty(per_rank * ranks, *local_updates.shape[1:])
        dist.all_gather(list(gathered.chunk(ranks)), local_updates.contiguous(), group)
        return gathered[:count]
    # FSDP, the earlier axis, has split the part that tensor parallelism left. Its last shards may be short.
    length = like.size(dim - 3)
    for later in range(axis + 1, mesh.ndim):
        if dims[later] == dim:
            length = Shard.local_shard_size_and_offset(length, mesh.size(later), mesh.get_local_rank(later))[0]
    longest = math.ceil(length / ranks)
    parts = torch.cat(_all_to_all(_padded(_padded(stack, 0, per_rank * ranks), dim, longest), group).chunk(ranks), dim)
    parts = along_next_axis(parts.narrow(dim, 0, length))
    shards = _all_to_all(torch.cat(_padded(parts, dim, longest * ranks).chunk(ranks, dim)), group)
    return shards[:count].narrow(dim, 0, stack.size(dim))


def _stacked_dim(like: torch.Tensor, placement: Any) -> int | None:
    """Return the dimension of a stack of matrices that a parameter's placement splits, if any."""
    return None if placement.is_replicate() else int(placement.dim) + 3 - like.dim()


def _padded(tensor: torch.Tensor, dim: int, length: int) -> torch.Tensor:
    missing = list(tensor.shape)
    missing[dim] = length - tensor.size(dim)
    return torch.cat([tensor, tensor.new_zeros(missing)], dim) if missing[dim] else tensor


def _all_to_all(tensor: torch.Tensor, group: dist.ProcessGroup) -> torch.Tensor:
    """Send an equal part of the first dimension to each rank, and return what they sent."""
    received = tensor.new_empty(tensor.shape)
    dist.all_to_all_single(received, tensor.contiguous(), group=group)
    return received


def _orthogonalize_fused(matrices: torch.Tensor, fusion: Fusion) -> torch.Tensor:
    """Orthogonalize each projection in ``[n, rows, columns]``, and scale it relative to the first one."""
    turns = torch.unflatten(matrices, 1, (-1, sum(fusion)))
    result = torch.empty_like(turns)
    for part, stop in enumerate(accumulate(fusion)):
        rows = slice(stop - fusion[part], stop)
        relative = _update_scale(matrices.shape, fusion, part) / _update_scale(matrices.shape, fusion)
        projection = turns[:, :, rows]
        result[:, :, rows] = orthogonalize(projection.flatten(1, 2)).reshape(projection.shape) * relative
    return result.flatten(1, 2)
