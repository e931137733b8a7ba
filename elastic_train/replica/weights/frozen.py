"""Gives a joiner the frozen parameters from where the run first got them, so that no peer has to send them.

That source may have changed or gone since. Nothing here needs to notice: the heal compares hashes, and fetches what is
wrong (``diloco/frozen.py``). So a failure is only logged.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from torch import nn

from elastic_train.diloco.model_tensors import frozen_parameters
from elastic_train.futures import in_daemon_thread
from elastic_train.replica.checkpoint.storage import step_folders
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.weights.loading import load_weights
from elastic_train.replica.wrapped.from_transformers import pretrained_model
from elastic_train.replica.wrapped.model import WrappedModel
from elastic_train.replica.wrapped.modules import new_module, seeded_on_host
from elastic_train.storage.store_path import Location, location

logger = logging.getLogger(__name__)

T = TypeVar("T")


def rebuild_frozen(model: WrappedModel, context: RankContext) -> None:
    """Load the weights that the run began with, if any of them are frozen. All ranks must call this."""
    if not frozen_parameters(model):
        return
    config, group = context.config, context.replica_group
    if context.incarnation.resume is None and config.checkpoint.initial_load_path is None:
        _fill(model, context, partial(new_module, config.model, seed=config.debug.seed or 0))
        return
    # A stalled disk must not hold up a recovery that the peers can serve.
    folder = _try(partial(in_daemon_thread(_find_folder, context).result, config.peer_ckpt.idle_timeout_s))
    if context.incarnation.resume is None and config.checkpoint.initial_load_in_hf:
        if group.broadcast_bool(folder is not None):
            _fill(model, context, lambda: pretrained_model(config.model, Path(str(folder))).module)
    elif folder is not None:
        _try(partial(load_weights, [model], folder, None))


def _find_folder(context: RankContext) -> Location:
    """Return the folder with the weights, once its storage has answered."""
    if (resume := context.incarnation.resume) is None:
        folder = location(str(context.config.checkpoint.initial_load_path))
    else:
        # Each later checkpoint has the same frozen parameters, and the one that was resumed may have made way for it.
        folder = next(iter(step_folders(context.checkpoint_folder)), resume.path)
    if not any(folder.iterdir()):
        raise FileNotFoundError(f"{folder} is empty")
    return folder


def _fill(model: WrappedModel, context: RankContext, build: Callable[[], nn.Module]) -> None:
    """Take the weights of the module that rank 0 builds. If it fails, the other ranks must not wait for them."""
    with seeded_on_host(0):
        module = _try(build) if context.rank == 0 else nn.Module()
    if context.replica_group.all(module is not None):
        assert module is not None
        model.fill_from(lambda: module)


def _try(load: Callable[[], T]) -> T | None:
    try:
        return load()
    except Exception:  # The user's function may raise anything.
        logger.warning("the frozen parameters cannot be loaded here, so a peer must send them", exc_info=True)
        return None
