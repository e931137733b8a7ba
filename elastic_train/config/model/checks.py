"""Checks of [model]: the flavor is of the family, the sizes fit together, and the experts fit the parallelism."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from elastic_train.config.keys import Problem, setting_text, value_text
from elastic_train.config.model.flavors import FLAVORS, Shape
from elastic_train.config.model.schema import MOST_POSITIONS, SIZE_KEYS, TRANSFORMERS, hf_entries, is_wrapped, shape_of
from elastic_train.config.parallelism import expert_ranks
from elastic_train.config.schema import RunConfig

# Far above every published model. Each layer takes time to build, and each position memory.
_AT_MOST = {
    "n_layers": 1024, "n_heads": 4096, "num_experts": 1 << 14, "vocab_size": 1 << 24, "max_seq_len": MOST_POSITIONS,
    "n_parameters": 1 << 48,
}  # fmt: skip
_LARGEST = 1 << 20
"""Of every other whole number."""


def unbuildable(config: RunConfig) -> list[Problem]:
    """Return the problems after which the model's shape is unknown, or too large for further checks."""
    model = config.model
    if is_wrapped(model):
        if problems := list(_unsharded_degrees(config)):
            return problems
    elif model.flavor not in FLAVORS[model.name]:
        families = " or ".join(value_text(name) for name, flavors in FLAVORS.items() if model.flavor in flavors)
        text = (
            f"{setting_text(config, 'model.flavor')} is not a flavor of {setting_text(config, 'model.name')}: set "
            f"model.name = {families}, or choose one of {', '.join(FLAVORS[model.name])}"
        )
        return [Problem(("model.flavor", "model.name"), text)]
    return [
        Problem((f"model.{key}",), f"{setting_text(config, f'model.{key}')} is too large: set it to {most} at most")
        for key in SIZE_KEYS
        if isinstance(size := getattr(model, key), int) and size > (most := _AT_MOST.get(key, _LARGEST))
    ]


def _unsharded_degrees(config: RunConfig) -> Iterator[Problem]:
    for kind in ("tensor", "pipeline", "context", "expert"):
        if getattr(config.parallelism, f"{kind}_parallel_degree") > 1:
            key = f"parallelism.{kind}_parallel_degree"
            yield Problem(
                (key, "model.name"),
                f"{setting_text(config, key)} needs a model of {', '.join(FLAVORS)}, since only FSDP splits "
                f"{setting_text(config, 'model.name')}: set it to 1",
            )


