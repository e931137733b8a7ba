"""A tokenizer's files: their digest, the tokens that begin and end a document, and a run's own copy.

torchtitan looks for these tokens in ``tokenizer_config.json`` alone, but Hugging Face ships many tokenizers that name
them only in other files. A copy therefore adds them to that file.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import xxhash

from elastic_train.config import EnvironmentProblem

FOLDER = "tokenizer"
"""The copy's folder in the run folder."""

_CONFIG = "tokenizer_config.json"
_VOCABULARIES = ("tokenizer.json", "vocab.json", "vocab.txt")
"""torchtitan reads the first that exists."""
_FILES = (
    *_VOCABULARIES,
    _CONFIG,
    "special_tokens_map.json",
    "added_tokens.json",
    "merges.txt",
    "chat_template.jinja",
)
_SPECIAL = ("bos_token", "eos_token", "pad_token", "unk_token", "sep_token", "cls_token", "mask_token")
_USUAL_ENDS = ("<|end_of_text|>", "<|endoftext|>", "</s>", "<eos>", "<|im_end|>", "[SEP]")


@dataclass(frozen=True, kw_only=True)
class Tokenizer:
    """A tokenizer that passed the checks for training."""

    folder: str
    """Absolute path of its files; empty for the embedded tokenizer, whose path depends on the host."""
    digest: str
    """xxh3 of everything that affects tokenization."""
    size: int
    """How many tokens it has."""
    bos: str | None
    eos: str

    @classmethod
    def read(cls, hf_assets_path: str | Path) -> Tokenizer:
        """Read the tokenizer in a folder.

        Raises:
            EnvironmentProblem: the tokenizer is missing, or has no end-of-document token in its vocabulary.
        """
        folder = Path(hf_assets_path).expanduser().absolute()
        vocabulary_file = next((folder / name for name in _VOCABULARIES if (folder / name).is_file()), None)
        if vocabulary_file is None:
            model = folder.name if "llama" in folder.name.lower() else "Llama-3.1-8B"
            raise EnvironmentProblem(
                f'model.hf_assets_path "{hf_assets_path}" is no folder with a tokenizer.json: get one with "hf '
                f"download meta-llama/{model} tokenizer.json tokenizer_config.json --local-dir {hf_assets_path}"
                '", or set model.hf_assets_path = "" for the embedded tokenizer'
            )
        vocabulary, config = _vocabulary(vocabulary_file), _completed_config(folder)
        eos = _content(config.get("eos_token"))
        added = {_content(token): int(number) for number, token in config.get("added_tokens_decoder", {}).items()}
        tokens = vocabulary.keys() | added.keys()
        if eos is None or eos not in tokens:
            usual = next((token for token in _USUAL_ENDS if token in vocabulary), "a token of its vocabulary")
            fault = "names no token that ends a document" if eos is None else f'has no "{eos}", which ends a document'
            raise EnvironmentProblem(
                f'the tokenizer in model.hf_assets_path "{hf_assets_path}" {fault}: write "eos_token": "{usual}" into '
                f"{folder / _CONFIG}"
            )
        settings = {key: _content(config.get(key)) for key in _SPECIAL}
        # Special tokens that the vocabulary lacks are added to it.
        size = len(tokens | {token for token in settings.values() if token is not None})
        digest = xxhash.xxh3_128()
        for name in (vocabulary_file.name, "merges.txt"):
            if (folder / name).is_file():
                digest.update((folder / name).read_bytes())
        digest.update(json.dumps([settings, sorted(map(str, added.items()))]).encode())
        return cls(folder=str(folder), digest=digest.hexdigest(), size=size, bos=settings["bos_token"], eos=eos)


def copy_tokenizer(source: Path, target: Path) -> None:
    """Copy the files that torchtitan and transformers read, if they exist."""
    target.mkdir(exist_ok=True)
    for name in _FILES:
        if (source / name).is_file():
            shutil.copyfile(source / name, target / name)
    config = _completed_config(source)
    if config != _json(source / _CONFIG):
        (target / _CONFIG).write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")


def _completed_config(folder: Path) -> dict[str, Any]:
    """Return ``tokenizer_config.json``, completed with the tokens that only other files name."""
    config = _json(folder / _CONFIG)
    for key in ("bos_token", "eos_token"):
        # Many tokenizers set bos_token to null on purpose.
        if config.get(key) is None and (key == "eos_token" or key not in config):
            token = next(_named_elsewhere(folder, key), None)
            if token is not None:
                config = {**config, key: token}
    return config


def _named_elsewhere(folder: Path, key: str) -> Iterator[str]:
    named = _content(_json(folder / "special_tokens_map.json").get(key))
    if named is not None:
        yield named
    for name in ("generation_config.json", "config.json"):
        number = _json(folder / name).get(f"{key}_id")
        if isinstance(number, list):
            number = next(iter(number), None)
        if isinstance(number, int):
            file = next((folder / name for name in _VOCABULARIES if (folder / name).is_file()), None)
            tokens = {} if file is None else _vocabulary(file)
            yield from (token for token, place in tokens.items() if place == number)
    yield from _put_around(_json(folder / "tokenizer.json").get("post_processor"), key)


def _put_around(processor: Any, key: str) -> Iterator[str]:
    """Yield the token that a tokenizer itself puts before or behind each text, as BERT's does."""
    match processor:
        case {"type": "Sequence", "processors": list(processors)}:
            for each in processors:
                yield from _put_around(each, key)
        case {"type": "TemplateProcessing", "single": [first, *_, last]}:
            token = (first if key == "bos_token" else last).get("SpecialToken")
            if token is not None:
                yield token["id"]
        case {"type": "BertProcessing" | "RobertaProcessing", "cls": [first, _], "sep": [last, _]}:
            yield first if key == "bos_token" else last


def _vocabulary(file: Path) -> Mapping[str, int]:
    """Return the tokens of a vocabulary with their numbers."""
    if file.suffix == ".txt":
        lines = file.read_text(encoding="utf-8").splitlines()
        return {line.strip(): number for number, line in enumerate(lines) if line.strip()}
    content = _json(file)
    if file.name == "vocab.json":
        return content
    model = content.get("model")
    vocabulary = model.get("vocab") if isinstance(model, dict) else None
    if isinstance(vocabulary, list):
        # Unigram models have pairs of token and score.
        vocabulary = {entry[0]: number for number, entry in enumerate(vocabulary)}
    added = {token["content"]: token["id"] for token in content.get("added_tokens") or ()}
    return {**(vocabulary or {}), **added}


def _content(token: Any) -> str | None:
    """Return a token that a file has as a string, or as an object with its properties."""
    content = token.get("content") if isinstance(token, dict) else token
    return content if isinstance(content, str) else None


def _json(file: Path) -> dict[str, Any]:
    """Return the object in a file; an empty one if there is no file."""
    try:
        content = json.loads(file.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise EnvironmentProblem(
            f"{file} cannot be read as JSON (perhaps only a Git LFS pointer): download the file itself, "
            'or set model.hf_assets_path = "" for the embedded tokenizer'
        ) from error
    return content if isinstance(content, dict) else {}
