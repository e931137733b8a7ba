"""The model on its way out of a run and into another: everything is real, but for a flavor that is small enough."""

import dataclasses
import json
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp

from elastic_train.replica.titan import fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from huggingface_hub import split_torch_state_dict_into_shards
from safetensors import SafetensorError
from torchtitan.models.common import ComplexRoPE
from torchtitan.models.llama3 import _build_llama3_layers
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM

from elastic_train.config import CheckpointConfig, ConfigError, EnvironmentProblem, RunConfig, to_toml
from elastic_train.config.flavors import SHAPES, Shape
from elastic_train.replica.checkpoint.content import OUTER_ANCHOR
from elastic_train.replica.checkpoint.storage import CheckpointInfo, finish
from elastic_train.replica.data.corpus import BOS, ensure_corpus
from elastic_train.replica.titan.models import model_spec
from elastic_train.replica.trainer import ElasticTrainer
from elastic_train.replica.weights import export as exporting
from elastic_train.replica.weights.export import export
from elastic_train.replica.weights.generate import generate
from elastic_train.replica.weights.llama import config_of, tensors_of
from elastic_train.replica.weights.loading import load_weights
from elastic_train.replica.weights.tokenizer import copy_tokenizer

with_tied_ends = pytest.mark.parametrize("spec", [False, True], ids=["", "tied"], indirect=True)


