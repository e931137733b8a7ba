"""What replicas send each other: at an outer sync, and when one of them takes a peer's state.

How long an outer sync and an interval take: estimates, from measured rates and from stated assumptions.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from elastic_train.config import RunConfig
from elastic_train.config.derived import tokens_of_step
from elastic_train.config.flavors import SHAPES
from elastic_train.tools.planning.memory import Share, share_of, total

_ENCODED_BYTES = {"none": 4.0, "bf16": 2.0, "int8": 1 + 4 / 128, "int4": 1 / 2 + 4 / 128}
"""Of one number: ``diloco.compress`` gives 128 of them a common scale of four bytes."""
_STATE_BYTES = 16
"""Of one parameter: anchor, outer momentum, and both moments of the inner optimizer."""

ACCELERATOR_TFLOPS = 400
"""Assumed: what one accelerator achieves in training."""
_SHORTEST_STEP_S = 0.1
"""Assumed: a small model does not keep an accelerator busy."""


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


@dataclass(frozen=True, kw_only=True)
class Rates:
    """Nanoseconds that one core needs for one parameter in each stage of a sync."""

    pseudo_gradient: float
    gloo: float
    """For four bytes sent and four received."""
    codecs: Mapping[str, float]
    outer_step: float
    """With the finite check and the hash."""
    new_parameters: float


MEASURED = Rates(
    pseudo_gradient=1.5, gloo=5, codecs={"none": 0.0, "bf16": 4, "int8": 6, "int4": 9}, outer_step=4, new_parameters=1
)
"""The ``rates`` of ``python -m scripts.bench_sync`` on a Xeon at 2.0 GHz."""


def sync_seconds(
    numel: int, *, replicas: int, compression: str, cores: float, gloo: bool = True, rates: Rates = MEASURED
) -> float:
    """Return how long a rank with ``cores`` cores works on a sync of ``numel`` parameters, if its link keeps up.

    The stages share the cores, but gloo moves all bytes in one thread. NCCL and RCCL need no core.
    """
    wire = rates.gloo * sent_bytes(compression, replicas) / 4 if gloo else 0.0
    codec = rates.codecs[compression] if replicas > 1 else 0.0
    side_by_side = max(wire + codec / cores, (rates.pseudo_gradient + codec + wire + rates.outer_step) / cores)
    return numel * (side_by_side + rates.new_parameters / cores) / 1e9


def interval_seconds(config: RunConfig) -> float:
    """Return the time from one sync to the next, at six operations for each parameter and token."""
    operations = 6 * total(SHAPES[config.model.flavor]) * tokens_of_step(config)
    step_s = operations / (config.orchestrator.procs_per_replica * ACCELERATOR_TFLOPS * 1e12)
    steps = config.diloco.sync_every // config.diloco.fragments
    return steps * max(step_s, config.debug.min_step_s, _SHORTEST_STEP_S)
