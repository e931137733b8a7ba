"""Models of transformers, sharded as in a run, against that library."""

import json
import shutil
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from safetensors.torch import load_file
from tokenizers import Tokenizer

from elastic_train.config import ConfigError, RunConfig, load_config
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.tokenization.tokenizer import copy_tokenizer
from elastic_train.diloco.frozen import FrozenParameters
from elastic_train.replica.checkpoint.content import named_parameters
from elastic_train.replica.own_code.inspection import with_sizes
from elastic_train.replica.own_code.inspection_process import inspect
from elastic_train.replica.titan.loss import SummedLoss
from elastic_train.replica.weights.export import export
from elastic_train.replica.weights.frozen import rebuild_frozen
from elastic_train.replica.weights.initial import find_initial_weights
from elastic_train.tools.doctor.device_check.trial_configs import model_config
from scripts.check_architectures import compare, one_rank, sharded_model, write_run, write_small_model
from tests.support.own_model import EXAMPLE
from tests.support.published_models import SIZES, load_from, publish
from tests.support.ranks import make_incarnation, make_rank_context

MISTRAL = {"model_type": "mistral", **SIZES}
TOKENS = torch.randint(2048, (2, 20), generator=torch.Generator().manual_seed(0))
POSITIONS = torch.arange(20).repeat(2, 1)


@pytest.fixture(scope="module", autouse=True)
def rank() -> Iterator[None]:
    with one_rank():
        yield


def config_for(folder: Path, **keys) -> RunConfig:
    config = load_from(folder, model__name="transformers", **keys).config
    return with_sizes(config, inspect(config, resumes=False).sizes)


def loaded(folder: Path):
    model = sharded_model(config_for(folder), folder)
    model.load_pretrained(folder)
    return model


@pytest.mark.parametrize(
    "kind",
    [
        *("gpt2", "mistral", "qwen2", "gemma3_text", "mixtral", "mamba", "opt", "roberta", "deepseek_v32"),
        *("mistral3", "qwen2_5_vl"),
    ],
)
def test_logits_gradients_and_export_are_those_of_transformers(kind: str, tmp_path: Path):
    write_small_model(kind, tmp_path / "in")
    compare(tmp_path / "in", tmp_path)


@torch.no_grad()
def test_pickled_weights_with_added_tokens_give_each_packed_document_its_own_logits(tmp_path: Path):
    theirs = publish(tmp_path, {**MISTRAL, "model_type": "llama", "attention_bias": True})
    torch.save(load_file(tmp_path / "model.safetensors"), tmp_path / "pytorch_model.bin")
    (tmp_path / "model.safetensors").unlink()
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.add_special_tokens(["<tool>"])
    tokenizer.save(str(tmp_path / "tokenizer.json"))

    packed = loaded(tmp_path)(TOKENS, POSITIONS % 12).logits

    theirs.resize_token_embeddings(2176)
    alone = torch.cat([theirs(part).logits for part in TOKENS.split(12, dim=1)], dim=1)
    torch.testing.assert_close(packed, alone, atol=2e-4, rtol=0)


@pytest.mark.parametrize(("kind", "factor"), [("mixtral", "router_aux_loss_coef"), ("jetmoe", "aux_loss_coef")])
def test_the_loss_that_balances_experts_counts_in_training_only(kind: str, factor: str, tmp_path: Path):
    experts = {"model_type": kind, "output_router_logits": True, factor: 0.5}
    theirs = publish(tmp_path, MISTRAL | experts)
    ours, loss = loaded(tmp_path), SummedLoss.Config().build()
    labels = torch.cat([TOKENS[:, 1:], torch.full((2, 1), -100)], dim=1)
    expected = theirs(TOKENS, labels=TOKENS)

    with torch.no_grad():
        evaluated, _ = loss(ours(TOKENS, POSITIONS), labels, torch.tensor(38))
    trained, _ = loss(ours(TOKENS, POSITIONS), labels, torch.tensor(38))

    torch.testing.assert_close(trained, expected.loss)
    torch.testing.assert_close(evaluated, expected.loss - 0.5 * expected.aux_loss)


