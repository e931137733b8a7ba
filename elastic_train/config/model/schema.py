"""The [model] section, and the shape that it describes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal

from elastic_train.config.model.flavors import FLAVORS, Family, Flavor, Shape
from elastic_train.config.section import Count, Positive, PositiveInt, Strings, section

SIZE_KEYS = {
    "dim": "dim",
    "n_layers": "layers",
    "n_heads": "heads",
    "n_kv_heads": "kv_heads",
    "head_dim": "head_dim",
    "hidden_dim": "hidden",
    "vocab_size": "vocabulary",
    "tie_embeddings": "is_tied",
    "norm_eps": "norm_eps",
    "max_seq_len": "positions",
    "rope_theta": "rope_theta",
    "rope_factor": "rope_factor",
    "sliding_window": "sliding_window",
    "num_experts": "experts",
    "top_k": "top_k",
    "moe_hidden_dim": "expert_hidden",
    "num_shared_experts": "shared_experts",
    "n_dense_layers": "dense_layers",
    "score_func": "score_func",
    "route_norm": "route_norm",
    "route_scale": "route_scale",
    "num_expert_groups": "expert_groups",
    "num_limited_groups": "limited_groups",
    "q_lora_rank": "q_lora_rank",
    "kv_lora_rank": "kv_lora_rank",
    "qk_rope_head_dim": "rope_head_dim",
    "v_head_dim": "v_head_dim",
    "mscale": "mscale",
}
"""The field of ``Shape`` that each key of [model] sets."""
_TITLES = {"llama3": "Llama 3", "qwen3": "Qwen 3", "deepseek_v3": "DeepSeek V3", "gpt_oss": "gpt-oss"}


@section
class ModelConfig:
    """Model and tokenizer."""

    name: Family = "llama3"
    """The family of models."""

    flavor: Flavor = "debugmodel"
    """The size within the family: torchtitan's flavors, 20M, 125M and 350M of llama3, and a tiny one of each family.
    The keys below change single sizes of it."""

    hf_assets_path: str = ""
    """Folder with the tokenizer's files as Hugging Face ships them; empty: a byte-level BPE trained on the
    embedded corpus. torchtitan's default is a folder of its own repository."""

    tokenizer_path: str | None = None
    """Old name of model.hf_assets_path."""

    converters: Strings = ()
    """Rewrites of the model's layers, such as float8."""

    print_after_conversion: bool = False
    """Print the model once its converters have run."""

    dim: PositiveInt | None = None
    """Width of the model. The widths of heads, feed-forward layers and experts follow it unless they are set."""

    n_layers: PositiveInt | None = None
    """Layers."""

    n_heads: PositiveInt | None = None
    """Attention heads."""

    n_kv_heads: PositiveInt | None = None
    """Heads of keys and values."""

    head_dim: PositiveInt | None = None
    """Width of a head. In deepseek_v3, the part of queries and keys without RoPE."""

    hidden_dim: PositiveInt | None = None
    """Width inside the dense feed-forward layers."""

    vocab_size: PositiveInt | None = None
    """Rows of the embedding. Unset: the tokenizer's size, rounded up to a multiple of 128. The flavors of torchtitan
    and the tiny ones keep their own vocabulary if the tokenizer fits and no other size is set."""

    tie_embeddings: bool | None = None
    """The output layer has the embedding's weights."""

    norm_eps: Positive | None = None
    """Epsilon of the RMS norms."""

    max_seq_len: PositiveInt | None = None
    """Positions that the model is made for."""

    rope_theta: Positive | None = None
    """Base of RoPE's frequencies."""

    rope_factor: Positive | None = None
    """RoPE scaling: as in Llama 3.1 for llama3, YaRN for the others; 1: none."""

    sliding_window: PositiveInt | None = None
    """Tokens that every other layer attends to, in gpt_oss."""

    num_experts: PositiveInt | None = None
    """Routed experts of a layer. It gives a dense qwen3 experts."""

    top_k: PositiveInt | None = None
    """Experts that each token goes to."""

    moe_hidden_dim: PositiveInt | None = None
    """Width inside an expert."""

    num_shared_experts: Count | None = None
    """Experts that every token goes to, in deepseek_v3."""

    n_dense_layers: Count | None = None
    """First layers without experts, in deepseek_v3."""

    score_func: Literal["softmax", "sigmoid"] | None = None
    """How the router scores experts, in deepseek_v3."""

    route_norm: bool | None = None
    """Normalize the scores of a token's experts to a sum of 1."""

    route_scale: Positive | None = None
    """Factor on these scores, in deepseek_v3."""

    num_expert_groups: Count | None = None
    """Groups of experts, in deepseek_v3; 0: none."""

    num_limited_groups: Count | None = None
    """Groups from which a token's experts come."""

    q_lora_rank: Count | None = None
    """Rank of the queries' projection, in deepseek_v3; 0: a full one."""

    kv_lora_rank: PositiveInt | None = None
    """Rank of the projection to keys and values, in deepseek_v3."""

    qk_rope_head_dim: PositiveInt | None = None
    """Width of the part of queries and keys with RoPE, in deepseek_v3."""

    v_head_dim: PositiveInt | None = None
    """Width of a head's values, in deepseek_v3."""

    mscale: Positive | None = None
    """YaRN's factor on the attention scale, in deepseek_v3."""


