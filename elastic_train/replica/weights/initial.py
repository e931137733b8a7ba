"""Finds and checks the initial weights of ``checkpoint.initial_load_path``.

This runs before any process starts, so it imports nothing heavy. Of safetensors files it reads only the headers, which
have names, types and shapes. The name and shape of each weight in a layer are checked when the ranks load it.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.model.flavors import Shape
from elastic_train.config.model.hf_config import contradictions, minor_differences
from elastic_train.config.model.schema import SIZE_KEYS, shape_in, shape_of
from elastic_train.data.host_cache.corpus import tokenizer_folder
from elastic_train.data.tokenization.tokenizer import cleaned_text
from elastic_train.replica.checkpoint.manifest_file import MANIFEST, TORCH_INDEX, CorruptCheckpoint
from elastic_train.replica.checkpoint.storage import check
from elastic_train.storage.store_path import Location, StorePath, location

CONFIG = "config.json"
INDEX = "model.safetensors.index.json"
WEIGHTS = "*.safetensors"

_TYPES = ("F32", "BF16", "F16")

_FREE_KEYS = ("max_seq_len", "rope_theta", "rope_factor")
"""A run may change these, to train a model on for longer sequences."""

_TOKENIZER = "tokenizer.json"


class IncompatibleWeights(ValueError):
    """A folder does not hold the required weights; the message has the reason."""


class TensorInfo(NamedTuple):
    """A tensor as the header of a safetensors file describes it."""

    shape: tuple[int, ...]
    dtype: str


def find_initial_weights(config: RunConfig) -> tuple[RunConfig, list[str]]:
    """Return the config with the absolute path of its initial weights, and notes about them for the user.

    Raises:
        EnvironmentProblem: the weights are missing, incomplete, or for another model.
    """
    checkpoint = config.checkpoint
    # As in torchtitan, the default is the tokenizer's folder.
    configured_path = checkpoint.initial_load_path or (
        config.model.hf_assets_path if checkpoint.initial_load_in_hf else ""
    )
    if not configured_path:
        return config, []
    folder = location(configured_path)
    if isinstance(folder, StorePath):
        folder.require()
    else:
        # Resolve links now: outputs/latest will soon point to this run.
        folder = folder.expanduser().resolve()
    try:
        remarks = _check(folder, shape_of(config.model), in_hf=checkpoint.initial_load_in_hf)
    except (IncompatibleWeights, CorruptCheckpoint) as problem:
        raise EnvironmentProblem(f"the run cannot begin from checkpoint.initial_load_path: {problem}") from problem
    resolved = dataclasses.replace(checkpoint, initial_load_path=str(folder))
    notes = [f"the run begins from the weights in {folder}"]
    if remarks:
        notes.append(f"those weights were made for a slightly different model: {'; '.join(remarks)}")
    if isinstance(folder, Path) and _has_another_tokenizer(folder, config):
        notes.append(
            f"those weights were trained with {folder / _TOKENIZER}, but the run has another tokenizer: set "
            f'model.hf_assets_path = "{folder}", unless that is intended'
        )
    return dataclasses.replace(config, checkpoint=resolved), notes


def _has_another_tokenizer(folder: Path, config: RunConfig) -> bool:
    weights_tokenizer = folder / _TOKENIZER
    if not weights_tokenizer.is_file():
        return False
    run_tokenizer = tokenizer_folder(config.model.hf_assets_path) / _TOKENIZER
    return not run_tokenizer.is_file() or cleaned_text(run_tokenizer) != cleaned_text(weights_tokenizer)


def _check(folder: Location, shape: Shape, *, in_hf: bool) -> list[str]:
    """Check the weights in ``folder``, and return the minor differences from the run's model.

    Raises:
        IncompatibleWeights: the folder has no weights of this shape.
        CorruptCheckpoint: the folder is a corrupt checkpoint.
    """
    if not folder.is_dir():
        raise IncompatibleWeights(f"there is no folder {folder}")
    if in_hf:
        assert isinstance(folder, Path), "the config refuses a URL"
        return check_folder(folder, shape)
    if not any(path.name.startswith(TORCH_INDEX) for path in folder.iterdir()):
        if any(path.name == CONFIG or fnmatch(path.name, WEIGHTS) for path in folder.iterdir()):
            raise IncompatibleWeights(f"{folder} is in Hugging Face's format: set checkpoint.initial_load_in_hf = true")
        raise IncompatibleWeights(
            f"{folder} is not a checkpoint: name a step folder, such as outputs/latest/checkpoint/step-500"
        )
    # On a store, a write that never ended has all files but the manifest. torchtitan's have the plain index.
    if (folder / MANIFEST).is_file() or not (folder / TORCH_INDEX).is_file():
        stored_shape = shape_in(check(folder).info.origin)
        _refuse(
            (
                f"model.{key} is {getattr(stored_shape, field)!r} there and {getattr(shape, field)!r} here"
                for key, field in {"name": "family", **SIZE_KEYS}.items()
                if key not in _FREE_KEYS and getattr(stored_shape, field) != getattr(shape, field)
            ),
            f"{folder} is of another model than the run's",
        )
    return []


def check_folder(folder: Path, shape: Shape) -> list[str]:
    """Check that a Hugging Face folder has the complete, unquantized weights of a model of this shape.

    Returns:
        Minor differences between the shape and the model that the weights were made for.

    Raises:
        IncompatibleWeights: the check failed.
    """
    files = sorted(folder.glob(WEIGHTS))
    if not files:
        raise IncompatibleWeights(f"{folder} has no {WEIGHTS} file")
    config = _read_json(folder / CONFIG)
    other_model = f"{folder} is of another model than the run's"
    quantized = f"{folder} is quantized, and only {', '.join(_TYPES)} can be read"
    if config.get("quantization_config"):
        raise IncompatibleWeights(f"{quantized}: its {CONFIG} has a quantization_config")
    _refuse(contradictions(config, shape), other_model)
    missing = {*_read_json(folder / INDEX).get("weight_map", {}).values()} - {file.name for file in files}
    _refuse(missing, f"{folder} lacks files that its index names")
    tensors: dict[str, TensorInfo] = {}
    for file in files:
        tensors |= _tensors_in(file)
    _refuse(
        (
            f"{name} is {info.dtype}"
            for name, info in tensors.items()
            if info.dtype not in _TYPES and ".layers." in name
        ),
        quantized,
    )
    embedding = (shape.vocabulary, shape.dim)
    expected = {
        "model.embed_tokens.weight": embedding,
        **{f"model.layers.{number}.input_layernorm.weight": (shape.dim,) for number in range(shape.layers)},
        "model.norm.weight": (shape.dim,),
        **({} if shape.is_tied else {"lm_head.weight": embedding}),
    }
    _refuse((name for name in expected if name not in tensors), f"{folder} lacks weights of the run's model")
    _refuse(
        (
            f"{name} is {tensors[name].shape} and not {size}"
            for name, size in expected.items()
            if tensors[name].shape != size
        ),
        other_model,
    )
    return list(minor_differences(config, shape)) if config else []


def _refuse(reasons: Iterable[str], summary: str) -> None:
    """Raise ``IncompatibleWeights`` with the first of ``reasons``, if there are any."""
    ordered = sorted(reasons)
    if ordered:
        more = f", and {len(ordered) - 1} more" if len(ordered) > 1 else ""
        raise IncompatibleWeights(f"{summary}: {ordered[0]}{more}")


def _read_json(path: Path) -> dict[str, Any]:
    """Read an optional JSON file; empty if it is missing.

    Raises:
        IncompatibleWeights: it cannot be read.
    """
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise IncompatibleWeights(f"{path} cannot be read: {error}") from error
    if not isinstance(content, dict) or not isinstance(content.get("weight_map", {}), dict):
        raise IncompatibleWeights(f"{path} is not what Hugging Face's tools write")
    return content


def _tensors_in(file: Path) -> dict[str, TensorInfo]:
    """Return the shape and type of each tensor.

    Raises:
        IncompatibleWeights: the file is truncated or has another format.
    """
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(file, framework="numpy") as opened:
            slices = {name: opened.get_slice(name) for name in opened.keys()}  # noqa: SIM118 - it is no mapping
            return {name: TensorInfo(tuple(part.get_shape()), part.get_dtype()) for name, part in slices.items()}
    except (OSError, SafetensorError) as error:
        raise IncompatibleWeights(f"{file} is damaged, or its download is incomplete ({error})") from error
