"""A folder gives the model that transformers makes of it, or a refusal that names the cause and a way on."""

import dataclasses
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from huggingface_hub.errors import StrictDataclassFieldValidationError
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer
from transformers import CONFIG_MAPPING, AutoConfig, AutoModelForCausalLM, AutoTokenizer

from elastic_train.cli.first_weights import needs_transformers
from elastic_train.config import ConfigError, EnvironmentProblem, RunConfig
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.config.model.hf_config import config_of, keys_of, minor_differences
from elastic_train.config.model.schema import ModelConfig, shape_of
from elastic_train.data.run_data import DATA_FILE, RunData, to_json
from elastic_train.data.sources import Source
from elastic_train.replica.titan.cpu_kernels import mask_documents
from elastic_train.replica.titan.models import model_spec
from elastic_train.replica.weights.export import export
from elastic_train.replica.weights.initial import find_initial_weights
from elastic_train.replica.weights.loading import load_weights
from scripts.check_architectures import write_run
from tests.support.chat_templates import CHATML, untagged
from tests.support.published_models import SIZES, load_from, publish

WAY_ON = 'model.name = "transformers"'
ROUTED = {"moe_intermediate_size": 16, "num_experts_per_tok": 2}
LATENT = {
    **SIZES, **ROUTED, "num_key_value_heads": 4, "n_routed_experts": 8, "first_k_dense_replace": 1, "q_lora_rank": 16,
    "kv_lora_rank": 16, "qk_nope_head_dim": 8, "qk_rope_head_dim": 8, "v_head_dim": 8,
}  # fmt: skip
BASES: dict[str, dict[str, Any]] = {
    "llama": SIZES,
    "qwen3": {**SIZES, "head_dim": 8},
    "qwen3_moe": {**SIZES, **ROUTED, "num_experts": 4},
    "deepseek_v2": {**LATENT, "n_group": 4, "topk_group": 2, "topk_method": "group_limited_greedy"},
    "deepseek_v3": {**LATENT, "n_group": 4, "topk_group": 2},
    "gpt_oss": {**SIZES, "head_dim": 8, "num_local_experts": 4, "num_experts_per_tok": 2, "sliding_window": 8},
}
LLAMA = {"model_type": "llama", **SIZES}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 4096}
SMOOTH = {
    "rope_type": "llama3", "factor": 4.0, "original_max_position_embeddings": 8192, "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
}  # fmt: skip
TEMPERED = {**YARN, "mscale": 0.7, "mscale_all_dim": 0.7}
ROPES = [
    {"rope_type": "default", "rope_theta": 50.0}, {"type": "linear", "factor": 2.0}, {"type": "dynamic", "factor": 2.0},
    SMOOTH, {**SMOOTH, "low_freq_factor": 2.0}, {**SMOOTH, "original_max_position_embeddings": 64},
    YARN, TEMPERED, {**YARN, "factor": 1.0}, {**YARN, "truncate": False}, {"type": "yarn", "factor": 4.0},
    {**TEMPERED, "mscale": 1.0}, {**TEMPERED, "beta_fast": 4.0}, {**TEMPERED, "attention_factor": 2.0},
    {**TEMPERED, "original_max_position_embeddings": 64}, {**YARN, "mscale_all_dim": 0.7},
]  # fmt: skip
VALUES: dict[str, list[Any]] = {
    "vocab_size": [2100], "hidden_size": [48], "intermediate_size": [40], "num_hidden_layers": [3],
    "num_attention_heads": [8], "num_key_value_heads": [1, None], "head_dim": [16], "hidden_act": ["gelu"],
    "max_position_embeddings": [64], "rms_norm_eps": [0.1], "tie_word_embeddings": [True],
    "attention_bias": [True, False], "attention_dropout": [0.1], "mlp_bias": [True], "rope_parameters": ROPES,
    "use_sliding_window": [True], "sliding_window": [4], "max_window_layers": [0],
    "layer_types": [["sliding_attention"] * 2, ["full_attention"] * 2], "decoder_sparse_step": [2],
    "mlp_only_layers": [[0]], "moe_intermediate_size": [24], "num_experts_per_tok": [3], "num_experts": [6, 0],
    "num_local_experts": [8], "n_routed_experts": [16], "n_shared_experts": [3], "norm_topk_prob": [True, False],
    "output_router_logits": [True], "first_k_dense_replace": [0], "kv_lora_rank": [8], "q_lora_rank": [8, None],
    "n_group": [2], "topk_group": [1, 4], "topk_method": ["noaux_tc", "greedy"], "routed_scaling_factor": [1.5],
    "qk_nope_head_dim": [16], "qk_rope_head_dim": [4], "v_head_dim": [16], "rope_interleave": [False, None],
    "swiglu_alpha": [1.0], "swiglu_limit": [0.5],
}  # fmt: skip
OLDER_NAMES: dict[str, list[Any]] = {
    "rope_theta": [50.0], "rope_scaling": [SMOOTH, TEMPERED], "partial_rotary_factor": [0.5], "is_causal": [False],
    "scoring_func": ["softmax", "sigmoid"], "num_local_experts": [8], "num_experts": [8],
}  # fmt: skip
WITHOUT_EFFECT = {
    "initializer_range": 0.5, "use_cache": False, "pad_token_id": 5, "bos_token_id": 6, "eos_token_id": [7, 1],
    "pretraining_tp": 2, "router_aux_loss_coef": 0.5, "num_mtp_layers": 0, "transformers_version": "4.40.0",
    "architectures": ["Other"], "output_hidden_states": True, "return_dict": True, "dtype": "bfloat16",
    "chunk_size_feed_forward": 2, "is_encoder_decoder": False, "id2label": {"0": "a"}, "label2id": {"a": 0},
    "problem_type": "regression",
}  # fmt: skip
BEYOND_THE_FAMILIES = {
    "hidden_act", "attention_dropout", "mlp_bias", "use_sliding_window", "layer_types", "decoder_sparse_step",
    "mlp_only_layers", "output_router_logits", "rope_interleave", "swiglu_alpha", "swiglu_limit", "is_causal",
    "partial_rotary_factor", "rope_scaling",
}  # fmt: skip
TOKENS = torch.randint(2048, (2, 40), generator=torch.Generator().manual_seed(0))


