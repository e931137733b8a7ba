"""Writes the model of a run as a folder that Hugging Face's tools read: complete or not there at all."""

from __future__ import annotations

import json
import os
import shutil
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from elastic_train.replica.weights.reading import SnapshotModel  # isort: skip  (must come before torchtitan)

from huggingface_hub import split_torch_state_dict_into_shards
from safetensors import SafetensorError
from safetensors.torch import save_file
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from torchtitan.config import TORCH_DTYPE_MAP

from elastic_train.config import EnvironmentProblem
from elastic_train.config.flavors import SHAPES
from elastic_train.replica.durable.folder import Checkpoint, CorruptCheckpoint, check, place_of, valid_checkpoints
from elastic_train.replica.weights.hf_folder import CONFIG, INDEX
from elastic_train.replica.weights.llama import config_of
from elastic_train.replica.weights.tokenizer import FOLDER, copy_tokenizer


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
