"""What replicas send each other: at an outer sync, and when one of them takes a peer's state."""

from __future__ import annotations

from dataclasses import dataclass

from elastic_train.config import RunConfig
from elastic_train.planning.parameters import Share, share_of

_ENCODED_BYTES = {"none": 4.0, "bf16": 2.0, "int8": 1 + 4 / 128, "int4": 1 / 2 + 4 / 128}
"""Of one number: ``diloco.compress`` gives 128 of them a common scale of four bytes."""
_STATE_BYTES = 16
"""Of one parameter: anchor, outer momentum, and both moments of the inner optimizer."""


@dataclass(frozen=True, kw_only=True)
class Traffic:
    """Bytes that leave the fullest rank, and all that leave its replica."""

    sync_rank: int
    """In one sync, which is of one fragment."""
    sync_replica: int
    sync_host: int
    """From one host of the replica."""
    state_rank: int
    """Of the state that a rank that comes back receives."""
    state_replica: int


def traffic_of(config: RunConfig) -> Traffic:
    """What is sent once all replicas are there.

    By the algorithms that need the fewest bytes: an all-reduce sends each number twice, but for the part of a rank
    itself, and so does the exchange of encoded numbers (docs/diloco.md).
    """
    share, procs = share_of(config), config.orchestrator.procs_per_replica
    sync = _sync(config, share)
    state = _STATE_BYTES * share.numel
    hosts = config.orchestrator.hosts_per_replica
    return Traffic(
        sync_rank=sync,
        sync_replica=sync * procs,
        sync_host=sync * procs // hosts,
        state_rank=state,
        state_replica=state * procs,
    )


def seconds(size: int, gbit_s: float) -> float:
    """How long so many bytes take on a link that does nothing else."""
    return 8 * size / (gbit_s * 1e9)


def sent_bytes(compression: str, replicas: int) -> float:
    """Return the bytes that a rank sends in a sync for each parameter."""
    return 2 * _ENCODED_BYTES[compression] * (replicas - 1) / replicas


def _sync(config: RunConfig, share: Share) -> int:
    diloco = config.diloco
    return int(sent_bytes(diloco.compression, config.orchestrator.replicas) * share.numel / diloco.fragments)
