"""What a durable snapshot holds: torchtitan's keys, and beside them the outer state by parameter.

The model's parameters lie at the top level, ``optimizer``, ``lr_scheduler``, ``dataloader`` and ``train_state`` below
their names, so that torchtitan's tools read it. ``outer_momentum`` and, where the parameters are something else,
``outer_anchor`` come from the elastic engine. Tensors are sharded as they are in memory, and a reader with other
ranks gets shards of its own.

The outer state by parameter, as a durable snapshot has it: any number of ranks can read it, in any fragments.

In memory it is flat: one tensor for all parameters of a fragment, of this rank's shards (``diloco.flat``).
"""

from __future__ import annotations

from elastic_train.replica.titan import fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException
from torchtitan.components.checkpoint import DATALOADER, LR_SCHEDULER, OPTIMIZER, TRAIN_STATE, ModelWrapper
from torchtitan.components.checkpointer.utils import canonical_fqn

from elastic_train.config import ConfigError
from elastic_train.diloco.outer_state import split
from elastic_train.peer_ckpt.shards import local
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.data.position import MORE_POSITIONS, PositionTable
from elastic_train.replica.titan.steps import set_lr_step

if TYPE_CHECKING:
    from elastic_train.replica.trainer import ElasticTrainer

Flat = Mapping[str, torch.Tensor]
"""A float32 tensor for each fragment, by its number (``OuterSync.anchor``)."""

OUTER_ANCHOR = "outer_anchor"
OUTER_MOMENTUM = "outer_momentum"

_MOMENTS = "state."
"""What the optimizer's entries for its tensors begin with; the others are what the config says."""


def by_parameter(model_parts: Sequence[nn.Module], fragments: int, flat: Flat) -> dict[str, torch.Tensor]:
    """Host copies by parameter, each with its parameter's shape and sharding."""
    named = like_parameters(model_parts)
    for name, part in _parts(model_parts, fragments, flat):
        shard = local(named[name])
        shard.copy_(part.view(shard.shape))
    return named


def into_flat(model_parts: Sequence[nn.Module], fragments: int, named: Mapping[str, torch.Tensor], flat: Flat) -> None:
    """The inverse of :func:`by_parameter`: fill ``flat``."""
    for name, part in _parts(model_parts, fragments, flat):
        part.copy_(local(named[name]).reshape(-1))


def like_parameters(model_parts: Sequence[nn.Module]) -> dict[str, torch.Tensor]:
    """Float32 host tensors of the parameters' shapes and shardings, to be filled."""
    return {
        name: torch.empty_like(p.detach(), dtype=torch.float32, device="cpu")
        for name, p in named_parameters(model_parts)
    }


def named_parameters(model_parts: Sequence[nn.Module]) -> Iterator[tuple[str, nn.Parameter]]:
    """Under the names that torchtitan gives them in a checkpoint."""
    for part in model_parts:
        for name, parameter in part.named_parameters():
            yield canonical_fqn(name), parameter


def _parts(model_parts: Sequence[nn.Module], fragments: int, flat: Flat) -> Iterator[tuple[str, torch.Tensor]]:
    """Every parameter's name, and the part of ``flat`` that belongs to it."""
    names = {id(parameter): name for name, parameter in named_parameters(model_parts)}
    for index, module in enumerate(split(model_parts, fragments)):
        start = 0
        for parameter in module.parameters():
            stop = start + local(parameter.detach()).numel()
            yield names[id(parameter)], flat[str(index)][start:stop]
            start = stop


@dataclass(frozen=True, kw_only=True)
class OuterContent:
    """The outer state that was read, by parameter: this rank's shards."""

    momentum: Mapping[str, torch.Tensor]
    anchor: Mapping[str, torch.Tensor] | None
    """None: the parameters are the anchor."""


def whole_state(trainer: ElasticTrainer) -> dict[str, Any]:
    """Host copies of all that a run can go on from, as it stands after a commit. Every rank calls."""
    diloco = trainer.run_config.diloco
    state: dict[str, Any] = {
        **parameters(trainer),
        OPTIMIZER: host_copy(trainer.optimizers.state_dict()),
        LR_SCHEDULER: host_copy(trainer.lr_schedulers.state_dict()),
        # Not where this replica reads now: what it reads beside a sync is not in the anchor.
        DATALOADER: trainer.dataloader.committed.tensors(),
        TRAIN_STATE: trainer.state_dict(),
    }
    if diloco.engine == "elastic":
        parts, engine = trainer.model_parts, trainer.engine
        state[OUTER_MOMENTUM] = by_parameter(parts, diloco.fragments, engine.momentum())
        if diloco.fragments > 1 or diloco.overlap_steps or _are_rounded(parts):
            # Else the parameters are the anchor right after a commit.
            state[OUTER_ANCHOR] = by_parameter(parts, diloco.fragments, engine.anchor())
    return state


