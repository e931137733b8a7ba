"""Whole runs on the simulated device. A race or a stray context fails each of them.

Together they have every model family, parallel layout, engine and transport, as CUDA and as ROCm. Each rank has
only the memory that the dry run estimates for it.
"""

import json
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import load_config
from elastic_train.events import read_all
from elastic_train.process_setup import rank_log_path
from scripts.testbed.launched_run import LaunchedRun, config_path
from scripts.testbed.simulated_device.machine import SimulatedMachine
from tests.process.conftest import Launch
from tests.support.event_logs import check_invariants, named
from tests.support.fake_step import counted_bytes
from tests.support.layouts import PIPELINE, train_layouts
from tests.support.paths import ROOT
from tests.support.whole_runs import as_flags

Simulated = Callable[..., SimulatedMachine]

END_S = 240
CONFIG = "llama3_tiny.toml"
RUN = {
    "orchestrator.replicas": 2,
    # So the survivor waits for the return.
    "lighthouse.min_replicas": 2,
    "training.steps": 6,
    "diloco.sync_every": 2,
    "debug.min_step_s": 0,
    # A logged step waits for the device, which would hide a race with the step.
    "metrics.log_freq": 5,
    # Several buckets for each rank, so that the sync's threads and streams are used.
    "diloco.bucket_mb": 1,
    "model.vocab_size": 8192,
}
TWO_RANKS = {"orchestrator.procs_per_replica": 2}


def flags_of(settings: Mapping[str, Any]) -> dict[str, str]:
    return {key: value if isinstance(value, str) else json.dumps(value) for key, value in (RUN | settings).items()}


def estimate_of(settings: Mapping[str, Any]) -> int:
    return counted_bytes(load_config(config_path(CONFIG), flags_of(settings), {}).config)


def start(
    launch: Launch, machine: SimulatedMachine, settings: Mapping[str, Any], *flags: str, **options: Any
) -> LaunchedRun:
    words = as_flags(flags_of(settings))
    return launch(CONFIG, *words, *flags, machine=machine, **options)


def check_the_end(run: LaunchedRun, failures: int) -> None:
    """The run succeeded on accelerators, only the injected faults struck, and both replicas made the last commit."""
    assert run.wait(END_S) == 0, run.tail()
    check_invariants(run)
    assert not [note for note in named(run, "note") if "on a CPU" in note["text"]]
    assert len(named(run, "fault_injected")) == len(named(run, "failure_detected")) == failures, run.tail()
    assert len(named(run, "sync_committed")[-1]["participants"]) == 2


CASES = {
    "CUDA, gloo, DeepSeek V3, experts, standby": (
        {},
        TWO_RANKS
        | {
            "model.name": "deepseek_v3",
            "parallelism.expert_parallel_degree": 2,
            "recovery.standby": True,
            "faults.at": ["1.0@4/reduce:kill"],
        },
    ),
    "ROCm, gloo, Qwen 3, pipeline, overlap, int8": (
        {"rocm": True},
        TWO_RANKS
        | {
            "model.name": "qwen3",
            "model.flavor": "tiny_moe",
            "parallelism.pipeline_parallel_degree": 2,
            "diloco.overlap_steps": 1,
            "diloco.compression": "int8",
            "faults.at": ["1.1@4:kill"],
        },
    ),
    "CUDA, nccl2, gpt-oss, tensor, Muon, anchor on the device, fragments, bf16": (
        {},
        TWO_RANKS
        | {
            "model.name": "gpt_oss",
            "parallelism.tensor_parallel_degree": 2,
            "optimizer.name": "Muon",
            "training.dtype": "bfloat16",
            "diloco.backend": "nccl",
            "diloco.anchor_device": "device",
            "diloco.fragments": 2,
            "diloco.compression": "bf16",
            "peer_ckpt.transport": "process_group",
            "faults.at": ["1.0@3/vote:kill"],
        },
    ),
    "ROCm, RCCL's process, offload": (
        {"rocm": True},
        TWO_RANKS | {"diloco.backend": "nccl", "training.enable_cpu_offload": True, "faults.at": ["1.0@4/reduce:kill"]},
    ),
    "CUDA, gloo, averaged gradients, experts": (
        # The second replica's NCCL adds in another order, and every step is clipped.
        {"other_order": ["2", "3"]},
        TWO_RANKS
        | {
            "training.max_norm": 0.01,
            "model.name": "deepseek_v3",
            "parallelism.expert_parallel_degree": 2,
            "diloco.averaging": "gradients",
            "training.steps": 12,
            "faults.at": ["1.0@4/reduce:kill"],
        },
    ),
    "CUDA, torchft's engine": ({}, {"diloco.engine": "torchft", "faults.at": ["1.0@3:kill"]}),
}


def marks_of(case: str) -> list[pytest.MarkDecorator]:
    """`make test` runs the first case. CI adds one for each further vendor and way of averaging."""
    if case == next(iter(CASES)):
        return []
    is_further = any(word in case for word in ("pipeline", "nccl2", "torchft's engine"))
    return [pytest.mark.slow, *[pytest.mark.extended] * is_further]