@pytest.mark.parametrize("kind", ["mixtral", "jetmoe"])
def test_padding_changes_no_gradient_of_packed_documents(kind: str, tmp_path: Path):
    experts = {"model_type": kind, "output_router_logits": True, "router_aux_loss_coef": 0.5, "aux_loss_coef": 0.5}
    theirs = publish(tmp_path, MISTRAL | experts)
    ours, is_padding = loaded(tmp_path), POSITIONS >= 12
    labels = TOKENS.roll(-1).masked_fill(is_padding, -100)

    prediction = ours(
        TOKENS.masked_fill(is_padding, 0), torch.where(is_padding, POSITIONS - 12, POSITIONS % 6), is_padding
    )
    SummedLoss.Config().build()(prediction, labels, torch.tensor(24))[0].backward()

    output = theirs(TOKENS[:, :12].reshape(4, 6))
    entropy = torch.nn.functional.cross_entropy(output.logits.flatten(0, 1), labels[:, :12].flatten())
    (entropy + 0.5 * output.aux_loss).backward()
    for (name, parameter), other in zip(ours.named_parameters(), theirs.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad.full_tensor(), other.grad, atol=1e-4, rtol=1e-3, msg=name)
    assert ours(0 * TOKENS, POSITIONS, POSITIONS >= 0).penalty.isfinite()


def test_a_small_model_is_causal_if_it_computes_so(tmp_path: Path, monkeypatch):
    # Old releases of transformers wrote this entry into every config.
    publish(tmp_path, {**MISTRAL, "model_type": "mamba", "is_decoder": False})
    config_for(tmp_path)

    publish(tmp_path / "bert", {**MISTRAL, "model_type": "bert"})
    monkeypatch.setattr("elastic_train.replica.wrapped.from_transformers.refuse_bidirectional", lambda _: None)
    with pytest.raises(ConfigError, match="depend on later tokens"):
        config_for(tmp_path / "bert")


def test_new_weights_follow_the_seed_and_need_no_folder(tmp_path: Path):
    keys = {
        "model__hf_config": json.dumps(MISTRAL),
        "checkpoint__initial_load_in_hf": False,
        "model__hf_assets_path": "",
    }
    first, again, other = (
        sharded_model(config_for(tmp_path, **keys, debug__seed=seed), tmp_path).state_dict() for seed in (1, 1, 2)
    )
    name = "module.model.layers.1.mlp.up_proj.weight"
    assert torch.equal(first[name].to_local(), again[name].to_local())
    assert not torch.equal(first[name].to_local(), other[name].to_local())
    assert first[name].to_local().std() == pytest.approx(0.02, rel=0.1)


@pytest.mark.parametrize("kind", ["gemma3", "qwen3_5", "llava"])
def test_the_parts_for_images_do_not_train_and_are_exported(kind: str, tmp_path: Path):
    write_small_model(kind, folder := tmp_path / "in")
    (folder / "preprocessor_config.json").write_text('{"size": 8}')
    model = loaded(folder)
    # The replica has trained beyond the anchor, which has no frozen parameter.
    anchor = {name: tensor.detach() for name, tensor in named_parameters([model])}
    state = model.state_dict() | {name: tensor + 1 for name, tensor in anchor.items()}
    write_run(tmp_path, config_for(folder), state | {"outer_anchor": anchor})

    export(tmp_path, tmp_path / "out")

    trains = {name: parameter.requires_grad for name, parameter in model.named_parameters()}
    assert trains == {name: "language_model" in name or "lm_head" in name for name in trains}
    assert not all(trains.values())
    before, after = (load_file(each / "model.safetensors") for each in (folder, tmp_path / "out"))
    torch.testing.assert_close(after, before, atol=0, rtol=0)
    assert (tmp_path / "out" / "preprocessor_config.json").read_text() == '{"size": 8}'


def test_a_checkpoint_as_initial_weights_brings_its_definition(tmp_path: Path):
    publish(folder := tmp_path / "in", {**MISTRAL, "sliding_window": 8})
    (folder / "generation_config.json").write_text('{"top_p": 0.9}')
    config = config_for(folder, model__hf_config=json.dumps({**MISTRAL, "sliding_window": 4}))
    checkpoint = write_run(tmp_path, config, loaded(folder).state_dict())
    shutil.copy(tmp_path / "config.toml", checkpoint)
    keys = {"checkpoint__initial_load_in_hf": False, "checkpoint__initial_load_path": str(checkpoint)}

    same = config_for(tmp_path / "tokenizer", **keys)
    _, notes = find_initial_weights(config_for(tmp_path / "tokenizer", **keys, model__hf_config=json.dumps(MISTRAL)))

    assert (same.model.hf_config, same.model.generation_config) == (config.model.hf_config, '{"top_p":0.9}')
    assert notes[1].endswith("that checkpoint, unless you leave it out: sliding_window")


