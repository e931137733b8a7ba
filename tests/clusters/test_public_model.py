"""A public model is downloaded, and goes through a real run."""

import statistics
from pathlib import Path
from pydoc_data.topics import topics

import psutil
import pytest
import torch
from huggingface_hub import constants, snapshot_download
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from elastic_train.cli import cli
from elastic_train.config import load_config
from elastic_train.config.model.schema import shape_of
from elastic_train.data.tokenization.tokenizer import load_tokenizer
from elastic_train.replica.titan.models import model_spec
from elastic_train.replica.weights.export import export
from elastic_train.replica.weights.loading import load_weights
from scripts.testbed.launched_run import LaunchedRun
from tests.support.conversations import assistant, user, write_rows
from tests.support.event_logs import named
from tests.support.skipping import skip_outside_ci
from tests.support.whole_runs import as_flags, wait_for_losses

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CONFIG = """
model.hf_assets_path = "{folder}"
checkpoint.initial_load_in_hf = true
checkpoint.last_save_model_only = true
training = {{ seq_len = 16, local_batch_size = 1, steps = 2 }}
optimizer.lr = 0.0
diloco.sync_every = 1
faults.at = ["1.0@2:kill"]
lighthouse.min_replicas = 2
recovery.standby = false
orchestrator = {{ replicas = 2, procs_per_replica = 1 }}
"""
IN_LESS_MEMORY = {
    "recovery.standby": "false",
    "peer_ckpt.snapshots": 1,
    "checkpoint.interval": 1000,
    "checkpoint.last_save_model_only": "true",
}
"""Without these the run takes 22 GB, which leaves none for a second test."""


@pytest.fixture
def public(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    folder = tmp_path / "public"
    try:
        snapshot_download(MODEL, local_dir=folder, allow_patterns=["*.json", "*.safetensors"])
    except OSError as error:
        skip_outside_ci(f"{MODEL} cannot be downloaded: {error}")
    return folder


@torch.no_grad()
def test_a_learning_rate_of_0_leaves_a_public_model_as_it_was_through_a_kill(public: Path, tmp_path: Path) -> None:
    config = tmp_path / "run.toml"
    config.write_text(CONFIG.format(folder=public), encoding="utf-8")
    run = LaunchedRun(str(config), tmp_path / "run")
    try:
        assert run.process.wait(timeout=600) == 0, run.tail()
    finally:
        assert not run.end()

    exported = export(run.run_dir, tmp_path / "out")

    assert [(event["replica"], event["incarnation"]) for event in named(run, "heal_finished")] == [(1, 1)]
    assert (exported.checkpoint.info.step, exported.checkpoint.info.outer_step) == (2, 2)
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


@torch.no_grad()
def loss_on(texts: list[str], model: str | Path) -> float:
    tokenizer, theirs = (
        AutoTokenizer.from_pretrained(model),
        AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32),
    )
    batches = [tokenizer(text, return_tensors="pt", truncation=True, max_length=256)["input_ids"] for text in texts]
    return sum(theirs(tokens, labels=tokens).loss.item() for tokens in batches) / len(batches)


@pytest.mark.extended
@pytest.mark.parametrize("name", [MODEL, "openai-community/gpt2"])
def test_the_config_of_init_improves_a_public_model_through_a_kill(name: str, public: Path, tmp_path: Path) -> None:
    unseen = [topics[topic] for topic in ("debugger", "formatstrings", "import", "execmodel")]
    (texts := tmp_path / "texts").mkdir()
    for topic in (topic for topic, text in topics.items() if not any(text in other for other in unseen)):
        (texts / f"{topic}.txt").write_text(topics[topic], encoding="utf-8")
    config = str(tmp_path / "run.toml")
    words = ["init", config, "--weights", name, "--data", str(texts), "--steps", "30"]
    assert cli.main(words, standalone_mode=False) == 0

    run = LaunchedRun(config, tmp_path / "run", as_flags(IN_LESS_MEMORY))
    try:
        run.wait_for_event("sync_committed", 900)
        psutil.Process(run.wait_for_event("procs_started", 1, lambda event: event["replica"] == 1)["pids"][0]).kill()
        first, *_, last = wait_for_losses(run, 900).values()
    finally:
        assert not run.end()

    assert [(event["replica"], event["incarnation"]) for event in named(run, "heal_finished")] == [(1, 1)]
    assert last < first
    export(run.run_dir, tmp_path / "out")
    assert loss_on(unseen, tmp_path / "out") < loss_on(unseen, name)
    before, after = (AutoTokenizer.from_pretrained(model) for model in (name, tmp_path / "out"))
    assert (after.special_tokens_map, after.chat_template) == (before.special_tokens_map, before.chat_template)
    assert after(unseen[-1]) == before(unseen[-1])


@pytest.mark.extended
def test_prompts_and_completions_teach_a_public_model_to_answer_and_stop(public: Path, tmp_path: Path) -> None:
    def prompt(number: int) -> str:
        return f"Ticket {number} is open. Its code:"

    # As plain text, and as messages.
    rows = [{"prompt": prompt(number), "completion": f" Z{number}"} for number in range(100, 220)]
    rows += [{"prompt": [user(prompt(number))], "completion": [assistant(f"Z{number}")]} for number in range(300, 360)]
    config, data = str(tmp_path / "run.toml"), str(write_rows(tmp_path / "data.jsonl", rows))
    words = ["init", config, "--weights", MODEL, "--data", data, "--replicas", "1", "--epochs", "0.7"]
    assert cli.main([*words, "--averaging", "gradients"], standalone_mode=False) == 0

    run = LaunchedRun(config, tmp_path / "run", as_flags(IN_LESS_MEMORY))
    try:
        assert run.process.wait(timeout=900) == 0, run.tail()
    finally:
        assert not run.end()
    export(run.run_dir, tmp_path / "out")

    def answers(folder: Path) -> list[str]:
        tokenizer, model = AutoTokenizer.from_pretrained(folder), AutoModelForCausalLM.from_pretrained(folder)
        chat = tokenizer.apply_chat_template([user(prompt(785))], add_generation_prompt=True, tokenize=False)
        prompts = [tokenizer(text, return_tensors="pt") for text in (prompt(942), chat)]
        outputs = (model.generate(**one, max_new_tokens=12)[0, one["input_ids"].shape[1] :] for one in prompts)
        return list(map(tokenizer.decode, outputs))

    assert answers(tmp_path / "out") == [" Z942<|im_end|>", "Z785<|im_end|>"]
    assert not any("Z" in answer for answer in answers(public))


@pytest.mark.extended
@torch.no_grad()
def test_the_public_model_knows_the_ids_of_its_file_better_than_those_of_transformers(public: Path) -> None:
    """That is why a run follows the file where the two differ."""
    ours, theirs = load_tokenizer(public), AutoTokenizer.from_pretrained(public)
    model = AutoModelForCausalLM.from_pretrained(public, dtype=torch.float32)
    passages = {text[start : start + 400] for text in topics.values() for start in range(0, len(text), 400)}
    pairs = [(ours.encode(text).ids, theirs(text)["input_ids"]) for text in sorted(passages)]

    def summed_loss(ids: list[int]) -> float:
        tokens = torch.tensor([[theirs.eos_token_id, *ids]])
        return model(tokens, labels=tokens).loss.item() * len(ids)

    gains = [summed_loss(other) - summed_loss(own) for own, other in pairs if own != other]
    assert statistics.fmean(gain > 0 for gain in gains) > 0.8
