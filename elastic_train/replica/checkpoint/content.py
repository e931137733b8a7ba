"""The content of a checkpoint: torchtitan's keys, and the outer state by parameter.

The parameters are at the top level, next to ``optimizer``, ``lr_scheduler``, ``dataloader`` and ``train_state``, as
torchtitan's tools expect. The elastic engine adds ``outer_momentum``, and ``outer_anchor`` if it differs from the
parameters. Tensors are sharded as in memory, and resharded on reading.

In memory the outer state is one flat tensor per fragment and rank (``diloco.outer_state``). A checkpoint stores it by
parameter, so that it can be read with any number of ranks and fragments.

Persistent buffers count as parameters here. They are in the same sections, under their own names. Tied weights have
both names at the top level, and the first one in the outer state. Random generators are not saved.

A script's tensors begin with ``module.``, and its other state is under ``script_state``.

Frozen parameters are only at the top level. Earlier releases have put them into the outer state too.
"""

from __future__ import annotations

import itertools
import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.tensor import DTensor

from elastic_train.config import ConfigError, DilocoConfig, RunConfig
from elastic_train.config.engines import OuterStateKind
from elastic_train.data.position import POSITIONS, PositionTable
from elastic_train.diloco.common.recent_syncs import RecentSyncs
from elastic_train.diloco.engine import OuterSync
from elastic_train.diloco.model_tensors import (
    CARRIED,
    MODULE,
    OtherState,
    canonical_fqn,
    frozen_parameters,
    persistent_buffers,
    synced_tensors,
    trained_tensors,
)
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.outer_state import FlatFragment, split
from elastic_train.diloco.updates.snapshot_publisher import OUTER
from elastic_train.replica.checkpoint.host_copies import HostCopies, SnapshotPosition
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.checkpoint.tensor_files import tensor_reader
from elastic_train.replica.checkpoint.unpickling import UnsafeCheckpoint
from elastic_train.replica.own_code.optimizer_numbers import IN_GROUP
from elastic_train.replica.titan.muon import Muon
from elastic_train.replica.training_state import TrainingState, set_lr_step
from elastic_train.storage.store_path import Location
from elastic_train.tensors.shards import StateMismatch, local

Flat = Mapping[str, torch.Tensor]
"""A float32 tensor for each fragment, by its number (``OuterSync.anchor``)."""

OPTIMIZER, LR_SCHEDULER, DATALOADER, TRAIN_STATE = "optimizer", "lr_scheduler", "dataloader", "train_state"
"""As in torchtitan, which a script's rank does not import."""
OTHER_STATE = "script_state"
OUTER_ANCHOR = "outer_anchor"
OUTER_MOMENTUM = "outer_momentum"

_MOMENTS = "state."
"""Prefix of the optimizer's tensor entries. Its other entries come from the config."""


@dataclass(frozen=True, kw_only=True)
class OuterContent:
    """The outer state that was read, by parameter: this rank's shards."""

    momentum: Mapping[str, torch.Tensor]
    """Empty if this engine has no outer state; zeros if the one that wrote the checkpoint had none."""
    anchor: Mapping[str, torch.Tensor]
    """A parameter that is not in it is its own anchor."""
    recent: RecentSyncs