def has_own_sizes(model: ModelConfig) -> bool:
    """Return whether a key makes another model of the flavor. Vocabulary, positions and the norms' epsilon do not."""
    minor = ("vocab_size", "max_seq_len", "rope_theta", "rope_factor", "mscale", "norm_eps")
    return any(getattr(model, key) is not None for key in SIZE_KEYS if key not in minor)


def shape_of(model: ModelConfig) -> Shape:
    """Return the flavor's shape with the sizes that are set. Sizes that depend on those follow them."""
    flavors = FLAVORS[model.name]
    flavor = flavors[model.flavor]
    given = {field: value for key, field in SIZE_KEYS.items() if (value := getattr(model, key)) is not None}
    dim, heads = given.get("dim", flavor.dim), given.get("heads", flavor.heads)
    # The debug models, which hold without a flavor, have the inner widths of far larger ones.
    proportions = flavors[model.flavor.replace("debugmodel", "tiny")]
    following: dict[str, Any] = {}
    if heads != flavor.heads:
        following["kv_heads"] = heads if flavor.kv_heads == flavor.heads else math.gcd(heads, flavor.kv_heads)
    if (dim, heads) != (flavor.dim, flavor.heads) and proportions.head_dim * proportions.heads == proportions.dim:
        following["head_dim"] = dim // heads
    if dim != flavor.dim:
        for width in ("hidden", "expert_hidden"):
            following[width] = -(-getattr(proportions, width) * dim // (proportions.dim * 64)) * 64
    if "experts" in given:
        following["top_k"] = min(flavor.top_k or 2, given["experts"])
        if not flavor.experts:
            following |= {"hidden": 0, "expert_hidden": dim}
    if given.get("expert_groups") == 0:
        following["limited_groups"] = 0
    return replace(flavor, **(following | given))


def model_title(model: ModelConfig) -> str:
    """Return the model's name for people, such as "Qwen 3 0.6B"."""
    size = f"with {shape_of(model).summary}" if has_own_sizes(model) else model.flavor
    return f"{_TITLES[model.name]} {size}"


def shape_in(origin: Mapping[str, Any]) -> Shape:
    """Return the shape of a checkpoint's model, from the config values that it has stored."""
    keys = ("name", "flavor", *SIZE_KEYS)
    return shape_of(ModelConfig(**{key: origin[f"model.{key}"] for key in keys if f"model.{key}" in origin}))
