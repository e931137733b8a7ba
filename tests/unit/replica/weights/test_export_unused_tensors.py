"""Tensors of the initial weights that transformers ignores come back in the export."""

import json
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.model.hf_config import with_prediction_layers
from elastic_train.config.model.schema import shape_of
from elastic_train.replica.own_code.inspection import with_sizes
from elastic_train.replica.own_code.inspection_process import inspect
from elastic_train.replica.titan.models import model_spec
from elastic_train.replica.weights import export as exporting
from elastic_train.replica.weights.export import export
from elastic_train.replica.weights.initial import find_initial_weights
from scripts.check_architectures import one_rank, sharded_model, write_run
from tests.support.published_models import SIZES, load_from, publish

DEEPSEEK = {
    "model_type": "deepseek_v3", **SIZES, "num_key_value_heads": 4, "moe_intermediate_size": 16, "n_routed_experts": 8,
    "num_experts_per_tok": 2, "n_group": 4, "topk_group": 2, "first_k_dense_replace": 1, "q_lora_rank": 16,
    "kv_lora_rank": 16, "qk_nope_head_dim": 8, "qk_rope_head_dim": 8, "v_head_dim": 8, "num_nextn_predict_layers": 2,
}  # fmt: skip
LLAMA = {"model_type": "llama", **SIZES, "tie_word_embeddings": True}
GPT2 = {"model_type": "gpt2", **SIZES, "tie_word_embeddings": True}
QWEN = {"model_type": "qwen3_5_text", **SIZES, "head_dim": 8, "layer_types": ["full_attention"] * 2}
WRAPPED = {"model__name": "transformers"}
# transformers does not even warn of DeepSeek's layer 61.
UNUSED = {
    "model.layers.61.eh_proj.weight": torch.arange(8.0).bfloat16(),
    "model.layers.61.mlp.experts.0.up_proj.weight": torch.ones(2, 2),
}


@pytest.fixture(scope="module", autouse=True)
def rank() -> Iterator[None]:
    with one_rank():
        yield


def publish_with_unused(folder: Path, entries: dict[str, Any], edit: Any = dict) -> None:
    publish(folder, entries)
    save_file(edit(tensors_in(folder)) | UNUSED, folder / "model.safetensors", metadata={"format": "pt"})


def tensors_in(folder: Path) -> dict[str, torch.Tensor]:
    return {name: tensor for file in folder.glob("*.safetensors") for name, tensor in load_file(file).items()}


def begin(folder: Path, **keys: Any) -> tuple[RunConfig, list[str]]:
    config, notes = load_from(folder, **keys).config, []
    if "model__name" in keys:
        sizes, _, notes, *_ = inspect(config, resumes=False)
        config = with_sizes(config, sizes)
    config, more = find_initial_weights(config)
    return config, [*notes, *more]


def write_other_weights(run_dir: Path, config: RunConfig) -> None:
    if config.model.name == "transformers":
        model = sharded_model(config, run_dir)
    else:
        torch.manual_seed(1)
        model = model_spec(shape_of(config.model)).model.build()
        model.init_weights()
    write_run(run_dir, config, model.state_dict())


def with_copy(name: str, source: str = "model.embed_tokens.weight") -> Any:
    """transformers would load such a copy over the trained weights."""
    return lambda tensors: tensors | {name: tensors[source].clone()}


