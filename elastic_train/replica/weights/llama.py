"""A Llama 3 flavor in Hugging Face's format: its ``config.json``, and the names and shapes of its weights.

Kept apart from torchtitan, so that a folder of weights can be checked in an instant.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from elastic_train.config.flavors import Shape

Shapes = dict[str, tuple[int, ...]]
"""Tensor shapes by name."""

_ARCHITECTURE = "LlamaForCausalLM"
_POSITIONS = {"rope_theta": 500_000.0, "rms_norm_eps": 1e-5}
_SCALING = {
    "rope_type": "llama3",
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}


def config_of(shape: Shape) -> dict[str, Any]:
    """Return a model's ``config.json``, without token ids and dtype."""
    return {
        "architectures": [_ARCHITECTURE],
        "model_type": "llama",
        **_sizes(shape),
        "hidden_act": "silu",
        "attention_bias": False,
        "mlp_bias": False,
        "max_position_embeddings": 131_072,
        **_POSITIONS,
        "rope_scaling": {**_SCALING, "factor": shape.rope_factor},
    }


def tensors_of(shape: Shape) -> Shapes:
    """Return the shapes of a model's weights."""
    dim, keys, hidden = shape.dim, shape.kv_dim, shape.hidden
    embedding = (shape.vocabulary, dim)
    layer: Shapes = {
        "self_attn.q_proj": (dim, dim),
        "self_attn.k_proj": (keys, dim),
        "self_attn.v_proj": (keys, dim),
        "self_attn.o_proj": (dim, dim),
        "mlp.gate_proj": (hidden, dim),
        "mlp.up_proj": (hidden, dim),
        "mlp.down_proj": (dim, hidden),
        "input_layernorm": (dim,),
        "post_attention_layernorm": (dim,),
    }
    return {
        "model.embed_tokens.weight": embedding,
        **{
            f"model.layers.{number}.{name}.weight": size
            for number in range(shape.layers)
            for name, size in layer.items()
        },
        "model.norm.weight": (dim,),
        **({} if shape.is_tied else {"lm_head.weight": embedding}),
    }


def contradictions(config: Mapping[str, Any], shape: Shape) -> Iterator[str]:
    """Yield the entries of a ``config.json`` that are incompatible with ``shape``."""
    wanted = {"model_type": "llama", **_sizes(shape)}
    for key, value in wanted.items():
        if config.get(key, value) not in (value, None):
            yield f"{key} is {config[key]!r} and not {value!r}"


def minor_differences(config: Mapping[str, Any], shape: Shape) -> Iterator[str]:
    """Yield the entries of a ``config.json`` that allow loading the weights, but change the results slightly."""
    # The newer format keeps all RoPE settings in rope_parameters.
    found = {**config, **(config.get("rope_parameters") or {})}
    yield from _differences(found, _POSITIONS)
    scaling = {**found, **(found.get("rope_scaling") or {})}
    # Report only one: without scaling, all keys differ.
    yield from islice(_differences(scaling, {**_SCALING, "factor": shape.rope_factor}), 1)


def _differences(found: Mapping[str, Any], wanted: Mapping[str, Any]) -> Iterator[str]:
    for key, value in wanted.items():
        if found.get(key) != value:
            yield f"{key} is {found.get(key)!r} there and {value!r} here"


def _sizes(shape: Shape) -> dict[str, Any]:
    return {
        "vocab_size": shape.vocabulary,
        "hidden_size": shape.dim,
        "intermediate_size": shape.hidden,
        "num_hidden_layers": shape.layers,
        "num_attention_heads": shape.heads,
        "num_key_value_heads": shape.kv_heads,
        "head_dim": shape.dim // shape.heads,
        "tie_word_embeddings": shape.is_tied,
    }
