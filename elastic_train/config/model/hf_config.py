"""Translates between Hugging Face's ``config.json`` and a model's shape."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from elastic_train.config.model.flavors import Shape
from elastic_train.config.model.schema import SIZE_KEYS


class _ModelType(NamedTuple):
    """What a ``model_type`` stands for, here and in transformers."""

    family: str
    architecture: str


_TYPES = {
    "llama": _ModelType("llama3", "LlamaForCausalLM"),
    "qwen3": _ModelType("qwen3", "Qwen3ForCausalLM"),
    "qwen3_moe": _ModelType("qwen3", "Qwen3MoeForCausalLM"),
    "deepseek_v2": _ModelType("deepseek_v3", "DeepseekV2ForCausalLM"),
    "deepseek_v3": _ModelType("deepseek_v3", "DeepseekV3ForCausalLM"),
    "gpt_oss": _ModelType("gpt_oss", "GptOssForCausalLM"),
}


_COMMON = {
    "vocab_size": "vocabulary",
    "hidden_size": "dim",
    "num_hidden_layers": "layers",
    "num_attention_heads": "heads",
    "num_key_value_heads": "kv_heads",
    "tie_word_embeddings": "is_tied",
    "rms_norm_eps": "norm_eps",
    "max_position_embeddings": "positions",
}
_DENSE = {**_COMMON, "head_dim": "head_dim", "intermediate_size": "hidden"}
_ROUTED = {"moe_intermediate_size": "expert_hidden", "num_experts_per_tok": "top_k", "norm_topk_prob": "route_norm"}
_DEEPSEEK = {
    **_COMMON,
    **_ROUTED,
    "intermediate_size": "hidden",
    "n_routed_experts": "experts",
    "n_shared_experts": "shared_experts",
    "first_k_dense_replace": "dense_layers",
    "scoring_func": "score_func",
    "routed_scaling_factor": "route_scale",
    "n_group": "expert_groups",
    "topk_group": "limited_groups",
    "q_lora_rank": "q_lora_rank",
    "kv_lora_rank": "kv_lora_rank",
    "qk_nope_head_dim": "head_dim",
    "qk_rope_head_dim": "rope_head_dim",
    "v_head_dim": "v_head_dim",
}
_FIELDS = {
    "llama": _DENSE,
    "qwen3": _DENSE,
    "qwen3_moe": {**_COMMON, **_ROUTED, "head_dim": "head_dim", "num_experts": "experts"},
    "deepseek_v2": _DEEPSEEK,
    "deepseek_v3": _DEEPSEEK,
    "gpt_oss": {
        **_COMMON,
        "head_dim": "head_dim",
        "intermediate_size": "expert_hidden",
        "num_local_experts": "experts",
        "num_experts_per_tok": "top_k",
        "sliding_window": "sliding_window",
    },
}
"""The field of ``Shape`` behind each entry of a ``config.json``."""

_MINOR = ("rms_norm_eps", "norm_topk_prob", "routed_scaling_factor", "n_group", "topk_group", "sliding_window")
"""Entries that change the results, but not the weights' shapes."""

_YARN = {"rope_type": "yarn", "original_max_position_embeddings": 4096, "beta_fast": 32.0, "beta_slow": 1.0}
_LLAMA_SCALING = {
    "rope_type": "llama3",
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}


def model_type_of(shape: Shape) -> str:
    """Return the ``model_type`` that transformers needs for a shape. Its DeepSeek V3 has no softmax router."""
    if shape.family == "qwen3" and shape.experts:
        return "qwen3_moe"
    if shape.family == "deepseek_v3" and shape.score_func == "softmax":
        return "deepseek_v2"
    return "llama" if shape.family == "llama3" else shape.family


