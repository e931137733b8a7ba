"""The layouts of a replica's ranks in which torchtitan cannot train a model with experts."""

from __future__ import annotations

from functools import partial

from elastic_train.config.keys import setting_text
from elastic_train.config.model_schema import shape_of
from elastic_train.config.parallelism import expert_ranks
from elastic_train.config.schema import RunConfig


def unsupported_layout(config: RunConfig) -> str:
    """Return why the model cannot train in the config's layout; empty if it can. The degrees must fit the ranks."""
    setting = partial(setting_text, config)
    shape, degrees = shape_of(config.model), config.parallelism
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
