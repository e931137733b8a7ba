"""Exports the model of a checkpoint as a Hugging Face folder, atomically.

torchtitan's adapter maps the names and reorders the rows of queries and keys. The export needs no process group or
accelerator, however many ranks wrote the checkpoint. It holds one layer and one output file in memory, or all of a
wrapped model. The user's code is never imported.

The bias that balances the experts cannot be folded into a router's weights: it changes the choice of experts, but not
their shares. So where transformers has no place for it, the export is refused unless the bias is 0.
"""

from __future__ import annotations

import re

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from huggingface_hub import split_torch_state_dict_into_shards
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import nn
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torchtitan.config import TORCH_DTYPE_MAP

from elastic_train.config import EnvironmentProblem, ModelConfig
from elastic_train.config.model.hf_config import (
    IncompatibleWeights,
    export_config,
    has_place_for_bias,
    inexpressible,
    with_prediction_layers,
)
from elastic_train.config.model.schema import SCRIPTED, TRANSFORMERS, hf_entries, is_wrapped, model_in, shape_of
from elastic_train.data.run_data import data_of
from elastic_train.data.tokenization.tokenizer import FOLDER, export_tokenizer
from elastic_train.diloco.model_tensors import MODULE, synced_tensors
from elastic_train.replica.checkpoint.content import OTHER_STATE, OUTER_ANCHOR, fill, has_section
from elastic_train.replica.checkpoint.manifest_file import CorruptCheckpoint
from elastic_train.replica.checkpoint.storage import Checkpoint, check, checkpoint_path, step_folders, valid_checkpoints
from elastic_train.replica.checkpoint.tensor_files import tensor_reader
from elastic_train.replica.titan.models import model_spec
from elastic_train.replica.weights.hf_folder import (
    HF_BALANCE,
    INDEX,
    WEIGHTS,
    Names,
    TensorInFile,
    family_names,
    stored_tensors,
    unused_tensors,
)
from elastic_train.replica.weights.hf_settings import write_json, write_settings
from elastic_train.replica.weights.translation import BALANCE, Translation
from elastic_train.replica.wrapped import from_transformers
from elastic_train.replica.wrapped.modules import empty_module
from elastic_train.run_state.lineage import stored_settings
from elastic_train.storage.private_folder import make_new_private
from elastic_train.storage.store_path import Location, StorePath, location

Tensors = Mapping[str, torch.Tensor]


class NoValidCheckpoint(EnvironmentProblem):
    """The run itself has none to export."""


@dataclass(frozen=True, kw_only=True)
class Exported:
    """The result of an export."""

    checkpoint: Checkpoint
    dtype: str
    size: int
    """Bytes of all weights."""
    skip_reasons: tuple[str, ...]
    """The reasons for skipping newer checkpoints."""
    inexact: tuple[str, ...] = ()
    """What the export lacks, and why transformers will compute other logits than the run did."""


def export(
    run_dir: Location, out: Path, *, step: int | None = None, dtype: str | None = None, inexact: bool = False
) -> Exported:
    """Write the model of a run's newest valid checkpoint, or that of ``step``, to ``out``.

    Args:
        run_dir: the run's folder, or its ``storage.run_files`` on a store.
        dtype: float32, bfloat16 or float16; None: as the checkpoint has it.
        inexact: export the model even if transformers will compute other logits than the run did.

    Raises:
        EnvironmentProblem: there is no valid checkpoint, transformers cannot compute its model, or ``out`` is not
            empty or not writable.
    """
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise EnvironmentProblem(f"output folder {out} is not empty: choose a new one")
    checkpoint, skip_reasons = find_model(run_dir, step)
    settings, has_tokenizer = model_in(checkpoint.info.origin), (run_dir / FOLDER).is_dir()
    if not (has_tokenizer or settings.name == SCRIPTED):
        raise EnvironmentProblem(f"{run_dir / FOLDER} is missing: put the run's tokenizer there")
    write = _write_wrapped if is_wrapped(settings) else partial(_write_family, inexact=inexact)
    with _staged(out) as folder, _on_disk(run_dir / FOLDER) as tokenizer_files:
        written = write(checkpoint, settings, None if dtype is None else TORCH_DTYPE_MAP[dtype], folder)
        name = str(written.dtype).removeprefix("torch.")
        if written.config is None and has_tokenizer:
            export_tokenizer(tokenizer_files, folder)
        elif written.config is not None:
            data = data_of(checkpoint.path)
            is_chat = data is not None and any(source.is_chat for source in data.training)
            # transformers renamed torch_dtype in version 5, but still reads it.
            write_settings(settings, {**written.config, "torch_dtype": name}, tokenizer_files, folder, is_chat=is_chat)
        for file in folder.glob("*.safetensors"):
            # safetensors lets only its owner read it. The folder is private, and its mode alone shall decide.
            file.chmod(0o644)
    return Exported(
        checkpoint=checkpoint, dtype=name, size=written.size, skip_reasons=tuple(skip_reasons), inexact=written.inexact
    )