def begin(folder: Path, **keys: Any) -> tuple[RunConfig, Any, list[str]]:
    """Return the config, the model and the notes with which a run from this folder would begin."""
    config, notes = find_initial_weights(load_from(folder, **keys).config)
    spec = model_spec(shape_of(config.model))
    model = spec.model.build()
    load_weights([model], folder, spec.state_dict_adapter(spec.model, None))
    return config, model, notes


def load_theirs(folder: Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


@torch.no_grad()
def assert_same(ours: Any, theirs: Any, case: object = "") -> None:
    torch.testing.assert_close(
        ours(TOKENS), theirs(TOKENS).logits, atol=2e-4, rtol=0, msg=lambda text: f"{case}: {text}"
    )


MINOR = {
    "attention_dropout",
    "output_router_logits",
    "rope_scaling",
    "rope_parameters",
    "rms_norm_eps",
    "num_attention_heads",
}
"""The entries that may give a note instead of a refusal."""


def changes_of(kind: str) -> Iterator[dict[str, Any]]:
    fields = {field.name for field in dataclasses.fields(CONFIG_MAPPING[kind])}
    assert not fields - VALUES.keys() - WITHOUT_EFFECT.keys(), "transformers has new fields: give them values"
    yield {name: value for name, value in WITHOUT_EFFECT.items() if name in fields}
    for name, values in (*((name, VALUES[name]) for name in sorted(fields & VALUES.keys())), *OLDER_NAMES.items()):
        yield from ({name: value} for value in values)


@pytest.mark.parametrize("kind", [pytest.param(kind, marks=[pytest.mark.slow] * (kind != "llama")) for kind in BASES])
def test_each_field_of_a_config_is_followed_or_refused(kind: str, tmp_path: Path) -> None:
    followed = set()
    for change in changes_of(kind):
        entries = {"model_type": kind, **BASES[kind], **change}
        try:
            minor = list(minor_differences(entries))
        except ValueError as refusal:
            (name, value), text = next(iter(change.items())), str(refusal)
            names = (
                [name, "rope_type", "attention_factor", "original_max", "truncate", *value]
                if isinstance(value, dict)
                else [name]
            )
            names += ["num_key_value_heads", "experts"] * (name in ("num_attention_heads", "num_experts"))
            assert WAY_ON in text and any(name in text for name in names), (change, text)  # noqa: PT018
            continue
        if minor:
            # transformers may not even build it. The next test compares the predictions of some.
            assert change.keys() & MINOR, (change, minor)
            continue
        try:
            theirs = publish(tmp_path, entries)
        except StrictDataclassFieldValidationError:
            # Only some types may have null for an entry.
            assert None in change.values()
            continue
        assert_same(begin(tmp_path)[1], theirs, change)
        followed |= change.keys()
    assert {name for change in changes_of(kind) for name in change} - followed <= BEYOND_THE_FAMILIES | (
        {"num_attention_heads", "rms_norm_eps"} if kind.startswith("deepseek") else set()
    )


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        ("llama", {"attention_dropout": 0.1}),
        ("llama", {"rope_scaling": {"type": "dynamic", "factor": 2.0}}),
        ("qwen3_moe", {"output_router_logits": True}),
        ("deepseek_v3", {"rms_norm_eps": 1.1e-6}),
    ],
)
def test_a_difference_that_leaves_the_predictions_alone_is_a_note(kind: str, change: Any, tmp_path: Path) -> None:
    theirs = publish(tmp_path, {"model_type": kind, **BASES[kind], **change})

    _, ours, notes = begin(tmp_path)

    assert_same(ours, theirs)
    assert sum("transformers has a slightly different model" in note for note in notes) == 1
    assert needs_transformers(tmp_path)


