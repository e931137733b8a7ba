"""The published model of a first config: finds it in a folder or on the hub, and chooses the code that trains it."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

from elastic_train.cli.first_data import absolute
from elastic_train.config import EnvironmentProblem, ModelConfig
from elastic_train.config.model.files import CONFIG, GENERATION_CONFIG
from elastic_train.config.model.hf_config import (
    IncompatibleWeights,
    NeedsTransformers,
    keys_of,
    minor_differences,
    refuse_quantized,
)
from elastic_train.config.model.schema import shape_of
from elastic_train.data.tokenization.tokenizer import PUBLISHED_FILES, Tokenizer, other_splitting
from elastic_train.replica.weights.hf_folder import (
    ADAPTER_CONFIG,
    INDEX,
    PICKLED,
    WEIGHTS,
    check_folder,
    read_config,
    refuse_adapter,
)

_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_FORMATS = (WEIGHTS, INDEX, *PICKLED)
"""In transformers' order. Repositories often have the same weights several times."""


def is_published(tokenizer: str) -> bool:
    """Return whether ``--tokenizer`` names a whole model, with weights."""
    folder = Path(fetch_tokenizer(tokenizer))
    has_weights = _is_on_hub(tokenizer) or any(os.path.isfile(folder / name) for name in _FORMATS)
    return bool(tokenizer) and has_weights and os.path.isfile(folder / CONFIG)


def fetch_tokenizer(name: str) -> str:
    """Return the folder of ``--tokenizer``, which may name a model on the hub or a ``tokenizer.json``.

    Raises:
        EnvironmentProblem: the download fails.
    """
    if "/" in name and _is_on_hub(name):
        return str(_download("--tokenizer", name, (CONFIG, *PUBLISHED_FILES)))
    path = absolute(name)
    return os.path.dirname(path) if os.path.isfile(path) else path


def fetch_weights(name: str, *, needs_tokenizer: bool) -> Path:
    """Return the folder of ``--weights``. Of a model on the hub, download the files that transformers would read.

    Raises:
        EnvironmentProblem: there is no such model, or it cannot be trained.
    """
    is_on_hub = _is_on_hub(name)
    if is_on_hub:
        folder = _download("--weights", name, (CONFIG, GENERATION_CONFIG, ADAPTER_CONFIG, *PUBLISHED_FILES))
    else:
        folder = Path(absolute(name))
        folder = folder.parent if folder.is_file() else folder
    try:
        refuse_adapter(folder)
        if not (config := read_config(folder)):
            raise IncompatibleWeights(
                f"{folder} has no {CONFIG}: name a model on the hub, or a folder as transformers or the command export "
                "writes it"
            )
        refuse_quantized(config)
        if needs_tokenizer:
            _require_tokenizer(folder)
        for file in [str(config["transformers_weights"])] if config.get("transformers_weights") else _FORMATS:
            if is_on_hub and (_download("--weights", name, [file], folder.name) / file).is_file():
                parts = read_config(folder, file).get("weight_map") if file.endswith(".json") else None
                if isinstance(parts, dict) and parts:
                    _download("--weights", name, sorted(map(str, {*parts.values()})), folder.name)
                break
    except IncompatibleWeights as problem:
        raise EnvironmentProblem(f"--weights {name}: {problem}") from None
    return folder


def _require_tokenizer(folder: Path) -> None:
    if not any(any(folder.glob(pattern)) for pattern in ("tokenizer.*", "vocab.*", "spiece.model")):
        raise IncompatibleWeights("the model comes without a tokenizer: name its folder with --tokenizer")
    Tokenizer.read(folder)


def splitting_notes(folder: Path) -> list[str]:
    """Return a note if transformers gives other tokens for this folder than the run and its export will."""
    try:
        theirs = other_splitting(folder)
    except (OSError, ValueError, TypeError, ImportError):
        # Its class is code in the folder, or cannot use this tokenizer.
        return []
    return [
        f"transformers' {theirs} ignores some rules of this tokenizer.json. The run and its export follow that file, "
        "so some texts get other tokens than from the original's AutoTokenizer: to compare the two models, give both "
        "the export's tokenizer"
    ] * bool(theirs)


def needs_transformers(folder: Path) -> str:
    """Return why no family of torchtitan is this model; empty if one is, or if the files are of no use to either."""
    try:
        if difference := next(minor_differences(read_config(folder)), ""):
            return difference
        check_folder(folder, shape_of(ModelConfig(**keys_of(read_config(folder)))))
    except ValueError as problem:
        return problem.reason if isinstance(problem, NeedsTransformers) else ""
    return ""


def _is_on_hub(name: str) -> bool:
    first = name.partition("/")[0]
    return bool(_HUB_NAME.fullmatch(name)) and not os.path.exists(first)


def _download(flag: str, name: str, patterns: Sequence[str], revision: str | None = None) -> Path:
    import httpx
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import GatedRepoError, HFValidationError, RepositoryNotFoundError
    from huggingface_hub.utils.tqdm import disable_progress_bars

    from elastic_train.data.host_cache import hub_answers

    # For its timeouts.
    hub_answers.install()
    try:
        # Without a revision it fetches only the small files.
        with nullcontext() if revision and sys.stderr.isatty() else disable_progress_bars():
            return Path(snapshot_download(name, revision=revision, allow_patterns=list(patterns)))
    except GatedRepoError:
        reason = 'is gated: accept the licence on the model\'s page, and run "hf auth login"'
    except (RepositoryNotFoundError, HFValidationError):
        reason = 'is no folder here, and no model on the hub: check the name, or run "hf auth login" for a private one'
    except (OSError, httpx.HTTPError) as error:
        reason = f"is no folder here, and its download from the hub failed: {str(error).splitlines()[0]}"
    raise EnvironmentProblem(f"{flag} {name} {reason}")