_SCRIPT_BUFFER = re.compile(rf"{OTHER_STATE}\.run\['buffers'\]\['(.+)'\]")
"""The key of a script's buffer that is not among the model's tensors, or has changed since those were shared."""


class _Written(NamedTuple):
    """The weights of an export."""

    size: int
    dtype: torch.dtype
    config: dict[str, Any] | None
    """For ``config.json``; None: the model is the user's own, which transformers cannot load."""
    inexact: tuple[str, ...] = ()


def _write_family(
    checkpoint: Checkpoint, settings: ModelConfig, dtype: torch.dtype | None, folder: Path, *, inexact: bool
) -> _Written:
    model = CheckpointModel(checkpoint, dtype)
    reasons = "; ".join(inexpressible(model.shape, has_bias=model.has_balance()))
    # A run without this key has got the bias by an earlier default. A refusal would lock its weights away.
    has_had_no_choice = bool(model.shape.experts) and settings.balance_loss_coeff is None
    if any(inexpressible(model.shape, has_bias=model.has_balance() and not has_had_no_choice)) and not inexact:
        raise EnvironmentProblem(
            f"an export would predict otherwise than the run's model, because {reasons}: --inexact accepts that; "
            "to adapt the weights, begin a short run from that export (checkpoint.initial_load_in_hf)"
        )
    notes = (f"the export predicts otherwise than the run's model: {reasons}",) * bool(reasons)
    config = export_config(model.shape, hf_entries(settings))
    written = _Written(_write_weights(model, folder), model.dtype, config, notes)
    return _with_unused(written, settings, family_names(model.shape), folder)


def _write_wrapped(checkpoint: Checkpoint, settings: ModelConfig, dtype: torch.dtype | None, folder: Path) -> _Written:
    reader = tensor_reader(checkpoint.path)
    entries: Mapping[str, Any] = reader.read_metadata().state_dict_metadata
    # The anchor is the shared model. Frozen parameters have none.
    prefixes = (MODULE, f"{OUTER_ANCHOR}.{MODULE}")
    keys = {key.removeprefix(prefix): key for prefix in prefixes for key in entries if key.startswith(prefix)}
    anchors = [entries[key] for key in keys.values() if not key.startswith(MODULE)]
    keys |= {match[1]: key for key in entries if (match := _SCRIPT_BUFFER.fullmatch(key))}
    stored = {name: entries[key] for name, key in keys.items()}
    floats = {name: entry for name, entry in stored.items() if entry.properties.dtype.is_floating_point}
    dtype = dtype or max(anchors or floats.values(), key=lambda entry: entry.size.numel()).properties.dtype
    module = empty_module(settings) if settings.name == TRANSFORMERS else None
    # The balance of experts is a buffer, and its steps are too small for 16 bits.
    buffers = {} if module is None else dict(module.named_buffers())
    tensors = {
        name: torch.empty(
            entry.size, dtype=torch.float32 if name in buffers else dtype if name in floats else entry.properties.dtype
        )
        for name, entry in stored.items()
    }
    fill({keys[name]: tensor for name, tensor in tensors.items()}, reader)
    size = sum(tensor.nbytes for tensor in tensors.values())
    if module is None:
        save_file(tensors, folder / WEIGHTS, metadata={"format": "pt"})
        return _Written(size, dtype, None)
    names = from_transformers.tensor_names(module)
    written = _Written(size, dtype, from_transformers.save(module, tensors, folder, hf_entries(settings)))
    return _with_unused(written, settings, names, folder)


