"""Builds torchtitan's config of a model from its shape, with the family's own layers and initialisers.

torchtitan's flavors are functions with fixed sizes, so these call the builders below them.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import math
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torchtitan.models import deepseek_v3, gpt_oss, llama3, qwen3
from torchtitan.models.common import ComplexRoPE, CosSinRoPE, Embedding, Linear, RMSNorm
from torchtitan.models.common.config_utils import make_gqa_config
from torchtitan.models.common.linear import ScaledBiasRowwiseLinear
from torchtitan.models.common.moe import TokenChoiceTopKRouter
from torchtitan.models.common.param_init import skip_param_init
from torchtitan.models.gpt_oss.moe import ScaleBiasForward
from torchtitan.protocols.model_spec import ModelSpec

from elastic_train.config.model.flavors import FLAVORS, Shape

Initialisers = dict[str, Callable[..., Any]]


class Backends(NamedTuple):
    """torchtitan's names of the kernels that a user can choose."""

    attention: str = "flex"
    """The default of gpt-oss, varlen, needs FlashAttention 3 or 4 on an H100 or newer."""
    exchange: str = "standard"
    """Of the tokens between the ranks of expert parallelism."""


DEFAULT_BACKENDS = Backends()


def family_spec(shape: Shape, backends: Backends = DEFAULT_BACKENDS) -> ModelSpec:
    """Return the family's spec with a model of this shape, and with torchtitan's kernels for accelerators."""
    registry, build = _FAMILIES[shape.family]
    model = build(shape, backends)
    for _, norm, _, _ in model.traverse(RMSNorm.Config):
        norm.eps = shape.norm_eps
    flavor = next((name for name, known in FLAVORS[shape.family].items() if known == shape), "custom")
    return replace(registry("debugmodel"), flavor=flavor, model=model)


def _decoder_fields(
    layers: list[Any], shape: Shape, *, embedding: Initialisers, output: Initialisers
) -> dict[str, Any]:
    """Return the fields of a decoder's config."""
    return {
        "dim": shape.dim,
        "vocab_size": shape.vocabulary,
        "enable_weight_tying": shape.is_tied,
        "tok_embeddings": Embedding.Config(
            num_embeddings=shape.vocabulary,
            embedding_dim=shape.dim,
            param_init={"weight": skip_param_init} if shape.is_tied else embedding,
        ),
        "layers": layers,
        "norm": RMSNorm.Config(normalized_shape=shape.dim, param_init={"weight": nn.init.ones_}),
        "lm_head": Linear.Config(in_features=shape.dim, out_features=shape.vocabulary, param_init=output),
    }


def _yarn(shape: Shape) -> dict[str, Any]:
    """Return the fields of a RoPE config that scales with YaRN, if at all."""
    scaling = {"scaling": "yarn", "rope_factor": shape.rope_factor} if shape.rope_factor > 1 else {}
    return {"max_seq_len": shape.positions, "theta": shape.rope_theta, **scaling}


def _llama3(shape: Shape, backends: Backends) -> Any:
    # torchtitan has the factor of Llama 3.1 everywhere, and the weights of 1B and 3B are Llama 3.2's.
    scaling = {"scaling": "llama", "scaling_factor": shape.rope_factor} if shape.rope_factor != 1 else {}
    rope = ComplexRoPE.Config(dim=shape.head_dim, max_seq_len=shape.positions, theta=shape.rope_theta, **scaling)
    sizes = {"dim": shape.dim, "n_heads": shape.heads, "n_kv_heads": shape.kv_heads, "rope": rope}
    layers = llama3._build_llama3_layers(
        n_layers=shape.layers, hidden_dim=shape.hidden, attn_backend=backends.attention, **sizes
    )
    linear, output = llama3._LINEAR_INIT, llama3._output_linear_init(shape.dim)
    if shape.head_dim * shape.heads != shape.dim:
        for layer in layers:
            layer.attention = make_gqa_config(
                head_dim=shape.head_dim,
                wqkv_param_init=linear,
                wo_param_init=layer.attention.wo.param_init,
                inner_attention=layer.attention.inner_attention,
                fuse_qkv=True,
                **sizes,
            )
    if replace(shape, vocabulary=0) == replace(FLAVORS["llama3"]["tiny"], vocabulary=0):
        # A seed's weights are a promise, and this flavor's do not shrink with depth.
        output = {"weight": partial(nn.init.trunc_normal_, std=shape.dim**-0.5)}
        for layer in layers:
            for projection in (layer.attention.wo, layer.feed_forward.w2, layer.feed_forward.w3):
                projection.param_init = linear
    _draw_fused_as(linear, layers)
    return llama3.Llama3Model.Config(**_decoder_fields(layers, shape, embedding=llama3._EMBEDDING_INIT, output=output))


