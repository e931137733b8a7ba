"""Derives the keys of [model] that follow from files: sizes from the initial weights, vocabulary from the tokenizer.

Files that are missing or unreadable give no values. They may be on other hosts, and the checks at the start of a run
name what is wrong with them.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from elastic_train.config.errors import ConfigError
from elastic_train.config.keys import MAX_STRING, Problem, setting_text, value_of
from elastic_train.config.model.flavors import EMBEDDED_VOCABULARY, FLAVORS, FOR_ANY_TOKENIZER
from elastic_train.config.model.hf_config import keys_of
from elastic_train.config.model.schema import SIZE_KEYS, TRANSFORMERS, ModelConfig, has_own_sizes, is_wrapped, shape_of
from elastic_train.config.schema import RunConfig
from elastic_train.config.toml_text import read_toml
from elastic_train.storage.store_path import StoreRefused, location

CONFIG = "config.json"
GENERATION_CONFIG = "generation_config.json"
FILE_OF_KEY = {"hf_config": CONFIG, "generation_config": GENERATION_CONFIG}
"""The keys of [model] that hold a copy of a file."""

_MULTIPLE = 128
"""Of a vocabulary: matrix kernels and tensor parallelism want round sizes."""
_MAX_BYTES = 256 << 20
_VOCABULARIES = ("tokenizer.json", "vocab.json", "vocab.txt")
_SPECIAL = ("bos_token", "eos_token", "pad_token", "unk_token", "sep_token", "cls_token", "mask_token")
_UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError)
_VOCAB_SIZE = "model.vocab_size"


@dataclass(frozen=True)
class DerivedKeys:
    """New values by key, with notes and problems for the user."""

    values: dict[str, Any] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    problems: tuple[Problem, ...] = ()


def sizes_from_weights(config: RunConfig, chosen: Collection[str], resumed: Mapping[str, Any]) -> DerivedKeys:
    """Return the keys that describe the initial weights, unless a flavor is among the ``chosen`` keys.

    Args:
        resumed: the values in the config of the run that is resumed, if any.
    """
    if is_wrapped(config.model):
        # A flavor that is not chosen is that of the example config.
        values: dict[str, Any] = {} if "model.flavor" in chosen else {"model.flavor": ModelConfig().flavor}
        definition = _definition(config, resumed) if config.model.name == TRANSFORMERS else DerivedKeys()
        return replace(definition, values=values | definition.values)
    if "model.flavor" in chosen:
        return DerivedKeys()
    if config.checkpoint.initial_load_in_hf and resumed.get("model.name") in FLAVORS:
        # The run goes on with what it once took from the folder.
        keys = {f"model.{key}" for key in ("name", "flavor", *SIZE_KEYS)} - {*chosen}
        return DerivedKeys({key: value for key, value in resumed.items() if key in keys})
    if (file := _weights_config(config)) is None:
        return DerivedKeys()
    try:
        content = read_json(file)
    except _UNREADABLE:
        return DerivedKeys()
    blamed = ("checkpoint.initial_load_in_hf",)
    try:
        model_keys = _as_flavor(keys_of(content))
    except ValueError as error:
        return DerivedKeys(problems=(Problem(blamed, f"{file}: {error}"),))
    if "model.name" in chosen and config.model.name != model_keys["name"]:
        text = f"{setting_text(config, 'model.name')}, but {file} is of {model_keys['name']}: leave model.name out"
        return DerivedKeys(problems=(Problem(("model.name",), text),))
    values = {f"model.{key}": value for key, value in model_keys.items() if f"model.{key}" not in chosen}
    shape = shape_of(ModelConfig(**model_keys))
    if _VOCAB_SIZE not in chosen and (tokens := tokenizer_size(config.model.hf_assets_path) or 0) > shape.vocabulary:
        values[_VOCAB_SIZE] = round_vocabulary(tokens)
    return DerivedKeys(values, (f"the model is that of {file}: {shape.family}, {shape.summary}",))


def _definition(config: RunConfig, resumed: Mapping[str, Any]) -> DerivedKeys:
    """Return the keys that define a model of transformers, so that no later step needs its folder."""
    earlier = resumed or _of_initial_checkpoint(config)
    if "model.hf_config" in earlier:
        values = {key: text for key, text in earlier.items() if key.removeprefix("model.") in FILE_OF_KEY}
    else:
        folder = (_weights_config(config) or Path(os.path.expanduser(config.model.hf_assets_path), CONFIG)).parent
        try:
            is_named = config.model.hf_assets_path or config.checkpoint.initial_load_in_hf
            values = {f"model.{key}": text for key, text in stored_configs(folder).items()} if is_named else {}
        except ValueError as error:
            return DerivedKeys(problems=(Problem(("model.name",), str(error)),))
    return DerivedKeys({key: text for key, text in values.items() if value_of(config, key) is None})


def _of_initial_checkpoint(config: RunConfig) -> dict[str, Any]:
    """Return the keys of [model] in the config that a checkpoint encloses; none if this machine cannot read one."""
    path = config.checkpoint.initial_load_path
    if not path or config.checkpoint.initial_load_in_hf:
        return {}
    try:
        tables, _ = read_toml(location(os.path.expanduser(path)) / "config.toml")
        return {f"model.{key}": value for key, value in tables["model"].items()}
    except (ConfigError, StoreRefused, *_UNREADABLE):
        return {}


def stored_configs(folder: Path) -> dict[str, str]:
    """Return ``hf_config`` and ``generation_config``, as far as a folder has their files.

    Raises:
        ValueError: one cannot be read, or is too long for a config.
    """
    values = {}
    for key, name in FILE_OF_KEY.items():
        if os.path.isfile(folder / name):
            try:
                values[key] = json.dumps(read_json(folder / name), separators=(",", ":"))
            except _UNREADABLE as error:
                raise ValueError(f"{folder / name} cannot be read ({error}): repair it, or download it again") from None
            if len(values[key]) > MAX_STRING:
                raise ValueError(f"{folder / name} has more than {MAX_STRING:,} characters: remove the longest entries")
    return values


def round_vocabulary(tokens: int) -> int:
    """Return the rows of an embedding for a tokenizer."""
    return -(-tokens // _MULTIPLE) * _MULTIPLE


def vocabulary_from_tokenizer(config: RunConfig) -> DerivedKeys:
    """Return model.vocab_size if it follows from the tokenizer. The config's flavor must be of its family."""
    model = config.model
    room, tokens = shape_of(model).vocabulary, tokenizer_size(model.hf_assets_path)
    if model.name == TRANSFORMERS and model.vocab_size is None:
        # Only transformers knows the entry that has the model's vocabulary.
        return DerivedKeys()
    follows = has_own_sizes(model) or model.flavor in FOR_ANY_TOKENIZER or is_wrapped(model)
    if tokens is None:
        note = f"{_VOCAB_SIZE} is taken as {room}, since no tokenizer can be read here: set it if that is wrong"
        return DerivedKeys(notes=(note,) if follows and model.vocab_size is None else ())
    if model.vocab_size is not None:
        text = f"{_VOCAB_SIZE} = {room} is too small for the tokenizer's {tokens} tokens: raise it, or leave it out"
        return DerivedKeys(problems=(Problem((_VOCAB_SIZE, "model.hf_assets_path"), text),) * (tokens > room))
    if tokens <= room and not follows:
        return DerivedKeys()
    rows = _rows_of_weights(config)
    size = rows if rows >= tokens else round_vocabulary(tokens)
    note = f"{_VOCAB_SIZE} = {size}, and not {room} as in {model.flavor}: the tokenizer has {tokens} tokens"
    return DerivedKeys({_VOCAB_SIZE: size}, () if follows else (note,))


