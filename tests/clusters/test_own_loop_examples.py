"""The examples of ``launch`` that train a published model, each through a kill."""

from pydoc_data.topics import topics

import pytest
import torch
from huggingface_hub import constants, snapshot_download
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from scripts.testbed.launched_run import ROOT, LaunchedRun
from tests.support.event_logs import check_invariants, named
from tests.support.skipping import skip_outside_ci
from tests.support.whole_runs import as_flags

STEPS = 10
TEXT = topics["assignment"]


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that launches an example on a model, and returns the run with the model's folder."""
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    (text := tmp_path / "text.txt").write_text(TEXT, encoding="utf-8")

    def launch(script, model, settings):
        try:
            snapshot_download(model, local_dir=tmp_path / "base", allow_patterns=["*.json", "*.txt", "*.safetensors"])
        except OSError as error:
            skip_outside_ci(f"{model} cannot be downloaded: {error}")
        # The survivor waits, or it would finish before the other is back.
        settings |= {"orchestrator.replicas": 2, "lighthouse.min_replicas": 2, "recovery.standby": "false"}
        flags = as_flags({"training.steps": STEPS, "faults.at": '["0.0@3:kill"]', **settings})
        arguments = (str(text), str(tmp_path / "out"), "--model", str(tmp_path / "base"))
        run = LaunchedRun(str(ROOT / "examples" / "own_loop" / script), tmp_path / "run", flags, arguments=arguments)
        try:
            assert run.wait(600) == 0, run.tail()
        finally:
            assert not run.end()
        check_invariants(run)
        assert len(named(run, "failure_detected")) == len(named(run, "heal_finished")) == 1
        return run, tmp_path / "base"

    return launch


@torch.no_grad()
def loss_of(model, folder):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    rows = [tokenizer(text, return_tensors="pt")["input_ids"][:, :64] for text in TEXT.split("\n\n")[8:16]]
    return sum(float(model.eval()(row, labels=row).loss) for row in rows) / len(rows)


def load(folder):
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def test_lora_sends_only_the_adapter_and_peft_loads_it(train, tmp_path):
    run, base = train("lora.py", "HuggingFaceTB/SmolLM2-135M-Instruct", {})

    joined, (healed,) = named(run, "script_joined")[0], named(run, "heal_finished")
    # In float32, with Adam's two moments.
    assert 12 * joined["trained_parameters"] <= healed["bytes"] < 13 * joined["trained_parameters"]
    assert joined["trained_parameters"] < joined["parameters"] / 100
    before = loss_of(model := load(base), base)
    assert loss_of(PeftModel.from_pretrained(model, tmp_path / "out"), base) < before - 0.05


def test_the_trainer_of_transformers_improves_a_model(train, tmp_path):
    run, base = train("trainer.py", "distilbert/distilgpt2", {"validation.freq": STEPS})

    first, last = named(run, "validated")
    assert last["loss"] < first["loss"]
    assert loss_of(load(tmp_path / "out"), tmp_path / "out") < loss_of(load(base), base) - 0.3