def test_leftover_files_do_not_stop_a_run_that_names_its_flavor(tmp_path: Path) -> None:
    theirs = publish(tmp_path, config_of(FLAVORS["llama3"]["tiny"]))
    (tmp_path / "adapter_config.json").write_text("{}")
    (tmp_path / "config.json").write_text('{"note": "of no type"}')

    assert_same(begin(tmp_path, model__flavor="tiny")[1], theirs)


@pytest.mark.parametrize("kind", BASES)
def test_what_a_file_leaves_out_has_the_default_of_transformers(kind: str) -> None:
    least = {"num_experts_per_tok": 2} if kind == "deepseek_v2" else {}
    written = AutoConfig.for_model(kind, **least).to_dict()
    assert keys_of({"model_type": kind, **least}) == keys_of(written)


PUBLISHED_DEEPSEEK = {
    "max_position_embeddings": 163_840, "rms_norm_eps": 1e-6, "rope_theta": 10_000, "kv_lora_rank": 512,
    "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128, "moe_layer_freq": 1, "seq_aux": True,
}  # fmt: skip
V2_LITE = {
    "model_type": "deepseek_v2", "hidden_size": 2048, "num_hidden_layers": 27, "num_attention_heads": 16,
    "num_key_value_heads": 16, "intermediate_size": 10_944, "vocab_size": 102_400, "n_routed_experts": 64,
    "n_shared_experts": 2, "num_experts_per_tok": 6, "moe_intermediate_size": 1408, "first_k_dense_replace": 1,
    "n_group": 1, "topk_group": 1, "q_lora_rank": None, "norm_topk_prob": False, "topk_method": "greedy",
}  # fmt: skip
V2 = {
    **V2_LITE, "hidden_size": 5120, "num_hidden_layers": 60, "num_attention_heads": 128, "num_key_value_heads": 128,
    "intermediate_size": 12_288, "n_routed_experts": 160, "moe_intermediate_size": 1536, "n_group": 8, "topk_group": 3,
    "q_lora_rank": 1536, "routed_scaling_factor": 16.0, "topk_method": "group_limited_greedy",
}  # fmt: skip
V3 = {"model_type": "deepseek_v3", "topk_method": "noaux_tc", "num_nextn_predict_layers": 1, "scoring_func": "sigmoid"}


