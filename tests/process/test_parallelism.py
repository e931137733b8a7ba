"""Every degree of parallelism trains as one rank does, in a replica's ranks and in whole runs."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from elastic_train.observe.invariants import violations
from scripts.testbed.launched_run import LaunchedRun
from tests.process.conftest import Launch

END_S = 240
PIPELINE = {"parallelism.pipeline_parallel_degree": "2", "training.local_batch_size": "4"}
LAYOUTS: dict[str, tuple[int, dict[str, str]]] = {
    "one rank": (1, {"training.local_batch_size": "4"}),
    "tensor and shards": (
        4,
        {
            "training.local_batch_size": "2",
            "parallelism.tensor_parallel_degree": "2",
            "activation_checkpoint.mode": "full",
        },
    ),
    "1F1B and copies": (
        4,
        PIPELINE | {"training.local_batch_size": "2", "parallelism.data_parallel_replicate_degree": "2"},
    ),
    "zero bubble": (2, PIPELINE | {"parallelism.pipeline_parallel_schedule": "InterleavedZeroBubble"}),
    "V": (2, PIPELINE | {"parallelism.pipeline_parallel_schedule": "dualpipev"}),
}
ONE_RANK = {"one rank": LAYOUTS["one rank"]}
EXPERTS = {"parallelism.expert_parallel_degree": "2", "training.local_batch_size": "2"}
TENSOR = {"parallelism.tensor_parallel_degree": "2", "training.local_batch_size": "4"}
MODELS = {
    ("llama3", "tiny"): LAYOUTS,
    ("qwen3", "tiny_moe"): ONE_RANK
    | {
        "experts and shards": (
            4,
            EXPERTS | {"training.local_batch_size": "1", "activation_checkpoint.mode": "selective"},
        )
    },
    ("deepseek_v3", "tiny"): ONE_RANK | {"experts and 1F1B": (4, PIPELINE | EXPERTS)},
    ("gpt_oss", "tiny"): ONE_RANK | {"experts": (2, EXPERTS), "tensor": (2, TENSOR)},
}


@pytest.mark.parametrize(("family", "flavor"), MODELS)
def test_every_layout_trains_as_one_rank_does(family: str, flavor: str) -> None:
    layouts, model = MODELS[family, flavor], {"model.name": family, "model.flavor": flavor}
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.training_ranks"],
        input=json.dumps([(ranks, flags | model) for ranks, flags in layouts.values()]),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr

    expected, *others = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    assert (len(expected["losses"]), len(expected["evaluated"])) == (3, 1)
    for name, logged in zip(list(layouts)[1:], others, strict=True):
        for figure, values in expected.items():
            assert logged.get(figure) == pytest.approx(values, rel=1e-4), f"{name}: {figure} {done.stderr[-3000:]}"


RUN = (
    "--orchestrator.procs_per_replica", "2", "--training.local_batch_size", "4", "--diloco.sync_every", "10",
    "--validation.enable", "true", "--validation.freq", "10", "--checkpoint.last_save_model_only", "false",
    "--debug.seed", "7", "--validation.dataset",
)  # fmt: skip


def finished(run: LaunchedRun) -> dict[int, float]:
    """The evaluated loss after each inner step that has one, of a run that succeeded."""
    assert run.wait(END_S) == 0, run.tail()
    assert {name: found for name, found in violations(run.events()).items() if found} == {}
    return {event["inner_step"]: event["loss"] for event in run.events() if event["event"] == "validated"}


@pytest.mark.timeout(2 * END_S + 60)
def test_a_pipeline_returns_from_a_death_and_goes_on_in_another_layout(launch: Launch, tmp_path: Path) -> None:
    # Held-out data that ends in the middle of a pass.
    held_out = tmp_path / "held_out.txt"
    held_out.write_text(Path(__file__).read_text())
    # Both replicas are needed for a quorum, so the other one waits for the return.
    pipeline = launch(
        "llama3_tiny.toml", *RUN, str(held_out), "--orchestrator.replicas", "2", "--lighthouse.min_replicas", "2",
        "--training.steps", "20", "--parallelism.pipeline_parallel_degree", "2", "--faults.at", '["1.1@15:kill"]',
        name="pipeline",
    )  # fmt: skip
    before = finished(pipeline)
    commits = [event for event in pipeline.events() if event["event"] == "sync_committed" and event["outer_step"] == 2]
    assert {(commit["replica"], commit["incarnation"]) for commit in commits} == {(0, 0), (1, 1)}
    assert len({commit["anchor_hash"] for commit in commits}) == 1

    tensor = launch(
        "llama3_tiny.toml", *RUN, str(held_out), "--orchestrator.replicas", "1", "--training.steps", "30",
        "--parallelism.tensor_parallel_degree", "2", "--resume", str(pipeline.run_dir), name="tensor",
    )  # fmt: skip
    assert before[10] > before[20] > finished(tensor)[30]
