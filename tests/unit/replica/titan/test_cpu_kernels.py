"""What replaces torchtitan's kernels on a CPU computes the same."""

import math
from dataclasses import replace
from typing import Any

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import pytest
import torch

from elastic_train.config.model.flavors import FLAVORS
from elastic_train.replica.titan.families import family_spec
from elastic_train.replica.titan.models import model_spec


def random_module(config: Any) -> Any:
    torch.manual_seed(0)
    module = config.build()
    for parameter in module.parameters():
        torch.nn.init.normal_(parameter, std=0.2)
    return module


def with_gradients(module: Any, out: torch.Tensor) -> list[torch.Tensor]:
    return [out, *torch.autograd.grad(out.square().sum(), list(module.parameters()))]


@pytest.mark.parametrize(("layer", "window"), [(0, 5), (1, math.inf)])
def test_a_sink_is_one_more_key_without_a_value(layer: int, window: float) -> None:
    shape = replace(FLAVORS["gpt_oss"]["tiny"], sliding_window=5, positions=12)
    attention = random_module(model_spec(shape).model.layers[layer].attention)
    x = torch.randn(2, 12, shape.dim)

    q, k, v = attention.qkv_linear(x)
    q, k = attention.rope(q, k)
    q, k, v = (part.repeat_interleave(shape.heads // part.shape[2], dim=2).transpose(1, 2) for part in (q, k, v))
    distance = torch.arange(12)[:, None] - torch.arange(12)
    scores = (q @ k.mT * attention.softmax_scale).masked_fill((distance < 0) | (distance >= window), -math.inf)
    weights = torch.cat([scores, attention.sinks.view(1, -1, 1, 1).expand(2, -1, 12, 1)], dim=-1).softmax(-1)
    expected = attention.wo((weights[..., :-1] @ v).transpose(1, 2).flatten(2))

    actual = with_gradients(attention, attention(x, None))
    torch.testing.assert_close(actual, with_gradients(attention, expected), atol=2e-3, rtol=1e-3)


@pytest.mark.parametrize(("family", "flavor"), [("qwen3", "tiny_moe"), ("gpt_oss", "tiny")])
def test_experts_are_torchtitans_without_bfloat16(monkeypatch: pytest.MonkeyPatch, family: str, flavor: str) -> None:
    shape = FLAVORS[family][flavor]
    ours, theirs = (
        random_module(spec(shape).model.layers[0].moe.routed_experts.inner_experts)
        for spec in (model_spec, family_spec)
    )
    # Large enough for gpt-oss's clamp, and one expert has no tokens.
    x, counts = 3 * torch.randn(16, shape.dim), torch.tensor([3, 0, 8, 5])

    actual = with_gradients(ours, ours(x, counts))

    monkeypatch.setattr(torch.Tensor, "bfloat16", lambda tensor: tensor)
    for value, expected in zip(actual, with_gradients(theirs, theirs(x, counts)), strict=True):
        torch.testing.assert_close(value, expected, atol=1e-5 * expected.abs().max().item(), rtol=0)