def tokenizer_size(hf_assets_path: str) -> int | None:
    """Return how many embeddings a tokenizer needs; None if it cannot be read. Empty: the embedded one."""
    if not hf_assets_path:
        return EMBEDDED_VOCABULARY
    folder = Path(os.path.expanduser(hf_assets_path))
    file = next((folder / name for name in _VOCABULARIES if os.path.isfile(folder / name)), None)
    if file is None:
        return None
    try:
        status = file.stat()
        ids = _token_ids(file.absolute(), status.st_mtime_ns, status.st_size)
        settings = read_json(folder / "tokenizer_config.json")
        named = read_json(folder / "special_tokens_map.json")
        added = [
            *settings.get("added_tokens_decoder", {}).values(),
            *(settings.get(key) for key in _SPECIAL),
            *(named.get(key) for key in ("bos_token", "eos_token") if key not in settings),
        ]
        # Loading adds the special tokens that the vocabulary lacks, and ids may have gaps.
        contents = {token["content"] if isinstance(token, dict) else token for token in added if token}
        return max(len(ids) + sum(token not in ids for token in contents), max(ids.values()) + 1)
    except _UNREADABLE:
        return None


@lru_cache(maxsize=1)
def _token_ids(file: Path, mtime_ns: int, size: int) -> dict[str, int]:
    """Cached by the file's time and size, since a sweep loads many configs."""
    if file.suffix == ".txt":
        return {line.strip(): number for number, line in enumerate(_text(file).split("\n")) if line.strip()}
    content = read_json(file)
    if file.name == "tokenizer.json":
        vocabulary = content["model"]["vocab"]
        if isinstance(vocabulary, list):
            vocabulary = {entry[0]: number for number, entry in enumerate(vocabulary)}
        content = vocabulary | {token["content"]: token["id"] for token in content.get("added_tokens") or ()}
    return {token: int(number) for token, number in content.items()}


def _as_flavor(keys: dict[str, Any]) -> dict[str, Any]:
    """Return the keys, or the name of a flavor that has just these sizes."""
    model = ModelConfig(**keys)
    shape = shape_of(model)
    for name, flavor in FLAVORS[model.name].items():
        if flavor == shape and name not in FOR_ANY_TOKENIZER:
            return {"name": model.name, "flavor": name}
    return {"flavor": model.flavor, **keys}


def _rows_of_weights(config: RunConfig) -> int:
    """Return the vocabulary of the initial weights, which are often padded in another way; 0: unknown."""
    file = _weights_config(config)
    try:
        return int(read_json(file)["vocab_size"]) if file else 0
    except (*_UNREADABLE, OverflowError):
        return 0


def initial_path(config: RunConfig) -> str:
    """Return the folder of the initial weights as the config names it; empty if they are random."""
    checkpoint = config.checkpoint
    # As in torchtitan, the default is the tokenizer's folder.
    return checkpoint.initial_load_path or (config.model.hf_assets_path if checkpoint.initial_load_in_hf else "")


def _weights_config(config: RunConfig) -> Path | None:
    folder = initial_path(config)
    file = Path(os.path.expanduser(folder), CONFIG)
    return file if config.checkpoint.initial_load_in_hf and folder and os.path.isfile(file) else None


def read_json(file: Path) -> dict[str, Any]:
    """Return the object in a file, in any encoding that JSON can have; an empty one if there is no file."""
    content = json.loads(_text(file)) if file.is_file() else {}
    if not isinstance(content, dict):
        raise ValueError("it has no JSON object")
    return content


def _text(file: Path) -> str:
    if file.stat().st_size > _MAX_BYTES:
        raise ValueError(f"{file} is too large")
    content = file.read_bytes()
    return content.decode(json.detect_encoding(content))
