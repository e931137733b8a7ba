"""How a pipeline is split, against torchtitan's own split, and every combination that is refused before a start."""

from pathlib import Path
from typing import Any

import pytest

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torch.distributed.pipelining.schedules import get_schedule_class
from torchtitan.distributed.pipeline_parallel import (
    _generate_llm_fqn_per_model_part,
    _get_pp_rank_to_stage_indices_mapping,
)

from elastic_train.config import ConfigError, RunConfig, load_config
from elastic_train.config.parallelism import (
    SCHEDULES,
    kept_microbatches,
    machine_problem,
    modules_of_ranks,
    ranks_route_same_tokens,
    stages,
)
from tests.support.paths import CONFIGS

CONFIG = CONFIGS / "llama3_debug.toml"
ALL = '"tok_embeddings", "layers.0", "layers.1", "layers.2", "layers.3", "layers.4", "layers.5", "norm"'


def config(degree: int = 2, **settings: Any) -> RunConfig:
    """A pipeline of so many ranks. Settings are those of ``parallelism``, or begin with their section and ``__``."""
    flags = {
        "model.flavor": "debugmodel",
        "orchestrator.procs_per_replica": str(degree),
        "training.local_batch_size": "8",
        "training.steps": "100",
        "faults.at": "[]",
        "parallelism.pipeline_parallel_degree": str(degree),
    }
    for name, value in settings.items():
        section, _, key = name.rpartition("__")
        flags[f"{section or 'parallelism'}.{key}"] = value
    return load_config(CONFIG, flags, {}).config


def test_schedules_are_torchs() -> None:
    for name in SCHEDULES:
        assert get_schedule_class(name)
    with pytest.raises(ValueError, match="Unknown schedule") as error:
        get_schedule_class("none")
    assert all(f"'{name}'" in str(error.value) for name in SCHEDULES)
    assert str(error.value).count("'") == 2 * len(SCHEDULES) + 2


@pytest.mark.parametrize("degree", [2, 3])
@pytest.mark.parametrize("schedule", [name for name, schedule in SCHEDULES.items() if not schedule.is_from_file])
def test_ranks_have_the_modules_that_torchtitan_gives_them(schedule: str, degree: int) -> None:
    run_config = config(degree, pipeline_parallel_schedule=schedule.lower(), model__flavor="8B")
    count = degree * (2 if SCHEDULES[schedule].loops else 1)
    theirs = _generate_llm_fqn_per_model_part(count, 32, 1, 1)

    assert stages(run_config) == theirs
    assert modules_of_ranks(run_config) == [
        [
            name
            for stage in _get_pp_rank_to_stage_indices_mapping(rank, degree, schedule, count)
            for name in theirs[stage]
        ]
        for rank in range(degree)
    ]


def test_layers_per_stage_gives_torchtitans_stages() -> None:
    run_config = config(
        pipeline_parallel_schedule="Interleaved1F1B",
        pipeline_parallel_layers_per_stage="2",
        pipeline_parallel_first_stage_less_layers="0",
        pipeline_parallel_last_stage_less_layers="2",
    )

    assert stages(run_config) == _generate_llm_fqn_per_model_part(4, 6, 0, 2)


def test_former_module_names_are_translated() -> None:
    parts = f'[[{ALL}], ["output"]]'

    assert stages(config(module_fqns_per_model_part=parts))[-1] == ["lm_head"]


@pytest.mark.parametrize(
    ("schedule", "kept"), [("1F1B", 4), ("GPipe", 16), ("LoopedBFS", 16), ("Interleaved1F1B", 6), ("DualPipeV", 4)]
)
def test_the_schedule_decides_how_many_microbatches_keep_activations(schedule: str, kept: int) -> None:
    run_config = config(4, pipeline_parallel_schedule=schedule, training__local_batch_size="16", model__flavor="8B")

    assert kept_microbatches(run_config) == kept


