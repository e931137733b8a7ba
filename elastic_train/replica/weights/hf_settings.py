"""Writes what an export has beside its weights: the tokenizer, and the settings that the model came with."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from elastic_train.config import ModelConfig
from elastic_train.config.model.files import CONFIG, GENERATION_CONFIG
from elastic_train.data.tokenization.renderer import Renderer
from elastic_train.data.tokenization.tokenizer import (
    added_tokens,
    completed_config,
    copy_tokenizer,
    export_tokenizer,
    load_tokenizer,
    special_tokens,
    stored_template,
    token_ids,
)

_EOS = "eos_token_id"


def write_settings(
    model: ModelConfig, config: Mapping[str, Any], tokenizer: Path, folder: Path, *, is_chat: bool = True
) -> None:
    """Write the tokenizer, ``config.json`` and ``generation_config.json``.

    Args:
        config: the content of ``config.json``, with the token ids that the model came with.
        tokenizer: the run's copy.
        is_chat: whether the run may have trained on conversations. The export then stops where their answers end.
    """
    tokens = token_ids(tokenizer)
    stops = [tokens[_EOS], *(_answer_ends(tokenizer) if is_chat else ())]
    generation = None if model.generation_config is None else json.loads(model.generation_config)
    if generation is not None:
        generation = _stopping_at(stops, generation)
    if not {*_stops(config)} & load_tokenizer(tokenizer).get_added_tokens_decoder().keys():
        # Its ids are those of another tokenizer, or the defaults of its type.
        config = {**config, **tokens}
    if generation is None:
        config = _stopping_at(stops, config)
    if model.hf_config is None and generation is None:
        generation = _stopping_at(stops, tokens)
    write_json(folder / CONFIG, config)
    export_tokenizer(tokenizer, folder, _implied_settings(tokenizer, folder) if model.hf_config else {})
    # Without the file transformers takes the settings from config.json, as it did from the source.
    if generation is not None:
        write_json(folder / GENERATION_CONFIG, generation)


def _answer_ends(tokenizer: Path) -> list[int | None]:
    """Return the tokens with which training ends an answer, by the chat template in a tokenizer's folder."""
    loaded, named = load_tokenizer(tokenizer), special_tokens(completed_config(tokenizer))
    renderer = Renderer(stored_template(tokenizer), named, added_tokens(loaded))
    return [loaded.token_to_id(token) for token in renderer.stop_tokens]


def _stopping_at(ends: Sequence[int | None], settings: Mapping[str, Any]) -> Mapping[str, Any]:
    """The run has taught the model to end its documents and answers with these tokens."""
    missing = [end for end in dict.fromkeys(ends) if end not in _stops(settings)]
    return {**settings, _EOS: [*_stops(settings), *missing]} if missing else settings


def _stops(settings: Mapping[str, Any]) -> list[int]:
    ids = settings.get(_EOS)
    return ids if isinstance(ids, list) else [ids] if isinstance(ids, int) else []


def _implied_settings(tokenizer: Path, folder: Path) -> dict[str, str]:
    """Return the special tokens and the side of padding that the source's class of tokenizer supplies.

    The export names a general class, which supplies none.
    """
    from transformers import AutoTokenizer

    copy_tokenizer(tokenizer, folder)
    try:
        source = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    except (OSError, ValueError, TypeError, ImportError):
        # Its class is code in the source's folder, or cannot use this tokenizer.
        return {}
    known = load_tokenizer(tokenizer).get_added_tokens_decoder().values()
    # Any other token would become a new one, and change the ids of texts.
    named = {key: token for key, token in source.special_tokens_map.items() if token in [one.content for one in known]}
    return {**named, "padding_side": source.padding_side}


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")
