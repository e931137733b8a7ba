"""A public model goes through a real run. It is downloaded, so `make test` leaves this out."""

from pathlib import Path

import pytest
import torch
from huggingface_hub import constants, snapshot_download
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from elastic_train.config import load_config
from elastic_train.config.model.schema import shape_of
from elastic_train.replica.titan.models import model_spec
from elastic_train.replica.weights.export import export
from elastic_train.replica.weights.loading import load_weights
from scripts.testbed.launched_run import LaunchedRun

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CONFIG = """
model.hf_assets_path = "{folder}"
checkpoint.initial_load_in_hf = true
checkpoint.last_save_model_only = true
training = {{ seq_len = 16, local_batch_size = 1, steps = 2 }}
optimizer.lr = 0.0
diloco.sync_every = 2
recovery.standby = false
orchestrator = {{ replicas = 1, procs_per_replica = 2 }}
"""


@pytest.fixture
def public(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    folder = tmp_path / "public"
    try:
        snapshot_download(MODEL, local_dir=folder, allow_patterns=["*.json", "*.safetensors"])
    except OSError as error:
        pytest.skip(f"{MODEL} cannot be downloaded: {error}")
    return folder


@torch.no_grad()
def test_a_learning_rate_of_0_leaves_a_public_model_as_it_was(public: Path, tmp_path: Path) -> None:
    config = tmp_path / "run.toml"
    config.write_text(CONFIG.format(folder=public), encoding="utf-8")
    run = LaunchedRun(str(config), tmp_path / "run")
    try:
        assert run.process.wait(timeout=600) == 0, run.tail()
    finally:
        assert not run.end()

    exported = export(run.run_dir, tmp_path / "out")

    assert (exported.checkpoint.info.step, exported.checkpoint.info.outer_step) == (2, 1)
    before, after = (load_file(folder / "model.safetensors") for folder in (public, tmp_path / "out"))
    torch.testing.assert_close(after, before, atol=0, rtol=0, check_dtype=False)
    chat = [{"role": "user", "content": "What is the capital of France?"}]
    logits = []
    for folder in (public, tmp_path / "out"):
        tokens = AutoTokenizer.from_pretrained(folder).apply_chat_template(chat, return_tensors="pt")["input_ids"]
        logits.append(AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)(tokens).logits)
    assert torch.equal(*logits)
    spec = model_spec(shape_of(load_config(run.run_dir / "config.toml", {}, {}).config.model))
    ours = spec.model.build()
    load_weights([ours], public, spec.state_dict_adapter(spec.model, None))
    torch.testing.assert_close(ours(tokens), logits[0], atol=1e-3, rtol=0)