@pytest.mark.parametrize(
    ("entries", "mscale", "flavor"), [(V2_LITE, 0.707, "16B"), (V2, 0.707, "236B"), (V3, 1.0, "671B")]
)
def test_deepseeks_published_configs_are_the_flavors_of_their_names(
    entries: dict[str, Any], mscale: float, flavor: str, tmp_path: Path
) -> None:
    rope = {"type": "yarn", "factor": 40, "original_max_position_embeddings": 4096}
    scaling = {"rope_scaling": {**rope, "mscale": mscale, "mscale_all_dim": mscale}}
    (tmp_path / "config.json").write_text(json.dumps({**PUBLISHED_DEEPSEEK, **entries, **scaling}))
    assert load_from(tmp_path).config.model == ModelConfig(
        name="deepseek_v3", flavor=flavor, hf_assets_path=str(tmp_path)
    )


def edit_weights(folder: Path, edit: Any) -> None:
    save_file(edit(load_file(folder / "model.safetensors")), folder / "model.safetensors", metadata={"format": "pt"})


def add_stale_files(folder: Path) -> None:
    zeros = {name: torch.zeros_like(value) for name, value in load_file(next(folder.glob("*.safetensors"))).items()}
    for name in ("consolidated", "model-00009-of-00009", "zz"):
        save_file(zeros, folder / f"{name}.safetensors")


def add_stale_index(folder: Path) -> None:
    add_stale_files(folder)
    (folder / "model.safetensors.index.json").write_text('{"weight_map": {"model.norm.weight": "zz.safetensors"}}')


def name_other_file(folder: Path) -> None:
    shutil.copy(folder / "model.safetensors", folder / "chosen.safetensors")
    edit_weights(folder, lambda tensors: {name: 2 * value for name, value in tensors.items()})
    (folder / "config.json").write_text(json.dumps({**LLAMA, "transformers_weights": "chosen.safetensors"}))


def link_into_a_cache(folder: Path) -> None:
    for number, file in enumerate([*folder.iterdir()]):
        file.symlink_to(file.rename(folder.parent / f"blob{number}"))


EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"
OLD_BUFFER = "model.layers.0.self_attn.rotary_emb.inv_freq"
TIED = {**LLAMA, "tie_word_embeddings": True}
LAYOUTS: dict[str, tuple[dict[str, Any], dict[str, Any], Any]] = {
    "shards-and-others": (LLAMA, {"max_shard_size": "100KB"}, add_stale_files),
    "one-file-and-an-old-index": (LLAMA, {}, add_stale_index),
    "named-file": (LLAMA, {}, name_other_file),
    "links": (LLAMA, {}, link_into_a_cache),
    "bfloat16": (LLAMA, {}, lambda folder: edit_weights(folder, lambda all: {k: v.bfloat16() for k, v in all.items()})),
    "tied-twice": (TIED, {}, lambda folder: edit_weights(folder, lambda all: all | {HEAD: all[EMBEDDING].clone()})),
    "tied-as-head": (TIED, {}, lambda folder: edit_weights(folder, lambda all: {HEAD: all.pop(EMBEDDING), **all})),
    "old-buffers": (LLAMA, {}, lambda folder: edit_weights(folder, lambda all: all | {OLD_BUFFER: torch.ones(4)})),
}  # fmt: skip


@pytest.mark.parametrize(("entries", "saving", "edit"), LAYOUTS.values(), ids=LAYOUTS)
def test_the_weights_are_those_that_transformers_finds(entries: Any, saving: Any, edit: Any, tmp_path: Path) -> None:
    publish(folder := tmp_path / "model", entries, **saving)
    edit(folder)
    _, ours, notes = begin(folder)
    assert_same(ours, load_theirs(folder))
    assert notes == [f"the run begins from the weights in {folder}"]


def pickle_weights(folder: Path) -> None:
    torch.save(load_file(folder / "model.safetensors"), folder / "pytorch_model.bin")
    (folder / "model.safetensors").unlink()


def add_adapter(folder: Path) -> None:
    (folder / "adapter_config.json").write_text("{}")
    (folder / "adapter_model.safetensors").touch()