def _draw_fused_as(linear: Initialisers, layers: list[Any]) -> None:
    """Keep the distribution of the fused projection, whose own initialiser draws all of it on each rank."""
    for layer in layers:
        layer.attention.qkv_linear.wqkv.param_init = linear


class TemperedRoPE(CosSinRoPE):
    """YaRN with its attention temperature, which torchtitan's Qwen 3 leaves out and ``transformers`` applies."""

    @dataclass(kw_only=True, slots=True)
    class Config(CosSinRoPE.Config):
        pass

    def _precompute_cache(self) -> torch.Tensor:
        cache: torch.Tensor = super()._precompute_cache() * (0.1 * math.log(self.config.rope_factor) + 1)
        return cache


def _qwen3(shape: Shape, backends: Backends) -> Any:
    rope = CosSinRoPE.Config(dim=shape.head_dim, **_yarn(shape))
    if shape.rope_factor > 1:
        original = round(shape.positions / shape.rope_factor)
        rope = TemperedRoPE.Config(dim=shape.head_dim, original_seq_len=original, **_yarn(shape))
    sizes = {"n_layers": shape.layers, "dim": shape.dim, "n_heads": shape.heads, "n_kv_heads": shape.kv_heads}
    attention = {"head_dim": shape.head_dim, "attn_backend": backends.attention, "rope": rope}
    if shape.experts:
        layers = qwen3._build_qwen3_moe_layers(
            moe_hidden_dim=shape.expert_hidden,
            num_experts=shape.experts,
            top_k=shape.top_k,
            moe_comm_backend=backends.exchange,
            **sizes,
            **attention,
        )
        for layer in layers:
            layer.moe.router.route_norm = shape.route_norm
    else:
        layers = qwen3._build_qwen3_layers(hidden_dim=shape.hidden, **sizes, **attention)
    _draw_fused_as(qwen3._LINEAR_INIT, layers)
    return qwen3.Qwen3Model.Config(
        **_decoder_fields(layers, shape, embedding=qwen3._EMBEDDING_INIT, output=qwen3._LINEAR_INIT)
    )


class BestExpertRouter(TokenChoiceTopKRouter):
    """Ranks a group by its best expert, as DeepSeek V2 does. torchtitan's adds the best two, as V3 does."""

    @dataclass(kw_only=True, slots=True)
    class Config(TokenChoiceTopKRouter.Config):
        pass

    def _get_node_limited_routing_scores(self, scores: torch.Tensor) -> torch.Tensor:
        groups = torch.unflatten(scores, -1, (self.num_expert_groups, -1))
        best = groups.amax(-1)
        is_left_out = torch.ones_like(best, dtype=torch.bool).scatter(
            -1, best.topk(self.num_limited_groups).indices, False
        )
        return groups.masked_fill(is_left_out.unsqueeze(-1), -math.inf).flatten(-2)