def copy_full_state(
    state: TrainingState, engine: OuterSync, diloco: DilocoConfig, copies: HostCopies | None = None
) -> dict[str, Any]:
    """Return host copies of all that a resume needs. All ranks must call this, after a commit.

    Args:
        copies: makes them, and must ``read`` them for the writer. None: they are complete.
    """
    parts, copies = state.model_parts, copies or HostCopies()
    entries: dict[str, Any] = {}
    if _has_flat_state(engine, diloco):
        _register_snapshot_tensors(parts, engine, diloco, copies)
        flats = {OUTER_MOMENTUM: engine.momentum()}
        flats |= {OUTER_ANCHOR: engine.anchor()} if _has_own_anchor(parts, diloco) else {}
        for section, flat in flats.items():
            entries[section] = _without_foreign_buffers(parts, by_parameter(parts, diloco.fragments, flat, copies))
    if state.other is not None:
        entries[OTHER_STATE] = copies.of(state.other.tensors())
    return {
        **{name: copies.of(value) for name, value in _entries_to_write(parts)},
        OPTIMIZER: copies.of(state.optimizers.state_dict()),
        LR_SCHEDULER: {} if state.lr_schedulers is None else copies.of(state.lr_schedulers.state_dict()),
        # Not the current positions: data read during a sync is not in the anchor.
        DATALOADER: state.dataloader.committed.tensors(),
        TRAIN_STATE: asdict(state.counters),
        **entries,
    }


def _has_flat_state(engine: OuterSync, diloco: DilocoConfig) -> bool:
    return diloco.traits.outer_state is OuterStateKind.FLAT and bool(engine.momentum())


def _register_snapshot_tensors(
    model_parts: Sequence[nn.Module], engine: OuterSync, diloco: DilocoConfig, copies: HostCopies
) -> None:
    """Note where the snapshot has the outer state, and the parameters if they are the anchor."""
    flats, are_anchor = (engine.anchor(), engine.momentum()), not _has_own_anchor(model_parts, diloco)
    for parameter, fragment, span in _spans(model_parts, diloco.fragments):
        for kind, flat in zip(("anchor", "momentum"), flats, strict=True):
            copies.register(flat[fragment][span], SnapshotPosition(OUTER, f"{fragment}.{kind}", span.start))
        if are_anchor:
            copies.register(parameter, SnapshotPosition(OUTER, f"{fragment}.anchor", span.start))


def estimated_bytes(
    state: TrainingState, config: RunConfig, replica_group: ReplicaGroup, dtype: torch.dtype | None = None
) -> int:
    """Return the size of the full state, or of the parameters in ``dtype``. All ranks must call this."""
    parameters = [parameter for _, parameter in named_parameters(state.model_parts)]
    frozen = [parameter for part in state.model_parts for _, parameter in frozen_parameters(part)]
    count = sum(parameter.numel() for parameter in parameters)
    if dtype is not None:
        size = (count + sum(parameter.numel() for parameter in frozen)) * dtype.itemsize
    else:
        # Parameters and Adam's two moments, and the outer state in float32.
        has_outer_state = config.diloco.traits.outer_state is OuterStateKind.FLAT
        outer = 1 + _has_own_anchor(state.model_parts, config.diloco) if has_outer_state else 0
        size = 3 * sum(parameter.numel() * parameter.element_size() for parameter in parameters) + 4 * outer * count
        size += sum(parameter.numel() * parameter.element_size() for parameter in frozen)
        # Muon has one moment only.
        muons = [optimizer for optimizer in state.optimizers if isinstance(optimizer, Muon)]
        groups = [group for muon in muons for group in muon.param_groups]
        size -= sum(parameter.numel() * parameter.element_size() for group in groups for parameter in group["params"])
    # Each rank has counted the unsharded parameters of its pipeline stage.
    sizes = replica_group.gather_int(size)
    return sum(sizes) * config.parallelism.pipeline_parallel_degree // len(sizes)


def copy_parameters(
    model_parts: Sequence[nn.Module], engine: OuterSync, diloco: DilocoConfig, copies: HostCopies, dtype: torch.dtype
) -> dict[str, Any]:
    """Return host copies of the parameters, in ``dtype``, and of the buffers. Call it as ``copy_full_state``."""
    if _has_flat_state(engine, diloco):
        _register_snapshot_tensors(model_parts, engine, diloco, copies)
    # The experts' bias keeps its type: its steps are finer than bfloat16.
    buffers = {canonical_fqn(name) for part in model_parts for name, _ in persistent_buffers(part)}
    return {
        name: copies.of(value, None if name in buffers else dtype) for name, value in _entries_to_write(model_parts)
    }