UP = "model.layers.1.mlp.up_proj.weight"
REFUSED: dict[str, tuple[Any, str]] = {
    "pickled": (pickle_weights, f"but pytorch_model.bin: set {WAY_ON}"),
    "adapter": (add_adapter, "merge the adapter"),
    "no-prefix": (lambda folder: edit_weights(folder, lambda all: {k[6:]: v for k, v in all.items()}), WAY_ON),
    "missing": (lambda folder: edit_weights(folder, lambda all: {k: all[k] for k in all.keys() - {UP}}), UP),
    "misshapen": (lambda folder: edit_weights(folder, lambda all: all | {UP: all[UP][1:]}), r"\(47, 32\) and not"),
    "own-head": (
        lambda folder: edit_weights(folder, lambda all: all | {HEAD: -all[EMBEDDING]}),
        "set model.tie_embeddings = false",
    ),
}


@pytest.mark.parametrize(("edit", "text"), REFUSED.values(), ids=REFUSED)
def test_other_layouts_are_refused_before_the_start(edit: Any, text: str, tmp_path: Path) -> None:
    publish(tmp_path, TIED)
    edit(tmp_path)
    with pytest.raises(EnvironmentProblem, match=text):
        find_initial_weights(load_from(tmp_path).config)
    if "tie_embeddings" in text:
        assert_same(begin(tmp_path, model__tie_embeddings=False)[1], load_theirs(tmp_path))


def test_a_flavor_takes_what_it_leaves_open_from_the_weights_and_a_key_overrides_them(tmp_path: Path) -> None:
    theirs = publish(tmp_path, {**config_of(FLAVORS["llama3"]["tiny"]), "rope_theta": 50.0, "rope_scaling": None})

    config, ours, _ = begin(tmp_path, model__flavor="tiny")
    _, _, notes = begin(tmp_path, model__rope_theta=100.0)

    assert_same(ours, theirs)
    assert (config.model.rope_theta, config.model.rope_factor) == (50.0, 1.0)
    assert notes[1].endswith("model.rope_theta is 50.0 there and 100.0 here")
    with pytest.raises(EnvironmentProblem, match=r"model\.dim is 64 there and 256 here.*leave out model\.flavor"):
        begin(tmp_path, model__flavor="debugmodel")
    (tmp_path / "config.json").write_text(json.dumps({**LLAMA, "hidden_act": "gelu"}))
    for flavor in ({}, {"model__flavor": "tiny"}):
        with pytest.raises((ConfigError, EnvironmentProblem), match=f"hidden_act is 'gelu'.*{WAY_ON}"):
            begin(tmp_path, **flavor)


@pytest.mark.parametrize("kind", ["llama", "deepseek_v3", "gpt_oss"])
@torch.no_grad()
def test_a_packed_document_has_the_logits_that_it_has_alone(kind: str, tmp_path: Path) -> None:
    theirs = publish(tmp_path, {"model_type": kind, **BASES[kind]})
    config, ours, _ = begin(tmp_path)
    mask_documents(ours)

    packed = ours(TOKENS, positions=torch.cat([torch.arange(15), torch.arange(25)]).repeat(2, 1))

    alone = torch.cat([theirs(part).logits for part in TOKENS.split([15, 25], dim=1)], dim=1)
    torch.testing.assert_close(packed, alone, atol=2e-4, rtol=0)
    assert (config.model.mask_documents, config.model.load_balance_coeff) == (True, None if kind == "llama" else 0)


@pytest.mark.parametrize("entries", [LLAMA, TIED], ids=["untied", "tied"])
def test_added_tokens_grow_the_embedding(entries: dict[str, Any], tmp_path: Path) -> None:
    theirs = publish(folder := tmp_path / "in", entries)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_special_tokens(["<tool>", "</tool>"])
    tokenizer.save(str(folder / "tokenizer.json"))

    config, ours, notes = begin(folder)
    write_run(tmp_path, config, ours.state_dict())
    export(tmp_path, tmp_path / "out")

    # transformers draws the new rows around the mean, with a billionth of the covariance.
    theirs.resize_token_embeddings(len(AutoTokenizer.from_pretrained(folder)), pad_to_multiple_of=128)
    assert_same(ours, theirs)
    assert_same(ours, load_theirs(tmp_path / "out"))
    assert "grows from 2048 to 2176 rows" in notes[1]
    assert AutoTokenizer.from_pretrained(tmp_path / "out").convert_tokens_to_ids("</tool>") == 2049