def _with_unused(written: _Written, settings: ModelConfig, names: Names, folder: Path) -> _Written:
    """Add the tensors of the initial weights that the model has no place for, unchanged, in files of their own."""
    assert written.config is not None, "only a model of the user's own has none"
    if settings.unused_tensors_path is None:
        return written
    lacking = written._replace(config=with_prediction_layers(written.config, None))
    if not settings.unused_tensors_path:
        return lacking
    try:
        unused = _require_unused(Path(settings.unused_tensors_path).expanduser(), names)
    except IncompatibleWeights as problem:
        # transformers loads the model without them, so the trained model must not be held back.
        note = (
            f"the export lacks the initial weights' tensors that the model has no place for ({problem}): for those, "
            f"put the initial weights at {settings.unused_tensors_path}, or a link to them, and export again"
        )
        return lacking._replace(inexact=(*written.inexact, note))
    files = {tensor.name: tensor.file.name for tensor in stored_tensors(folder).values()}
    if (folder / WEIGHTS).exists():
        # transformers would read this file alone, and not the index.
        files = dict.fromkeys(files, (folder / WEIGHTS).rename(folder / "model-00001-of-00001.safetensors").name)
    for number, source in enumerate(sorted({tensor.file for tensor in unused.values()}), 1):
        with safe_open(source, framework="pt") as opened:
            tensors = {name: opened.get_tensor(name) for name, tensor in unused.items() if tensor.file == source}
        save_file(tensors, folder / (file := f"model-unused-{number:05}.safetensors"), metadata={"format": "pt"})
        files |= dict.fromkeys(tensors, file)
    size = written.size + sum(len(tensor.span) for tensor in unused.values())
    write_json(folder / INDEX, {"metadata": {"total_size": size}, "weight_map": files})
    return written._replace(size=size, config=with_prediction_layers(written.config, hf_entries(settings)))


def _require_unused(initial: Path, names: Names) -> dict[str, TensorInFile]:
    if not initial.is_dir():
        raise IncompatibleWeights("their folder is gone")
    if not (unused := unused_tensors(initial, names)):
        raise IncompatibleWeights("the weights in their folder have none")
    return unused


def find_model(run_dir: Location, step: int | None = None) -> tuple[Checkpoint, list[str]]:
    """Verify and return the checkpoint of ``step`` or the newest valid one, with the reasons for skipping others.

    Raises:
        NoValidCheckpoint: there is none.
    """
    folder = run_dir.parent if isinstance(run_dir, StorePath) else _checkpoint_folder(run_dir)
    if isinstance(folder, StorePath):
        folder.require()
    skip_reasons: list[str] = []
    if step is not None:
        try:
            return check(checkpoint_path(folder, step)), skip_reasons
        except CorruptCheckpoint as error:
            valid = valid_checkpoints(step_folders(folder), skip_reasons, full=False)
            steps = ", ".join(str(other.info.step) for other in valid) or "none"
            raise NoValidCheckpoint(f"no valid checkpoint of step {step}: {error}; valid steps: {steps}") from None
    checkpoint = next(valid_checkpoints(step_folders(folder), skip_reasons, full=False), None)
    if checkpoint is None:
        details = f" ({'; '.join(skip_reasons)})" if skip_reasons else ""
        raise NoValidCheckpoint(
            f"{folder} holds no valid checkpoint{details}: a run writes one every checkpoint.interval steps, and "
            "at its end"
        )
    return checkpoint, skip_reasons