def model_entries(model_parts: Sequence[nn.Module]) -> dict[str, Any]:
    """Return the ``state_dict`` of all parts. All ranks must call this.

    torchtitan's ``ModelWrapper`` would hold a second copy of all that is gathered for it: 27 GB on each GPU for 70B.
    """
    return {name: value for part in model_parts for name, value in part.state_dict().items()}


def load_model_entries(model_parts: Sequence[nn.Module], entries: Mapping[str, Any]) -> None:
    """The inverse of :func:`model_entries`. Other entries are ignored."""
    for part in model_parts:
        part.load_state_dict(entries, strict=False)


def _entries_to_write(model_parts: Sequence[nn.Module]) -> Iterator[tuple[str, Any]]:
    """Return this rank's entries of the model, and hold none that the caller has taken. All ranks must call this.

    Queries, keys and values are one matrix in memory and three in a checkpoint. To split it, torchtitan gathers it on
    every rank. If all kept the result, each would hold a tenth of the whole model, on its GPU and then on its host. So
    the ranks take turns in keeping it.
    """
    turns = itertools.count()

    def keep_on_one_rank(module: nn.Module, entries: dict[str, Any], prefix: str, _: Any) -> None:
        turn = next(turns)
        for name in [name for name in entries if name.startswith(prefix)]:
            if isinstance(tensor := entries[name], DTensor) and all(each.is_replicate() for each in tensor.placements):
                ranks = tensor.device_mesh.mesh.flatten().tolist()
                if ranks[turn % len(ranks)] != dist.get_rank():
                    del entries[name]

    with ExitStack() as hooks:
        modules: Iterator[Any] = nn.ModuleList(model_parts).modules()
        for module in modules:
            if hasattr(module, "wqkv"):
                hooks.enter_context(module.register_state_dict_post_hook(keep_on_one_rank))
        entries = _without_foreign_buffers(model_parts, model_entries(model_parts))
    return ((name, entries.pop(name)) for name in list(entries))


def _without_foreign_buffers(model_parts: Sequence[nn.Module], entries: dict[str, Any]) -> dict[str, Any]:
    """Leave the buffers of a user's model to rank 0, whose model a script for DDP saves.

    With DiLoCo each rank has its own. torch's writer would take a mean from one rank, and its variance from another.
    """
    if not (dist.is_initialized() and dist.get_rank()):
        return entries
    buffers = (each for part in model_parts for each in part.named_buffers(remove_duplicate=False))
    foreign = {
        canonical_fqn(name) for name, each in buffers if name.startswith(MODULE) and not isinstance(each, DTensor)
    }
    return {name: value for name, value in entries.items() if name not in foreign}


