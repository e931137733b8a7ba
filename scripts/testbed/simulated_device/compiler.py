"""``torch.compile`` for the simulated device, which cannot run the Triton kernels that Inductor would write."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from scripts.testbed.simulated_device.settings import Settings


def _dense_attention(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, *, block_mask: Any, scale: float | None, **_: Any
) -> tuple[torch.Tensor, Any]:
    """Flex attention as torchtitan calls it. torch's own traces even when it is not compiled."""
    from torch.nn.attention.flex_attention import AuxOutput, create_mask

    batch, heads, length, width = query.shape
    visible = create_mask(block_mask.mask_mod, batch, 1, length, key.shape[2], query.device)
    key, value = (each.repeat_interleave(heads // each.shape[1], 1).float() for each in (key, value))
    scores = (query.float() @ key.mT * (scale or width**-0.5)).masked_fill(~visible, -torch.inf)
    return (scores.softmax(-1) @ value).to(query.dtype), AuxOutput(lse=scores.logsumexp(-1))


def install(settings: Settings) -> None:
    original = torch.compile

    def compile_(model: Callable[..., Any] | None = None, *, fullgraph: bool = False, **_: Any) -> Any:
        if model is None:
            return partial(compile_, fullgraph=fullgraph)
        if settings.trace:
            return original(model, fullgraph=fullgraph, backend="eager")
        return _dense_attention if getattr(model, "__name__", "") == "flex_attention" else model

    torch.compile = compile_
