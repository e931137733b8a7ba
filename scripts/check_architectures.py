"""Try a small random model of each type of transformers as ``model.name = "transformers"``, against that library."""

from __future__ import annotations

from elastic_train import titan_fixes  # isort: skip  (must come before the rest of torchtitan)

import json
import re
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import transformers
from torchtitan.distributed import ParallelDims
from transformers import AutoConfig, AutoTokenizer
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES,
)

from elastic_train.config import ConfigError, RunConfig, load_config, to_toml
from elastic_train.config.model.schema import model_identity
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.tokenization.tokenizer import copy_tokenizer
from elastic_train.diloco.updates.outer_state import split
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.own_code.inspection import with_sizes
from elastic_train.replica.own_code.inspection_process import inspect
from elastic_train.replica.titan.translate import translate
from elastic_train.replica.weights.export import export
from elastic_train.replica.weights.hf_folder import unused_tensors
from elastic_train.replica.wrapped.from_transformers import auto_class, separates_documents, tensor_names
from elastic_train.replica.wrapped.modules import empty_module
from scripts.testbed.command_line import CONTEXT, FAILED, PASSED, main

_SMALL = {
    32: (
        "hidden_size", "d_model", "n_embd", "embed_dim", "emb_dim", "word_embed_proj_dim", "embedding_size",
        "out_hidden_size",
    ),
    48: ("intermediate_size", "ffn_dim", "decoder_ffn_dim", "moe_intermediate_size", "shared_expert_intermediate_size"),
    4: (
        "num_attention_heads", "num_key_value_heads", "n_head", "n_heads", "num_heads", "decoder_attention_heads",
        "num_experts", "num_local_experts", "n_routed_experts", "rotary_dim",
    ),
    8: ("head_dim", "qk_rope_head_dim", "qk_nope_head_dim", "v_head_dim", "kv_lora_rank", "q_lora_rank"),
    2: ("num_hidden_layers", "depth", "n_layer", "n_layers", "num_layers", "decoder_layers", "num_experts_per_tok"),
    1: ("n_group", "topk_group", "first_k_dense_replace", "pad_token_id", "bos_token_id", "eos_token_id"),
    2176: ("vocab_size",),
}  # fmt: skip
_OFTEN_UNSET = {"head_dim": 8, "num_key_value_heads": 4, "num_experts_per_tok": 2}
_MROPE = re.compile(r"(qwen.*_vl|glm4v|glm_ocr|paddleocr_vl|ernie4_5_vl).*_text")
"""These divide a head among time, height and width."""
_MOST_PARAMETERS = 30_000_000
_LENGTH, _DOCUMENT = 16, 10


@click.command(context_settings=CONTEXT)
@click.argument("types", nargs=-1)
def check_architectures(types: tuple[str, ...]) -> int:
    """Load, shard, train and export a small model of each of TYPES (all), in one process. Print JSON.

    Logits, gradients and the export's logits must be those of transformers, and a pass in bfloat16 must work. A type
    is "untried" if shrinking its default config gives no model that transformers itself can train, save and load.
    """
    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    results: dict[str, dict[str, str]] = defaultdict(dict)
    with one_rank():
        for kind in types or MODEL_FOR_CAUSAL_LM_MAPPING_NAMES | MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES:
            with tempfile.TemporaryDirectory() as folder:
                outcome, reason = _outcome(kind, Path(folder))
            click.echo(f"{kind}: {outcome} {reason}", err=True)
            results[outcome][kind] = reason
    counts = {outcome: len(kinds) for outcome, kinds in results.items()}
    click.echo(json.dumps({"transformers": transformers.__version__, "counts": counts, **results}))
    return FAILED if "failed" in results else PASSED


@contextmanager
def one_rank() -> Iterator[None]:
    """Be the only rank of a replica in the block."""
    dist.init_process_group(
        "gloo" if titan_fixes.DEVICE.kind == "cpu" else "nccl", store=dist.HashStore(), rank=0, world_size=1
    )
    try:
        yield
    finally:
        dist.destroy_process_group()


