"""The model's fragments (arXiv 2501.18512, section 3.1), and their outer state on one rank.

Each fragment has two flat pairs of anchor and momentum, sized like this rank's shards. All replicas have agreed on the
committed pair. The next outer step is computed into the candidate pair, and a commit swaps the two without allocating.
So a failed sync leaves the committed pair untouched, which the in-place step of ``torch.optim.SGD`` would not.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby
from typing import NamedTuple, TypeVar

import torch
from torch import nn

from elastic_train import host_kernels
from elastic_train.device import read_scalars
from elastic_train.diloco.common.arithmetic import Difference
from elastic_train.diloco.common.reports import UpdateSize
from elastic_train.diloco.model_tensors import layout_of, persistent_buffers, synced_tensors, trained_tensors
from elastic_train.host_kernels import BLOCK, Floats, in_parallel
from elastic_train.peer_ckpt.client import Allocate
from elastic_train.tensors.hashes import combine, hash_sum
from elastic_train.tensors.shards import StateMismatch, local

T = TypeVar("T")

_HOST_PIECE = 1 << 17
"""Numbers that stay in a core's cache while they are measured."""
_DEVICE_PIECE = 1 << 25
_ROUNDINGS = 16
"""Stochastic rounding moves one of billions of weights by up to this many last places, however small the steps are."""


def split(model_parts: Sequence[nn.Module], fragments: int) -> list[nn.Module]:
    """Split the model's layers into ``fragments`` strided groups, and distribute the other modules by size.

    Fragment ``f`` holds layers f, f + n, f + 2n, ... Everything else (embedding, norm, output), the largest first,
    goes to the fragment that is the smallest so far, the first of equals. A module that shares parameters with one
    added before goes with it. So every parameter is in exactly one fragment, which depends on shapes alone: the same
    on every replica. A persistent buffer goes with its module. One fragment is the whole model.

    Frozen parameters count towards the sizes, though they never sync: the fragments of a resumed run must stay those
    that it began with. So a fragment may have nothing to sync.

    Raises:
        ValueError: more fragments than layers, or parameters shared by modules that are in different fragments.
    """
    if fragments == 1:
        return [nn.ModuleList(model_parts)]
    layers = [layer for part in model_parts for layer in part.layers.values()]  # type: ignore[operator]
    if fragments > len(layers):
        raise ValueError(f"diloco.fragments = {fragments}, but the model has {len(layers)} layers")
    other_modules = [module for part in model_parts for module in _outside(set(layers), part)]
    other_modules.sort(key=lambda module: sum(p.numel() for p in module.parameters()), reverse=True)
    assignment = _FragmentAssignment(fragments)
    for number, layer in enumerate(layers):
        assignment.add(layer, number % fragments)
    for module in other_modules:
        assignment.add(module)
    return [nn.ModuleList(group) for group in assignment.modules]


def _outside(layers: set[nn.Module], module: nn.Module) -> Iterator[nn.Module]:
    """Yield modules with all tensors of ``module`` that are not in a layer."""
    for child in module.children():
        if layers.isdisjoint(child.modules()):
            yield child
        elif child not in layers:
            yield from _outside(layers, child)
    # Its own parameters: left out, they would never be averaged.
    yield from (nn.ParameterList([parameter]) for parameter in module.parameters(recurse=False))
    for name, buffer in persistent_buffers(module, recurse=False):
        holder = nn.Module()
        holder.register_buffer(name, buffer)
        yield holder


class _FragmentAssignment:
    """Assigns modules to fragments."""

    def __init__(self, fragments: int) -> None:
        self.modules: list[list[nn.Module]] = [[] for _ in range(fragments)]
        self._numel = [0] * fragments
        self._fragment: dict[int, int] = {}
        """The fragment of each assigned parameter, by the parameter's id."""

    def add(self, module: nn.Module, wanted: int | None = None) -> None:
        """Add a module to the fragment wanted, where its shared parameters are, or in the smallest."""
        parameters = [tensor for _, tensor in synced_tensors(module)]
        fresh = [p for p in parameters if id(p) not in self._fragment]
        allowed = {self._fragment[id(p)] for p in parameters if id(p) in self._fragment}
        allowed |= {wanted} if wanted is not None else set()
        if len(allowed) > 1:
            raise ValueError(f"diloco.fragments: {type(module).__name__} shares parameters with another fragment")
        if not fresh:
            return
        target = allowed.pop() if allowed else self._numel.index(min(self._numel))
        self.modules[target].append(module)
        self._numel[target] += sum(p.numel() for p in fresh)
        self._fragment.update({id(p): target for p in fresh})