@pytest.mark.parametrize("file", ["generation_config.json", "config.json"])
@pytest.mark.parametrize("is_chat", [False, True])
def test_an_export_stops_where_the_answers_of_its_training_ended(file: str, is_chat: bool, tmp_path: Path) -> None:
    publish(folder := tmp_path / "in", {**LLAMA, "vocab_size": 2176, "eos_token_id": 1})
    if file == "config.json":
        (folder / "generation_config.json").unlink(missing_ok=True)
    else:
        (folder / file).write_text('{"eos_token_id": 1}')
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_special_tokens(["<|im_start|>", "<|im_end|>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "chat_template.jinja").write_text(untagged(CHATML))
    config, ours, _ = begin(folder)
    write_run(tmp_path, config, ours.state_dict())
    data = RunData(training=(Source(kind="json", name="data", is_chat=is_chat),))
    (next(tmp_path.glob("checkpoint/step-*")) / DATA_FILE).write_text(to_json(data))

    export(tmp_path, tmp_path / "out")

    assert load_theirs(tmp_path / "out").generation_config.eos_token_id == ([1, 2049] if is_chat else 1)


@pytest.mark.parametrize("file", ["generation_config.json", "config.json"])
def test_an_export_gives_back_the_settings_that_came_in(file: str, tmp_path: Path) -> None:
    sampling = {"eos_token_id": [7, 1], "pad_token_id": 9, "do_sample": True, "temperature": 0.6, "top_p": 0.9}
    entries = {**LLAMA, "bos_token_id": 3, "pad_token_id": 9, "eos_token_id": 1, "mine": 1, "rope_parameters": SMOOTH}
    publish(folder := tmp_path / "in", entries | (sampling if file == "config.json" else {}))
    if file != "config.json":
        (folder / file).write_text(json.dumps(sampling), encoding="utf-16")
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    (folder / "tokenizer_config.json").write_text(json.dumps({**settings, "tokenizer_class": "GemmaTokenizer"}))
    (folder / "chat_template.jinja").write_text("{{ messages[0].content }}!")
    (folder / "additional_chat_templates").mkdir()
    (folder / "additional_chat_templates" / "tools.jinja").write_text("{{ tools }}")
    config, ours, _ = begin(folder, model__rope_theta=100.0)
    write_run(tmp_path, config, ours.state_dict())
    before = AutoTokenizer.from_pretrained(folder)
    shutil.rmtree(folder)

    export(tmp_path, tmp_path / "out")

    theirs, after = load_theirs(tmp_path / "out"), AutoTokenizer.from_pretrained(tmp_path / "out")
    assert_same(ours, theirs)
    assert {name: getattr(theirs.generation_config, name) for name in sampling} == sampling
    assert (theirs.config.bos_token_id, theirs.config.pad_token_id, theirs.config.mine) == (3, 9, 1)
    assert (after.chat_template, after.padding_side) == (before.chat_template, "left")
    assert set(after.chat_template) == {"default", "tools"}
    assert len(after) == 2048


@pytest.mark.parametrize(
    ("in_config", "in_generation", "stops"), [(1, 7, [7, 1]), ([0, 7], None, [0, 7, 1]), (7, None, 1)],
    ids=["generation", "config", "no-special-token"],
)  # fmt: skip
def test_an_export_also_stops_at_the_token_that_the_run_ended_its_documents_with(
    in_config: Any, in_generation: Any, stops: Any, tmp_path: Path
) -> None:
    publish(folder := tmp_path / "in", {**LLAMA, "eos_token_id": in_config})
    if in_generation is not None:
        (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": in_generation}))
    config, ours, _ = begin(folder)
    write_run(tmp_path, config, ours.state_dict())
    export(tmp_path, tmp_path / "out")
    assert AutoTokenizer.from_pretrained(folder).eos_token_id == 1
    assert load_theirs(tmp_path / "out").generation_config.eos_token_id == stops
