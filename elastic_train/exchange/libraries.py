"""Chooses how NCCL or RCCL runs, by torch's capabilities and never by its version."""

from __future__ import annotations

from functools import partial

import torch

from elastic_train.config import ConfigError
from elastic_train.device import Kind
from elastic_train.exchange import nccl
from elastic_train.exchange.communicator import Communicator, Library
from elastic_train.exchange.library_process import IsolatedCommunicator


def accelerator_library(kind: Kind, device: torch.device, *, overlaps: bool = False) -> Library:
    """Return the library for ``diloco.backend = "nccl"``.

    Args:
        overlaps: whether its collectives run beside FSDP's. Two threads that drive communicators on one device may
            deadlock, so the library then gets a process of its own.

    Raises:
        ConfigError: there is no accelerator, or this torch has no safe groups for CUDA.
    """
    if kind == "cpu":
        raise ConfigError('diloco.backend = "nccl" needs an accelerator; use "gloo" or "auto"')
    reconfigurable = nccl.can_reconfigure()
    if kind == "cuda" and not reconfigurable:
        raise ConfigError(
            f'diloco.backend = "nccl" needs reconfigurable NCCL groups, which torch {torch.__version__} lacks, so one '
            'replica\'s death would end the others: install torch 2.14 or newer with NCCL 2.28 or newer, or use "gloo"'
        )
    if reconfigurable and not overlaps:
        return partial(nccl.NcclCommunicator, nccl.connect_reconfigurable)
    return partial(IsolatedCommunicator, nccl.connect_classic, device)


def with_spare(library: Library) -> Library:
    """Keep the next communicator ready, so that no sync waits for a new process to import torch."""
    spare = library()

    def take() -> Communicator:
        nonlocal spare
        ready, spare = spare, library()
        return ready

    return take
