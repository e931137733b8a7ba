"""Loads a tokenizer as torchtitan will, measures how much of a text it loses, and writes it for transformers.

Importing torchtitan takes seconds, and these checks come before anything starts. So they use ``tokenizers`` directly.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from elastic_train.config import EnvironmentProblem
from elastic_train.data.tokenizer import (
    cleaned_text,
    completed_config,
    conversion_advice,
    copy_tokenizer,
    special_tokens,
)

if TYPE_CHECKING:
    import tokenizers

_REFUSED_LOSS = 0.25
_NOTED_LOSS = 0.01
_NOT_EXPORTED = ("auto_map", "add_bos_token", "add_eos_token")
"""The first names code that is not copied. Training ignores the others, but some readers of an export would not."""


def refuse_bare_vocabulary(folder: Path) -> None:
    """Raise ``EnvironmentProblem`` for a vocabulary without merges. torchtitan looks whole documents up in it."""
    present = {
        name for name in ("tokenizer.json", "merges.txt", "vocab.json", "vocab.txt") if (folder / name).is_file()
    }
    if present and present <= {"vocab.json", "vocab.txt"}:
        raise EnvironmentProblem(
            f'the tokenizer in model.hf_assets_path "{folder}" has only a vocabulary, so each document would become '
            f"one unknown token: {conversion_advice(folder)}"
        )


def ensure_single_file(folder: Path) -> None:
    """Write ``tokenizer.json`` into a copy that has only vocabulary and merges.

    torchtitan reads those in the locale's encoding, and takes every merge that begins with "#" for a comment.
    """
    if (folder / "merges.txt").is_file() and not (folder / "tokenizer.json").is_file():
        load_tokenizer(folder).save(str(folder / "tokenizer.json"))


def export_tokenizer(source: Path, target: Path) -> None:
    """Write a run's tokenizer so that transformers gives the ids that the run trained on."""
    copy_tokenizer(source, target)
    (target / "tokenizer.json").write_text(load_tokenizer(source).to_str(), encoding="utf-8")
    config = {key: value for key, value in completed_config(target).items() if key not in _NOT_EXPORTED}
    # A model's own class, such as GPT2Tokenizer, takes only the vocabulary from that file, and splits text in its own
    # way. Without a class the model's type chooses one.
    config |= {"tokenizer_class": "PreTrainedTokenizerFast", "model_input_names": ["input_ids", "attention_mask"]}
    (target / "tokenizer_config.json").write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")


def try_tokenizer(folder: Path, text: str, key: str) -> list[str]:
    """Tokenize a sample of the dataset that the config key ``key`` names, and return a note if some of it is lost.

    Raises:
        EnvironmentProblem: the tokenizer cannot be loaded, fails on the text, or loses more than a quarter of it.
    """
    subject = f'the tokenizer in model.hf_assets_path "{folder}"'
    try:
        tokenizer = load_tokenizer(folder)
        encoding = tokenizer.encode(text, add_special_tokens=False)
    except EnvironmentProblem:
        raise
    except Exception as error:  # tokenizers raises no narrower class.
        raise EnvironmentProblem(f"{subject} does not work ({error}): repair or replace its files") from error
    unknown = _unknown_id(tokenizer)
    kept: set[int] = set()
    for number, (start, stop) in zip(encoding.ids, encoding.offsets, strict=True):
        # Some corpora spell out "<unk>".
        if number != unknown or text[start:stop].strip() == tokenizer.id_to_token(number):
            kept.update(range(start, stop))
    visible = [place for place, character in enumerate(text) if not character.isspace()]
    loss = sum(place not in kept for place in visible) / max(1, len(visible))
    finding = f"{subject} drops {loss:.0%} of a sample of {key}, or makes it unknown tokens"
    if loss > _REFUSED_LOSS:
        raise EnvironmentProblem(
            f'{finding}: set model.hf_assets_path to a tokenizer for such text, or to "" for the embedded one'
        )
    return [finding] if loss > _NOTED_LOSS else []


def token_ids(folder: Path) -> dict[str, int | None]:
    """Return ``bos_token_id`` and ``eos_token_id``, for a model's config."""
    tokenizer, named = load_tokenizer(folder), special_tokens(completed_config(folder))
    return {
        f"{key}_id": tokenizer.token_to_id(named[key]) if key in named else None for key in ("bos_token", "eos_token")
    }


def _unknown_id(tokenizer: tokenizers.Tokenizer) -> int | None:
    if hasattr(tokenizer.model, "unk_token"):
        token = tokenizer.model.unk_token
        return None if token is None else tokenizer.token_to_id(token)
    # A Unigram model has it only in its serialized form.
    number: int | None = json.loads(tokenizer.to_str())["model"].get("unk_id")
    return number


def load_tokenizer(folder: Path) -> tokenizers.Tokenizer:
    """Return a tokenizer that gives the ids that torchtitan's gives with a host's copy of the folder."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    if (folder / "tokenizer.json").is_file():
        tokenizer = Tokenizer.from_str(cleaned_text(folder / "tokenizer.json"))
    else:
        if (folder / "vocab.json").is_file():
            vocabulary = json.loads(cleaned_text(folder / "vocab.json"))
        else:
            lines = cleaned_text(folder / "vocab.txt").split("\n")
            vocabulary = {line.strip(): number for number, line in enumerate(lines) if line.strip()}
        lines = cleaned_text(folder / "merges.txt").split("\n") if (folder / "merges.txt").is_file() else []
        pairs = [line.split() for line in lines if not line.startswith("#version")]
        tokenizer = Tokenizer(models.BPE(vocabulary, [(pair[0], pair[1]) for pair in pairs if len(pair) > 1]))
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = decoders.ByteLevel()
    config = completed_config(folder)
    named = [config[key] for key in special_tokens(config)]
    added = [token for token in config.get("added_tokens_decoder", {}).values() if isinstance(token, dict)]
    # torchtitan makes them all special. That changes no id, but an export would hide Qwen's <think> in its answers.
    tokenizer.add_tokens([_added_token(token) for token in (*named, *added)])
    return tokenizer


def _added_token(token: str | dict[str, Any]) -> tokenizers.AddedToken:
    """Return a token of ``tokenizer_config.json``, with torchtitan's defaults for how it matches a text."""
    from tokenizers import AddedToken

    if isinstance(token, str):
        return AddedToken(token, special=True)
    defaults = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": True, "special": True}
    return AddedToken(token["content"], **{key: token.get(key, value) for key, value in defaults.items()})
