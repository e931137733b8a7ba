"""The shapes of the models' flavors, for config checks and for the plan of a run.

torchtitan has most of these numbers too, but importing it takes seconds.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

Family = Literal["llama3", "qwen3", "deepseek_v3", "gpt_oss"]
Flavor = Literal[
    "tiny", "debugmodel", "1B", "3B", "8B", "70B", "405B", "20M", "125M", "350M",
    "tiny_moe", "debugmodel_moe", "0.6B", "1.7B", "4B", "14B", "32B", "30B-A3B", "235B-A22B",
    "16B", "236B", "671B", "20b", "120b",
]  # fmt: skip

FOR_ANY_TOKENIZER = ("20M", "125M", "350M")
"""The flavors whose vocabulary always follows the tokenizer."""
EMBEDDED_VOCABULARY = 2048
"""Tokens of the embedded tokenizer."""


@dataclass(frozen=True, kw_only=True)
class Shape:
    """All that makes a model. ``schema`` has the key of each field, with its meaning."""

    family: Family | Literal["wrapped"] = "llama3"
    """A wrapped model is one of transformers, or the user's own. Its shape is only an outline, for the estimates."""
    layers: int
    heads: int
    kv_heads: int
    dim: int
    head_dim: int
    """Width of a head's queries and keys. In DeepSeek V3 it is the part without RoPE."""
    hidden: int
    """Width inside the dense feed-forward layers; 0 if the model has none."""
    vocabulary: int = 128_256
    is_tied: bool = False
    norm_eps: float = 1e-5
    positions: int = 131_072
    rope_theta: float = 500_000.0
    rope_factor: float = 8.0
    """Llama 3.1's scaling of the lowest frequencies, or YaRN's factor in the other families; 1: none."""
    sliding_window: int = 0

    experts: int = 0
    """0: a dense model."""
    top_k: int = 0
    expert_hidden: int = 0
    shared_experts: int = 0
    dense_layers: int = 0
    """In a model with experts: its first layers, which have none."""
    score_func: Literal["softmax", "sigmoid"] = "softmax"
    route_norm: bool = True
    route_scale: float = 1.0
    expert_groups: int = 0
    limited_groups: int = 0
    group_top_k: int = 2

    q_lora_rank: int = 0
    kv_lora_rank: int = 0
    rope_head_dim: int = 0
    v_head_dim: int = 0
    mscale: float = 1.0

    parameters: int = 0
    """Of a wrapped model; 0 until it has been built."""
    frozen: int = 0
    """Those of them that are not trained."""

    @property
    def kv_dim(self) -> int:
        """Width of the keys of one token."""
        return self.head_dim * self.kv_heads

    @property
    def summary(self) -> str:
        """The main sizes in words."""
        return f"{self.layers} layers of width {self.dim}" + (f", {self.experts} experts" if self.experts else "")

    def has_experts(self, layer: int) -> bool:
        """Return whether a layer, counted from 0, has experts."""
        return self.experts > 0 and layer >= self.dense_layers


_llama = partial(Shape, kv_heads=8, head_dim=128)
_small_llama = partial(Shape, head_dim=64, vocabulary=49_152, is_tied=True, rope_factor=1.0)
_LLAMA = {
    "tiny": Shape(layers=2, heads=4, kv_heads=4, dim=64, head_dim=16, hidden=192, vocabulary=2048),
    "debugmodel": Shape(layers=6, heads=16, kv_heads=16, dim=256, head_dim=16, hidden=768, vocabulary=2048),
    "20M": _small_llama(layers=8, heads=4, kv_heads=4, dim=256, hidden=896),
    "125M": _small_llama(layers=14, heads=12, kv_heads=4, dim=768, hidden=2048),
    "350M": _small_llama(layers=26, heads=16, kv_heads=4, dim=1024, hidden=2816),
    "1B": _llama(layers=16, heads=32, dim=2048, head_dim=64, hidden=8192, is_tied=True, rope_factor=32.0),
    "3B": _llama(layers=28, heads=24, dim=3072, hidden=8192, is_tied=True, rope_factor=32.0),
    "8B": _llama(layers=32, heads=32, dim=4096, hidden=14_336),
    "70B": _llama(layers=80, heads=64, dim=8192, hidden=28_672),
    "405B": _llama(layers=126, heads=128, dim=16_384, hidden=53_248),
}