REFUSED = {
    "tied weights": ({"model__flavor": "1B"}, 'is not supported with model.flavor = "1B", whose output layer'),
    "no such schedule": (
        {"pipeline_parallel_schedule": "2F2B"},
        'schedule = "2F2B" is not a schedule: there are 1F1B, GPipe',
    ),
    "schedule without its file": (
        {"pipeline_parallel_schedule": "PipelineScheduleMulti"},
        "takes its schedule from a file: set parallelism.pipeline_parallel_schedule_csv",
    ),
    "one stage too many": (
        {"pipeline_parallel_layers_per_stage": "3"},
        'layers_per_stage makes 3 stages, and parallelism.pipeline_parallel_schedule = "1F1B" takes 2 on 2 ranks',
    ),
    "several stages wanted": (
        {"pipeline_parallel_layers_per_stage": "4", "pipeline_parallel_schedule": "Interleaved1F1B"},
        'makes 2 stages, and parallelism.pipeline_parallel_schedule = "Interleaved1F1B" takes 4, 6 or more on 2 ranks',
    ),
    "a V has two on a rank": (
        {"pipeline_parallel_layers_per_stage": "1", "pipeline_parallel_schedule": "DualPipeV"},
        'makes 8 stages, and parallelism.pipeline_parallel_schedule = "DualPipeV" takes 4 on 2 ranks',
    ),
    "more stages than layers": (
        {"degree": 5, "pipeline_parallel_schedule": "LoopedBFS"},
        '6 layers of model.flavor = "debugmodel" are too few for 10 stages',
    ),
    "nothing left for the first stage": (
        {"pipeline_parallel_first_stage_less_layers": "9"},
        "too few for 2 stages with parallelism.pipeline_parallel_first_stage_less_layers = 9",
    ),
    "few microbatches": (
        {"training__local_batch_size": "1"},
        "training.local_batch_size = 1 makes 1 microbatches of parallelism.pipeline_parallel_microbatch_size = 1, and "
        'parallelism.pipeline_parallel_schedule = "1F1B" needs one for each of 2 stages',
    ),
    "microbatches that fill no round": (
        {"training__local_batch_size": "5", "pipeline_parallel_schedule": "InterleavedZeroBubble"},
        "needs a multiple of 2, the ranks of the pipeline",
    ),
    "fragments and the layers of a rank": (
        {"diloco__fragments": "4"},
        "diloco.fragments = 4 is more than 3 layers, which a rank has with parallelism.pipeline_parallel_degree = 2",
    ),
}
REFUSED |= {
    f"stages with {fault}": (
        {"module_fqns_per_model_part": parts},
        f"parallelism.module_fqns_per_model_part: {complaint}",
    )
    for fault, parts, complaint in (
        ("an unknown module", f'[[{ALL}], ["layers.6", "lm_head"]]', '"layers.6" is not a module of model.flavor'),
        ("a module twice", f'[[{ALL}], ["norm", "lm_head"]]', '"norm" is in more than one place'),
        ("a module missing", f'[[{ALL}], []]', "no stage has lm_head"),
        ("an empty one", f'[[{ALL}, "lm_head"], []]', "a stage is empty"),
        ("another order", f'[["lm_head"], [{ALL}]]', "the stages are not in the order of the model, tok_embeddings to"),
    )
}  # fmt: skip


@pytest.mark.parametrize(("settings", "complaint"), REFUSED.values(), ids=REFUSED.keys())
def test_a_pipeline_that_cannot_train_is_refused(settings: dict[str, Any], complaint: str) -> None:
    with pytest.raises(ConfigError) as error:
        config(**settings)

    assert complaint in str(error.value)


def test_a_sequence_is_shared_in_blocks_of_attention() -> None:
    flags = {"orchestrator.procs_per_replica": "4", "parallelism.context_parallel_degree": "4"}

    assert load_config(CONFIG, {**flags, "training.seq_len": "1024"}, {})
    with pytest.raises(ConfigError, match=r"training\.seq_len = 1000 is not divisible by 512"):
        load_config(CONFIG, {**flags, "training.seq_len": "1000"}, {})


def test_a_layout_that_this_machine_cannot_run_is_named(tmp_path: Path) -> None:
    def lacks(accelerated: bool = False, **flags: str) -> str:
        named = {f"parallelism.{key}": value for key, value in flags.items()}
        compiled = {"compile.enable": "true", "orchestrator.procs_per_replica": "2", "training.seq_len": "256"}
        return machine_problem(load_config(CONFIG, {**named, **compiled}, {}).config, accelerated=accelerated)

    asynchronous = {"tensor_parallel_degree": "2", "enable_async_tensor_parallel": "true"}
    assert lacks() == lacks(tensor_parallel_degree="2") == lacks(pipeline_parallel_degree="2") == ""
    assert lacks(context_parallel_degree="2").startswith("parallelism.context_parallel_degree = 2 needs GPUs")
    assert lacks(**asynchronous).startswith("parallelism.enable_async_tensor_parallel = true needs GPUs")
    assert lacks(accelerated=True, context_parallel_degree="2") == lacks(accelerated=True, **asynchronous) == ""

    file = tmp_path / "schedule.csv"
    pipeline = {"pipeline_parallel_degree": "2", "pipeline_parallel_schedule_csv": str(file)}
    assert lacks(**pipeline) == f'parallelism.pipeline_parallel_schedule_csv = "{file}" is not a file here'
    file.touch()
    assert lacks(**pipeline) == ""


@pytest.mark.parametrize(
    ("name", "tensor", "expected"), [("gpt_oss", 2, True), ("gpt_oss", 1, False), ("llama3", 2, False)]
)
def test_only_the_tensor_parallel_ranks_of_a_model_with_experts_route_the_same_tokens(name, tensor, expected) -> None:
    flags = {
        "model.name": name,
        "parallelism.tensor_parallel_degree": str(tensor),
        "orchestrator.procs_per_replica": "2",
    }

    assert ranks_route_same_tokens(load_config(CONFIGS / "llama3_tiny.toml", flags, {}).config) is expected