def _deepseek_v3(shape: Shape, backends: Backends) -> Any:
    layers = deepseek_v3._build_dsv3_layers(
        n_layers=shape.layers,
        n_dense_layers=shape.dense_layers,
        dim=shape.dim,
        n_heads=shape.heads,
        q_lora_rank=shape.q_lora_rank,
        kv_lora_rank=shape.kv_lora_rank,
        qk_nope_head_dim=shape.head_dim,
        qk_rope_head_dim=shape.rope_head_dim,
        v_head_dim=shape.v_head_dim,
        mscale=shape.mscale,
        dense_hidden_dim=shape.hidden,
        moe_hidden_dim=shape.expert_hidden,
        num_experts=shape.experts,
        num_shared_experts=shape.shared_experts,
        router_top_k=shape.top_k,
        router_score_func=shape.score_func,
        router_num_expert_groups=shape.expert_groups or None,
        router_num_limited_groups=shape.limited_groups if shape.expert_groups else None,
        router_route_scale=shape.route_scale,
        router_route_norm=shape.route_norm,
        attn_backend=backends.attention,
        moe_comm_backend=backends.exchange,
        non_blocking_capacity_factor=None,
        rope=ComplexRoPE.Config(dim=shape.rope_head_dim, **_yarn(shape)),
    )
    for moe in (layer.moe for layer in layers[shape.dense_layers :]):
        if not shape.shared_experts:
            moe.shared_experts = None
        if shape.group_top_k == 1:
            moe.router = BestExpertRouter.Config(
                **{field.name: getattr(moe.router, field.name) for field in fields(moe.router)}
            )
    embedding, output = deepseek_v3._EMBEDDING_INIT, deepseek_v3._output_linear_init(shape.dim)
    return deepseek_v3.DeepSeekV3Model.Config(**_decoder_fields(layers, shape, embedding=embedding, output=output))


class SharedBiasLinear(ScaledBiasRowwiseLinear):
    """Each rank of tensor parallelism adds its share of the bias. torchtitan's also divides the bias's gradient."""

    @dataclass(kw_only=True, slots=True)
    class Config(ScaledBiasRowwiseLinear.Config):
        pass

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        weight, bias = (part.to_local() if isinstance(part, DTensor) else part for part in (self.weight, self.bias))
        if self.tp_degree > 1:
            bias = ScaleBiasForward.apply(bias, self.tp_degree, bias.dtype)
        return nn.functional.linear(input, weight, bias)


def _gpt_oss(shape: Shape, backends: Backends) -> Any:
    rope = CosSinRoPE.Config(dim=shape.head_dim, truncate=False, **_yarn(shape))
    layers = gpt_oss._build_gptoss_layers(
        dim=shape.dim,
        n_layers=shape.layers,
        hidden_dim=shape.expert_hidden,
        num_experts=shape.experts,
        top_k=shape.top_k,
        load_balance_coeff=1e-3,
        attn_backend=backends.attention,
        moe_comm_backend=backends.exchange,
        rope=rope,
    )
    for number, layer in enumerate(layers):
        # The builder of layers has fixed heads and a fixed window.
        layer.attention = gpt_oss._make_gptoss_attn_config(
            dim=shape.dim,
            layer_id=number,
            attn_backend=backends.attention,
            n_heads=shape.heads,
            n_kv_heads=shape.kv_heads,
            head_dim=shape.head_dim,
            sliding_window_size=shape.sliding_window if layer.attention.sliding_window_size else None,
            rope=rope,
        )
        wo = layer.attention.wo
        layer.attention.wo = SharedBiasLinear.Config(
            in_features=wo.in_features, out_features=wo.out_features, bias=True, param_init=wo.param_init
        )
        layer.moe.router.route_norm = shape.route_norm
    embedding, output = gpt_oss._EMBEDDING_INIT, gpt_oss._output_linear_init(shape.dim)
    return gpt_oss.GptOssModel.Config(**_decoder_fields(layers, shape, embedding=embedding, output=output))


_FAMILIES: dict[str, tuple[Callable[[str], ModelSpec], Callable[[Shape, Backends], Any]]] = {
    "llama3": (llama3.model_registry, _llama3),
    "qwen3": (qwen3.model_registry, _qwen3),
    "deepseek_v3": (deepseek_v3.model_registry, _deepseek_v3),
    "gpt_oss": (gpt_oss.model_registry, _gpt_oss),
}