_qwen = partial(
    Shape, family="qwen3", kv_heads=8, head_dim=128, vocabulary=151_936, norm_eps=1e-6, positions=40_960,
    rope_theta=1e6, rope_factor=1.0,
)  # fmt: skip
_small_qwen = partial(_qwen, vocabulary=2048, positions=4096)
_tiny_qwen = partial(_small_qwen, layers=2, heads=4, kv_heads=2, dim=64, head_dim=16)
_qwen_moe = partial(_qwen, kv_heads=4, hidden=0, experts=128, top_k=8)
_QWEN = {
    "tiny": _tiny_qwen(hidden=192, is_tied=True),
    "tiny_moe": _tiny_qwen(hidden=0, experts=4, top_k=2, expert_hidden=64),
    "debugmodel": _small_qwen(layers=8, heads=16, dim=256, hidden=3072, is_tied=True),
    "debugmodel_moe": _small_qwen(layers=8, heads=16, dim=256, hidden=0, experts=64, top_k=8, expert_hidden=768),
    "0.6B": _qwen(layers=28, heads=16, dim=1024, hidden=3072, is_tied=True),
    "1.7B": _qwen(layers=28, heads=16, dim=2048, hidden=6144, is_tied=True),
    "4B": _qwen(layers=36, heads=32, dim=2560, hidden=9728, is_tied=True),
    "8B": _qwen(layers=36, heads=32, dim=4096, hidden=12_288),
    "14B": _qwen(layers=40, heads=40, dim=5120, hidden=17_408),
    "32B": _qwen(layers=64, heads=64, dim=5120, hidden=25_600),
    "30B-A3B": _qwen_moe(layers=48, heads=32, dim=2048, expert_hidden=768),
    "235B-A22B": _qwen_moe(layers=94, heads=64, dim=4096, expert_hidden=1536),
}

_16B = Shape(
    family="deepseek_v3", layers=27, heads=16, kv_heads=16, dim=2048, head_dim=128, hidden=10_944, vocabulary=102_400,
    norm_eps=1e-6, positions=163_840, rope_theta=1e4, rope_factor=40.0, experts=64, top_k=6, expert_hidden=1408,
    shared_experts=2, dense_layers=1, route_norm=False, kv_lora_rank=512, rope_head_dim=64, v_head_dim=128,
    mscale=0.707,
)  # fmt: skip
_small_deepseek = partial(replace, _16B, vocabulary=2048, positions=16_384)
_large = partial(replace, _16B, heads=128, kv_heads=128, q_lora_rank=1536, expert_groups=8)
_DEEPSEEK = {
    "tiny": _small_deepseek(
        layers=2, heads=4, kv_heads=4, dim=64, head_dim=16, hidden=192, experts=4, top_k=2,
        expert_hidden=64, shared_experts=1, score_func="sigmoid", route_norm=True, q_lora_rank=32, kv_lora_rank=32,
        rope_head_dim=8, v_head_dim=16, mscale=1.0,
    ),
    "debugmodel": _small_deepseek(layers=6, dim=256, hidden=1024, experts=8, top_k=3, expert_hidden=256, mscale=0.7),
    "16B": _16B,
    "236B": _large(
        layers=60, dim=5120, hidden=12_288, experts=160, expert_hidden=1536, route_scale=16.0, limited_groups=3,
        group_top_k=1,
    ),
    "671B": _large(
        layers=61, dim=7168, hidden=18_432, vocabulary=129_280, experts=256, top_k=8, expert_hidden=2048,
        shared_experts=1, dense_layers=3, score_func="sigmoid", route_norm=True, route_scale=2.5, limited_groups=4,
        mscale=1.0,
    ),
}  # fmt: skip

_gpt = partial(
    Shape, family="gpt_oss", heads=64, kv_heads=8, dim=2880, head_dim=64, hidden=0, vocabulary=201_088,
    rope_theta=150_000.0, rope_factor=32.0, sliding_window=128, top_k=4, expert_hidden=2880,
)  # fmt: skip
_GPT_OSS = {
    "tiny": _gpt(
        layers=2, heads=4, kv_heads=2, dim=64, head_dim=16, vocabulary=2048, sliding_window=16, experts=4, top_k=2,
        expert_hidden=64,
    ),
    "debugmodel": _gpt(layers=4, dim=256, vocabulary=2048, experts=8),
    "20b": _gpt(layers=24, experts=32),
    "120b": _gpt(layers=36, experts=128),
}  # fmt: skip

FLAVORS: dict[str, dict[str, Shape]] = {"llama3": _LLAMA, "qwen3": _QWEN, "deepseek_v3": _DEEPSEEK, "gpt_oss": _GPT_OSS}
"""By ``model.name`` and ``model.flavor``."""

_FORMER_DEEPSEEK = {"norm_eps": 1e-5, "max_seq_len": 16_384}
FORMER_VALUES: dict[tuple[str, str], dict[str, float]] = {
    **{("deepseek_v3", flavor): _FORMER_DEEPSEEK for flavor in _DEEPSEEK},
    ("deepseek_v3", "16B"): {**_FORMER_DEEPSEEK, "mscale": 0.7},
    ("deepseek_v3", "236B"): {**_FORMER_DEEPSEEK, "mscale": 1.0, "group_top_k": 2},
    ("qwen3", "235B-A22B"): {"rope_theta": 5e6},
}
"""What a checkpoint's flavor means if the checkpoint does not record these keys: torchtitan's values."""
