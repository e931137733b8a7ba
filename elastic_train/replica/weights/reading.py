"""Reads the model out of a durable snapshot, a layer at a time and in Hugging Face's words.

torchtitan's adapter knows the names, and in which order Hugging Face wants the rows of queries and keys. It takes
neither process groups nor accelerators, whatever the number of ranks that wrote the snapshot, and no more memory than
a layer and a file that is being written.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from elastic_train.replica.titan import fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.metadata import TensorStorageMetadata

from elastic_train.replica.durable.content import OUTER_ANCHOR, fill, holds
from elastic_train.replica.durable.folder import Checkpoint
from elastic_train.replica.titan.flavors import model_spec

Tensors = Mapping[str, torch.Tensor]


class SnapshotModel:
    """The model of a snapshot: what all replicas had in common at its outer step."""

    def __init__(self, snapshot: Checkpoint, dtype: torch.dtype | None = None) -> None:
        """
        Args:
            dtype: of the tensors that come out; None: as they are in the snapshot.
        """
        spec = model_spec(snapshot.facts.origin["model.flavor"])
        with torch.device("meta"):
            self._model = spec.model.build()
        self._adapter = spec.state_dict_adapter(spec.model, None)
        self._reader = dcp.FileSystemReader(snapshot.path)
        self._is_anchored = holds(snapshot.path, OUTER_ANCHOR)
        self.dtype = dtype or self._stored_dtype()

    def layout(self) -> Tensors:
        """Names, shapes and types, in tensors without memory."""
        return self._translated(self._model.state_dict())

    def parts(self) -> Iterator[Tensors]:
        """All tensors, in the order of the layout."""
        for name, unit in self._units():
            read = self._anchor_of if self._is_anchored else self._parameters_of
            yield self._translated(read(f"{name}.", unit))

    def _units(self) -> Iterator[tuple[str, nn.Module]]:
        model = self._model
        yield "tok_embeddings", model.tok_embeddings
        for number, layer in model.layers.items():
            yield f"layers.{number}", layer
        yield "norm", model.norm
        if not model.enable_weight_tying:
            yield "lm_head", model.lm_head

    def _parameters_of(self, prefix: str, unit: nn.Module) -> Tensors:
        state = {
            name: torch.empty_like(value, device="cpu", dtype=self.dtype)
            for name, value in unit.state_dict(prefix=prefix).items()
        }
        fill(state, self._reader)
        return state

    def _anchor_of(self, prefix: str, unit: nn.Module) -> Tensors:
        """The anchor has the parameters as the model holds them, and a checkpoint of the model has some in parts."""
        held = {
            name: torch.empty_like(parameter, device="cpu", requires_grad=False)
            for name, parameter in unit.named_parameters()
        }
        fill({f"{OUTER_ANCHOR}.{prefix}{name}": value for name, value in held.items()}, self._reader)
        unit.load_state_dict(held, assign=True)
        state: Tensors = unit.state_dict(prefix=prefix)
        unit.to("meta")
        return state

    def _translated(self, state: Tensors) -> Tensors:
        named: Tensors = self._adapter.to_hf(dict(state))
        return {name: value.to(self.dtype).contiguous() for name, value in named.items()}

    def _stored_dtype(self) -> torch.dtype:
        if self._is_anchored:
            return torch.float32
        stored = self._reader.read_metadata().state_dict_metadata["norm.weight"]
        assert isinstance(stored, TensorStorageMetadata)
        return stored.properties.dtype
