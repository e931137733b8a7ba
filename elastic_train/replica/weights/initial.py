"""Finds and checks the initial weights of ``checkpoint.initial_load_path``.

This runs before any process starts, so it imports nothing heavy. Of safetensors files it reads only the headers, which
have names, types and shapes.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.flavors import SHAPES
from elastic_train.replica.checkpoint.storage import MANIFEST, CorruptCheckpoint, check
from elastic_train.replica.data.corpus import tokenizer_folder
from elastic_train.replica.weights.llama import contradictions, minor_differences, tensors_of
from elastic_train.replica.weights.tokenizer import cleaned

CONFIG = "config.json"
INDEX = "model.safetensors.index.json"
WEIGHTS = "*.safetensors"

_TYPES = ("F32", "BF16", "F16")

_TOKENIZER = "tokenizer.json"
_TORCH_INDEX = ".metadata"
"""The metadata file of torch's distributed checkpoint."""


class IncompatibleWeights(ValueError):
    """A folder does not hold the required weights; the message has the reason."""


def find_initial_weights(config: RunConfig) -> tuple[RunConfig, list[str]]:
    """Return the config with the absolute path of its initial weights, and notes about them for the user.

    Raises:
        EnvironmentProblem: the weights are missing, incomplete, or for another model.
    """
    checkpoint = config.checkpoint
    # As in torchtitan, the default is the tokenizer's folder.
    named = checkpoint.initial_load_path or (config.model.hf_assets_path if checkpoint.initial_load_in_hf else "")
    if not named:
        return config, []
    # Resolve links now: outputs/latest will soon point to this run.
    folder = Path(named).expanduser().resolve()
    try:
        remarks = _check(folder, config.model.flavor, in_hf=checkpoint.initial_load_in_hf)
    except (IncompatibleWeights, CorruptCheckpoint) as problem:
        raise EnvironmentProblem(f"the run cannot begin from checkpoint.initial_load_path: {problem}") from problem
    begins = dataclasses.replace(checkpoint, initial_load_path=str(folder))
    notes = [f"the run begins from the weights in {folder}"]
    if remarks:
        notes.append(f"those weights were made for a slightly different model: {'; '.join(remarks)}")
    if _has_another_tokenizer(folder, config):
        notes.append(
            f"those weights were trained with {folder / _TOKENIZER}, but the run has another tokenizer: set "
            f'model.hf_assets_path = "{folder}", unless that is intended'
        )
    return dataclasses.replace(config, checkpoint=begins), notes


def _has_another_tokenizer(folder: Path, config: RunConfig) -> bool:
    theirs = folder / _TOKENIZER
    if not theirs.is_file():
        return False
    ours = tokenizer_folder(config.model.hf_assets_path) / _TOKENIZER
    return not ours.is_file() or cleaned(ours) != cleaned(theirs)


def _check(folder: Path, flavor: str, *, in_hf: bool) -> list[str]:
    """Check the weights in ``folder``, and return the minor differences from the flavor.

    Raises:
        IncompatibleWeights: the folder has no weights of this flavor.
        CorruptCheckpoint: the folder is a corrupt checkpoint.
    """
    if not folder.is_dir():
        raise IncompatibleWeights(f"there is no folder {folder}")
    if in_hf:
        return check_folder(folder, flavor)
    if not (folder / _TORCH_INDEX).is_file():
        if (folder / CONFIG).is_file() or any(folder.glob(WEIGHTS)):
            raise IncompatibleWeights(f"{folder} is in Hugging Face's format: set checkpoint.initial_load_in_hf = true")
        raise IncompatibleWeights(
            f"{folder} is not a checkpoint: name a step folder, such as outputs/latest/checkpoint/step-500"
        )
    if (folder / MANIFEST).is_file():
        was = check(folder).facts.origin.get("model.flavor")
        if was != flavor:
            raise IncompatibleWeights(f"{folder} is of the model {was}, and model.flavor is {flavor}")
    return []


def check_folder(folder: Path, flavor: str) -> list[str]:
    """Check that a Hugging Face folder has all weights of the flavor, complete and in the right shapes.

    Returns:
        Minor differences between the flavor and the model that the weights were made for.

    Raises:
        IncompatibleWeights: the check failed.
    """
    files = sorted(folder.glob(WEIGHTS))
    if not files:
        raise IncompatibleWeights(f"{folder} has no {WEIGHTS} file")
    shape = SHAPES[flavor]
    config = _read_json(folder / CONFIG)
    _refuse(contradictions(config, shape), f"{folder} is of another model than {flavor}")
    missing = {*_read_json(folder / INDEX).get("weight_map", {}).values()} - {file.name for file in files}
    _refuse(missing, f"{folder} lacks files that its index names")
    there: dict[str, tuple[tuple[int, ...], str]] = {}
    for file in files:
        there |= _tensors_in(file)
    wanted = tensors_of(shape)
    _refuse((name for name in wanted if name not in there), f"{folder} lacks weights of the model {flavor}")
    _refuse(
        (f"{name} is {there[name][0]} and not {size}" for name, size in wanted.items() if there[name][0] != size),
        f"{folder} is of another model than {flavor}",
    )
    _refuse(
        (f"{name} is {there[name][1]}" for name in wanted if there[name][1] not in _TYPES),
        f"{folder} is quantized, and only {', '.join(_TYPES)} can be read",
    )
    return list(minor_differences(config, shape)) if config else []


def _refuse(reasons: Iterable[str], meaning: str) -> None:
    """Raise ``IncompatibleWeights`` with the first of ``reasons``, if there are any."""
    found = sorted(reasons)
    if found:
        more = f", and {len(found) - 1} more" if len(found) > 1 else ""
        raise IncompatibleWeights(f"{meaning}: {found[0]}{more}")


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


def _tensors_in(file: Path) -> dict[str, tuple[tuple[int, ...], str]]:
    """Return the shape and type of each tensor.

    Raises:
        IncompatibleWeights: the file is truncated or has another format.
    """
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(file, framework="numpy") as opened:
            slices = {name: opened.get_slice(name) for name in opened.keys()}  # noqa: SIM118 - it is no mapping
            return {name: (tuple(part.get_shape()), part.get_dtype()) for name, part in slices.items()}
    except (OSError, SafetensorError) as error:
        raise IncompatibleWeights(f"{file} is damaged, or its download is incomplete ({error})") from error
