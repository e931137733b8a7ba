"""What the numbers of a durable snapshot mean, as far as the config of the run that wrote it says so."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from elastic_train.config import RunConfig
from elastic_train.config.keys import value_of

# What a position in the data counts: documents of this dataset, cut by this tokenizer into these sequences.
_PATHS = ("model.hf_assets_path", "training.dataset", "training.dataset_path")
_KEYS = (
    "diloco.engine",
    "model.name",
    "model.flavor",
    *_PATHS,
    "training.seq_len",
    "training.dataloader.virtual_shards",
)


def training_identity(config: RunConfig) -> dict[str, Any]:
    """The keys that a run which goes on from a snapshot must have in common with the one that wrote it."""
    return {key: value_of(config, key) for key in _KEYS}


def differences(origin: Mapping[str, Any], config: RunConfig, *, by_content: bool = False) -> list[str]:
    """Return the keys of ``config`` that are something else in ``origin``, each with both values.

    With ``by_content`` the paths of data and tokenizer may differ: the snapshot says what was in them, and that is
    compared instead.
    """
    return [
        f"{key} was {origin.get(key)!r} and is {value!r}"
        for key, value in training_identity(config).items()
        if (key not in origin or origin[key] != value) and not (by_content and key in _PATHS)
    ]
