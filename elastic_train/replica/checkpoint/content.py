"""The content of a checkpoint: torchtitan's keys, and the outer state by parameter.

The parameters are at the top level, next to ``optimizer``, ``lr_scheduler``, ``dataloader`` and ``train_state``, as
torchtitan's tools expect. The elastic engine adds ``outer_momentum``, and ``outer_anchor`` if it differs from the
parameters. Tensors are sharded as in memory, and resharded on reading.

In memory the outer state is one flat tensor per fragment and rank (``diloco.outer_state``). A checkpoint stores it by
parameter, so that it can be read with any number of ranks and fragments.

Persistent buffers count as parameters here. They are in the same sections, under their own names.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException
from torchtitan.components.checkpoint import DATALOADER, LR_SCHEDULER, OPTIMIZER, TRAIN_STATE, ModelWrapper
from torchtitan.components.checkpointer.utils import canonical_fqn

from elastic_train.config import ConfigError
from elastic_train.config.engines import OuterStateKind
from elastic_train.data.position import POSITIONS, PositionTable
from elastic_train.diloco.model_tensors import persistent_buffers, synced_tensors
from elastic_train.diloco.outer_state import split
from elastic_train.diloco.recent_syncs import RecentSyncs
from elastic_train.diloco.snapshot_publisher import OUTER
from elastic_train.peer_ckpt.shards import local
from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.checkpoint.tensor_files import tensor_reader
from elastic_train.replica.titan.muon import Muon
from elastic_train.replica.titan.steps import set_lr_step
from elastic_train.storage.store_path import Location

if TYPE_CHECKING:
    from elastic_train.replica.training_state import RankTrainer

Flat = Mapping[str, torch.Tensor]
"""A float32 tensor for each fragment, by its number (``OuterSync.anchor``)."""

OUTER_ANCHOR = "outer_anchor"
OUTER_MOMENTUM = "outer_momentum"

_MOMENTS = "state."
"""Prefix of the optimizer's tensor entries. Its other entries come from the config."""


@dataclass(frozen=True, kw_only=True)
class OuterContent:
    """The outer state that was read, by parameter: this rank's shards."""

    momentum: Mapping[str, torch.Tensor]
    anchor: Mapping[str, torch.Tensor] | None
    """None: the parameters are the anchor."""
    recent: RecentSyncs


def copy_full_state(trainer: RankTrainer, copies: HostCopies | None = None) -> dict[str, Any]:
    """Return host copies of all that a resume needs. All ranks must call this, after a commit.

    Args:
        copies: makes them, and must ``complete`` them. None: they are made at once.
    """
    diloco, parts, copies = trainer.run_config.diloco, trainer.model_parts, copies or HostCopies()
    state: dict[str, Any] = {}
    if diloco.traits.outer_state is OuterStateKind.FLAT:
        engine = trainer.engine
        _find_in_snapshot(trainer, copies)
        state[OUTER_MOMENTUM] = by_parameter(parts, diloco.fragments, engine.momentum(), copies)
        if _has_own_anchor(trainer):
            state[OUTER_ANCHOR] = by_parameter(parts, diloco.fragments, engine.anchor(), copies)
    return {
        **copies.of(ModelWrapper(parts).state_dict()),
        OPTIMIZER: copies.of(trainer.optimizers.state_dict()),
        LR_SCHEDULER: copies.of(trainer.lr_schedulers.state_dict()),
        # Not the current positions: data read during a sync is not in the anchor.
        DATALOADER: trainer.dataloader.committed.tensors(),
        TRAIN_STATE: trainer.state_dict(),
        **state,
    }


