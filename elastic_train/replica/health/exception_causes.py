"""Maps the exception that ended a rank to a cause of the event log."""

from __future__ import annotations

import re

import torch
import torch.distributed as dist

from elastic_train.config import ConfigError, EnvironmentProblem
from elastic_train.data.sources import DataError
from elastic_train.diloco.engine import Diverged, IncompatibleReplica, NonFinite, NoPeerState, Outlier, SyncFailed
from elastic_train.diloco.replica_group import ReplicaBroken
from elastic_train.lighthouse.registry_client import RegistryUnreachable
from elastic_train.replica.accelerator_checks import AcceleratorMissing
from elastic_train.tensors.shards import StateMismatch

_DATA_LIBRARIES = ("datasets", "pyarrow", "huggingface_hub")
_COMM_WORDS = re.compile(
    r"gloo|nccl|rccl|connection (closed|reset|refused)|process group|timed out waiting|socket|broken pipe|"
    r"aborted|communicator",
    re.IGNORECASE,
)
_DEVICE_WORDS = re.compile(r"cuda error|hip error|device-side assert|uncorrectable ecc", re.IGNORECASE)


def of_exception(error: BaseException, *, proven: bool = False) -> str:
    """Return the cause (an entry of ``elastic_train.event_types.CAUSES``) for an exception in a rank.

    Args:
        proven: the config has already trained in this run, so it is not at fault. A briefly missing mount
            must not end a run that other replicas continue.
    """
    if isinstance(error, ConfigError | EnvironmentProblem):
        return "exception" if proven else "config_error"
    if isinstance(error, NoPeerState | StateMismatch):
        return "heal_failed"
    if isinstance(error, NonFinite):
        return "non_finite"
    if isinstance(error, Outlier):
        return "outlier"
    if isinstance(error, SyncFailed | ReplicaBroken | RegistryUnreachable | dist.DistError):
        return "comm_error"
    if isinstance(error, Diverged | IncompatibleReplica):
        return "diverged"
    text = f"{type(error).__name__}: {error}"
    if isinstance(error, torch.AcceleratorError | AcceleratorMissing) or _DEVICE_WORDS.search(text):
        return "device_error"
    if isinstance(error, RuntimeError | TimeoutError | OSError) and _COMM_WORDS.search(text):
        return "comm_error"
    if isinstance(error, DataError) or type(error).__module__.partition(".")[0] in _DATA_LIBRARIES:
        return "data_error"
    return "exception"


def is_io_error(error: BaseException) -> bool:
    """Return whether an exception comes from a disk or a network, and not from the data record that was read."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError):
            return True
        cause = cause.__cause__
    return False
