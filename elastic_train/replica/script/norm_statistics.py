"""The running statistics of a script's norm layers, which a step moves to the mean of what its passes make of them.

Each pass begins with those of the last step. What it leaves is added to the step's tallies, in float64, which holds the
sum at any size.
A count of batches goes on by the passes of slot 0 on rank 0, as under DDP.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, cast

import torch
from torch import nn

from elastic_train.tensors.shards import local

COUNT = "num_batches_tracked"


class Place(NamedTuple):
    """Where the script's model has a buffer. A pass may put another tensor there."""

    module: nn.Module
    key: str

    @property
    def live(self) -> torch.Tensor | None:
        return self.module._buffers.get(self.key)


class NormStatistics:
    """Those of one rank."""

    def __init__(
        self, places: Sequence[Place], shared: Sequence[torch.Tensor], counts: Mapping[str, Place], passes: int
    ) -> None:
        """
        Args:
            shared: for each place, the copy that the replicas keep equal.
            counts: the counts of batches, by name.
            passes: of one slot in a step.
        """
        self._places, self._shared = places, [local(copy) for copy in shared]
        self._count_names, self._count_places = list(counts), list(counts.values())
        self._passes = passes
        self._counts = self._live_counts()
        self.after_step: torch.Tensor | None = None
        """With averaged gradients: the statistics as the script has left them after the last step, from which the
        next step's passes begin. What it has done to them thus becomes part of the mean."""

    def __len__(self) -> int:
        """Return the length of a ``tally``."""
        return sum(copy.numel() for copy in self._shared) + len(self._count_places)

    @torch.no_grad()
    def write(self) -> None:
        """Give the script's model those from which a pass begins."""
        if self.after_step is not None:
            _fill(_live(self._places), self.after_step)
        elif self._shared:
            torch._foreach_copy_(_live(self._places), self._shared)
        if self._count_places:
            torch._foreach_copy_(_live(self._count_places), self._counts.unbind())

    @torch.no_grad()
    def read(self) -> None:
        """Share them as the script has left them."""
        self.after_step, self._counts = None, self._live_counts()
        if self._shared:
            torch._foreach_copy_(self._shared, _live(self._places))

    @torch.no_grad()
    def keep(self) -> None:
        """Make them ``after_step``."""
        if self._shared:
            self.after_step, self._counts = _flat(_live(self._places)), self._live_counts()

    @torch.no_grad()
    def tally(self, *, is_of_first_reader: bool) -> torch.Tensor:
        """Return what a pass has left, as float64."""
        if self._passes > 1:
            self._weigh_cumulative_means()
        values = _flat(_live(self._places))
        # The replicas would take a state that is not finite for a diverged one.
        values = torch.where(values.isfinite(), values, _flat(self._shared))
        return torch.cat([values, ((self._live_counts() - self._counts) * is_of_first_reader).to(values)])

    @torch.no_grad()
    def move(self, total: torch.Tensor, passes: int) -> None:
        """Make them the mean of so many passes, given the sum of their ``tally``."""
        total = total.to(self._shared[0].device)
        values, counts = total.split_with_sizes([len(total) - len(self._counts), len(self._counts)])
        _fill(self._shared, values / passes)
        self.after_step, self._counts = None, self._counts + counts.to(self._counts)

    def counts(self) -> dict[str, torch.Tensor]:
        return dict(zip(self._count_names, self._counts.clone(), strict=True))

    def load_counts(self, counts: Mapping[str, torch.Tensor]) -> None:
        if self._count_names:
            self._counts = torch.stack([counts[name].to(self._counts) for name in self._count_names])

    def _live_counts(self) -> torch.Tensor:
        return torch.stack(_live(self._count_places)) if self._count_places else torch.zeros(0, device="cpu")

    def _weigh_cumulative_means(self) -> None:
        """With ``momentum=None`` all batches count alike, so a pass must move them as far as all of its slot would.

        After 8 batches, a pass moves the mean by 1/9. A step of 4 passes must move it by 4/12.
        """
        places = enumerate(self._count_places)
        if not (cumulative := {module: at for at, (module, _) in places if getattr(module, "momentum", 0) is None}):
            return
        before, now = self._counts.double(), self._live_counts().double()
        factors = self._passes * now / (before + self._passes * (now - before)).clamp(min=1)
        flat = _flat(self._shared) if self.after_step is None else self.after_step
        starts = flat.split_with_sizes([copy.numel() for copy in self._shared])
        for place, live, start in zip(self._places, _live(self._places), starts, strict=True):
            if place.module in cumulative:
                live.copy_(start + (live - start) * factors[cumulative[place.module]])


def _live(places: Sequence[Place]) -> list[torch.Tensor]:
    return [local(cast("torch.Tensor", module._buffers[key])) for module, key in places]


def _fill(tensors: list[torch.Tensor], flat: torch.Tensor) -> None:
    parts = flat.split_with_sizes([tensor.numel() for tensor in tensors])
    torch._foreach_copy_(tensors, [part.view_as(tensor) for part, tensor in zip(parts, tensors, strict=True)])


def _flat(tensors: list[torch.Tensor]) -> torch.Tensor:
    return torch.cat([tensor.reshape(-1) for tensor in tensors]).double()