class CheckpointModel:
    """Reads the global model, which all replicas shared at the outer step, from a checkpoint."""

    def __init__(self, checkpoint: Checkpoint, dtype: torch.dtype | None = None) -> None:
        """
        Args:
            dtype: type of the returned tensors; None: as stored.
        """
        self.shape = shape_of(model_in(checkpoint.info.origin))
        spec = model_spec(self.shape)
        with torch.device("meta"):
            self._model = spec.model.build()
        self._translation = Translation(spec.state_dict_adapter(spec.model, None))
        self._keeps_balance = has_place_for_bias(self.shape)
        self._reader = tensor_reader(checkpoint.path)
        self._is_anchored = has_section(checkpoint.path, OUTER_ANCHOR)
        self.dtype = dtype or self._stored_dtype()

    def layout(self) -> Tensors:
        """Return names, shapes and types, as meta tensors."""
        # The adapters' experts are views, and each would count with the size of all.
        return {name: value.clone() for name, value in self._translated(self._model.state_dict()).items()}

    def parts(self) -> Iterator[Tensors]:
        """Yield the tensors layer by layer, in the order of the layout."""
        for name, unit in self._units():
            read = self._anchor_of if self._is_anchored else self._parameters_of
            yield self._translated(read(f"{name}.", unit))

    def has_balance(self) -> bool:
        """Return whether a bias steers the tokens to the experts."""
        prefix = f"{OUTER_ANCHOR}." if self._is_anchored else ""
        balance = {
            f"{prefix}{name}": torch.empty_like(buffer, device="cpu")
            for name, buffer in self._model.named_buffers()
            if name.endswith(BALANCE)
        }
        if balance:
            fill(balance, self._reader)
        return any(bias.any() for bias in balance.values())

    def _units(self) -> Iterator[tuple[str, nn.Module]]:
        model = self._model
        yield "tok_embeddings", model.tok_embeddings
        for number, layer in model.layers.items():
            yield f"layers.{number}", layer
        yield "norm", model.norm
        if not model.enable_weight_tying:
            yield "lm_head", model.lm_head

    def _parameters_of(self, prefix: str, unit: nn.Module) -> Tensors:
        state = {
            name: torch.empty_like(value, device="cpu", dtype=torch.float32 if name.endswith(BALANCE) else self.dtype)
            for name, value in unit.state_dict(prefix=prefix).items()
        }
        fill(state, self._reader)
        return state

    def _anchor_of(self, prefix: str, unit: nn.Module) -> Tensors:
        """Read the anchor through the module. The anchor has fused parameters, which ``state_dict`` splits."""
        anchor = {
            name: torch.empty_like(parameter, device="cpu", requires_grad=False)
            for name, parameter in synced_tensors(unit)
        }
        fill({f"{OUTER_ANCHOR}.{prefix}{name}": value for name, value in anchor.items()}, self._reader)
        unit.load_state_dict(anchor, assign=True)
        state: Tensors = unit.state_dict(prefix=prefix)
        unit.to("meta")
        return state

    def _translated(self, state: Tensors) -> Tensors:
        # The balance stays in float32, as in DeepSeek's files: its steps are too small for 16 bits.
        return {
            name: value.to(torch.float32 if name.endswith(HF_BALANCE) else self.dtype).contiguous()
            for name, value in self._translation.to_hf(state).items()
            if self._keeps_balance or not name.endswith(HF_BALANCE)
        }

    def _stored_dtype(self) -> torch.dtype:
        if self._is_anchored:
            return torch.float32
        stored = self._reader.read_metadata().state_dict_metadata["norm.weight"]
        assert isinstance(stored, TensorStorageMetadata)
        return stored.properties.dtype


def _checkpoint_folder(run_dir: Path) -> Location:
    try:
        return location(stored_settings(run_dir, "checkpoint")["folder"], run_dir)
    except (KeyError, TypeError) as error:
        raise EnvironmentProblem(
            f"{run_dir / 'config.toml'} has no readable checkpoint.folder: restore the run's config"
        ) from error


@contextmanager
def _on_disk(folder: Location) -> Iterator[Path]:
    """Yield a folder, or a temporary copy of one on a store."""
    if isinstance(folder, Path):
        yield folder
        return
    with tempfile.TemporaryDirectory(prefix="elastic-train-") as copy:
        for file in folder.sizes():
            parts = file.key.removeprefix(f"{folder.key}/").split("/")
            if ".." not in parts:
                Path(copy, *parts).parent.mkdir(parents=True, exist_ok=True)
                Path(copy, *parts).write_bytes(file.read_bytes())
        yield Path(copy)


def _write_weights(model: CheckpointModel, folder: Path) -> int:
    """Write files of 5 GB, split as Hugging Face does, each as soon as its tensors are read. Return the size."""
    split = split_torch_state_dict_into_shards(dict(model.layout()))
    unwritten: dict[str, Any] = {}
    files = dict(split.filename_to_tensors)
    for part in model.parts():
        unwritten |= part
        for file in [name for name, tensors in files.items() if unwritten.keys() >= set(tensors)]:
            save_file({name: unwritten.pop(name) for name in files.pop(file)}, folder / file, metadata={"format": "pt"})
    if split.is_sharded:
        write_json(folder / INDEX, {"metadata": split.metadata, "weight_map": split.tensor_to_filename})
    return int(split.metadata["total_size"])


@contextmanager
def _staged(out: Path) -> Iterator[Path]:
    """Yield a staging folder, and rename it to ``out`` on success.

    Raises:
        EnvironmentProblem: it cannot be written.
    """
    staging = out.with_name(f".{out.name}.writing-{os.getpid()}")
    try:
        make_new_private(staging)
        yield staging
        staging.rename(out)
    except (OSError, SafetensorError) as error:
        raise EnvironmentProblem(f"{out} cannot be written: {getattr(error, 'strerror', None) or error}") from error
    finally:
        shutil.rmtree(staging, ignore_errors=True)
