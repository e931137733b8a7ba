"""What a run begins from that does not begin from new parameters: the weights that ``checkpoint.initial_load_path``
names.

Found and checked before anything is started, so nothing heavy is imported.

Looks whether a folder holds the weights of a flavor in Hugging Face's format, without reading them.

safetensors files begin with the names, types and shapes of what is in them.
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

CONFIG = "config.json"
INDEX = "model.safetensors.index.json"
WEIGHTS = "*.safetensors"

_TYPES = ("F32", "BF16", "F16")

_TOKENIZER = "tokenizer.json"
_TORCH_INDEX = ".metadata"
"""What torch's distributed checkpoint says of itself."""


class IncompatibleWeights(ValueError):
    """A folder does not hold the weights that are wanted; the message says why."""


def check_folder(folder: Path, flavor: str) -> list[str]:
    """See that all weights of the flavor are there, whole and in their shapes.

    Returns:
        What is slightly different with the model that they were made for.

    Raises:
        IncompatibleWeights: they are not.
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
    """
    Raises:
        IncompatibleWeights: there is a reason; the first one is told.
    """
    found = sorted(reasons)
    if found:
        more = f", and {len(found) - 1} more" if len(found) > 1 else ""
        raise IncompatibleWeights(f"{meaning}: {found[0]}{more}")


def _read_json(path: Path) -> dict[str, Any]:
    """Nothing, if the file is not there: weights can do without.

    Raises:
        IncompatibleWeights: it cannot be read.
    """
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise IncompatibleWeights(f"{path} cannot be read: {error}") from error
    if not isinstance(content, dict) or not isinstance(content.get("weight_map", {}), dict):
        raise IncompatibleWeights(f"{path} is not what Hugging Face's tools write")
    return content


def _tensors_in(file: Path) -> dict[str, tuple[tuple[int, ...], str]]:
    """Shape and type of each tensor.

    Raises:
        IncompatibleWeights: the file is none of this format, or is cut short.
    """
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(file, framework="numpy") as opened:
            slices = {name: opened.get_slice(name) for name in opened.keys()}  # noqa: SIM118 - it is no mapping
            return {name: (tuple(part.get_shape()), part.get_dtype()) for name, part in slices.items()}
    except (OSError, SafetensorError) as error:
        raise IncompatibleWeights(f"{file} is damaged, or was not downloaded whole ({error})") from error


def find_beginning(config: RunConfig) -> tuple[RunConfig, list[str]]:
    """The config with the place of its first weights as every process finds it, and what a person should know of them.

    Raises:
        EnvironmentProblem: they are not there, not whole, or of another model.
    """
    checkpoint = config.checkpoint
    # As torchtitan has it: without a path, they lie beside the tokenizer.
    named = checkpoint.initial_load_path or (config.model.hf_assets_path if checkpoint.initial_load_in_hf else "")
    if not named:
        return config, []
    # Resolved, as this run will be what outputs/latest leads to.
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
            f"those weights know the tokens of {folder / _TOKENIZER}, and the run has others: set "
            f'model.hf_assets_path = "{folder}", unless that is meant'
        )
    return dataclasses.replace(config, checkpoint=begins), notes


def _has_another_tokenizer(folder: Path, config: RunConfig) -> bool:
    theirs = folder / _TOKENIZER
    if not theirs.is_file():
        return False
    ours = tokenizer_folder(config.model.hf_assets_path) / _TOKENIZER
    return not ours.is_file() or ours.read_bytes() != theirs.read_bytes()


def _check(folder: Path, flavor: str, *, in_hf: bool) -> list[str]:
    """
    Raises:
        IncompatibleWeights: it does not hold the weights of this flavor.
        CorruptCheckpoint: it does not hold them any more.
    """
    if not folder.is_dir():
        raise IncompatibleWeights(f"there is no folder {folder}")
    if in_hf:
        return check_folder(folder, flavor)
    if not (folder / _TORCH_INDEX).is_file():
        if (folder / CONFIG).is_file() or any(folder.glob(WEIGHTS)):
            raise IncompatibleWeights(f"{folder} is in Hugging Face's format: set checkpoint.initial_load_in_hf = true")
        raise IncompatibleWeights(
            f"{folder} is no snapshot: name one of a run, such as outputs/latest/checkpoint/step-500"
        )
    if (folder / MANIFEST).is_file():
        was = check(folder).facts.origin.get("model.flavor")
        if was != flavor:
            raise IncompatibleWeights(f"{folder} is of the model {was}, and model.flavor is {flavor}")
    return []
