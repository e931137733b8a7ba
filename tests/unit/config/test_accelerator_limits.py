"""What only an accelerator refuses is refused before the start, and never on a CPU."""

import pytest

from elastic_train.config import EnvironmentProblem, RunConfig, accelerator_limits, load_config
from elastic_train.config.accelerator_limits import (
    accelerator_problem,
    gpu_compiler,
    refused_by_accelerators,
    shared_torch_note,
)
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.config.parallelism import machine_problem
from elastic_train.orchestrator.scheduler import check_scheduler
from elastic_train.tools.doctor.batch_system import judge_scheduler
from tests.support.paths import CONFIGS

EXPERTS = {"model.name": "qwen3", "model.flavor": "tiny_moe"}
TENSOR = {"orchestrator.procs_per_replica": "2", "parallelism.tensor_parallel_degree": "2"}
OF_PYPI = ["filelock", 'nvidia-nccl-cu13; platform_system == "Linux"']
SLURM = {"scheduler.kind": "slurm", "scheduler.slurm.gpus_per_node": "1"}
ASYNCHRONOUS = TENSOR | {"parallelism.enable_async_tensor_parallel": "true", "compile.enable": "true"}


def loaded(flags: dict[str, str]) -> RunConfig:
    return load_config(CONFIGS / "llama3_tiny.toml", flags, {}).config


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ({"model.n_heads": "8", "model.n_kv_heads": "8"}, "model.head_dim = 8 is too small"),
        ({"model.name": "deepseek_v3", "model.v_head_dim": "8"}, "model.v_head_dim = 8 is too small"),
        ({"model.name": "deepseek_v3", "model.head_dim": "6"}, "qk_rope_head_dim = 14 is too small"),
        (EXPERTS | {"model.dim": "68", "model.head_dim": "16"}, "model.dim = 68 is not divisible by 8"),
        (EXPERTS | {"model.moe_hidden_dim": "60"}, "model.moe_hidden_dim = 60 is not divisible by 8"),
        (EXPERTS | TENSOR | {"model.moe_hidden_dim": "24"}, "model.moe_hidden_dim = 24 is not divisible by 16"),
        (EXPERTS | {"model.num_experts": "1024"}, "gives a rank 1024 experts"),
    ],
)
def test_a_size_beyond_the_limits_is_refused_only_where_accelerators_train(flags: dict[str, str], reason: str) -> None:
    config = loaded(flags)

    assert machine_problem(config, accelerated=False) == ""
    assert reason in machine_problem(config, accelerated=True)
    planned = load_config(CONFIGS / "llama3_tiny.toml", flags | {"diloco.backend": "nccl"}, {})
    assert planned.notes[-1].startswith("a run would not start: ")
    with pytest.raises(EnvironmentProblem, match=reason):
        check_scheduler(planned.config)


@pytest.mark.parametrize(
    "flags",
    [
        {"model.name": "deepseek_v3", "model.head_dim": "8"},
        {"compile.enable": "true", "compile.backend": "eager", "compile.components": '["loss"]'},
        EXPERTS | TENSOR | {"model.moe_hidden_dim": "24", "parallelism.expert_parallel_degree": "2"},
        EXPERTS | TENSOR | {"model.num_experts": "1024", "parallelism.expert_parallel_degree": "2"},
        ASYNCHRONOUS,
    ],
)
def test_sizes_just_inside_the_limits_are_accepted(flags: dict[str, str]) -> None:
    assert machine_problem(loaded(flags | {"diloco.backend": "nccl"}), accelerated=True) == ""


def test_every_flavor_fits_an_accelerator() -> None:
    for family, flavors in FLAVORS.items():
        for flavor in flavors:
            assert not list(refused_by_accelerators(loaded({"model.name": family, "model.flavor": flavor}))), flavor


def test_asynchronous_tensor_parallelism_stays_on_one_host() -> None:
    config = loaded(ASYNCHRONOUS | SLURM | {"orchestrator.hosts_per_replica": "2"})

    assert "does not divide a host's 1 ranks" in accelerator_problem(config)


def install_torch(monkeypatch: pytest.MonkeyPatch, version: str, requirements: list[str] = OF_PYPI) -> None:
    monkeypatch.setattr(accelerator_limits, "version", lambda _: version)
    monkeypatch.setattr(accelerator_limits, "requires", lambda _: requirements)