@torch.no_grad()
def load_checkpoint(
    checkpoint: Checkpoint, state: TrainingState, diloco: DilocoConfig, *, averages_gradients: bool = False
) -> OuterContent:
    """Load a checkpoint: parameters, moments, LR, step and data positions. Each rank reads independently.

    Hyperparameters such as learning rate and weight decay come from this run's config.

    Args:
        averages_gradients: whether the next step does. The outer state is then left out.

    Raises:
        ConfigError: the checkpoint is for another model or optimizer.
    """
    positions: dict[str, torch.Tensor] = {}
    has_outer_state = diloco.traits.outer_state is OuterStateKind.FLAT and not averages_gradients
    momentum = like_parameters(state.model_parts) if has_outer_state else {}
    entries: dict[str, Any] = {
        **model_entries(state.model_parts),
        DATALOADER: positions,
    }
    try:
        # The writer had no outer state, or none for a parameter that was frozen then.
        with_momentum = names_in(checkpoint.path, OUTER_MOMENTUM)
        entries[OUTER_MOMENTUM] = {name: tensor for name, tensor in momentum.items() if name in with_momentum}
        for name in momentum.keys() - with_momentum:
            local(momentum[name]).zero_()
        if state.other is not None:
            entries[OTHER_STATE] = _allocate_for_script(checkpoint.path, state.optimizers, state.other)
        # The live tensors: reading fills them.
        entries[OPTIMIZER] = {k: v for k, v in state.optimizers.state_dict().items() if k.startswith(_MOMENTS)}
        from_groups = {} if state.other else _fit_moments(checkpoint.path, entries[OPTIMIZER], state)
        positions |= _stored_part(checkpoint.path, state.dataloader.committed)
        fill(entries, tensor_reader(checkpoint.path))
        load_model_entries(state.model_parts, entries)
        anchor = load_anchor(checkpoint.path, state.model_parts)
    except (CheckpointException, OSError) as error:
        raise ConfigError(
            f"the checkpoint {checkpoint.path} cannot be loaded ({error_summary(error)}): resume with the model, the "
            "optimizer and the training.dataloader.virtual_shards of the run that wrote it, on hosts that all see it"
        ) from error
    if state.other is not None:
        _load_other(checkpoint.path, state.other, entries[OTHER_STATE])
    for key, number in from_groups.items():
        number.fill_(entries[OPTIMIZER][key])
    # Sources that the resume has added come last, and begin at their start.
    table = PositionTable.from_tensors(positions).extended(len(state.dataloader.committed))
    state.load_positions(table)
    state.counters.step = checkpoint.info.step
    set_lr_step(state.lr_schedulers, state.counters.step)
    info = checkpoint.info
    recent = RecentSyncs.resumed(diloco.fragments, info.outer_step, info.losses)
    return OuterContent(momentum=momentum, anchor=anchor, recent=recent)


@torch.no_grad()
def load_script(path: Location, model: nn.Module, optimizers: Any, other: OtherState) -> None:
    """Load what a checkpoint has of a script's own objects, and nothing of the run. Each rank reads independently.

    Raises:
        ConfigError: the checkpoint is for another model or optimizer.
    """
    try:
        entries = {**model_entries([model]), OTHER_STATE: _allocate_for_script(path, optimizers, other)}
        entries[OPTIMIZER] = optimizers.state_dict()
        fill(entries, tensor_reader(path))
        load_model_entries([model], entries)
        load_anchor(path, [model])
    except (CheckpointException, OSError) as error:
        raise ConfigError(
            f"the checkpoint {path} of a finished stage cannot be loaded ({error_summary(error)}): let the script "
            "build the model and the optimizer that it had in that stage, on hosts that all see the checkpoint"
        ) from error
    _load_other(path, other, entries[OTHER_STATE])


def _load_other(path: Location, other: OtherState, stored: Mapping[str, torch.Tensor]) -> None:
    try:
        other.load(stored)
    except StateMismatch as error:
        raise ConfigError(
            f"the checkpoint {path} does not fit the script ({error}): give join the state that it had, or begin a "
            "new run"
        ) from error


@torch.no_grad()
def load_anchor(path: Location, model_parts: Sequence[nn.Module]) -> dict[str, torch.Tensor]:
    """Set each parameter that has a stored anchor to that, and return these anchors in float32.

    The anchor is the shared model. The data positions exclude training beyond it, so that data is read again.
    """
    stored, tensors = names_in(path, OUTER_ANCHOR), all_tensors(model_parts)
    anchor = {name: _on_host_like(tensor) for name, tensor in tensors.items() if name in stored}
    if anchor:
        fill({OUTER_ANCHOR: anchor}, tensor_reader(path))
    for name, values in anchor.items():
        local(tensors[name]).copy_(local(values))
    return anchor


