"""The full state of one rank, as torchft sends it from a donor to a joiner."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch import nn

from elastic_train.diloco.model_tensors import synced_tensors
from elastic_train.replica.engines.torchft.engine import TorchftEngine
from elastic_train.replica.training_state import TrainingState
from elastic_train.tensors.shards import export_optimizer, export_tensors, load_optimizer, load_tensors, raw_bytes


def export_state(state: TrainingState, engine: TorchftEngine) -> dict[str, Any]:
    """Return host copies of this rank's state, with their ``hash``.

    ``theta`` shards and buffers, ``inner`` moments, ``outer`` anchor and outer momentum, and the state's counters.
    """
    exported: dict[str, Any] = {
        "theta": export_tensors(_model_tensors(state.model_parts)),
        "inner": [export_optimizer(optimizer) for optimizer in state.optimizers],
        "outer": engine.export_state(),
        **state.export_counters(),
    }
    return {**exported, "hash": _hash(exported)}


def load_state(state: TrainingState, engine: TorchftEngine, exported: Mapping[str, Any]) -> None:
    """Load the result of ``export_state`` on the donor's same rank.

    Raises:
        StateMismatch: it does not fit this rank's shards.
    """
    load_tensors(_model_tensors(state.model_parts), exported["theta"])
    for optimizer, source in zip(state.optimizers, exported["inner"], strict=True):
        load_optimizer(optimizer, source)
    engine.load_state(exported["outer"])
    state.load_counters(exported)


def _model_tensors(model_parts: Sequence[nn.Module]) -> list[tuple[str, torch.Tensor]]:
    return [
        (f"{index}.{name}", tensor) for index, part in enumerate(model_parts) for name, tensor in synced_tensors(part)
    ]


def _hash(state: object) -> int:
    """Signed 64-bit hash of a nested structure of dicts, lists, tensors and plain values (xxh3)."""
    digest = xxhash.xxh3_64()
    _feed(digest, state)
    return int.from_bytes(digest.digest(), "big", signed=True)


def _feed(digest: xxhash.xxh3_64, value: object) -> None:
    if isinstance(value, torch.Tensor):
        digest.update(raw_bytes(value))
    elif isinstance(value, Mapping):
        for key in sorted(value):
            digest.update(str(key).encode())
            _feed(digest, value[key])
    elif isinstance(value, list | tuple):
        for item in value:
            _feed(digest, item)
    else:
        digest.update(repr(value).encode())