@pytest.mark.parametrize(
    ("flags", "version", "reason"),
    [
        (SLURM, "2.14.1+cpu", "gpus_per_node = 1 asks for GPUs"),
        (SLURM | {"diloco.backend": "nccl"}, "2.13.0", "needs torch 2.14"),
        (SLURM | {"diloco.backend": "nccl"}, "2.13.0+cu130", "needs torch 2.14"),
        (SLURM | {"diloco.backend": "nccl"}, "2.13.0+rocm7.0", ""),
        (SLURM | {"diloco.backend": "nccl"}, "2.14.1", ""),
        (SLURM | {"diloco.backend": "nccl"}, "2.13.0a0+git1234.nv26.7", ""),
        (SLURM, "2.13.0", ""),
        (SLURM | {"scheduler.python": "/other/python"}, "2.13.0+cpu", ""),
        (SLURM | {"scheduler.slurm.container_image": "/train.sif"}, "2.13.0+cpu", ""),
        ({"scheduler.kind": "slurm"}, "2.13.0+cpu", ""),
    ],
)
def test_an_unfit_torch_that_slurms_hosts_may_share_has_a_note(monkeypatch, flags, version, reason) -> None:
    install_torch(monkeypatch, version)

    note = shared_torch_note(loaded(flags))

    assert reason in note if reason else not note


def test_a_torch_that_names_no_platform_is_for_cuda_only_if_it_needs_nvidias_packages(monkeypatch) -> None:
    config = loaded(SLURM | {"diloco.backend": "nccl"})

    install_torch(monkeypatch, "2.13.0", ["filelock", "triton-rocm"])
    assert not shared_torch_note(config)
    install_torch(monkeypatch, "2.13.0+cu130", [])
    assert "needs torch 2.14" in shared_torch_note(config)


def test_an_unfit_torch_stops_neither_a_run_nor_its_plan(monkeypatch, call) -> None:
    install_torch(monkeypatch, "2.14.1+cpu")
    monkeypatch.setattr("elastic_train.orchestrator.scheduler.slurm.commands.check", lambda: None)

    assert [finding.level for finding in judge_scheduler(loaded(SLURM))] == ["warning", "ok"]
    code, out, _ = call("run", "llama3_tiny", "--dry_run", *(f"--{key}={text}" for key, text in SLURM.items()))
    assert (code, out.count("this environment has torch 2.14.1+cpu")) == (0, 1)


@pytest.mark.parametrize(("backend", "used"), [("eager", "inductor"), ("aot_eager", "aot_eager")])
def test_a_backend_that_cannot_compile_the_attention_gives_way_with_a_note(backend: str, used: str) -> None:
    example = load_config(CONFIGS / "llama3_8b.toml", {"compile.backend": backend}, {})

    assert machine_problem(example.config, accelerated=True) == ""
    assert gpu_compiler(example.config) == used
    assert any('so there "inductor" is used' in note for note in example.notes) == (used != backend)


NCCL = {"diloco.backend": "nccl"}
GRADIENTS = {"diloco.averaging": "gradients"}


@pytest.mark.parametrize(
    ("flags", "version", "overlaps", "bucket_mb"),
    [
        (NCCL, "2.14.1", False, 128),
        (NCCL | GRADIENTS, "2.14.1+cu130", False, 128),
        (NCCL | GRADIENTS | {"diloco.bucket_mb": "32"}, "2.14.1", False, 32),
        (NCCL | GRADIENTS | {"diloco.overlap_backward": "true"}, "2.14.1", True, 32),
        (NCCL | {"diloco.overlap_steps": "1"}, "2.14.1", True, 32),
        (NCCL | {"diloco.engine": "torchft"}, "2.14.1", False, 32),
        (NCCL | GRADIENTS, "2.14.1+rocm7.0", True, 32),
        (GRADIENTS, "2.14.1", True, 32),
    ],
)
def test_nccl_on_cuda_works_in_the_rank_with_large_buckets_unless_told_otherwise(
    monkeypatch, flags, version, overlaps, bucket_mb
) -> None:
    install_torch(monkeypatch, version)

    diloco = loaded(flags).diloco

    assert (diloco.overlaps, diloco.bucket_mb) == (overlaps, bucket_mb)


@pytest.mark.parametrize(
    ("name", "overlaps", "has_note"),
    [("h100_gradients", "true", True), ("h100_gradients", "false", False), ("mi300x", "true", False)],
)
def test_an_overlap_that_only_costs_time_is_noted(name, overlaps, has_note) -> None:
    flags = GRADIENTS | {"diloco.overlap_backward": overlaps}

    notes = load_config(CONFIGS / f"llama3_8b_slurm_{name}.toml", flags, {}).notes

    assert any("hides nothing" in note for note in notes) is has_note


@pytest.mark.parametrize("name", ["llama3_8b_k8s_mi355x.toml", "llama3_8b_slurm_mi300x.toml"])
def test_a_config_that_names_amds_gpus_keeps_the_overlap_whatever_torch_reads_it(monkeypatch, name) -> None:
    install_torch(monkeypatch, "2.14.1")

    assert load_config(CONFIGS / name, NCCL | GRADIENTS, {}).config.diloco.overlaps