def config_of(shape: Shape) -> dict[str, Any]:
    """Return a model's ``config.json``, without token ids and dtype."""
    kind = model_type_of(shape)
    config = {
        "architectures": [_TYPES[kind].architecture],
        "model_type": kind,
        **{entry: getattr(shape, field) for entry, field in _FIELDS[kind].items()},
        **_fixed(kind, shape.layers),
        "rope_theta": shape.rope_theta,
        "rope_scaling": _scaling_of(shape),
    }
    if shape.family == "deepseek_v3":
        config |= {
            "q_lora_rank": shape.q_lora_rank or None,
            "n_group": shape.expert_groups or 1,
            "topk_group": shape.limited_groups if shape.expert_groups else 1,
            "num_nextn_predict_layers": 0,
        }
    if kind == "deepseek_v2":
        config["topk_method"] = "group_limited_greedy" if shape.expert_groups else "greedy"
    return config


def keys_of(config_json: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of [model] that describe a ``config.json``, with ``name``.

    Raises:
        ValueError: such a model cannot be trained; the message has the reason.
    """
    kind = config_json.get("model_type")
    if not isinstance(kind, str) or kind not in _TYPES:
        raise ValueError(f"model_type is {kind!r}: use a model of the type {', '.join(_TYPES)}")
    if config_json.get("quantization_config"):
        raise ValueError("the model is quantized: use its weights in float32, bfloat16 or float16")
    config = _completed(config_json, kind)
    fields = {field: _checked(config, entry, field) for entry, field in _FIELDS[kind].items()}
    for unsupported in _differences(config, _fixed(kind, 0)):
        raise ValueError(f"{unsupported}, which torchtitan's model cannot change: use another model")
    rope = _rope_in(config)
    fields["rope_theta"] = _checked(rope, "rope_theta", "rope_theta")
    is_scaled = rope["rope_type"] == ("llama3" if kind == "llama" else "yarn")
    fields["rope_factor"] = _checked(rope, "factor", "rope_factor") if is_scaled else 1.0
    if is_scaled and kind.startswith("qwen3") and rope.get("original_max_position_embeddings"):
        # Qwen's advice for long texts adds YaRN, and leaves max_position_embeddings as it was.
        fields["positions"] = round(_checked(rope, "original_max_position_embeddings", "positions") * rope["factor"])
    if kind.startswith("deepseek"):
        fields["mscale"] = _checked(rope, "mscale_all_dim", "mscale") if rope.get("mscale_all_dim") else 1.0
        if fields["expert_groups"] == 1:
            fields |= {"expert_groups": 0, "limited_groups": 0}
    return {"name": _TYPES[kind].family, **{key: fields[field] for key, field in SIZE_KEYS.items() if field in fields}}


def contradictions(config_json: Mapping[str, Any], shape: Shape) -> Iterator[str]:
    """Yield the entries of a ``config.json`` whose weights do not fit ``shape``."""
    own_json = config_of(shape)
    kind = own_json["model_type"]
    if config_json.get("model_type", kind) != kind:
        entries = ["model_type"]
    else:
        entries = [entry for entry in (*_FIELDS[kind], *_fixed(kind, 0)) if entry not in _MINOR]
        entries.remove("max_position_embeddings")
    yield from _differences(_renamed(config_json), {entry: own_json[entry] for entry in entries})


def minor_differences(config_json: Mapping[str, Any], shape: Shape) -> Iterator[str]:
    """Yield the entries of a ``config.json`` that allow loading the weights, but change the results."""
    own_json = config_of(shape)
    actual = {**_completed(config_json, own_json["model_type"]), **_rope_in(config_json)}
    scaling = own_json["rope_scaling"] or {"rope_type": "default"}
    # Without the same kind of scaling, all of its entries differ.
    entries = scaling if actual["rope_type"] == scaling["rope_type"] else ["rope_type"]
    wanted = {**own_json, **scaling}
    for entry in (*_MINOR, "layer_types", "rope_theta", *entries):
        if entry in wanted and actual.get(entry, wanted[entry]) != wanted[entry]:
            yield f"{entry} is {actual[entry]!r} there and {wanted[entry]!r} here"


def _fixed(kind: str, layers: int) -> dict[str, Any]:
    """Return the entries that have only one value in torchtitan's model. Those by layer need ``layers``."""
    fixed: dict[str, Any] = {"hidden_act": "silu", "attention_bias": kind == "gpt_oss"}
    if kind in ("llama", "deepseek_v2"):
        fixed["mlp_bias"] = False
    if kind.startswith("qwen3"):
        fixed["use_sliding_window"] = False
    if kind == "qwen3_moe":
        fixed |= {"decoder_sparse_step": 1, "mlp_only_layers": []}
    if kind == "deepseek_v3":
        fixed["rope_interleave"] = True
    if kind == "gpt_oss":
        fixed["swiglu_limit"] = 7.0
        if layers:
            fixed["layer_types"] = ["full_attention" if n % 2 else "sliding_attention" for n in range(layers)]
    return fixed


def _scaling_of(shape: Shape) -> dict[str, Any] | None:
    if shape.rope_factor == 1:
        # transformers gives gpt-oss YaRN unless it is told otherwise.
        return {"rope_type": "default"} if shape.family == "gpt_oss" else None
    by_family: dict[str, dict[str, Any]] = {
        "llama3": _LLAMA_SCALING,
        "qwen3": {**_YARN, "original_max_position_embeddings": round(shape.positions / shape.rope_factor)},
        "deepseek_v3": {**_YARN, "mscale": shape.mscale, "mscale_all_dim": shape.mscale},
        "gpt_oss": {**_YARN, "truncate": False},
    }
    return {**by_family[shape.family], "factor": shape.rope_factor}


def _rope_in(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return all settings of RoPE. Files have them in three formats."""
    rope = {"rope_theta": config.get("rope_theta", 150_000.0 if config.get("model_type") == "gpt_oss" else 10_000.0)}
    for entry in ("rope_scaling", "rope_parameters"):
        if isinstance(config.get(entry), Mapping):
            rope |= config[entry]
    return {"rope_type": rope.get("type", "default"), **rope}


def _renamed(config: Mapping[str, Any]) -> dict[str, Any]:
    """transformers 5 has another name for the experts of Qwen 3."""
    return {"num_experts": config.get("num_local_experts"), **config}


def _completed(config: Mapping[str, Any], kind: str) -> dict[str, Any]:
    """Add what transformers assumes for entries that files leave out."""
    dim, heads = config.get("hidden_size"), config.get("num_attention_heads")
    derived = dim // heads if isinstance(dim, int) and isinstance(heads, int) and heads else None
    assumed = {
        "num_key_value_heads": heads,
        "head_dim": {"qwen3": 128, "gpt_oss": 64}.get(kind, derived),
        "tie_word_embeddings": False,
        "rms_norm_eps": 1e-5 if kind == "gpt_oss" else 1e-6,
        "norm_topk_prob": kind == "deepseek_v3",
        "scoring_func": "sigmoid" if kind == "deepseek_v3" else "softmax",
        "n_group": 1,
        "topk_group": 1,
        "q_lora_rank": 0,
    }
    return assumed | {entry: value for entry, value in _renamed(config).items() if value is not None}


def _checked(config: Mapping[str, Any], entry: str, field: str) -> Any:
    """Return an entry as the type of its field in ``Shape``."""
    value = config.get(entry)
    kind = Shape.__annotations__[field]
    if (kind == "bool" and isinstance(value, bool)) or (field == "score_func" and value in ("softmax", "sigmoid")):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        if kind == "int" and isinstance(value, int) and value >= 0:
            return value
        if kind == "float" and 0 < value < sys.float_info.max:
            return float(value)
    raise ValueError(f"{entry} is {'missing' if value is None else repr(value)}: use the model's own config.json")


def _differences(actual: Mapping[str, Any], wanted: Mapping[str, Any]) -> Iterator[str]:
    for entry, value in wanted.items():
        if actual.get(entry) not in (value, None):
            yield f"{entry} is {actual[entry]!r} and not {value!r}"
