"""What a script has given ``run.batches``, in one form for datasets, streams and loaders."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate

from elastic_train.config import ConfigError

_KNOWN_LOADERS = ("torch.", "torchdata.", "accelerate.")
_DEEPEST = 5
_SHARED_BYTES = 1 << 24


@dataclass(frozen=True, kw_only=True)
class GivenData:
    """The parts of a ``DataLoader``, with their meanings there."""

    dataset: Any
    batch_size: int | None
    """None: a batch sampler makes the batches, or each sample is one."""
    collate: Callable[[Any], Any]
    workers: int
    loader: Any = None
    """None: the script has given the dataset alone."""
    deliver: Callable[[Any], Any] | None = None
    """What the loader does to a batch in the script's process."""

    @classmethod
    def of(cls, data: Any, batch_size: int | None, collate: Callable[[Any], Any] | None, workers: int) -> GivenData:
        """
        Raises:
            ConfigError: no replica could tell which of its samples another one has left.
        """
        if isinstance(data, DataLoader):
            if batch_size not in (None, data.batch_size) or collate is not None or workers:
                raise ConfigError("run.batches takes batch_size, collate_fn and num_workers from its DataLoader")
            return cls._of_loader(data)
        if not (is_stream(data) or (hasattr(data, "__len__") and hasattr(data, "__getitem__"))):
            raise ConfigError(
                f"run.batches cannot tell which samples of a {type(data).__name__} a failed replica has left: pass a "
                "dataset with a length and an index, an IterableDataset or a DataLoader"
            )
        return cls(dataset=data, batch_size=batch_size or 1, collate=collate or default_collate, workers=workers)

    @classmethod
    def _of_loader(cls, loader: Any) -> GivenData:
        kind = type(loader)
        if not kind.__iter__.__module__.startswith(_KNOWN_LOADERS):
            raise ConfigError(
                f"run.batches would leave out what {kind.__name__}.__iter__ does to the batches: pass a plain "
                "DataLoader, and do that in its collate_fn or in the loop"
            )
        deliver: Callable[[Any], Any] | None = _pinned if loader.pin_memory and torch.cuda.is_available() else None
        if hasattr(loader, "base_dataloader"):
            deliver = _as_accelerate_delivers(loader, deliver)
        return cls(
            dataset=loader.dataset,
            batch_size=loader.batch_size,
            collate=loader.collate_fn,
            workers=loader.num_workers,
            loader=loader,
            deliver=deliver,
        )

    @property
    def is_stream(self) -> bool:
        return is_stream(self.dataset)

    @property
    def is_batched(self) -> bool:
        """Whether ``collate`` gets a list of samples, and not one."""
        return self.loader is None or self.loader.batch_sampler is not None

    @property
    def batches(self) -> int:
        """Of a loader or a stream: how many an epoch has; 0 if that is not known."""
        try:
            return -(-len(self.dataset) // (self.batch_size or 1)) if self.loader is None else len(self.loader)
        except TypeError:
            return 0

    @property
    def sampler(self) -> Iterable[Any]:
        """Of a loader: gives the indices of each batch."""
        sampler: Iterable[Any] = self.loader.batch_sampler if self.is_batched else self.loader.sampler
        return sampler

    @property
    def ordering(self) -> list[Any]:
        """The objects that decide which sample comes next."""
        of_loader = [] if self.loader is None else [self.loader, self.loader.sampler, self.loader.batch_sampler]
        return [each for each in [*of_loader, self.dataset if self.is_stream else None] if each is not None]


def is_stream(data: Any) -> bool:
    if isinstance(data, IterableDataset):
        return True
    return hasattr(data, "__iter__") and hasattr(data, "state_dict") and not hasattr(data, "__getitem__")


def set_epoch(owner: Any, epoch: int) -> None:
    """Tell a sampler or a dataset of a new epoch, as a loop over epochs does."""
    if hasattr(owner, "set_epoch"):
        owner.set_epoch(epoch)


def private_copy(value: Any) -> Any:
    """Return a copy of a sampler or a stream that only the run moves; None if there can be none.

    The script may use the original too, as to evaluate on one replica, or again in its next stage. The copy shares
    the samples and the models that it finds in the attributes.
    """
    try:
        return copy.deepcopy(value, {id(each): each for each in _shared_parts(value, _DEEPEST)})
    except (TypeError, RuntimeError, NotImplementedError):
        return None


def _shared_parts(value: Any, depth: int) -> Iterator[Any]:
    if isinstance(value, torch.Tensor | np.ndarray):
        # A small one may be shuffled in place.
        yield from [value] if value.nbytes > _SHARED_BYTES else ()
    elif isinstance(value, list | tuple):
        for entry in value[:_DEEPEST] if depth else ():
            yield from _shared_parts(entry, depth - 1)
    elif isinstance(value, torch.nn.Module) or _is_dataset(value):
        yield value
    elif depth:
        for attribute in getattr(value, "__dict__", {}).values():
            yield from _shared_parts(attribute, depth - 1)


def _is_dataset(value: Any) -> bool:
    return hasattr(value, "__getitem__") and not (is_stream(value) or isinstance(value, Mapping | Sequence))


def _pinned(batch: Any) -> Any:
    return torch.utils.data._utils.pin_memory.pin_memory(batch)  # type: ignore[no-untyped-call]


def _as_accelerate_delivers(loader: Any, before: Callable[[Any], Any] | None) -> Callable[[Any], Any] | None:
    """Do what a prepared loader does before its first batch, and return what it does to each."""
    from accelerate.utils import send_to_device, synchronize_rng_states

    is_dispatched = not hasattr(loader, "rng_types")
    if loader.skip_batches or (is_dispatched and loader.split_batches):
        raise ConfigError(
            "run.batches supports neither skip_first_batches, as the run resumes its data itself, nor split_batches "
            "for a stream: give the loader the batch size of one rank"
        )
    if not is_dispatched and loader.rng_types is not None:
        # The ranks divide one order among themselves.
        synchronize_rng_states(loader.rng_types, loader.synchronized_generator)
    device = loader.state.device if is_dispatched else loader.device
    if device is None:
        return before
    return lambda batch: send_to_device(before(batch) if before else batch, device, non_blocking=loader._non_blocking)