def parameters(trainer: ElasticTrainer, dtype: torch.dtype | None = None) -> dict[str, Any]:
    """Host copies of the model's parameters and buffers, those of floating point in ``dtype``. Every rank calls."""
    state: dict[str, Any] = host_copy(ModelWrapper(trainer.model_parts).state_dict())
    if dtype is None:
        return state
    return {name: value.to(dtype) if value.is_floating_point() else value for name, value in state.items()}


@torch.no_grad()
def host_copy(state: Any) -> Any:
    """A copy of a nested state, its tensors on the host and sharded as they were."""
    if isinstance(state, torch.Tensor):
        return state.detach().to("cpu", copy=True)
    if isinstance(state, Mapping):
        return {key: host_copy(value) for key, value in state.items()}
    return state


@torch.no_grad()
def read(trainer: ElasticTrainer, snapshot: Checkpoint) -> OuterContent:
    """Take over a snapshot: parameters, moments, LR, step and data positions. Each rank reads its part by itself.

    Learning rates, weight decay and the like are those of this run's config.

    Raises:
        ConfigError: it is of another model or optimizer.
    """
    model, positions = ModelWrapper(trainer.model_parts), trainer.dataloader.committed.tensors()
    momentum = like_parameters(trainer.model_parts)
    state: dict[str, Any] = {
        **model.state_dict(),
        # The live tensors: reading fills them.
        OPTIMIZER: {k: v for k, v in trainer.optimizers.state_dict().items() if k.startswith(_MOMENTS)},
        DATALOADER: positions,
        OUTER_MOMENTUM: momentum,
    }
    anchor = None
    try:
        if holds(snapshot.path, OUTER_ANCHOR):
            state[OUTER_ANCHOR] = anchor = like_parameters(trainer.model_parts)
        if not holds(snapshot.path, f"{DATALOADER}.{MORE_POSITIONS}"):
            del positions[MORE_POSITIONS]
        fill(state, dcp.FileSystemReader(snapshot.path))
    except (CheckpointException, OSError) as error:
        raise ConfigError(
            f"the snapshot {snapshot.path} cannot be taken over ({what_failed(error)}): resume with the model, the "
            "optimizer and the training.dataloader.virtual_shards of the run that wrote it, on hosts that all see it"
        ) from error
    model.load_state_dict(state)
    table = PositionTable.from_tensors(positions)
    trainer.dataloader.commit(table)
    trainer.dataloader.restore(table)
    trainer.step = snapshot.facts.step
    set_lr_step(trainer.lr_schedulers, trainer.step)
    return OuterContent(momentum=momentum, anchor=anchor)


def fill(state: dict[str, Any], reader: dcp.StorageReader) -> None:
    """Read the tensors of a state, each rank its own shards by itself; they are filled in place.

    Raises:
        CheckpointException: they are not there, or in other shapes.
    """
    with warnings.catch_warnings():
        # It warns that it takes this process to be alone, which is meant.
        warnings.simplefilter("ignore")
        dcp.load(state, storage_reader=reader, no_dist=True)


def what_failed(error: BaseException) -> str:
    """One line for an error of torch's distributed checkpoint, which shows all ranks' tracebacks else."""
    if isinstance(error, CheckpointException):
        error = next(iter(error.failures.values()))[0]
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    return f"{type(error).__name__}: {lines[0] if lines else ''}"


def _are_rounded(model_parts: Sequence[nn.Module]) -> bool:
    """Whether parameters are less exact than the anchor."""
    return any(parameter.dtype != torch.float32 for part in model_parts for parameter in part.parameters())


def holds(path: Path, section: str) -> bool:
    """Whether a section, or a tensor in one, is part of the snapshot in that folder."""
    keys = dcp.FileSystemReader(path).read_metadata().state_dict_metadata
    return any(f"{key}.".startswith(f"{section}.") for key in keys)
