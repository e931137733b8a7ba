"""What a run begins from that does not begin from new parameters: the weights that ``checkpoint.initial_load_path``
names.

Found and checked before anything is started, so nothing heavy is imported.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.replica.data.corpus import tokenizer_folder
from elastic_train.replica.durable.folder import MANIFEST, CorruptCheckpoint, check
from elastic_train.replica.weights.hf_folder import CONFIG, WEIGHTS, IncompatibleWeights, check_folder

_TOKENIZER = "tokenizer.json"
_TORCH_INDEX = ".metadata"
"""What torch's distributed checkpoint says of itself."""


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