@dataclass(frozen=True, kw_only=True)
class OuterState:
    """Flat float32 tensors of one size."""

    anchor: torch.Tensor
    momentum: torch.Tensor

    def hash(self) -> int:
        """Return the signed 64-bit hash of both tensors."""
        return state_hash(int(hash_sum(self.anchor)), int(hash_sum(self.momentum)))

    def piece(self, span: slice, device: torch.device | None = None) -> OuterState:
        """Return a range: as views, or as copies that are queued on the current stream if ``device`` is another."""
        anchor, momentum = (tensor[span].to(device, non_blocking=True) for tensor in (self.anchor, self.momentum))
        return OuterState(anchor=anchor, momentum=momentum)


def state_hash(anchor_sum: int, momentum_sum: int) -> int:
    """Return ``OuterState.hash``, given the ``hash_sum`` of each tensor."""
    return combine([anchor_sum, momentum_sum])


class _Overlap(NamedTuple):
    """The part of one parameter that lies in a range of a fragment."""

    view: torch.Tensor
    """The whole parameter, flattened."""
    at: int
    """The part's offset in the range."""
    piece: slice
    """The part's slice of ``view``."""


class FlatFragment:
    """The trained parameters of one fragment, as a flat range of numbers, and their outer state.

    The persistent buffers are at the end of the range. All methods but ``update_size`` treat them as parameters.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        device: torch.device,
        pin_memory: bool,
        allocate: Allocate | None = None,
        blank: bool = False,
        received: Sequence[torch.Tensor] = (),
        from_rounded: bool = False,
    ) -> None:
        """
        Args:
            device: where anchor and momentum live.
            pin_memory: page-lock them, if they live on the host of an accelerator.
            allocate: allocates them, if they live on the host. None: use ordinary memory.
            blank: leave the committed state unwritten, because a peer's will replace it.
            received: an anchor and a momentum that are on the host already. If they fit, they become the candidate.
            from_rounded: measure updates from the anchor as the parameters' type holds it. Otherwise the error of that
                rounding counts as an update, and takes back the anchor's small steps.
        """
        named = trained_tensors(module)
        self._tensors = [tensor for _, tensor in named]
        self._views = [local(tensor.detach()) for tensor in self._tensors]
        self.layout = layout_of(module)
        self._starts = [0, *accumulate(view.numel() for view in self._views)]
        self.buffers_start = self._starts[sum(parameter.requires_grad for parameter in module.parameters())]
        """Offset of the first buffer; ``numel`` if there is none."""
        self.numel = self._starts.pop()
        # The experts' bias moves by known steps. Nothing bounds any other buffer, as a variance has the data's size.
        has_bias = any(getattr(each, "load_balance_coeff", None) for each in module.modules())
        self._measured = self.numel if has_bias else self.buffers_start
        self.parameter_device = self._views[0].device if self._views else device
        self.pin_memory = pin_memory
        self._device = device
        self._from_rounded = from_rounded
        self._allocate = allocate if device.type == "cpu" else None
        self.began_blank = blank
        self.committed = self.new_state()
        if [(tensor.device, tensor.dtype, tensor.shape) for tensor in received] == [
            (device, torch.float32, (self.numel,))
        ] * 2:
            self.candidate = OuterState(anchor=received[0], momentum=received[1])
        else:
            self.candidate = self.new_state()
        if not blank:
            self.read_parameters(self.committed.anchor)
            self.committed.momentum.zero_()

    @property
    def devices(self) -> tuple[torch.device, ...]:
        """The devices that hold its numbers."""
        return self.committed.anchor.device, self.parameter_device

    def spans(self) -> Iterator[tuple[torch.Tensor, slice]]:
        """Yield its parameters and buffers in order, each with the range of this rank's shard."""
        for tensor, view, start in zip(self._tensors, self._views, self._starts, strict=True):
            yield tensor, slice(start, start + view.numel())

    def new_state(self) -> OuterState:
        """Allocate an outer state for this fragment, with undefined contents."""
        on_host = self._device.type == "cpu"

        def flat() -> torch.Tensor:
            if self._allocate is not None:
                return self._allocate((self.numel,), torch.float32)
            if self.pin_memory and on_host:
                return torch.empty(self.numel, dtype=torch.float32, pin_memory=True)
            # Touch the pages now, so that no peer waits for page faults in the first sync.
            return torch.zeros(self.numel, dtype=torch.float32, device=self._device)

        return OuterState(anchor=flat(), momentum=flat())

    @torch.no_grad()
    def read_parameters(self, out: torch.Tensor, start: int = 0) -> None:
        """Copy the parameters of the flat range that begins at ``start`` into ``out``, float32 ``[n]``."""
        for view, at, piece in self._pieces(start, start + out.numel()):
            out[at : at + piece.stop - piece.start].copy_(view[piece])

    @torch.no_grad()
    def write_pseudo_gradient(self, out: torch.Tensor, start: int = 0, *, anchor: torch.Tensor | None = None) -> None:
        """Write anchor minus parameters into ``out``, float32 ``[n]``, for the range that begins at ``start``.

        Args:
            anchor: a copy of that range of the anchor, if the caller has one on the device of ``out``.
        """
        anchor = self.committed.anchor[start : start + out.numel()] if anchor is None else anchor
        pieces = self._pieces(start, start + out.numel())
        kinds = {(tensor.device, tensor.dtype) for tensor in (out, anchor, *(overlap.view for overlap in pieces))}
        if pieces and not out.is_cpu and len(kinds) == 1:
            # Two launches, however many parameters the range has.
            torch.sub(anchor, torch.cat([view[piece] for view, _, piece in pieces], out=out), out=out)
            return
        for view, at, piece in pieces:
            part, parameters = out[at : at + piece.stop - piece.start], view[piece]
            origin = anchor[at : at + part.numel()]
            if parameters.device == part.device != origin.device:
                origin = part.copy_(origin)
            origin = self._origin(origin, view)
            # torch would round the difference of two coarser numbers to their type, even with ``out``.
            if origin.device != part.device:
                part.copy_(origin.float() - parameters)
            elif parameters.device != part.device or origin.dtype != part.dtype:
                # They pass through ``out``, so that they need no memory of their own.
                torch.sub(origin, part.copy_(parameters), out=part)
            else:
                torch.sub(origin, parameters, out=part)

    def differences(self, scratch: torch.Tensor, start: int) -> list[Difference]:
        """Return the pseudo-gradient from ``start`` on in pieces that begin at blocks, with little computation.

        Only what no kernel can read in place is computed into ``scratch``: blocks that span two parameters, and
        parameters of another type.
        """
        differences: list[Difference] = []
        done, numel = 0, scratch.numel()

        def compute_until(end: int) -> None:
            if end > done:
                self.write_pseudo_gradient(scratch[done:end], start + done)
                differences.append(Difference(scratch[done:end]))

        for view, at, piece in self._pieces(start, start + numel):
            end = at + piece.stop - piece.start
            first, last = at + -at % BLOCK, end if end == numel else end - end % BLOCK
            if last > first and self._suits_kernels(view):
                compute_until(first)
                anchor = self.committed.anchor[start + first : start + last]
                differences.append(Difference(anchor, view[piece][first - at : last - at]))
                done = last
        compute_until(numel)
        return differences

    @torch.no_grad()
    def update_size(self) -> UpdateSize:
        """Return the pseudo-gradient's Euclidean norm and its largest magnitude; infinities if it is not finite.

        One pass on the parameters' device computes it piece by piece, and waits for that device once. What
        rounding to a coarser type than float32 can explain is left out. Buffers but the experts' bias need only be
        finite.
        """
        size = _HOST_PIECE if self.parameter_device.type == "cpu" else _DEVICE_PIECE
        scratch = torch.empty(min(size, self.numel), dtype=torch.float32, device=self.parameter_device)
        spans, start = [], 0
        for suits_kernels, views in groupby(self._views, self._suits_kernels):
            stop = min(start + sum(view.numel() for view in views), self._measured)
            spans += [] if suits_kernels else [slice(at, min(at + size, stop)) for at in range(start, stop, size)]
            start = stop
        of_buffers = [slice(at, min(at + size, self.numel)) for at in range(self._measured, self.numel, size)]

        def magnitudes(span: slice) -> torch.Tensor:
            values = scratch[: span.stop - span.start]
            anchor = self.committed.anchor[span].to(values.device, non_blocking=not values.is_cpu)
            self.write_pseudo_gradient(values, span.start, anchor=anchor)
            values.abs_()
            for view, at, piece in self._pieces(span.start, span.stop):
                if view.dtype != torch.float32:
                    part = values[at : at + piece.stop - piece.start]
                    part.sub_(view[piece].abs(), alpha=_ROUNDINGS * torch.finfo(view.dtype).eps).clamp_(min=0)
            return values

        figures = read_scalars(
            figure
            for values in map(magnitudes, spans + of_buffers)
            for figure in (torch.dot(values, values), values.amax())
        )
        measured = list(zip(figures[0::2], figures[1::2], strict=True))
        on_host = [
            size
            for view, at, _ in self._pieces(0, self._measured)
            if self._suits_kernels(view)
            for size in _with_kernel(host_kernels.difference_size, self.committed.anchor[at:], view)
        ]
        if not all(math.isfinite(largest) for _, largest in measured + on_host):
            return UpdateSize(math.inf, math.inf)
        measured = measured[: len(spans)]
        # The square of a finite float32 may overflow.
        norms = [
            math.sqrt(squares) if math.isfinite(squares) else float(magnitudes(span).double().norm())
            for span, (squares, _) in zip(spans, measured, strict=True)
        ]
        norms += [math.sqrt(squares) for squares, _ in on_host]
        return UpdateSize(math.hypot(*norms), max((largest for _, largest in measured + on_host), default=0.0))

    @torch.no_grad()
    def write_parameters(self, keep: float = 0.0) -> None:
        """Set the parameters to the anchor, keeping the share ``keep`` (0 to 1) of their old values."""
        for view, at, piece in self._pieces(0, self.numel):
            anchor = self.committed.anchor[at : at + piece.stop - piece.start]
            if keep:
                view[piece].lerp_(anchor.to(view.device, view.dtype, non_blocking=not view.is_cpu), 1 - keep)
            elif self._suits_kernels(view):
                _with_kernel(host_kernels.copy, anchor, view)
            else:
                view[piece].copy_(anchor, non_blocking=not view.is_cpu)
        for device in {view.device for view in self._views if not view.is_cpu}:
            # After the next swap, a transfer may write to the memory that these copies read.
            torch.cuda.current_stream(device).synchronize()

    def stage(self, anchor: torch.Tensor, momentum: torch.Tensor) -> None:
        """Make a peer's outer state the candidate. Skip the copy if it was received in place.

        Raises:
            StateMismatch: another size.
        """
        if anchor.shape != (self.numel,) or momentum.shape != (self.numel,):
            raise StateMismatch(f"a state of {self.numel} numbers cannot take {tuple(anchor.shape)}")
        for target, source in ((self.candidate.anchor, anchor), (self.candidate.momentum, momentum)):
            if target.data_ptr() != source.data_ptr():
                target.copy_(source)

    @torch.no_grad()
    def adopt(self, *, carry: bool) -> None:
        """Commit the staged state. With ``carry``, the parameters keep their updates since the old anchor."""
        if carry:
            for view, at, piece in self._pieces(0, self.numel):
                span = slice(at, at + piece.stop - piece.start)
                moved = self._origin(self.candidate.anchor[span], view) - self._origin(
                    self.committed.anchor[span], view
                )
                view[piece].add_(moved.to(view.device, view.dtype))
        self.swap()
        if not carry:
            self.write_parameters()

    def swap(self) -> None:
        """Make the candidate the committed state."""
        self.committed, self.candidate = self.candidate, self.committed

    def _suits_kernels(self, view: torch.Tensor) -> bool:
        return view.is_cpu and view.dtype == torch.float32 and self._device.type == "cpu"

    def _origin(self, anchor: torch.Tensor, view: torch.Tensor) -> torch.Tensor:
        """Return the values that a parameter's updates are measured from, for its range of an anchor."""
        return anchor.to(view.dtype) if self._from_rounded else anchor

    def _pieces(self, start: int, stop: int) -> list[_Overlap]:
        """Return the parts of the parameters that lie in the range."""
        pieces: list[_Overlap] = []
        index = max(bisect_right(self._starts, start) - 1, 0)
        while index < len(self._views) and self._starts[index] < stop:
            begin, view = self._starts[index], self._views[index]
            piece = slice(max(start - begin, 0), min(stop - begin, view.numel()))
            if piece.stop > piece.start:
                pieces.append(_Overlap(view.view(-1), begin + piece.start - start, piece))
            index += 1
        return pieces


def _with_kernel(kernel: Callable[[Floats, Floats], T], anchor: torch.Tensor, parameters: torch.Tensor) -> list[T]:
    """Run a kernel on flat parameters and the anchor that begins with them."""
    left, right = anchor.numpy(), parameters.numpy()
    return in_parallel(lambda span: kernel(left[span], right[span]), right.size)


def flatten(
    fragments: Sequence[nn.Module],
    *,
    device: torch.device,
    pin_memory: bool,
    allocate: Allocate | None = None,
    blank: bool = False,
    received: Mapping[str, torch.Tensor] | None = None,
    from_rounded: bool = False,
) -> list[FlatFragment]:
    """Return a ``FlatFragment`` for each module, in the order in which they sync.

    Args:
        received: the outer section of a snapshot, whose memory the candidates take over.
    """
    tensors = received or {}
    return [
        FlatFragment(
            fragment,
            device=device,
            pin_memory=pin_memory,
            allocate=allocate,
            blank=blank,
            received=[tensors[name] for name in (f"{index}.anchor", f"{index}.momentum") if name in tensors],
            from_rounded=from_rounded,
        )
        for index, fragment in enumerate(fragments)
    ]
