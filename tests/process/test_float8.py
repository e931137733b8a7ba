"""Whole runs and parallel layouts in emulated float8, against torchtitan's own trainer with its own converter."""

from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from elastic_train.config import load_config
from elastic_train.replica.titan.translate import translate
from scripts.benchmarks.baseline_trainer import in_order_of_run
from tests.process.conftest import Launch
from tests.process.test_models import END_S, FULL, RUN, STEPS, saved, train_through_a_kill
from tests.support.event_logs import named
from tests.support.layouts import EMULATED_FLOAT8, LAYOUTS, PLAIN_FLOAT8, train_layouts
from tests.support.paths import CONFIGS
from tests.support.plain_float8 import plain_float8_trainer
from tests.support.ranks import only_rank
from tests.support.whole_runs import as_flags, wait_for_losses

CONFIG = "llama3_tiny.toml"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3 * END_S),
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
]


def plain_losses(flags: dict[str, str], folder: Path) -> dict[int, float]:
    """Train in this process, as under torchrun with one rank."""
    config = load_config(CONFIGS / CONFIG, flags | {"orchestrator.replicas": "1"}, {}).config
    losses = {}
    with only_rank():
        trainer = plain_float8_trainer(in_order_of_run(translate(config, slot=0, run_dir=folder), config))
        trainer.metrics_processor.log = lambda step, loss, *_, **__: losses.update({step: loss})
        batches = trainer.batch_generator(trainer.dataloader)
        for trainer.step in range(1, config.training.steps + 1):
            trainer.train_step(batches)
        trainer.dataloader.close()
    return losses


def test_replicas_that_average_gradients_train_through_a_kill_as_torchtitan_does(
    launch: Launch, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    # As in the ranks. More threads add in another order, and a weight that differs in its last bit may be rounded to
    # another float8 number. That changes the loss as much as float8 itself does.
    request.addfinalizer(partial(torch.set_num_threads, torch.get_num_threads()))
    torch.set_num_threads(1)
    # The scales depend on the sequences of a pass, so both sides take them one by one.
    common = {
        "training.steps": "12",
        "training.local_batch_size": "1",
        "training.dataloader.virtual_shards": "2",
        "validation.holdout": "0",
        "optimizer.beta2": "0.95",
        "debug.seed": "7",
        "debug.min_step_s": "0",
    }
    replicas = {
        "diloco.averaging": "gradients",
        "orchestrator.replicas": "2",
        "lighthouse.min_replicas": "2",
        "faults.at": '["1.0@5:kill"]',
    }
    run = launch(CONFIG, *as_flags(common | replicas | EMULATED_FLOAT8))
    expected = plain_losses(common | {"training.global_batch_size": "2"}, tmp_path)

    wait_for_losses(run, END_S)
    assert [heal["replica"] for heal in named(run, "heal_finished")] == [1]
    logged = [(record["step"], record["loss"]) for record in run.metrics()]
    assert {step for step, _ in logged} == expected.keys()
    assert [loss for _, loss in logged] == pytest.approx([expected[step] for step, _ in logged], rel=1e-6)
    notes = [note["text"] for note in named(run, "note") if "converted" in note["text"]]
    assert notes == ['"quantize.linear.float8" has converted 10 of 11 linear layers']


@pytest.mark.extended
def test_each_layout_trains_as_torchtitan_does() -> None:
    experts = {"model.name": "deepseek_v3", "parallelism.expert_parallel_degree": "2"}
    selective = {"activation_checkpoint.mode": "selective"}
    layouts = [LAYOUTS["tensor and shards"], LAYOUTS["zero bubble"], (2, selective | experts)]
    variants = (EMULATED_FLOAT8, {PLAIN_FLOAT8: ""}, {})

    logged, output = train_layouts([(ranks, flags | variant) for ranks, flags in layouts for variant in variants])

    for ours, plain, unconverted in zip(logged[::3], logged[1::3], logged[2::3], strict=True):
        assert "failed" not in ours | plain | unconverted, output
        assert (ours["losses"][0], ours["grad_norms"][0]) == (plain["losses"][0], plain["grad_norms"][0])
        # Only our trainer keeps padding out of the experts' balance, which acts from the second step on.
        if "bias" not in ours:
            assert ours == plain
        assert ours["losses"] != unconverted["losses"]
        assert ours["losses"] == pytest.approx(unconverted["losses"], rel=5e-3)


@pytest.mark.extended
def test_diloco_heals_and_its_checkpoint_resumes_exports_and_starts_another_run(launch: Launch, tmp_path: Path) -> None:
    float8 = as_flags(EMULATED_FLOAT8)
    tensor = ("--orchestrator.procs_per_replica", "2", "--parallelism.tensor_parallel_degree", "2")
    first = train_through_a_kill(launch, *float8, *tensor, *FULL)
    state, last_loss = saved(first), wait_for_losses(first, END_S)[STEPS]
    assert {tensor.dtype for name, tensor in state.items() if name.endswith(".weight")} == {torch.float32}

    alone = (CONFIG, *RUN, "--orchestrator.replicas", "1", *float8)
    resumed = launch(*alone, "--training.steps", str(STEPS + 6), "--resume", str(first.run_dir), name="resumed")
    assert wait_for_losses(resumed, END_S)[STEPS + 6] < last_loss

    export = tmp_path / "export"
    exported = first.command("export", "--out", str(export))
    assert exported.returncode == 0, exported.stderr
    weights = {name: tensor for file in export.glob("*.safetensors") for name, tensor in load_file(file).items()}
    assert torch.equal(weights["model.layers.1.mlp.down_proj.weight"], state["layers.1.feed_forward.w2.weight"])
    generated = first.command("generate", "--prompt", "def ", "--max_new_tokens", "3")
    assert (generated.returncode, generated.stdout[:4]) == (0, "def "), generated.stderr
    assert "torchao" not in exported.stderr + generated.stderr

    weights_flags = {"checkpoint.initial_load_path": export, "checkpoint.initial_load_in_hf": "true"}
    further = launch(
        *alone, *as_flags(weights_flags), "--model.mask_documents", "false", "--training.steps", "1", name="further"
    )
    assert wait_for_losses(further, END_S)[0] == pytest.approx(last_loss, rel=1e-3)