@pytest.mark.parametrize("kind", ["mistral", "llama"])
def test_a_config_from_a_run_on_other_weights_gets_a_note(kind: str, tmp_path: Path):
    publish(tmp_path, entries := {**MISTRAL, "model_type": kind, "initializer_range": 0.1})
    keys = {"model__name": "transformers"} if kind == "mistral" else {}
    stale = {
        "model__hf_config": json.dumps(entries | {"initializer_range": 1}),
        "model__generation_config": '{"top_p": 1}',
    }

    fresh_notes, stale_notes = (
        find_initial_weights(load_from(tmp_path, **keys, **more).config)[1] for more in ({}, stale)
    )

    assert [note for note in stale_notes if note not in fresh_notes] == [
        f"model.{key} overrides the files in {tmp_path}, unless you leave it out: {entry}"
        for key, entry in (("hf_config", "initializer_range"), ("generation_config", "top_p"))
    ]
    assert not any("overrides" in note for note in fresh_notes)


@pytest.mark.parametrize("kind", ["gpt2", "roberta"])
def test_cross_attention_is_frozen(kind: str, tmp_path: Path):
    publish(tmp_path, {**MISTRAL, "model_type": kind, "add_cross_attention": True, "is_decoder": True})
    model = loaded(tmp_path)

    model(TOKENS, POSITIONS).logits.sum().backward()

    assert {(each.requires_grad, each.grad is None) for each in model.parameters()} == {(True, False), (False, True)}


def test_skipping_layers_at_random_needs_replicas_of_one_rank(tmp_path: Path):
    publish(tmp_path, {**MISTRAL, "model_type": "opt", "layerdrop": 0.1})
    config_for(tmp_path, orchestrator__procs_per_replica=1)
    with pytest.raises(ConfigError, match=r"layerdrop above 0 .* would skip other layers"):
        config_for(tmp_path, orchestrator__procs_per_replica=2)


class Sines(torch.nn.Module):
    """As in textbooks, it adds a buffer to the embedding."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(vocab_size, 4)
        self.head = torch.nn.Sequential(torch.nn.LayerNorm(4), torch.nn.Linear(4, vocab_size))
        self.register_buffer("sines", torch.arange(80.0).view(20, 4).sin())

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.head(self.embedding(tokens) + self.sines)


def errors_of_bfloat16(configs: list[RunConfig], run_dir: Path) -> list[float]:
    errors = []
    with one_rank():
        for config in configs:
            logits = []
            for dtype in ("float32", "bfloat16"):
                training = replace(config.training, mixed_precision_param=dtype)
                model = sharded_model(replace(config, training=training), run_dir).eval()
                logits.append(model(TOKENS.cuda(), POSITIONS.cuda()).logits.float())
                logits[-1].sum().backward()
            errors.append(((logits[0] - logits[1]).norm() / logits[0].norm()).item())
    return errors


@pytest.mark.slow
def test_models_that_compute_with_their_buffers_train_in_bfloat16(tmp_path: Path, simulated):
    configs = [load_config(Path("/dev/null"), {"model.name": f"{__name__}:Sines"}, {}).config]
    for kind in ("xglm", "openai-gpt"):
        write_small_model(kind, tmp_path / kind)
        configs.append(config_for(tmp_path / kind))

    errors = simulated(devices=1).call(errors_of_bfloat16, configs, tmp_path)

    assert all(0 < error < 0.02 for error in errors), errors


class Sharing(torch.nn.Module):
    """Its two parts have one weight, one persistent buffer and one other."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.embedding, self.head = torch.nn.Embedding(vocab_size, 4), torch.nn.Linear(4, vocab_size, bias=False)
        self.embedding.weight = self.head.weight = torch.nn.Parameter(torch.randn(vocab_size, 4))
        kept, computed = torch.rand(4), torch.arange(4.0)
        for part in (self.embedding, self.head):
            part.register_buffer("kept", kept)
            part.register_buffer("computed", computed, persistent=False)

    def forward(self, tokens: torch.Tensor, positions: torch.Tensor, is_padding: torch.Tensor) -> torch.Tensor:
        hidden = self.embedding(tokens) * self.head.kept + self.head.computed * positions[..., None]
        return self.head(hidden * ~is_padding[..., None])


def test_what_a_module_of_the_user_shares_stays_shared(tmp_path: Path):
    config = load_config(Path("/dev/null"), {"model.name": f"{__name__}:Sharing", "debug.seed": "3"}, {}).config

    ours = sharded_model(config, tmp_path)

    torch.manual_seed(3)
    batch = (TOKENS, POSITIONS, POSITIONS > 15)
    torch.testing.assert_close(ours(*batch).logits, Sharing(2048)(*batch))
    assert ours.module.head.kept is ours.module.embedding.kept
    assert [*ours.state_dict()] == ["module.embedding.weight", "module.embedding.kept"]


