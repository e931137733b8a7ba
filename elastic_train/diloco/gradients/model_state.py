"""A rank's trained parameters, persistent buffers and moments: what every replica has alike after every step.

A joiner gets them in pieces. The optimizer treats each parameter by itself, so each piece can be of another step.
Frozen parameters are in no piece, and count only in the hashes.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import nn

from elastic_train.device import read_scalars
from elastic_train.diloco.frozen import FrozenParameters
from elastic_train.diloco.gradients.hooks import HasLeadingBuffers
from elastic_train.diloco.model_tensors import CARRIED, OtherState, persistent_buffers
from elastic_train.tensors.hashes import combine, hash_tensors
from elastic_train.tensors.shards import StateMismatch, load_optimizer, load_tensors, local

PARTS = 4096
"""A piece is a range of these equal parts of the model, so that it also fits the ranks of other pipeline stages."""

_SECTION = re.compile(r"piece_([0-9]{1,4})_([0-9]{1,4})")


class Piece(NamedTuple):
    """The parameters that begin in a range of ``PARTS``, with their moments. The first has the buffers too."""

    start: int
    stop: int

    @property
    def section(self) -> str:
        """Its name in a snapshot."""
        return f"piece_{self.start}_{self.stop}"

    @classmethod
    def of_section(cls, section: str) -> Piece | None:
        """Invert ``section``. Return None for any other text."""
        match = _SECTION.fullmatch(section)
        piece = None if match is None else cls(int(match[1]), int(match[2]))
        return piece if piece is not None and piece.section == section and piece.start < piece.stop <= PARTS else None


WHOLE = Piece(0, PARTS)


class ModelState:
    """The live tensors of one rank. Nothing here communicates."""

    def __init__(
        self,
        model_parts: Sequence[nn.Module],
        optimizers: Iterable[torch.optim.Optimizer],
        frozen: FrozenParameters | None = None,
        other: OtherState | None = None,
    ) -> None:
        self.other = other
        """It is in no piece either, and in no hash."""
        self.leading = next((part.leading_buffers for part in model_parts if isinstance(part, HasLeadingBuffers)), None)
        model = nn.ModuleList(model_parts)
        self.parameters: list[nn.Parameter] = [each for each in model.parameters() if each.requires_grad]
        self.frozen = frozen or FrozenParameters()
        self._buffers = persistent_buffers(model)
        self._optimizers = list(optimizers)
        self._optimizer_of = {
            id(parameter): optimizer for optimizer in self._optimizers for parameter in _parameters_of(optimizer)
        }
        # Sizes before sharding: the ranks that share a parameter must step it together.
        *offsets, total = accumulate((parameter.numel() for parameter in self.parameters), initial=0)
        self._starts = [offset * PARTS // max(total, 1) for offset in offsets]
        self.parameter_bytes = sum(local(parameter.detach()).nbytes for parameter in self.parameters)

    def next_start(self, start: int) -> int:
        """Return the first part from ``start`` on in which a parameter begins; ``PARTS`` if there is none."""
        return min(self._starts[bisect_left(self._starts, start) :], default=PARTS)

    def weights(self, piece: Piece = WHOLE) -> dict[str, torch.Tensor]:
        """Return this rank's shards of the parameters and buffers."""
        parameters = [(str(index), self.parameters[index]) for index in self._indices(piece)]
        buffers = self._buffers if piece.start == 0 else []
        return {name: local(tensor.detach()) for name, tensor in [*parameters, *buffers]}

    def tensors(self, piece: Piece = WHOLE) -> dict[str, torch.Tensor]:
        """Return ``weights`` and the moments, as ``<parameter>:<key>``."""
        return self.weights(piece) | {
            f"{index}:{key}": local(value)
            for index in self._indices(piece)
            for key, value in self._moments_of(self.parameters[index]).items()
            if isinstance(value, torch.Tensor)
        }

    def hash(self) -> int:
        return self._with_frozen(hash_tensors(self._compared()))

    def stepped_hash(self) -> int:
        """Of what the optimizers change: the parameters and the moments."""
        buffers = dict(self._buffers)
        return hash_tensors({name: tensor for name, tensor in self._compared().items() if name not in buffers})

    def weights_hash(self) -> int:
        return self._with_frozen(hash_tensors(self.weights()))

    def largest_weight(self) -> float:
        """Return the largest magnitude among the weights; infinity if one is not finite, or frozen and changed."""
        return _largest(self.weights().values()) if self.frozen.is_sound() else math.inf

    def norm(self) -> float:
        """Return the Euclidean norm of the weights and moments. It differs in its last bits between devices."""
        tensors = (tensor for tensor in self._compared().values() if tensor.is_floating_point())
        norms = [
            torch.linalg.vector_norm(tensor, dtype=torch.promote_types(tensor.dtype, torch.float32))
            for tensor in tensors
        ]
        norm = math.hypot(*read_scalars(norms))
        return norm if math.isfinite(norm) else math.inf

    def has_finite_gradients(self) -> bool:
        return math.isfinite(_largest(local(p.grad) for p in self.parameters if p.grad is not None))

    def load(self, piece: Piece, tensors: Mapping[str, torch.Tensor]) -> None:
        """Load a peer's ``tensors``.

        Raises:
            StateMismatch: they do not fit this rank.
        """
        load_tensors(self.weights(piece).items(), {name: t for name, t in tensors.items() if ":" not in name})
        moments: dict[str, dict[str, Any]] = {str(index): {} for index in self._indices(piece)}
        for name, tensor in tensors.items():
            index, is_moment, key = name.partition(":")
            if is_moment and index not in moments:
                raise StateMismatch(f"{name} is a moment of no parameter of this piece")
            if is_moment:
                moments[index][key] = tensor
        by_id = {id(self.parameters[int(index)]): entries for index, entries in moments.items()}
        for optimizer in self._optimizers:
            load_optimizer(optimizer, [by_id.get(id(parameter)) for parameter in _parameters_of(optimizer)])

    def take_buffers(self, packed: torch.Tensor | None) -> None:
        """As ``LeadingBuffers.take``."""
        if self.leading is not None:
            self.leading.take(packed)

    def copy_gradients(self, piece: Piece) -> dict[int, torch.Tensor]:
        """Return host copies of a piece's gradients, by their parameter's index."""
        gradients = ((index, self.parameters[index].grad) for index in self._indices(piece))
        return {index: local(gradient).to("cpu", copy=True) for index, gradient in gradients if gradient is not None}

    @torch.no_grad()
    def load_gradients(self, gradients: Mapping[int, torch.Tensor]) -> None:
        """Make the result of ``copy_gradients`` the only gradients."""
        self.drop_gradients()
        for index, values in gradients.items():
            gradient = self.parameters[index].grad = torch.empty_like(self.parameters[index])
            local(gradient).copy_(values)

    def drop_gradients(self, piece: Piece = WHOLE) -> None:
        for index in self._indices(piece):
            self.parameters[index].grad = None

    def _compared(self) -> dict[str, torch.Tensor]:
        """A carried number may be a replica's own, such as the time of a step. One that matters shows in the others."""
        return {name: tensor for name, tensor in self.tensors().items() if f":{CARRIED}" not in name}

    def _with_frozen(self, own_hash: int) -> int:
        return combine([own_hash, self.frozen.rehash()]) if self.frozen else own_hash

    def _indices(self, piece: Piece) -> range:
        return range(bisect_left(self._starts, piece.start), bisect_left(self._starts, piece.stop))

    def _moments_of(self, parameter: nn.Parameter) -> Mapping[str, Any]:
        optimizer = self._optimizer_of.get(id(parameter))
        return {} if optimizer is None else optimizer.state.get(parameter, {})


def _parameters_of(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _largest(tensors: Iterable[torch.Tensor]) -> float:
    bounds = [bound for tensor in tensors if tensor.numel() for bound in torch.aminmax(tensor)]
    magnitudes = [abs(float(bound)) for bound in read_scalars(bounds)]
    return max(magnitudes, default=0.0) if all(map(math.isfinite, magnitudes)) else math.inf