def _find_in_snapshot(trainer: RankTrainer, copies: HostCopies) -> None:
    """Note where the snapshot has the outer state, and the parameters if they are the anchor."""
    flats, are_anchor = (trainer.engine.anchor(), trainer.engine.momentum()), not _has_own_anchor(trainer)
    for parameter, fragment, span in _spans(trainer.model_parts, trainer.run_config.diloco.fragments):
        for kind, flat in zip(("anchor", "momentum"), flats, strict=True):
            copies.register(flat[fragment][span], (OUTER, f"{fragment}.{kind}", span.start))
        if are_anchor:
            copies.register(parameter, (OUTER, f"{fragment}.anchor", span.start))


def estimated_bytes(trainer: RankTrainer, dtype: torch.dtype | None = None) -> int:
    """Return the size of the whole state, or of the parameters in ``dtype``. All ranks must call this."""
    held = [parameter for _, parameter in named_parameters(trainer.model_parts)]
    count = sum(parameter.numel() for parameter in held)
    if dtype is not None:
        size = count * dtype.itemsize
    else:
        # Parameters and Adam's two moments, and the outer state in float32.
        outer = (
            1 + _has_own_anchor(trainer) if trainer.run_config.diloco.traits.outer_state is OuterStateKind.FLAT else 0
        )
        size = 3 * sum(parameter.numel() * parameter.element_size() for parameter in held) + 4 * outer * count
        # Muon has one moment only.
        groups = [group for each in trainer.optimizers if isinstance(each, Muon) for group in each.param_groups]
        size -= sum(parameter.numel() * parameter.element_size() for group in groups for parameter in group["params"])
    # Each rank has counted the unsharded parameters of its pipeline stage.
    sizes = [row[0] for row in trainer.replica_group.gather([size])]
    return sum(sizes) * trainer.run_config.parallelism.pipeline_parallel_degree // len(sizes)


def parameters(trainer: RankTrainer, dtype: torch.dtype) -> dict[str, Any]:
    """Return host copies of the parameters, in ``dtype``, and of the buffers. All ranks must call this."""
    state: dict[str, Any] = HostCopies().of(ModelWrapper(trainer.model_parts).state_dict())
    # The experts' bias keeps its type: its steps are finer than bfloat16.
    buffers = {canonical_fqn(name) for part in trainer.model_parts for name, _ in persistent_buffers(part)}
    return {name: value if name in buffers else value.to(dtype) for name, value in state.items()}


@torch.no_grad()
def read(trainer: RankTrainer, checkpoint: Checkpoint) -> OuterContent:
    """Load a checkpoint: parameters, moments, LR, step and data positions. Each rank reads independently.

    Hyperparameters such as learning rate and weight decay come from this run's config.

    Raises:
        ConfigError: the checkpoint is for another model or optimizer.
    """
    model, positions = ModelWrapper(trainer.model_parts), dict[str, torch.Tensor]()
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
        if has_section(checkpoint.path, OUTER_ANCHOR):
            state[OUTER_ANCHOR] = anchor = like_parameters(trainer.model_parts)
        positions |= _stored_part(checkpoint.path, trainer.dataloader.committed)
        fill(state, tensor_reader(checkpoint.path))
    except (CheckpointException, OSError) as error:
        raise ConfigError(
            f"the checkpoint {checkpoint.path} cannot be loaded ({error_summary(error)}): resume with the model, the "
            "optimizer and the training.dataloader.virtual_shards of the run that wrote it, on hosts that all see it"
        ) from error
    model.load_state_dict(state)
    # Sources that the resume has added come last, and begin at their start.
    table = PositionTable.from_tensors(positions).extended(len(trainer.dataloader.committed))
    trainer.dataloader.commit(table)
    trainer.dataloader.restore(table)
    trainer.step = checkpoint.info.step
    set_lr_step(trainer.lr_schedulers, trainer.step)
    info = checkpoint.info
    recent = RecentSyncs.resumed(trainer.run_config.diloco.fragments, info.outer_step, info.losses)
    return OuterContent(momentum=momentum, anchor=anchor, recent=recent)


