"""Layouts that torchtitan cannot train are refused. test_models_initial_weights compares with torch's FSDP."""

from typing import Any

import pytest

from elastic_train.config import ConfigError, ModelConfig, OrchestratorConfig, ParallelismConfig, RunConfig, load_config
from elastic_train.config.model.checks import unsupported_layout


@pytest.mark.parametrize(
    ("model", "degrees", "reason"),
    [
        ({"name": "gpt_oss"}, {"context_parallel_degree": 2}, "cannot share a sequence"),
        ({"name": "deepseek_v3"}, {"context_parallel_degree": 2}, ""),
        ({"name": "gpt_oss", "moe_hidden_dim": 63}, {"tensor_parallel_degree": 2}, "does not divide the experts'"),
        ({"name": "gpt_oss", "moe_hidden_dim": 63}, {"tensor_parallel_degree": 2, "expert_parallel_degree": 2}, ""),
    ],
)
def test_an_unsupported_layout_is_refused_with_the_reason(
    model: dict[str, Any], degrees: dict[str, int], reason: str
) -> None:
    config = RunConfig(
        model=ModelConfig(flavor="tiny", **model),
        parallelism=ParallelismConfig(**degrees),
        orchestrator=OrchestratorConfig(procs_per_replica=2),
    )

    problem = unsupported_layout(config)

    assert reason in problem
    assert bool(problem) == bool(reason)


def test_a_config_is_refused_whose_quantization_would_split_the_router(tmp_path) -> None:
    (tmp_path / "run.toml").write_text('[model]\nname = "gpt_oss"\nflavor = "tiny"\n[diloco]\ncompression = "int8"\n')

    load_config(tmp_path / "run.toml", {}, {})
    with pytest.raises(ConfigError, match="different routers"):
        load_config(tmp_path / "run.toml", {"parallelism.tensor_parallel_degree": "2"}, {})


def test_torchtitans_even_load_of_experts_is_refused_with_tensor_parallelism(tmp_path) -> None:
    (tmp_path / "run.toml").write_text('[model]\nname = "gpt_oss"\nflavor = "tiny"\n')
    even = {"debug.moe_force_load_balance": "true"}

    load_config(tmp_path / "run.toml", even, {})
    with pytest.raises(ConfigError, match="moe_force_load_balance = true fails in torchtitan"):
        load_config(tmp_path / "run.toml", even | {"parallelism.tensor_parallel_degree": "2"}, {})
