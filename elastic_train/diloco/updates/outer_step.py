"""The outer step of a piece of a fragment, and a probe of a whole sync. The rules of ``common.arithmetic`` hold."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch

from elastic_train import host_kernels
from elastic_train.diloco.common.arithmetic import Difference, WeightedSum, as_array, encode, require_size
from elastic_train.diloco.compress import FLOAT32, make_codec
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_state import OuterState
from elastic_train.host_kernels import in_parallel
from elastic_train.tensors.hashes import combine, hash_sum

_PROBE_NUMEL = 4099
"""Numbers in the probe: more than two rows, and no whole number of blocks."""


class CandidatePiece(NamedTuple):
    """What a piece of the candidate adds to its hash, and whether it is finite. Scalars on the device that made it."""

    anchor_sum: torch.Tensor | int
    momentum_sum: torch.Tensor | int
    is_spoiled: torch.Tensor | bool
    """Whether it has a number that is not finite."""


@torch.no_grad()
def outer_step(
    outer: OuterOptimizer, mean: Sequence[WeightedSum], before: OuterState, after: OuterState, start: int
) -> list[CandidatePiece]:
    """Compute a piece of the candidate, check it and hash it, on the device of ``before``.

    Args:
        mean: the pieces of the averaged pseudo-gradient, in order.
        before: is only read.
        after: receives the result. It may lie on the host of an accelerator.
        start: the piece's offset in its fragment.
    """
    require_size(True, sum(piece.numel for piece in mean), before.anchor, before.momentum, after.anchor, after.momentum)
    if not before.anchor.is_cpu or any(piece.codec.kernel_bits is None for piece in mean):
        return [_step_by_torch(outer, mean, before, after, start)]
    settings = np.float32(outer.lr), np.float32(outer.momentum), outer.nesterov, np.float32(outer.weight_decay)

    def step_span(piece: WeightedSum, at: int, span: slice) -> CandidatePiece:
        target = slice(at + span.start, at + span.stop)
        old = as_array(before.anchor, target), as_array(before.momentum, target)
        new = as_array(after.anchor, target), as_array(after.momentum, target)
        terms = piece.kernel_arguments()
        anchor_sum, momentum_sum, is_finite = host_kernels.outer_step(
            *terms, span.start, settings, *old, *new, start + target.start
        )
        return CandidatePiece(anchor_sum, momentum_sum, not is_finite)

    candidate_pieces, at = [], 0
    for piece in mean:
        candidate_pieces += in_parallel(partial(step_span, piece, at), piece.numel)
        at += piece.numel
    return candidate_pieces


def _step_by_torch(
    outer: OuterOptimizer, mean: Sequence[WeightedSum], before: OuterState, after: OuterState, start: int
) -> CandidatePiece:
    values = torch.empty_like(before.anchor)
    for piece, out in zip(mean, values.split_with_sizes([piece.numel for piece in mean]), strict=True):
        piece.write(out)
    is_on_device = after.anchor.device == values.device
    anchor, momentum = (after.anchor, after.momentum) if is_on_device else (values, torch.empty_like(values))
    outer.step(values, before.anchor, before.momentum, anchor_out=anchor, momentum_out=momentum)
    after.anchor.copy_(anchor, non_blocking=True)
    after.momentum.copy_(momentum, non_blocking=True)
    # A momentum that is not finite shows in the anchor. Only a finite number times 0 is 0: two kernels tell that,
    # where ``isfinite`` and ``all`` would launch five.
    return CandidatePiece(hash_sum(anchor, start), hash_sum(momentum, start), anchor.mul(0).any())


def probe(device: torch.device) -> int:
    """Return a hash of a small sync with each codec, computed on ``device``. Replicas with equal hashes round alike.

    The numbers range from subnormal ones, which some devices flush to zero, to about 1.
    """
    random_words = np.frombuffer(hashlib.shake_128(b"probe").digest(4 * 8 * _PROBE_NUMEL), "<i4").reshape(
        8, _PROBE_NUMEL
    )
    exponents = np.arange(_PROBE_NUMEL, dtype=np.int32) // host_kernels.BLOCK * 4
    # Sign and mantissa are random. Numbers of a block have similar sizes, so that every operation rounds.
    bits = random_words & ~np.int32(0x7F800000) | np.maximum(exponents - (random_words >> 23 & 3), 0) << 23
    anchor, momentum, *others = torch.from_numpy(bits.view(np.float32)).to(device)
    before = OuterState(anchor=anchor, momentum=momentum)
    outer = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.3)
    weights, sums = [0.1, 0.6, 0.3], []
    for name in ("none", "bf16", "int8", "int4"):
        codec = make_codec(name) or FLOAT32
        messages = torch.zeros(len(weights), codec.encoded_size(_PROBE_NUMEL), dtype=torch.uint8, device=device)
        new_error = torch.empty_like(anchor)
        for message, parameters, old_error in zip(messages, others[:3], others[3:], strict=True):
            encode(codec, [Difference(anchor, parameters)], message, old_error=old_error, new_error=new_error)
        after = OuterState(anchor=torch.empty_like(anchor), momentum=torch.empty_like(anchor))
        (candidate_piece,) = outer_step(outer, [WeightedSum(codec, messages, weights, _PROBE_NUMEL)], before, after, 0)
        anchor_sum, momentum_sum, is_spoiled = candidate_piece
        sums += [anchor_sum, momentum_sum, not is_spoiled, hash_sum(new_error)]
    return combine(map(int, sums))