def _outcome(kind: str, folder: Path) -> tuple[str, str]:
    outcome = "untried"
    try:
        write_small_model(kind, folder / "in")
        outcome = "failed"
        compare(folder / "in", folder)
    except Exception as error:
        return "refused" if isinstance(error, ConfigError) else outcome, " ".join(f"{error!r}".split())[:300]
    return "equal", ""


def _shrunk(entries: dict[str, Any]) -> dict[str, Any]:
    sizes = {name: size for size, names in _SMALL.items() for name in names if isinstance(entries.get(name), int)}
    layers = entries.get("num_hidden_layers")
    by_layer = {name: value[:2] for name, value in entries.items() if isinstance(value, list) and len(value) == layers}
    inner = {
        name: _shrunk(value) for name, value in entries.items() if name.endswith("_config") and isinstance(value, dict)
    }
    if isinstance(rope := entries.get("rope_parameters"), dict) and _MROPE.match(entries.get("model_type", "")):
        sizes |= {"rope_parameters": rope | {"mrope_section": [1, 1, 2], "partial_rotary_factor": 1.0}}
    sizes |= {"is_decoder": True} if "is_decoder" in entries else {}
    sizes |= {name: size for name, size in _OFTEN_UNSET.items() if entries.get(name, 0) is None}
    return {name: value for name, value in (entries | sizes | by_layer | inner).items() if name != "per_layer_config"}


def write_small_model(kind: str, folder: Path) -> None:
    """Write a small random model of a type, with the embedded tokenizer."""
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(_shrunk(AutoConfig.for_model(kind).to_dict())))
    config = AutoConfig.from_pretrained(folder)
    with torch.device("meta"):
        if auto_class(config).from_config(config).num_parameters() > _MOST_PARAMETERS:
            raise ValueError("it has sizes under other names")
    torch.manual_seed(0)
    auto_class(config).from_config(config, dtype=torch.float32).save_pretrained(folder)
    model = _load(folder).train()
    model(input_ids=torch.full((2, _LENGTH), 5), use_cache=False).logits.sum().backward()
    copy_tokenizer(ensure_corpus().tokenizer, folder)
    # Some types have their own rules for splitting text.
    AutoTokenizer.from_pretrained(folder).save_pretrained(folder)


def _load(folder: Path, **options: Any) -> Any:
    return auto_class(AutoConfig.from_pretrained(folder)).from_pretrained(folder, dtype=torch.float32, **options)


def sharded_model(config: RunConfig, run_dir: Path, *, in_bfloat16: bool = False) -> Any:
    """Build a wrapped model as torchtitan's trainer does. With ``in_bfloat16`` it computes as on an accelerator."""
    trainer = translate(config, slot=0, run_dir=run_dir)
    if in_bfloat16:
        trainer.training.mixed_precision_param = "bfloat16"
    with torch.device("meta"):
        model = trainer.model_spec.model.build()
    model = trainer.model_spec.parallelize_fn(
        model,
        parallel_dims=ParallelDims.from_config(trainer.parallelism, dist.get_world_size()),
        training=trainer.training,
        parallelism=trainer.parallelism,
        compile_config=trainer.compile,
        ac_config=trainer.activation_checkpoint,
        dump_folder=str(run_dir),
    )
    model.to_empty(device=titan_fixes.DEVICE.type)
    model.init_weights()
    return model