def _allocate_for_script(path: Location, optimizers: Any, other: OtherState) -> dict[str, torch.Tensor]:
    """Give a script's optimizers the moments that the checkpoint has, and return room for its other state.

    Neither need exist before the first step, so only the checkpoint tells their shapes.
    """
    metadata: Mapping[str, Any] = tensor_reader(path).read_metadata().state_dict_metadata

    def stored(section: str) -> dict[str, torch.Tensor]:
        return {
            key.removeprefix(f"{section}."): torch.empty(entry.size, dtype=entry.properties.dtype, device="meta")
            for key, entry in metadata.items()
            if key.startswith(f"{section}.")
        }

    optimizers.allocate(stored(OPTIMIZER))
    sharded = other.sharded_tensors()
    return {
        name: torch.empty_like(sharded[name]) if name in sharded else torch.empty_like(like, device="cpu")
        for name, like in stored(OTHER_STATE).items()
    }


def _fit_moments(path: Location, moments: dict[str, Any], state: TrainingState) -> dict[str, torch.Tensor]:
    """Give the optimizers and ``moments`` the entries that the checkpoint has, where those may differ.

    A parameter of a wrapped model may never have had a gradient, and has no moments then. The user's optimizer carries
    only the numbers that it has changed so far (``own_code.optimizer_numbers``).

    Returns:
        The carried numbers that an earlier release has stored only with their groups, by the keys that it gave them.
    """
    metadata: Mapping[str, Any] = tensor_reader(path).read_metadata().state_dict_metadata
    stored = {key.removeprefix(f"{OPTIMIZER}."): entry for key, entry in metadata.items()}
    keys_of = defaultdict(list)
    for owner, _, key in (name.rpartition(".") for name in stored if name.startswith(_MOMENTS)):
        keys_of[owner].append(key)
    from_groups = {}
    for optimizer in state.optimizers:
        for group in optimizer.param_groups:
            for name, parameter in zip(group["param_names"], group["params"], strict=True):
                owner, own = f"{_MOMENTS}{name}", optimizer.state.pop(parameter, {})
                carried = [key for key in keys_of.get(owner, ()) if key.startswith(CARRIED)]
                is_untrained = bool(keys_of) and len(carried) == len(keys_of.get(owner, ()))
                for key in [key for key in own if is_untrained or key.startswith(CARRIED)]:
                    moments.pop(f"{owner}.{key}", None)
                    in_group = f"param_groups.{name}.{key.removeprefix(IN_GROUP)}"
                    if key.startswith(IN_GROUP) and not carried and in_group in stored:
                        moments[in_group], from_groups[in_group] = None, own[key]
                    else:
                        del own[key]
                for key in carried:
                    dtype = stored[f"{owner}.{key}"].properties.dtype
                    own[key] = moments[f"{owner}.{key}"] = torch.zeros((), dtype=dtype, device="cpu")
                if own:
                    optimizer.state[parameter] = own
    return from_groups


def by_parameter(
    model_parts: Sequence[nn.Module], fragments: int, flat: Flat, copies: HostCopies | None = None
) -> dict[str, torch.Tensor]:
    """Return host copies by parameter, each with its parameter's shape and sharding. See ``copy_full_state``."""
    named, copies = like_parameters(model_parts), copies or HostCopies()
    for name, part in _parts(model_parts, fragments, flat):
        copies.fill(named[name], part)
    return named


def copy_into_flat(
    model_parts: Sequence[nn.Module], fragments: int, named: Mapping[str, torch.Tensor], flat: Flat
) -> None:
    """The inverse of :func:`by_parameter`: fill the ranges of the ``named`` parameters in ``flat``."""
    for name, part in _parts(model_parts, fragments, flat):
        if name in named:
            part.copy_(local(named[name]).reshape(-1))


def fill_fragments(fragments: Sequence[FlatFragment], model_parts: Sequence[nn.Module], outer: OuterContent) -> None:
    """Load a checkpoint's outer state into new fragments. Call this before the engine hashes them."""
    states = {str(index): fragment.committed for index, fragment in enumerate(fragments)}
    copy_into_flat(
        model_parts, len(fragments), outer.momentum, {name: state.momentum for name, state in states.items()}
    )
    # The parameters have it already, but perhaps rounded.
    copy_into_flat(model_parts, len(fragments), outer.anchor, {name: state.anchor for name, state in states.items()})