@pytest.fixture
def spec(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Queries of six heads share two of keys and values, as in the large flavors; the small ones tie their ends."""
    is_tied = getattr(request, "param", False)
    shape = Shape(layers=2, heads=6, kv_heads=2, dim=96, hidden=128, vocabulary=2048, is_tied=is_tied, rope_factor=32.0)
    tiny = model_spec("tiny")
    ends = {"embedding_dim": 96}, {"normalized_shape": 96}, {"in_features": 96}
    embedding, norm, head = (
        dataclasses.replace(part, **change)
        for part, change in zip((tiny.model.tok_embeddings, tiny.model.norm, tiny.model.lm_head), ends, strict=True)
    )
    layers = _build_llama3_layers(
        n_layers=2,
        dim=96,
        n_heads=6,
        n_kv_heads=2,
        hidden_dim=128,
        rope=ComplexRoPE.Config(dim=16, max_seq_len=131_072, theta=500_000, scaling="llama", scaling_factor=32.0),
        attn_backend="flex",
    )
    for layer in layers:
        layer.attention.inner_attention = tiny.model.layers[0].attention.inner_attention
    model = dataclasses.replace(
        tiny.model,
        dim=96,
        tok_embeddings=embedding,
        norm=norm,
        lm_head=head,
        layers=layers,
        enable_weight_tying=is_tied,
    )
    made = dataclasses.replace(tiny, flavor="small", model=model)
    monkeypatch.setitem(SHAPES, "small", shape)
    monkeypatch.setattr(exporting, "model_spec", {"small": made}.__getitem__)
    return made


def build(spec: Any, seed: int) -> Any:
    torch.manual_seed(seed)
    model = spec.model.build()
    model.init_weights()
    with torch.no_grad():
        for parameter in model.parameters():
            # Norms begin as ones, which would hide a mix-up.
            parameter.mul_(1 + 0.1 * torch.rand_like(parameter))
    return model


def write(run_dir: Path, state: dict[str, Any], step: int = 20) -> Path:
    """A run's folder with one snapshot."""
    folder = run_dir / "checkpoint"
    dcp.save(state, storage_writer=dcp.FileSystemWriter(folder / "staging"), no_dist=True)
    facts = CheckpointInfo(step=step, outer_step=1, state_hash="", whole=False, origin={"model.flavor": "small"})
    (run_dir / "config.toml").write_text(to_toml(RunConfig()))
    copy_tokenizer(ensure_corpus().tokenizer, run_dir / "tokenizer")
    return finish(folder / "staging", facts, keep=0).path


def same_weights(one: Any, other: Any) -> bool:
    theirs = dict(other.named_parameters())
    return all(torch.equal(parameter, theirs[name]) for name, parameter in one.named_parameters())


@with_tied_ends
@pytest.mark.parametrize("is_anchored", [False, True], ids=["", "anchor"])
def test_transformers_computes_what_our_model_does(spec: Any, tmp_path: Path, is_anchored: bool) -> None:
    model = build(spec, seed=0)
    state = model.state_dict()
    if is_anchored:
        # The parameters are then those of one replica, and not what all agree on.
        state = build(spec, seed=1).state_dict()
        state |= {f"{OUTER_ANCHOR}.{name}": parameter.detach() for name, parameter in model.named_parameters()}
    write(tmp_path, state)

    exported = export(tmp_path, tmp_path / "out")

    theirs = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    tokens = torch.randint(2048, (2, 300))
    with torch.no_grad():
        torch.testing.assert_close(theirs(tokens).logits, model(tokens), atol=2e-5, rtol=1e-5)
    assert exported.dtype == str(theirs.dtype).removeprefix("torch.") == "float32"
    assert exported.size == sum(4 * parameter.numel() for parameter in theirs.parameters())


@with_tied_ends
def test_what_left_comes_back(spec: Any, tmp_path: Path) -> None:
    model = build(spec, seed=0)
    snapshot = write(tmp_path, model.state_dict())
    export(tmp_path, tmp_path / "out")

    for folder, in_hf in ((tmp_path / "out", True), (snapshot, False)):
        other = build(spec, seed=1)
        assert not same_weights(model, other)
        trainer = SimpleNamespace(
            config=SimpleNamespace(model_spec=spec),
            run_config=RunConfig(checkpoint=CheckpointConfig(initial_load_in_hf=in_hf)),
            model_parts=[other],
            model_config=spec.model,
        )
        ElasticTrainer._load_initial_weights(trainer, folder)  # type: ignore[arg-type]
        assert same_weights(model, other)


def test_a_run_begins_with_what_replicas_had_agreed_on(spec: Any, tmp_path: Path) -> None:
    agreed, of_one, new = (build(spec, seed=seed) for seed in range(3))
    anchor = {f"{OUTER_ANCHOR}.{name}": parameter.detach() for name, parameter in agreed.named_parameters()}

    load_weights([new], write(tmp_path, of_one.state_dict() | anchor), None)

    assert same_weights(agreed, new)


def test_its_tokenizer_begins_texts_as_the_documents_began(spec: Any, tmp_path: Path) -> None:
    write(tmp_path, build(spec, seed=0).state_dict())
    export(tmp_path, tmp_path / "out")

    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out")

    text = "def grün(x):\n    return x"
    assert tokenizer.decode(tokenizer(text)["input_ids"]) == BOS + text
    config = json.loads((tmp_path / "out" / "config.json").read_text())
    assert (config["bos_token_id"], config["eos_token_id"]) == (tokenizer.bos_token_id, tokenizer.eos_token_id)


def test_large_models_are_split_into_files(spec: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = build(spec, seed=0)
    write(tmp_path, model.state_dict())
    monkeypatch.setattr(
        exporting,
        "split_torch_state_dict_into_shards",
        partial(split_torch_state_dict_into_shards, max_shard_size="200KB"),
    )

    export(tmp_path, tmp_path / "out", dtype="bfloat16")

    assert len(list((tmp_path / "out").glob("model-*-of-*.safetensors"))) > 2
    theirs = AutoModelForCausalLM.from_pretrained(tmp_path / "out", dtype="auto")
    assert torch.equal(theirs.model.norm.weight, model.norm.weight.bfloat16())


def test_only_whole_folders_appear(spec: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, build(spec, seed=0).state_dict())
    before = sorted(tmp_path.iterdir())

    def full(*args: Any, **settings: Any) -> None:
        raise SafetensorError("I/O error: No space left on device (os error 28)")

    monkeypatch.setattr(exporting, "save_file", full)
    with pytest.raises(EnvironmentProblem, match=r"out cannot be written: .*No space left on device"):
        export(tmp_path, tmp_path / "out")

    assert sorted(tmp_path.iterdir()) == before


def test_a_config_that_was_damaged_is_named(tmp_path: Path) -> None:
    for text in ("[[[", "a = 1"):
        (tmp_path / "config.toml").write_text(text)
        with pytest.raises(EnvironmentProblem, match=r"config\.toml has no readable checkpoint.folder"):
            exporting.find_model(tmp_path)


def test_a_folder_without_a_model_does_not_write_on(tmp_path: Path) -> None:
    for text in ("{", "{}"):
        (tmp_path / "config.json").write_text(text)
        with pytest.raises(EnvironmentProblem, match="transformers cannot read the model"):
            generate(tmp_path, "", max_new_tokens=1, temperature=0.0, top_k=0, seed=0)


def test_nothing_is_overwritten(tmp_path: Path) -> None:
    (tmp_path / "kept").write_text("")
    with pytest.raises(EnvironmentProblem, match="is not empty"):
        export(tmp_path / "run", tmp_path)


def test_which_snapshot(spec: Any, tmp_path: Path) -> None:
    early, late = (build(spec, seed=seed) for seed in (0, 1))
    write(tmp_path, early.state_dict(), step=20)
    damaged = write(tmp_path, late.state_dict(), step=40)

    assert exporting.find_model(tmp_path)[0].path == damaged
    next(damaged.glob("*.distcp")).write_bytes(b"")
    found, passed = exporting.find_model(tmp_path)
    assert found.facts.step == 20
    assert "step-40 was passed over" in passed[0]
    with pytest.raises(EnvironmentProblem, match=r"no valid checkpoint of step 40: .*; valid steps: 20$"):
        exporting.find_model(tmp_path, 40)


def test_weights_of_another_model_are_no_beginning(spec: Any, tmp_path: Path) -> None:
    snapshot = write(tmp_path, build(spec, seed=0).state_dict())
    with pytest.raises(ConfigError, match=r"cannot be loaded .* must name weights of model\.flavor"):
        load_weights([model_spec("tiny").model.build()], snapshot, None)


@pytest.mark.parametrize("flavor", ["1B", "8B"])
def test_config_and_weights_of_the_large_ones_fit_each_other(flavor: str) -> None:
    """Built without memory."""
    made = model_spec(flavor)
    with torch.device("meta"):
        ours = made.state_dict_adapter(made.model, None).to_hf(made.model.build().state_dict())
        theirs = LlamaForCausalLM(LlamaConfig(**config_of(SHAPES[flavor])))
    for weights in (ours, dict(theirs.named_parameters())):
        assert {name: tuple(weight.shape) for name, weight in weights.items()} == tensors_of(SHAPES[flavor])
