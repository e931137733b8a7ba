"""Writes the model of a run as a folder that Hugging Face's tools read: complete or not there at all.

Reads the model out of a durable snapshot, a layer at a time and in Hugging Face's words.

torchtitan's adapter knows the names, and in which order Hugging Face wants the rows of queries and keys. It takes
neither process groups nor accelerators, whatever the number of ranks that wrote the snapshot, and no more memory than
a layer and a file that is being written.
"""

from __future__ import annotations

from elastic_train.replica.titan import fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import json
import os
import shutil
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from huggingface_hub import split_torch_state_dict_into_shards
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import nn
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from torchtitan.config import TORCH_DTYPE_MAP

from elastic_train.config import EnvironmentProblem
from elastic_train.config.flavors import SHAPES
from elastic_train.replica.checkpoint.content import OUTER_ANCHOR, fill, holds
from elastic_train.replica.checkpoint.storage import Checkpoint, CorruptCheckpoint, check, place_of, valid_checkpoints
from elastic_train.replica.titan.models import model_spec
from elastic_train.replica.weights.initial import CONFIG, INDEX
from elastic_train.replica.weights.llama import config_of
from elastic_train.replica.weights.tokenizer import FOLDER, copy_tokenizer

Tensors = Mapping[str, torch.Tensor]


class SnapshotModel:
    """The model of a snapshot: what all replicas had in common at its outer step."""

    def __init__(self, snapshot: Checkpoint, dtype: torch.dtype | None = None) -> None:
        """
        Args:
            dtype: of the tensors that come out; None: as they are in the snapshot.
        """
        spec = model_spec(snapshot.facts.origin["model.flavor"])
        with torch.device("meta"):
            self._model = spec.model.build()
        self._adapter = spec.state_dict_adapter(spec.model, None)
        self._reader = dcp.FileSystemReader(snapshot.path)
        self._is_anchored = holds(snapshot.path, OUTER_ANCHOR)
        self.dtype = dtype or self._stored_dtype()

    def layout(self) -> Tensors:
        """Names, shapes and types, in tensors without memory."""
        return self._translated(self._model.state_dict())

    def parts(self) -> Iterator[Tensors]:
        """All tensors, in the order of the layout."""
        for name, unit in self._units():
            read = self._anchor_of if self._is_anchored else self._parameters_of
            yield self._translated(read(f"{name}.", unit))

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
            name: torch.empty_like(value, device="cpu", dtype=self.dtype)
            for name, value in unit.state_dict(prefix=prefix).items()
        }
        fill(state, self._reader)
        return state

    def _anchor_of(self, prefix: str, unit: nn.Module) -> Tensors:
        """The anchor has the parameters as the model holds them, and a checkpoint of the model has some in parts."""
        held = {
            name: torch.empty_like(parameter, device="cpu", requires_grad=False)
            for name, parameter in unit.named_parameters()
        }
        fill({f"{OUTER_ANCHOR}.{prefix}{name}": value for name, value in held.items()}, self._reader)
        unit.load_state_dict(held, assign=True)
        state: Tensors = unit.state_dict(prefix=prefix)
        unit.to("meta")
        return state

    def _translated(self, state: Tensors) -> Tensors:
        named: Tensors = self._adapter.to_hf(dict(state))
        return {name: value.to(self.dtype).contiguous() for name, value in named.items()}

    def _stored_dtype(self) -> torch.dtype:
        if self._is_anchored:
            return torch.float32
        stored = self._reader.read_metadata().state_dict_metadata["norm.weight"]
        assert isinstance(stored, TensorStorageMetadata)
        return stored.properties.dtype


@dataclass(frozen=True, kw_only=True)
class Exported:
    """What was written."""

    snapshot: Checkpoint
    dtype: str
    size: int
    """Bytes of all weights."""
    passed: tuple[str, ...]
    """Why newer snapshots were passed over."""