def like_parameters(model_parts: Sequence[nn.Module]) -> dict[str, torch.Tensor]:
    """Return float32 host tensors of the trained parameters' shapes and shardings, to be filled."""
    return {name: _on_host_like(parameter) for name, parameter in named_parameters(model_parts)}


def _on_host_like(parameter: torch.Tensor) -> torch.Tensor:
    return torch.empty_like(parameter.detach(), dtype=torch.float32, device="cpu")


def all_tensors(model_parts: Sequence[nn.Module]) -> dict[str, torch.Tensor]:
    """Return ``named_parameters`` and the frozen ones."""
    return {canonical_fqn(name): tensor for part in model_parts for name, tensor in synced_tensors(part)}


def named_parameters(model_parts: Sequence[nn.Module]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the trained parameters and persistent buffers under torchtitan's checkpoint names."""
    for part in model_parts:
        for name, parameter in trained_tensors(part):
            yield canonical_fqn(name), parameter


def _parts(model_parts: Sequence[nn.Module], fragments: int, flat: Flat) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield each parameter's name and its slice of ``flat``."""
    names = {id(parameter): name for name, parameter in named_parameters(model_parts)}
    for parameter, fragment, span in _spans(model_parts, fragments):
        yield names[id(parameter)], flat[fragment][span]


class _ParameterSpan(NamedTuple):
    parameter: torch.Tensor
    fragment: str
    span: slice


def _spans(model_parts: Sequence[nn.Module], fragments: int) -> Iterator[_ParameterSpan]:
    """Yield each parameter, the number of its fragment, and its range in the fragment's flat tensors."""
    for index, module in enumerate(split(model_parts, fragments)):
        start = 0
        for _, parameter in trained_tensors(module):
            stop = start + local(parameter.detach()).numel()
            yield _ParameterSpan(parameter, str(index), slice(start, stop))
            start = stop


def fill(entries: dict[str, Any], reader: dcp.StorageReader) -> None:
    """Read the tensors of ``entries`` in place. Each rank reads its own shards independently.

    Raises:
        CheckpointException: a tensor is missing or has another shape.
        UnsafeCheckpoint: an entry names code.
    """
    with warnings.catch_warnings():
        # torch warns that it assumes a single process, which is intended.
        warnings.simplefilter("ignore")
        try:
            dcp.load(entries, storage_reader=reader, no_dist=True)
        except CheckpointException as error:
            if isinstance(cause := next(iter(error.failures.values()))[0], UnsafeCheckpoint):
                raise cause from None
            raise


def error_summary(error: BaseException) -> str:
    """Summarize an error in one line. torch's CheckpointException would show the tracebacks of all ranks."""
    if isinstance(error, CheckpointException):
        error = next(iter(error.failures.values()))[0]
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    return f"{type(error).__name__}: {lines[0] if lines else ''}"


def _has_own_anchor(model_parts: Sequence[nn.Module], diloco: DilocoConfig) -> bool:
    """Return whether the parameters differ from the anchor right after a commit."""
    rounded = any(parameter.dtype != torch.float32 for part in model_parts for parameter in part.parameters())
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


def names_in(path: Location, section: str) -> set[str]:
    """Return the names of a section's tensors in the checkpoint in that folder."""
    keys = tensor_reader(path).read_metadata().state_dict_metadata
    return {key.removeprefix(f"{section}.") for key in keys if key.startswith(f"{section}.")}


def has_section(path: Location, section: str) -> bool:
    """Return whether a section, or a tensor in one, is part of the checkpoint in that folder."""
    keys = tensor_reader(path).read_metadata().state_dict_metadata
    return any(f"{key}.".startswith(f"{section}.") for key in keys)
