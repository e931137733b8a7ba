"""Layouts that torchtitan cannot train are refused. test_initial_weights checks the rule against torch's FSDP."""

from typing import Any

import pytest

from elastic_train.config import ModelConfig, OrchestratorConfig, ParallelismConfig, RunConfig
from elastic_train.config.model_layouts import unsupported_layout


@pytest.mark.parametrize(
    ("model", "degrees", "reason"),
    [
        ({"name": "gpt_oss"}, {"context_parallel_degree": 2}, "cannot share a sequence"),
        ({"name": "deepseek_v3"}, {"context_parallel_degree": 2}, ""),
        ({"name": "gpt_oss", "moe_hidden_dim": 63}, {"tensor_parallel_degree": 2}, "does not divide the experts'"),
        ({"name": "gpt_oss", "moe_hidden_dim": 63}, {"tensor_parallel_degree": 2, "expert_parallel_degree": 2}, ""),
    ],
)
def test_the_reason_is_named(model: dict[str, Any], degrees: dict[str, int], reason: str) -> None:
    config = RunConfig(
        model=ModelConfig(flavor="tiny", **model),
        parallelism=ParallelismConfig(**degrees),
        orchestrator=OrchestratorConfig(procs_per_replica=2),
    )

    found = unsupported_layout(config)

    assert reason in found
    assert bool(found) == bool(reason)