def by_parameter(
    model_parts: Sequence[nn.Module], fragments: int, flat: Flat, copies: HostCopies | None = None
) -> dict[str, torch.Tensor]:
    """Return host copies by parameter, each with its parameter's shape and sharding. See ``copy_full_state``."""
    named, copies = like_parameters(model_parts), copies or HostCopies()
    for name, part in _parts(model_parts, fragments, flat):
        copies.fill(named[name], part)
    return named


def into_flat(model_parts: Sequence[nn.Module], fragments: int, named: Mapping[str, torch.Tensor], flat: Flat) -> None:
    """The inverse of :func:`by_parameter`: fill ``flat``."""
    for name, part in _parts(model_parts, fragments, flat):
        part.copy_(local(named[name]).reshape(-1))


def like_parameters(model_parts: Sequence[nn.Module]) -> dict[str, torch.Tensor]:
    """Return float32 host tensors of the parameters' shapes and shardings, to be filled."""
    return {
        name: torch.empty_like(p.detach(), dtype=torch.float32, device="cpu")
        for name, p in named_parameters(model_parts)
    }


def named_parameters(model_parts: Sequence[nn.Module]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the parameters and persistent buffers under torchtitan's checkpoint names."""
    for part in model_parts:
        for name, parameter in synced_tensors(part):
            yield canonical_fqn(name), parameter


def _parts(model_parts: Sequence[nn.Module], fragments: int, flat: Flat) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield each parameter's name and its slice of ``flat``."""
    names = {id(parameter): name for name, parameter in named_parameters(model_parts)}
    for parameter, fragment, span in _spans(model_parts, fragments):
        yield names[id(parameter)], flat[fragment][span]


def _spans(model_parts: Sequence[nn.Module], fragments: int) -> Iterator[tuple[torch.Tensor, str, slice]]:
    """Yield each parameter, the number of its fragment, and its range in the fragment's flat tensors."""
    for index, module in enumerate(split(model_parts, fragments)):
        start = 0
        for _, parameter in synced_tensors(module):
            stop = start + local(parameter.detach()).numel()
            yield parameter, str(index), slice(start, stop)
            start = stop


def fill(state: dict[str, Any], reader: dcp.StorageReader) -> None:
    """Read the tensors of ``state`` in place. Each rank reads its own shards independently.

    Raises:
        CheckpointException: a tensor is missing or has another shape.
    """
    with warnings.catch_warnings():
        # torch warns that it assumes a single process, which is intended.
        warnings.simplefilter("ignore")
        dcp.load(state, storage_reader=reader, no_dist=True)


def error_summary(error: BaseException) -> str:
    """Summarize an error in one line. torch's CheckpointException would show the tracebacks of all ranks."""
    if isinstance(error, CheckpointException):
        error = next(iter(error.failures.values()))[0]
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    return f"{type(error).__name__}: {lines[0] if lines else ''}"


def _has_own_anchor(trainer: RankTrainer) -> bool:
    """Return whether the parameters differ from the anchor right after a commit."""
    diloco = trainer.run_config.diloco
    rounded = any(parameter.dtype != torch.float32 for part in trainer.model_parts for parameter in part.parameters())
    return diloco.fragments > 1 or diloco.overlap_steps > 0 or rounded


def _stored_part(path: Location, table: PositionTable) -> dict[str, torch.Tensor]:
    """Return tensors for as much of a table as the checkpoint in that folder has."""
    stored: Mapping[str, Any] = tensor_reader(path).read_metadata().state_dict_metadata
    first = stored.get(f"{DATALOADER}.{POSITIONS}")
    return {
        name: tensor[: first and first.size[0]]
        for name, tensor in table.tensors().items()
        if name == POSITIONS or f"{DATALOADER}.{name}" in stored
    }


def has_section(path: Location, section: str) -> bool:
    """Return whether a section, or a tensor in one, is part of the checkpoint in that folder."""
    keys = tensor_reader(path).read_metadata().state_dict_metadata
    return any(f"{key}.".startswith(f"{section}.") for key in keys)
