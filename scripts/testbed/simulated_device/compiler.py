"""Stand-ins for the fused kernels of CUDA and of ``torch.compile``, whose Triton code the simulated device cannot run.

Each keeps for the backward pass what the real kernel keeps, and its temporaries are not counted as memory.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch._decomp import decomposition_table
from torch._higher_order_ops.wrap import InductorCompiledCallable, inductor_compiled_code
from torch.nn.attention.flex_attention import AuxOutput, BlockMask, create_block_mask, create_mask, flex_attention
from torch.utils._pytree import tree_map_only

from scripts.testbed.simulated_device.runtime import hidden
from scripts.testbed.simulated_device.settings import Settings

_aten = torch.ops.aten
_CUDA_KERNELS = torch.library.Library("aten", "IMPL", "CUDA")


def _fused(function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    with hidden():
        results = function(*arguments, **keywords)
    return tree_map_only(Tensor, torch.clone, results)


def _dense_attention(mask: BlockMask, scale: float, inputs: list[Tensor]) -> tuple[Tensor, Tensor]:
    """Return the output, and the logarithm of each softmax's denominator."""
    query, key, value = inputs
    batch, heads, length, _ = query.shape
    visible = create_mask(mask.mask_mod, batch, 1, length, key.shape[2], query.device)
    key, value = (tensor.repeat_interleave(heads // tensor.shape[1], 1).float() for tensor in (key, value))
    scores = (query.float() @ key.mT * scale).masked_fill(~visible, -torch.inf)
    # The heads of a token lie side by side, as in torchtitan's queries.
    output = (scores.softmax(-1) @ value).to(query.dtype).transpose(1, 2).contiguous().transpose(1, 2)
    return output, scores.logsumexp(-1)


_COMPILED = InductorCompiledCallable(lambda call: _fused(*call))
"""Selective activation checkpointing keeps the results of compiled code, and finds them again by this object."""


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, dense: Callable[[list[Tensor]], Any], *inputs: Tensor) -> tuple[Tensor, Tensor]:
        results = inductor_compiled_code(_COMPILED, [dense, list(inputs)])
        context.dense = dense
        context.save_for_backward(*inputs, *results)
        return results

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        inputs = [tensor.detach().requires_grad_() for tensor in context.saved_tensors[:3]]
        with torch.enable_grad():
            return None, *_fused(lambda: torch.autograd.grad(context.dense(inputs), inputs, gradients))


def _attention(
    *inputs: Tensor, block_mask: BlockMask, scale: float | None, score_mod: None = None, **_: Any
) -> tuple[Tensor, AuxOutput]:
    """Flex attention as torchtitan calls it. torch's own traces even when it is not compiled."""
    if score_mod is not None:
        raise NotImplementedError("a score_mod needs the setting trace")
    dense = partial(_dense_attention, block_mask, scale or inputs[0].shape[-1] ** -0.5)
    output, normalizers = _Attention.apply(dense, *inputs)
    return output, AuxOutput(lse=normalizers)


def install(settings: Settings) -> None:
    original = torch.compile
    stand_ins = {flex_attention: _attention, create_block_mask: partial(_fused, create_block_mask)}

    def compile_(model: Callable[..., Any] | None = None, *, fullgraph: bool = False, **_: Any) -> Any:
        if model is None:
            return partial(compile_, fullgraph=fullgraph)
        if settings.trace:
            return original(model, fullgraph=fullgraph, backend="aot_eager")
        return stand_ins.get(model, model)

    torch.compile = compile_
    for operator in (_aten._fused_rms_norm.default, _aten._fused_rms_norm_backward.default):
        _CUDA_KERNELS.impl(operator, partial(_fused, decomposition_table[operator]))
    # The CPU's version reads the groups' sizes on the host.
    by_groups = partial(_aten._grouped_mm.default.redispatch, torch.DispatchKeySet(torch.DispatchKey.CPU))
    _CUDA_KERNELS.impl(_aten._grouped_mm.default, partial(_fused, by_groups))