def size_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the sizes that do not fit together."""
    model, shape = config.model, shape_of(config.model)
    if model.name == TRANSFORMERS and model.hf_config is None:
        yield Problem(
            ("model.name",),
            f'model.name = "{TRANSFORMERS}" needs a config.json, and this machine has none in model.hf_assets_path or '
            "beside the initial weights: put it there, or set model.hf_config to its text",
        )
    if model.name == TRANSFORMERS and config.orchestrator.procs_per_replica > 1:
        for entry in filter(hf_entries(model).get, ("layerdrop", "decoder_layerdrop")):
            yield Problem(
                ("model.hf_config", "orchestrator.procs_per_replica"),
                f"with {entry} above 0 in the model's config.json, each rank of a replica would skip other layers: "
                "write 0 there, or set orchestrator.procs_per_replica = 1",
            )
    misfits = [] if is_wrapped(model) else [*_attention(config, shape), *(_experts(shape) if shape.experts else ())]
    for names, text in misfits:
        values = {key: f"model.{key} = {value_text(getattr(shape, SIZE_KEYS[key]))}" for key in names}
        yield Problem((*(f"model.{key}" for key in names), "model.flavor"), text.format(**values))
    if config.training.seq_len > shape.positions:
        yield Problem(
            ("training.seq_len", "model.max_seq_len"),
            f"{setting_text(config, 'training.seq_len')} is more than the model's positions, model.max_seq_len = "
            f"{shape.positions}: {'' if is_wrapped(model) else 'raise that key, or '}shorten the sequences",
        )


def _attention(config: RunConfig, shape: Shape) -> Iterator[tuple[tuple[str, ...], str]]:
    flavor = FLAVORS[config.model.name][config.model.flavor]
    is_derived = config.model.head_dim is None and shape.head_dim == shape.dim // shape.heads
    if is_derived and shape.dim % shape.heads and (shape.dim, shape.heads) != (flavor.dim, flavor.heads):
        yield ("dim", "n_heads"), "{dim} is not divisible by {n_heads}: change one of them, or set model.head_dim"
    elif shape.family == "deepseek_v3":
        if shape.rope_head_dim % 2:
            yield ("qk_rope_head_dim",), "{qk_rope_head_dim} must be even, because RoPE turns pairs of numbers"
    elif shape.head_dim % 2 and is_derived:
        yield ("dim", "n_heads", "head_dim"), "{dim} and {n_heads} give {head_dim}, which must be even for RoPE"
    elif shape.head_dim % 2:
        yield ("head_dim",), "{head_dim} must be even, because RoPE turns pairs of numbers"
    if shape.heads % shape.kv_heads:
        yield ("n_kv_heads", "n_heads"), "{n_kv_heads} does not divide {n_heads}: each serves equally many heads"
    if shape.rope_factor < 1:
        yield ("rope_factor",), "{rope_factor} must be at least 1, which means no scaling"
    if shape.rope_theta <= 1:
        yield ("rope_theta",), "{rope_theta} must be above 1; 10000.0 is usual"


def _experts(shape: Shape) -> Iterator[tuple[tuple[str, ...], str]]:
    groups, limited = shape.expert_groups, shape.limited_groups
    if shape.top_k > shape.experts:
        yield ("top_k", "num_experts"), "{top_k} is more than {num_experts}"
    if shape.dense_layers >= shape.layers:
        yield ("n_dense_layers", "n_layers"), "{n_dense_layers} leaves none of {n_layers} with experts: lower it"
    if not groups:
        if limited:
            yield ("num_limited_groups",), "{num_limited_groups} needs groups: set model.num_expert_groups"
    elif shape.experts % groups or shape.experts < 2 * groups:
        yield (
            ("num_expert_groups", "num_experts"),
            "{num_expert_groups} must divide {num_experts} into groups of at least 2 experts",
        )
    elif not 1 <= limited <= groups:
        yield ("num_limited_groups", "num_expert_groups"), "{num_limited_groups} must be from 1 to {num_expert_groups}"
    elif shape.top_k > limited * shape.experts // groups:
        yield (
            ("top_k", "num_limited_groups"),
            f"{{top_k}} is more than the {limited * shape.experts // groups} experts in {{num_limited_groups}}",
        )


def unsupported_layout(config: RunConfig) -> str:
    """Return why the model cannot train in the config's layout; empty if it can. The degrees must fit the ranks."""
    setting = partial(setting_text, config)
    shape, degrees = shape_of(config.model), config.parallelism
    if config.training.loss and degrees.tensor_parallel_degree > 1:
        return (
            f"{setting('training.loss')} needs each token's logits on one rank, and "
            f"{setting('parallelism.tensor_parallel_degree')} splits them: leave one of the two out"
        )
    if not shape.experts:
        return ""
    if shape.family == "gpt_oss" and degrees.context_parallel_degree > 1:
        return (
            f"{setting('parallelism.context_parallel_degree')} is not supported with {setting('model.name')}, whose "
            "attention cannot share a sequence between ranks: set it to 1"
        )
    if degrees.tensor_parallel_degree > 1 and config.diloco.compression in ("int8", "int4"):
        # Each rank quantizes its copy of the router in blocks that it shares with other neighbors.
        return (
            f"{setting('diloco.compression')} would give the ranks of {setting('parallelism.tensor_parallel_degree')} "
            'different routers: use "bf16" or "none"'
        )
    if degrees.tensor_parallel_degree > 1 and config.debug.moe_force_load_balance:
        return (
            f"{setting('debug.moe_force_load_balance')} fails in torchtitan with "
            f"{setting('parallelism.tensor_parallel_degree')}: leave one of them out"
        )
    has_whole_experts = degrees.expert_parallel_degree > 1
    tensor = 1 if has_whole_experts else degrees.tensor_parallel_degree
    if shape.expert_hidden % tensor:
        return (
            f"{setting('parallelism.tensor_parallel_degree')} does not divide the experts' width, "
            f"model.moe_hidden_dim = {shape.expert_hidden}: change one of them"
        )
    # With more ranks than experts, torchtitan's FSDP splits the rows of each expert, and only into equal parts.
    parts = expert_ranks(config) // (degrees.expert_parallel_degree * tensor)
    ranks = expert_ranks(config) if has_whole_experts else parts * degrees.data_parallel_replicate_degree
    rows = shape.expert_hidden // tensor * (2 if shape.family == "gpt_oss" else 1)
    if ranks > shape.experts and (rows % parts or shape.dim % parts):
        return (
            f"{setting('orchestrator.procs_per_replica')} gives {ranks} ranks for {shape.experts} experts, so FSDP "
            f"splits each expert's matrices of {rows} and {shape.dim} rows into {parts} equal parts, which is not "
            "possible: change the number of ranks, model.moe_hidden_dim or model.dim"
        )
    return ""
