"""The trainer's interface for other modules, and the state of one rank that a joiner loads from its donor.

With the elastic engine, ``diloco.snapshot_publisher`` publishes the outer state, and this module adds the inner optimizer's
moments and the counters. With the torchft engine, the whole state is exported on torchft's request.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any, Protocol

import torch
import xxhash

from elastic_train.config import RunConfig
from elastic_train.data.position import PositionTable
from elastic_train.diloco.engine import OuterSync
from elastic_train.diloco.model_tensors import synced_tensors
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.peer_ckpt.shards import (
    StateMismatch,
    export_optimizer,
    export_tensors,
    load_optimizer,
    load_tensors,
    local,
    raw_bytes,
)
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.engines.torchft.engine import TorchftEngine
from elastic_train.replica.fault_injection import FaultPlan
from elastic_train.replica.health.heartbeat import Heartbeat
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.sync_events import SyncEvents
from elastic_train.replica.titan.steps import lr_step, set_lr_step


class RankTrainer(Protocol):
    """The part of ``ElasticTrainer`` that engines, checkpoints and evaluation use."""

    incarnation: Incarnation
    run_config: RunConfig
    schedule: OuterSchedule
    replica_group: ReplicaGroup
    engine: OuterSync
    heartbeat: Heartbeat
    sync_events: SyncEvents
    faults: FaultPlan
    drain_request: DrainRequest
    step: int
    ntokens_seen: int

    def __getattr__(self, name: str) -> Any:
        """Leave the other members untyped. Most are torchtitan's, which has no type information."""


def anchor_hash(trainer: RankTrainer) -> str:
    """Return the hash of the outer state over all ranks. All ranks must call this."""
    return trainer.engine.anchor_hash(lambda value: [row[0] for row in trainer.replica_group.gather([value])])


def moments(trainer: RankTrainer) -> dict[str, torch.Tensor]:
    """Return the inner optimizers' live tensors, this rank's shards: ``<optimizer>.<parameter>.<key>``."""
    return {
        f"{number}.{index}.{key}": local(value)
        for number, optimizer in enumerate(trainer.optimizers)
        for index, state in enumerate(_states(optimizer))
        for key, value in state.items()
        if isinstance(value, torch.Tensor)
    }


def load_moments(trainer: RankTrainer, tensors: Mapping[str, torch.Tensor]) -> None:
    """Load the ``moments`` of the donor's same rank.

    Raises:
        StateMismatch: they do not fit this rank's shards.
    """
    optimizers = list(trainer.optimizers)
    sources: list[list[dict[str, Any]]] = [[{} for _ in _states(optimizer)] for optimizer in optimizers]
    for name, tensor in tensors.items():
        number, index, key = name.split(".", 2)
        try:
            sources[int(number)][int(index)][key] = tensor
        except IndexError:
            raise StateMismatch(f"the peer's optimizers have a parameter {number}.{index}, ours have none") from None
    for optimizer, source in zip(optimizers, sources, strict=True):
        load_optimizer(optimizer, source)


def counters(trainer: RankTrainer) -> dict[str, Any]:
    """Return the state other than tensors, as JSON values.

    ``step`` nominal step, ``lr`` steps of its schedule, ``tokens`` seen by this rank, ``rng`` state (base64),
    ``positions`` committed data positions of all shards.
    """
    return {
        "step": trainer.step,
        "lr": lr_step(trainer.lr_schedulers),
        "tokens": trainer.ntokens_seen,
        "rng": base64.b64encode(raw_bytes(torch.get_rng_state())).decode(),
        "positions": trainer.dataloader.committed.to_list(),
    }


def load_counters(trainer: RankTrainer, source: Mapping[str, Any]) -> None:
    """Load a donor's ``counters``, and continue reading at its data positions."""
    _load_counters(trainer, source, torch.frombuffer(bytearray(base64.b64decode(source["rng"])), dtype=torch.uint8))


def _load_counters(trainer: RankTrainer, source: Mapping[str, Any], rng: torch.Tensor) -> None:
    trainer.step = source["step"]
    set_lr_step(trainer.lr_schedulers, source["lr"])
    trainer.ntokens_seen = source["tokens"]
    torch.set_rng_state(rng)
    positions = PositionTable.from_list(source["positions"])
    trainer.dataloader.commit(positions)
    trainer.dataloader.restore(positions)


def export_state(trainer: RankTrainer) -> dict[str, Any]:
    """Return host copies of this rank's whole training state, with their hash.

    ``theta`` shards and buffers, ``inner`` moments, ``outer`` anchor and outer momentum, ``step`` nominal step
    (the LR schedule follows it), ``tokens`` seen, ``rng``, ``positions`` committed data positions of all shards.
    """
    state: dict[str, Any] = {
        "theta": export_tensors(_model_tensors(trainer)),
        "inner": [export_optimizer(optimizer) for optimizer in trainer.optimizers],
        "outer": _torchft_engine(trainer).export_state(),
        "step": trainer.step,
        "lr": lr_step(trainer.lr_schedulers),
        "tokens": trainer.ntokens_seen,
        "rng": torch.get_rng_state(),
        "positions": trainer.dataloader.committed.to_list(),
    }
    return {**state, "hash": _hash(state)}


def load_state(trainer: RankTrainer, state: Mapping[str, Any]) -> None:
    """Load the result of ``export_state`` on the donor's same rank.

    Raises:
        StateMismatch: the state does not fit this rank's shards.
    """
    load_tensors(_model_tensors(trainer), state["theta"])
    for optimizer, source in zip(trainer.optimizers, state["inner"], strict=True):
        load_optimizer(optimizer, source)
    _torchft_engine(trainer).load_state(state["outer"])
    _load_counters(trainer, state, state["rng"])


def _torchft_engine(trainer: RankTrainer) -> TorchftEngine:
    engine = trainer.engine
    assert isinstance(engine, TorchftEngine)
    return engine


def _states(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Return the state of each parameter, in the order of the groups."""
    return [optimizer.state.get(p, {}) for group in optimizer.param_groups for p in group["params"]]


def _model_tensors(trainer: RankTrainer) -> list[tuple[str, torch.Tensor]]:
    return [
        (f"{part}.{name}", tensor)
        for part, module in enumerate(trainer.model_parts)
        for name, tensor in synced_tensors(module)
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