@pytest.mark.parametrize("case", [pytest.param(case, marks=marks_of(case)) for case in CASES])
def test_a_replica_returns_from_a_kill(launch: Launch, simulated: Simulated, case: str) -> None:
    machine, settings = CASES[case]
    run = start(launch, simulated(**machine, memory=estimate_of(settings)), settings)

    check_the_end(run, failures=1)
    assert [heal["replica"] for heal in named(run, "heal_finished")] == [1]
    assert not [fence for fence in named(run, "fenced") if fence["cause"] == "diverged"]
    assert any(record.get("step_tps") for record in read_all(run.run_dir / "metrics.jsonl"))
    if settings.get("diloco.engine") != "torchft":
        assert "takes the group that was prepared" in rank_log_path(run.run_dir, 1, 0).read_text()


@pytest.mark.slow
@pytest.mark.timeout(2 * END_S)
@pytest.mark.extended
def test_a_run_on_cuda_is_resumed_and_restored_on_rocm(launch: Launch, simulated: Simulated) -> None:
    common = TWO_RANKS | {
        "training.seq_len": 256,
        "training.local_batch_size": 1,
        "validation.holdout": 0.01,
        "validation.steps": 1,
        "checkpoint.enable": True,
        "checkpoint.interval": 2,
        "checkpoint.last_save_model_only": False,
    }
    shards = {"diloco.backend": "nccl", "activation_checkpoint.mode": "selective", "faults.at": ["1.1@4/reduce:kill"]}
    first = start(launch, simulated(memory=estimate_of(common | shards)), common | shards, name="first")
    check_the_end(first, failures=1)

    context = {"parallelism.context_parallel_degree": 2, "training.steps": 8, "faults.at": ["0.1@7:kill", "1.1@7:kill"]}
    machine = simulated(rocm=True, memory=estimate_of(common | context))
    second = start(launch, machine, common | context, "--resume", str(first.run_dir), name="second")
    check_the_end(second, failures=2)
    assert [restore["inner_step"] for restore in named(second, "run_restored")] == [6, 6]


LAYOUTS = {
    "one rank": (1, {}),
    "context and tensor": (4, {"parallelism.context_parallel_degree": "2", "parallelism.tensor_parallel_degree": "2"}),
    "shards and copies": (
        4,
        {
            "parallelism.data_parallel_replicate_degree": "2",
            "training.local_batch_size": "1",
            "activation_checkpoint.mode": "full",
        },
    ),
    "zero bubble": (2, PIPELINE | {"parallelism.pipeline_parallel_schedule": "InterleavedZeroBubble"}),
}


@pytest.mark.slow
@pytest.mark.extended
def test_combined_layouts_train_as_one_rank_does(simulated: Simulated) -> None:
    common = {"training.seq_len": "256", "training.local_batch_size": "4", "training.mixed_precision_param": "float32"}

    (expected, *others), output = train_layouts(
        [(ranks, common | flags) for ranks, flags in LAYOUTS.values()], simulated()
    )

    assert len(expected.get("losses", ())) == 3, output
    for name, logged in zip(list(LAYOUTS)[1:], others, strict=True):
        for figure, values in expected.items():
            assert logged.get(figure) == pytest.approx(values, rel=1e-4), f"{name}: {figure} {output}"


@pytest.mark.slow
def test_a_rank_with_half_of_the_estimate_runs_out_of_memory(launch: Launch, simulated: Simulated) -> None:
    settings = {"orchestrator.replicas": 1, "lighthouse.min_replicas": 1, "model.vocab_size": 65536}
    run = start(launch, simulated(memory=estimate_of(settings) // 2), settings)

    assert run.wait(END_S) != 0
    assert named(run, "failure_detected")[0]["error"].startswith("OutOfMemoryError: CUDA out of memory"), run.tail()


@pytest.mark.slow
@pytest.mark.extended
def test_a_replica_with_deepep_on_only_some_ranks_trains_without_it(
    launch: Launch, simulated: Simulated, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (libraries := tmp_path / "libraries").mkdir()
    (libraries / "deep_ep.py").write_text('import os\n\nif os.environ["RANK"] == "0":\n    ElasticBuffer = None\n')
    monkeypatch.setenv("PYTHONPATH", str(libraries), prepend=os.pathsep)
    settings = TWO_RANKS | {"orchestrator.replicas": 1, "lighthouse.min_replicas": 1, "training.steps": 2}
    settings |= {"model.name": "deepseek_v3", "training.mixed_precision_param": "bfloat16"}
    settings |= {"parallelism.expert_parallel_degree": 2, "parallelism.expert_parallel_comm_backend": "deepep"}

    run = start(launch, simulated(), settings, new_server=True)

    assert run.wait(END_S) == 0, run.tail()
    assert not named(run, "failure_detected")
    (note,) = [note["text"] for note in named(run, "note") if "all-to-all" in note["text"]]
    assert note.startswith("on rank 1, ")


@pytest.mark.slow
@pytest.mark.extended
def test_the_simulated_device_reports_a_race_when_a_wait_is_removed(
    launch: Launch, simulated: Simulated, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = shutil.copytree(ROOT / "elastic_train", tmp_path / "changed" / "elastic_train")
    module, wait = package / "diloco" / "common" / "pipeline.py", "stream.wait_event(before)"
    source = module.read_text()
    assert wait in source
    module.write_text(source.replace(wait, "pass"))
    monkeypatch.setenv("PYTHONPATH", str(package.parent), prepend=os.pathsep)
    machine = simulated()

    start(launch, machine, {"diloco.backend": "nccl", "training.steps": 2}, own_server=True).wait(END_S)

    reports = machine.take_reports()
    assert any("a race" in report for report in reports)