def export(run_dir: Path, out: Path, *, step: int | None = None, dtype: str | None = None) -> Exported:
    """Write the model of a run's newest sound snapshot, or of that of a step, to ``out``.

    Args:
        dtype: float32, bfloat16 or float16; None: as the snapshot has it.

    Raises:
        EnvironmentProblem: there is no sound snapshot, or ``out`` holds something or cannot be written.
    """
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise EnvironmentProblem(f"{out} holds something already: name a folder that is empty or not there")
    snapshot, passed = find_model(run_dir, step)
    tokenizer_files = run_dir / FOLDER
    if not tokenizer_files.is_dir():
        raise EnvironmentProblem(f"{tokenizer_files} is missing: put the run's tokenizer there")
    model = SnapshotModel(snapshot, None if dtype is None else TORCH_DTYPE_MAP[dtype])
    with _appearing(out) as folder:
        size = _write_weights(model, folder)
        copy_tokenizer(tokenizer_files, folder)
        tokenizer = HuggingFaceTokenizer(tokenizer_path=str(folder))
        tokens = {"bos_token_id": tokenizer.bos_id, "eos_token_id": tokenizer.eos_id}
        name = str(model.dtype).removeprefix("torch.")
        shape = SHAPES[snapshot.facts.origin["model.flavor"]]
        # Its name for the type until version 5 of transformers, which still reads it.
        _write_json(folder / CONFIG, {**config_of(shape), **tokens, "torch_dtype": name})
        _write_json(folder / "generation_config.json", tokens)
    return Exported(snapshot=snapshot, dtype=name, size=size, passed=tuple(passed))


def find_model(run_dir: Path, step: int | None = None) -> tuple[Checkpoint, list[str]]:
    """The newest sound snapshot of a run, or that of a step, and why newer ones were passed over. Reads all of it.

    Raises:
        EnvironmentProblem: there is none.
    """
    told = run_dir / "config.toml"
    try:
        folder = run_dir / tomllib.loads(told.read_text(encoding="utf-8"))["checkpoint"]["folder"]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise EnvironmentProblem(f"{told} does not say where the snapshots are: put the run's own there") from error
    passed: list[str] = []
    if step is not None:
        try:
            return check(place_of(folder, step)), passed
        except CorruptCheckpoint as damaged:
            there = (
                ", ".join(str(found.facts.step) for found in valid_checkpoints(folder, passed, whole=False)) or "none"
            )
            raise EnvironmentProblem(f"no sound snapshot of step {step}: {damaged}; steps that are: {there}") from None
    found = next(valid_checkpoints(folder, passed, whole=False), None)
    if found is None:
        why = f" ({'; '.join(passed)})" if passed else ""
        raise EnvironmentProblem(
            f"{folder} holds no sound snapshot{why}: a run writes one when it ends and, with checkpoint.enable = true, "
            "every checkpoint.interval steps"
        )
    return found, passed


def _write_weights(model: SnapshotModel, folder: Path) -> int:
    """In files of 5 GB, as Hugging Face splits them; each is written once all that belongs into it was read."""
    split = split_torch_state_dict_into_shards(dict(model.layout()))
    held: dict[str, Any] = {}
    files = dict(split.filename_to_tensors)
    for part in model.parts():
        held |= part
        for file in [name for name, tensors in files.items() if held.keys() >= set(tensors)]:
            save_file({name: held.pop(name) for name in files.pop(file)}, folder / file, metadata={"format": "pt"})
            # safetensors lets only its owner read it.
            (folder / file).chmod(0o644)
    if split.is_sharded:
        _write_json(folder / INDEX, {"metadata": split.metadata, "weight_map": split.tensor_to_filename})
    return int(split.metadata["total_size"])


def _write_json(path: Path, content: dict[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")


@contextmanager
def _appearing(out: Path) -> Iterator[Path]:
    """A folder to write into, which gets its name once all is in it.

    Raises:
        EnvironmentProblem: it cannot be written.
    """
    staging = out.with_name(f".{out.name}.writing-{os.getpid()}")
    try:
        staging.mkdir(parents=True)
        yield staging
        staging.rename(out)
    except (OSError, SafetensorError) as error:
        raise EnvironmentProblem(f"{out} cannot be written: {getattr(error, 'strerror', None) or error}") from error
    finally:
        shutil.rmtree(staging, ignore_errors=True)
