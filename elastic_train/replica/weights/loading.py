"""Loads a run's initial weights into the model of one rank, which reads only its own shards.

All replicas read the same files, so they begin with the same parameters, as they do from the same seed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException
from torchtitan.components.checkpoint import ModelWrapper
from torchtitan.protocols.state_dict_adapter import BaseStateDictAdapter

from elastic_train.config import ConfigError
from elastic_train.peer_ckpt.shards import local
from elastic_train.replica.checkpoint.content import (
    OUTER_ANCHOR,
    error_summary,
    fill,
    has_section,
    like_parameters,
    named_parameters,
)
from elastic_train.replica.checkpoint.tensor_files import tensor_reader
from elastic_train.replica.weights.translation import HF_BALANCE, Translation
from elastic_train.storage.store_path import Location


@torch.no_grad()
def load_weights(model_parts: Sequence[nn.Module], folder: Location, adapter: BaseStateDictAdapter | None) -> None:
    """Load only the model from ``folder``. Each rank reads independently.

    Args:
        adapter: translates from Hugging Face's format; None: the folder is a checkpoint.

    Raises:
        ConfigError: the weights are for another model, or unreadable on this host.
    """
    model = ModelWrapper(list(model_parts))
    try:
        if adapter is not None:
            translation, reader = Translation(adapter), dcp.HuggingFaceStorageReader(str(folder))
            stored = reader.read_metadata().state_dict_metadata
            state: dict[str, Any] = {
                name: value
                for name, value in translation.to_hf(model.state_dict()).items()
                # DeepSeek V2 has no balance of experts: it begins at 0.
                if name in stored or not name.endswith(HF_BALANCE)
            }
            fill(state, reader)
            model.load_state_dict(translation.from_hf(state))
        elif has_section(folder, OUTER_ANCHOR):
            anchor = like_parameters(model_parts)
            fill({OUTER_ANCHOR: anchor}, tensor_reader(folder))
            for name, parameter in named_parameters(model_parts):
                local(parameter.detach()).copy_(local(anchor[name]))
        else:
            state = model.state_dict()
            fill(state, tensor_reader(folder))
            model.load_state_dict(state)
    except (CheckpointException, OSError) as error:
        raise ConfigError(
            f"the weights in {folder} cannot be loaded ({error_summary(error)}): checkpoint.initial_load_path must "
            "name weights of the model in [model], on a file system that all hosts see"
        ) from error