def with_fused_experts(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return tensors | {"model.layers.1.mlp.experts.down_proj": torch.ones(8, 32, 16)}


def as_published(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """GPT-2's file has no prefix, and the causal masks."""
    return {name.removeprefix("transformer."): each for name, each in tensors.items()} | {
        "h.0.attn.bias": torch.ones(4)
    }


@pytest.mark.parametrize(
    ("entries", "edit", "keys"),
    [
        pytest.param(DEEPSEEK, dict, {}, id="family"),
        pytest.param(DEEPSEEK, dict, WRAPPED, id="wrapped"),
        pytest.param(LLAMA, with_copy("lm_head.weight"), {}, id="family-tied"),
        pytest.param(LLAMA, with_copy("model.lm_head.weight"), {}, id="family-more-prefix"),
        pytest.param(LLAMA, with_copy("embed_tokens.weight"), {}, id="family-less-prefix"),
        pytest.param(LLAMA, with_copy("model.lm_head.weight"), WRAPPED, id="wrapped-more-prefix"),
        pytest.param(GPT2, with_copy("lm_head.weight", "transformer.wte.weight"), WRAPPED, id="wrapped-tied"),
        pytest.param(QWEN, with_copy("model.language_model.norm.weight", "model.norm.weight"), WRAPPED, id="renamed"),
        pytest.param(DEEPSEEK, with_fused_experts, {}, id="family-fused"),
        pytest.param(GPT2, as_published, WRAPPED, id="no-prefix"),
    ],
)
def test_the_export_gets_them_unchanged_and_nothing_else(entries, edit, keys, tmp_path: Path):
    publish_with_unused(folder := tmp_path / "in", entries, edit)
    config, notes = begin(folder, **keys)
    write_other_weights(tmp_path / "with", config)
    without, _ = begin(folder, **keys, model__unused_tensors_path="")
    write_other_weights(tmp_path / "without", without)

    exported = export(tmp_path / "with", out := tmp_path / "out", dtype="float16")
    export(tmp_path / "without", tmp_path / "plain", dtype="float16")

    assert any(f"({min(UNUSED)}, and 1 more): an export copies them untrained from {folder}" in note for note in notes)
    tensors, plain = tensors_in(out), tensors_in(tmp_path / "plain")
    torch.testing.assert_close({name: tensors[name] for name in tensors.keys() - plain.keys()}, UNUSED, atol=0, rtol=0)
    index = json.loads((out / "model.safetensors.index.json").read_text())
    assert index["weight_map"] == {name: file.name for file in out.glob("*.safetensors") for name in load_file(file)}
    assert exported.size == index["metadata"]["total_size"] == sum(tensor.nbytes for tensor in tensors.values())
    assert exported.inexact == ()
    entry = "num_nextn_predict_layers"
    counts = [json.loads((each / "config.json").read_text()).get(entry) for each in (out, tmp_path / "plain")]
    assert counts == ([2, 0] if entry in entries else [None, None])
    loaded = (AutoModelForCausalLM.from_pretrained(each).state_dict() for each in (out, tmp_path / "plain"))
    torch.testing.assert_close(*loaded, atol=0, rtol=0)
    assert begin(out, **keys)[0].model.unused_tensors_path == str(out)


each_kind = pytest.mark.parametrize("keys", [{}, WRAPPED], ids=["family", "wrapped"])


@each_kind
def test_an_export_without_their_folder_says_so_and_a_link_brings_them_back(keys, tmp_path: Path):
    publish_with_unused(folder := tmp_path / "in", DEEPSEEK)
    write_other_weights(tmp_path, begin(folder, **keys)[0])
    shutil.move(folder, tmp_path / "moved")

    (note,) = export(tmp_path, tmp_path / "out").inexact
    publish(folder, DEEPSEEK)
    (replaced,) = export(tmp_path, tmp_path / "other").inexact
    shutil.rmtree(folder)
    folder.symlink_to(tmp_path / "moved")
    export(tmp_path, tmp_path / "again")

    assert "(their folder is gone)" in note
    assert json.loads((tmp_path / "out" / "config.json").read_text())["num_nextn_predict_layers"] == 0
    assert "(the weights in their folder have none)" in replaced
    assert note.endswith(f"put the initial weights at {folder}, or a link to them, and export again")
    assert tensors_in(tmp_path / "again").keys() - tensors_in(tmp_path / "out").keys() == UNUSED.keys()


def test_they_come_from_several_files_into_an_export_of_several(tmp_path: Path, monkeypatch):
    entries = {entry: value for entry, value in DEEPSEEK.items() if entry != "num_nextn_predict_layers"}
    publish(folder := tmp_path / "in", entries, max_shard_size="100KB")
    for file, (name, tensor) in zip(sorted(folder.glob("*.safetensors")), UNUSED.items(), strict=False):
        save_file(load_file(file) | {name: tensor}, file)
    write_other_weights(tmp_path, begin(folder)[0])
    split = partial(exporting.split_torch_state_dict_into_shards, max_shard_size="100KB")
    monkeypatch.setattr(exporting, "split_torch_state_dict_into_shards", split)

    export(tmp_path, out := tmp_path / "out")

    files = json.loads((out / "model.safetensors.index.json").read_text())["weight_map"]
    assert files == {name: file.name for file in out.glob("*.safetensors") for name in load_file(file)}
    assert files.keys() == tensors_in(folder).keys()
    assert len({*files.values()}) > len({files[name] for name in UNUSED}) + 1 == 3
    assert json.loads((out / "config.json").read_text())["num_nextn_predict_layers"] == 1


def test_a_count_of_prediction_layers_that_is_the_default_of_transformers_stays():
    saved = {"model_type": "glm4_moe", "num_nextn_predict_layers": 1}
    assert with_prediction_layers(saved, {"model_type": "glm4_moe"}) == saved


@each_kind
def test_a_config_from_a_run_on_other_weights_copies_none_of_theirs(keys, tmp_path: Path):
    publish_with_unused(tmp_path / "with", LLAMA)
    publish(tmp_path / "without", LLAMA)
    for name, expected in (("with", str(tmp_path / "with")), ("without", None)):
        config, _ = begin(tmp_path / name, **keys, model__unused_tensors_path="/other/weights")
        assert config.model.unused_tensors_path == expected


@pytest.mark.parametrize(
    ("entries", "file"),
    [(GPT2, "pytorch_model.bin"), (DEEPSEEK, "pytorch_model.bin"), (DEEPSEEK, "part.bin")],
    ids=["warned-of", "silent", "indexed"],
)
def test_those_of_a_pickled_file_are_dropped_only_on_request(entries, file, tmp_path: Path):
    publish_with_unused(tmp_path, entries)
    tensors = tensors_in(tmp_path) | {"decoder.version": torch.ones(1)}
    torch.save(tensors, tmp_path / file)
    if file != "pytorch_model.bin":
        index = {"metadata": {}, "weight_map": dict.fromkeys(tensors, file)}
        (tmp_path / "pytorch_model.bin.index.json").write_text(json.dumps(index))
    (tmp_path / "model.safetensors").unlink()

    with pytest.raises(ConfigError, match=rf'{min(UNUSED)}, and 1 more.* set model.unused_tensors_path = ""'):
        begin(tmp_path, **WRAPPED)
    _, notes = begin(tmp_path, **WRAPPED, model__unused_tensors_path="")

    assert any(note.endswith("an export lacks them") for note in notes)
