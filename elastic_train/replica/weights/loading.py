"""Loads a run's initial weights into the model of one rank, which reads only its own shards.

All replicas read the same files, so they begin with the same parameters, as they do from the same seed.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException
from torchtitan.protocols.state_dict_adapter import BaseStateDictAdapter

from elastic_train.config import ConfigError
from elastic_train.config.model.hf_config import IncompatibleWeights
from elastic_train.replica.checkpoint.content import (
    OUTER_ANCHOR,
    all_tensors,
    error_summary,
    fill,
    load_anchor,
    load_model_entries,
    model_entries,
    names_in,
)
from elastic_train.replica.checkpoint.tensor_files import tensor_reader
from elastic_train.replica.titan.models import shard_slices
from elastic_train.replica.weights.hf_folder import (
    EMBEDDING,
    HEAD,
    HF_BALANCE,
    read_config,
    refuse,
    stored_tensors,
)
from elastic_train.replica.weights.translation import Translation
from elastic_train.storage.store_path import Location
from elastic_train.tensors.shards import local

_ROWS_AT_ONCE = 4096


@torch.no_grad()
def load_weights(model_parts: Sequence[nn.Module], folder: Location, adapter: BaseStateDictAdapter | None) -> None:
    """Load only the model from ``folder``. Each rank reads independently.

    Args:
        adapter: translates from Hugging Face's format; None: the folder is a checkpoint.

    Raises:
        ConfigError: the weights are for another model, or unreadable on this host.
    """
    try:
        if adapter is not None:
            assert isinstance(folder, Path), "the config refuses a URL"
            translation = Translation(adapter)
            state = translation.from_hf(_read_hf(folder, translation.to_hf(model_entries(model_parts))))
            load_model_entries(model_parts, state)
        else:
            if all_tensors(model_parts).keys() - names_in(folder, OUTER_ANCHOR):
                state = model_entries(model_parts)
                fill(state, tensor_reader(folder))
                load_model_entries(model_parts, state)
            load_anchor(folder, model_parts)
    except (CheckpointException, OSError, IncompatibleWeights, SafetensorError) as error:
        raise ConfigError(
            f"the weights in {folder} cannot be loaded ({error_summary(error)}): checkpoint.initial_load_path must "
            "name weights of the model in [model], on a file system that all hosts see"
        ) from error


def _read_hf(folder: Path, state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Fill this rank's shards from the files. Return the state without what transformers would not load."""
    stored = stored_tensors(folder)
    # The other types have no balance of experts: it begins at 0.
    has_balance = read_config(folder).get("model_type", "deepseek_v3") == "deepseek_v3"
    state = {
        name: value
        for name, value in state.items()
        if not name.endswith(HF_BALANCE) or (has_balance and name in stored)
    }
    refuse(state.keys() - stored.keys(), "it lacks weights")
    for file in {stored[name].file for name in state}:
        with safe_open(file, framework="pt") as opened:
            for name in (name for name in state if stored[name].file == file):
                # The file is mapped, so only the slices are read.
                _fill_shard(state[name], opened.get_tensor(stored[name].name), name)
    return state


def _fill_shard(tensor: torch.Tensor, whole: torch.Tensor, name: str) -> None:
    added = len(tensor) - len(whole) if name in (EMBEDDING, HEAD) else 0
    if added < 0 or (len(tensor) - added, *tensor.shape[1:]) != whole.shape:
        raise IncompatibleWeights(f"{name} is {tuple(whole.shape)} and not {tuple(tensor.shape)}")
    shard, slices = local(tensor), shard_slices(tensor)
    known = whole[slices]
    shard[: len(known)].copy_(known)
    if len(known) < len(shard):
        # With the mean, an added token takes little probability from the others.
        mean = sum(rows.sum(0, dtype=torch.float64) for rows in torch.split(whole, _ROWS_AT_ONCE)) / len(whole)
        shard[len(known) :].copy_(mean[slices[1:]])  # type: ignore[index]
