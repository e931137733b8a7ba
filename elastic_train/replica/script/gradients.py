"""Keeps the gradients of a step's earlier passes away from the script while it runs the next.

A script may be written for one batch in a step, and gets several when a replica is missing. If it drops, scales or
reads ``.grad``, it must meet only that of its last batch. And CUDA graphs reuse the memory of a pass's gradients in the
next pass. No tensor shows whether it is such memory, so the first gradients of a step are copied in any case.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from functools import wraps
from typing import Any
from unittest.mock import patch

import torch
from torch import nn

from elastic_train.config import ConfigError
from elastic_train.tensors.shards import local


class EarlierGradients:
    """Call ``set_aside`` before a further pass of a step, and ``add_back`` after it."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        self.stay_in_place = False
        """Whether passes add to them directly. An exchange beside the backward pass needs that."""
        self._has_room: bool | None = None
        self._is_touched = False
        """Whether the script drops or changes gradients in a pass, as between two backward passes."""
        self._is_first_pass = True
        self._norms: torch.Tensor | None = None
        """As the last backward pass has left the gradients, if a change of the script's has to show."""
        self._versions: dict[int, int] | None = None
        """During a pass: ``_versions_of`` all parameters at its beginning."""
        self._held: list[torch.Tensor | None] = []
        self._copies: dict[int, torch.Tensor] = {}
        """By the parameter's index: the gradients of this step that lie in memory of our own."""

    def watching(self) -> AbstractContextManager[object]:
        """Within the block it learns what each backward pass leaves. A change through ``.data`` has no version."""

        @wraps(backward := torch.autograd.backward)
        def watched(*arguments: Any, **options: Any) -> None:
            backward(*arguments, **options)
            # Activation checkpointing may run backward passes within one.
            is_inner = torch._C._current_graph_task_id() >= 0
            if self._versions is not None and not is_inner and (self.stay_in_place or self._is_first_pass):
                self._norms = _norms_of(self._parameters)

        return patch.object(torch.autograd, "backward", torch.compiler.disable(watched))  # type: ignore[no-untyped-call]

    def begin_pass(self) -> None:
        self._versions = _versions_of(self._parameters) if self.stay_in_place else {}

    def may_zero(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Return whether the script's ``zero_grad`` would drop only gradients of its running pass.

        Raises:
            ConfigError: those have been added to others, or are on their way to the peers.
        """
        if self._versions is None or _versions_of(parameters).items() <= self._versions.items():
            return False
        if self.stay_in_place:
            raise ConfigError(
                "the script calls zero_grad() between backward() and run.step, while gradients are summed in place: "
                "leave out diloco.overlap_backward, or use torch.autograd.grad for the other backward pass"
            )
        self._is_touched = True
        return True

    @torch.no_grad()
    def set_aside(self) -> None:
        if self._held or all(parameter.grad is None for parameter in self._parameters):
            return
        if self._has_room is None:
            self._has_room = _has_room_for_second(self._parameters)
            self.stay_in_place |= not (self._has_room or self._is_touched)
        gradients = {index: each.grad for index, each in enumerate(self._parameters) if each.grad is not None}
        if new := {index: each for index, each in gradients.items() if each is not self._copies.get(index)}:
            # Unlike clones, that takes a few kernels for all.
            self._copies.update(zip(new, torch._foreach_mul(list(new.values()), 1), strict=True))
        self._held = [self._copies[index] if index in gradients else None for index in range(len(self._parameters))]
        for parameter, gradient in zip(self._parameters, self._held, strict=True):
            parameter.grad = gradient if self.stay_in_place else None

    @torch.no_grad()
    def add_back(self, *, may_be_replaced: bool) -> None:
        """
        Args:
            may_be_replaced: whether DDP may put views of its buckets in the place of the gradients.

        Raises:
            ConfigError: the script has dropped or changed gradients that had to stay in place.
        """
        held, self._held, self._versions = self._held, [], None
        pairs = [(each, earlier) for each, earlier in zip(self._parameters, held, strict=False) if earlier is not None]
        norms, self._norms, self._is_first_pass = self._norms, None, False
        is_changed = norms is not None and not torch.equal(norms, _norms_of(self._parameters))
        self._is_touched |= is_changed
        if self.stay_in_place:
            are_kept = (each.grad is not None and (may_be_replaced or each.grad is earlier) for each, earlier in pairs)
            if is_changed or not all(are_kept):
                raise ConfigError(
                    "the script changes .grad after backward(), where the gradients of a step are summed in place: "
                    "scale the loss instead, change them in a hook of optimizer.register_step_pre_hook, or leave out "
                    "diloco.overlap_backward if that is set"
                )
            return
        if used := [(earlier, each.grad) for each, earlier in pairs if each.grad is not None]:
            torch._foreach_add_([earlier for earlier, _ in used], [gradient for _, gradient in used])
        for parameter, earlier in pairs:
            parameter.grad = earlier

    def drop(self) -> None:
        """Drop all gradients."""
        self._held, self._versions, self._norms = [], None, None
        self.forget()
        for parameter in self._parameters:
            parameter.grad = None

    def forget(self) -> None:
        """Free the copies, once the step has ended."""
        self._copies = {}


def _versions_of(parameters: Iterable[torch.Tensor]) -> dict[int, int]:
    """Return what a backward pass changes."""
    return {id(each): local(each.grad)._version for each in parameters if each.grad is not None}


def _norms_of(parameters: Sequence[nn.Parameter]) -> torch.Tensor:
    """Return them on the host, without NaN, so that they can be compared."""
    gradients = [local(each.grad.detach()) for each in parameters if each.grad is not None and not each.grad.is_sparse]
    norms = torch._foreach_norm(gradients) if gradients else []
    return torch.stack([each.to(norms[0].device) for each in norms]).nan_to_num().cpu() if norms else torch.empty(0)


def _has_room_for_second(parameters: Sequence[nn.Parameter]) -> bool:
    """Return whether the device has ample memory for a second set of gradients, beyond what a pass has needed."""
    shards = [local(parameter.detach()) for parameter in parameters]
    if (device := shards[0].device).type != "cuda":
        return True
    unused = torch.cuda.memory_reserved(device) - torch.cuda.max_memory_allocated(device)
    # An optimizer may not have made its two moments yet.
    return torch.cuda.mem_get_info(device)[0] + unused > 4 * sum(shard.nbytes for shard in shards)