def test_a_recurrent_layer_gets_neither_the_buffer_nor_the_float16_of_cudnn(tmp_path: Path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    forward, calls = torch.nn.GRU.forward, []

    def recording(gru, hidden):
        calls.append((hidden.dtype, torch.is_autocast_enabled("cpu")))
        return forward(gru, hidden)

    monkeypatch.setattr(torch.nn.GRU, "forward", recording)
    model = sharded_model(load_config(EXAMPLE / "recurrent.toml", {}, {}).config, tmp_path, in_bfloat16=True)
    del sys.modules["recurrent"]
    monkeypatch.setattr(torch.nn.RNNBase, "flatten_parameters", lambda _: pytest.fail("FSDP would lose its weights"))

    model(TOKENS, POSITIONS).logits.sum().backward()

    assert all(parameter.grad.to_local().any() for parameter in model.parameters())
    assert calls == [(torch.bfloat16, False)] * 2


def test_check_device_may_replace_the_tokenizer_of_qwen_and_a_stored_config_may_not(tmp_path: Path):
    publish(tmp_path, {**MISTRAL, "model_type": "qwen2"})
    config = config_for(tmp_path)

    assert inspect(model_config(config, 0), resumes=False).sizes["n_parameters"] == config.model.n_parameters

    copy_tokenizer(ensure_corpus().tokenizer, tmp_path)
    with pytest.raises(ConfigError, match="as Qwen2Tokenizer"):
        inspect(config, resumes=False)


@pytest.mark.parametrize(
    ("entries", "text"),
    [
        ({"model_type": "mine", "auto_map": {"AutoConfig": "code.Config"}}, "no model_type 'mine', and code in"),
        ({"model_type": "t5"}, "is no causal language model"),
        ({"model_type": "bert"}, "with is_decoder = false .* sees the tokens"),
        ({"model_type": "blip"}, "predicts no token from text alone .*pixel_values"),
        ({"model_type": "qwen2"}, "reads any tokenizer of qwen2 as Qwen2Tokenizer"),
        ({"hidden_size": "wide"}, "transformers refuses .*hidden_size"),
        ({"quantization_config": {"bits": 4}}, "quantization_config"),
        ({"num_hidden_layers": 3}, r"lacks model\.layers\.2\."),
        ({"intermediate_size": 40}, r"lacks model\.layers\.0\.mlp"),
        ({"tie_word_embeddings": True}, 'write "tie_word_embeddings": false'),
        ({"max_position_embeddings": 32}, "model.max_seq_len = 32: shorten the sequences"),
    ],
)
def test_what_transformers_would_not_train_so_is_refused(entries: dict, text: str, tmp_path: Path):
    publish(tmp_path, MISTRAL)
    (tmp_path / "config.json").write_text(json.dumps(MISTRAL | entries))
    (tmp_path / "code.py").write_text("raise SystemExit('imported')")
    with pytest.raises(ConfigError, match=text):
        config_for(tmp_path)


def test_a_folder_without_a_config_is_refused(tmp_path: Path):
    copy_tokenizer(ensure_corpus().tokenizer, tmp_path)
    with pytest.raises(ConfigError, match=r"needs a config\.json"):
        config_for(tmp_path)


@pytest.mark.parametrize("source", ["seed", "folder", "gone"])
def test_a_joiner_rebuilds_frozen_weights_as_the_run_began(source: str, tmp_path: Path):
    publish(tmp_path / "in", MISTRAL)
    config = config_for(tmp_path / "in")
    first, joiner = loaded(tmp_path / "in"), sharded_model(config, tmp_path)
    checkpoint = replace(config.checkpoint, initial_load_path=None if source == "seed" else str(tmp_path / "in"))
    if source == "seed":
        first = sharded_model(config, tmp_path)
    elif source == "gone":
        (tmp_path / "in" / "model.safetensors").unlink()
    for model in (first, joiner):
        model.module.lm_head.requires_grad_(False)
    joiner.module.lm_head.weight.detach().fill_(torch.nan)

    rebuild_frozen(joiner, make_rank_context(make_incarnation(config=replace(config, checkpoint=checkpoint))))

    assert (FrozenParameters([joiner]).hash == FrozenParameters([first]).hash) == (source != "gone")