def compare(source: Path, run_dir: Path, **flags: str) -> None:
    """Raise AssertionError if a run from the folder would not compute what transformers does."""
    flags |= {"model.name": "transformers", "model.hf_assets_path": str(source), "training.seq_len": str(_LENGTH)}
    config = load_config(Path("/dev/null"), {**flags, "checkpoint.initial_load_in_hf": "true"}, {}).config
    config = with_sizes(config, inspect(config, resumes=False).sizes)
    ours, theirs = sharded_model(config, run_dir), _load(source)
    assert not unused_tensors(source, tensor_names(empty_module(config.model))), "an export would copy stale tensors"
    ours.load_pretrained(source)
    fragments = split([ours], config.model.n_layers or 1)
    assert sum(len([*fragment.parameters()]) for fragment in fragments) == len([*theirs.parameters()])
    tokens = torch.randint(5, 2048, (2, _LENGTH), generator=torch.Generator().manual_seed(0))
    positions = torch.arange(_LENGTH).repeat(2, 1)
    for model, logits_of in (
        (ours, lambda: ours(tokens, positions)),
        (theirs, lambda: theirs(tokens, use_cache=False)),
    ):
        model.train()
        # For the same dropout.
        torch.manual_seed(0)
        torch.nn.functional.cross_entropy(logits_of().logits.flatten(0, 1), tokens.roll(-1).flatten()).backward()
        model.eval()
    with torch.device("meta"):
        # Loading weights makes some tables of sines trainable.
        as_built = auto_class(theirs.config).from_config(theirs.config).parameters()
    fixed = {name for (name, _), each in zip(ours.named_parameters(), as_built, strict=True) if not each.requires_grad}
    for (name, parameter), other in zip(ours.named_parameters(), theirs.parameters(), strict=True):
        assert parameter.requires_grad == (parameter.grad is not None), f"{name} trains without a gradient"
        assert name in fixed or parameter.requires_grad == (other.grad is not None), f"{name} is frozen"
        if parameter.requires_grad:
            torch.testing.assert_close(parameter.grad.full_tensor(), other.grad, atol=1e-4, rtol=1e-3, msg=name)
    with torch.no_grad():
        expected = theirs(tokens, use_cache=False).logits
        torch.testing.assert_close(ours(tokens, positions).logits, expected, atol=1e-4, rtol=1e-3)
        packed = ours(tokens, positions % _DOCUMENT).logits
        documents = tokens.split(_DOCUMENT if separates_documents(theirs) else _LENGTH, dim=1)
        alone = torch.cat([theirs(document, use_cache=False).logits for document in documents], dim=1)
        torch.testing.assert_close(packed, alone, atol=1e-5, rtol=1e-4, msg="packed documents see each other")
        other_end = ours(torch.cat([tokens[:, :-1], tokens[:, :1]], dim=1), positions).logits
        torch.testing.assert_close(other_end[:, :-1], expected[:, :-1], atol=1e-5, rtol=0, msg="it sees later tokens")
        write_run(run_dir, config, ours.state_dict())
        export(run_dir, run_dir / "out")
        exported, report = _load(run_dir / "out", output_loading_info=True)
        assert not any(report.values()), report
        torch.testing.assert_close(exported(tokens, use_cache=False).logits, expected)
    # The CPU's autocast leaves out the norms that these types need it for. A test on the simulated device has xglm.
    if theirs.config.model_type not in ("kosmos-2.5", "xglm"):
        sharded_model(config, run_dir, in_bfloat16=True)(tokens, positions).logits.sum().backward()


def write_run(run_dir: Path, config: RunConfig, state: dict[str, Any]) -> Path:
    """Write a run's folder with final weights, and return their checkpoint."""
    staging = run_dir / "checkpoint" / "staging"
    dcp.save(state, storage_writer=dcp.FileSystemWriter(staging), no_dist=not dist.is_initialized())
    (run_dir / "config.toml").write_text(to_toml(config))
    copy_tokenizer(Path(config.model.hf_assets_path), run_dir / "tokenizer")
    info = CheckpointInfo(step=1, outer_step=1, state_hash="", full=False, origin=model_identity(config.model))
    return finish(staging, info, keep=0).path


if __name__ == "__main__":
    main(check_architectures)
