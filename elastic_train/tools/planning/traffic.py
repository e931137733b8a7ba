"""Estimate the time of a step, and the bytes and work of syncs and heals, from measured rates and stated assumptions.

The dry run, ``init`` and ``simulate`` take these figures from here and from ``averaging``, and compute none themselves.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from elastic_train.config import DilocoConfig, RunConfig
from elastic_train.config.derived import (
    ACCELERATOR_TFLOPS,
    FLOAT32_TFLOPS,
    OUTER_BYTES,
    gloo_connections,
    moment_bytes,
    tokens_of_step,
)
from elastic_train.config.model.parameter_count import flops_per_token, orthogonalizing_flops
from elastic_train.config.model.schema import shape_of
from elastic_train.tools.planning.memory import share_of, trained_state_bytes
from elastic_train.tools.planning.phases import phases_of

_ENCODED_BYTES = {"none": 4.0, "bf16": 2.0, "int8": 1 + 4 / 128, "int4": 1 / 2 + 4 / 128}
"""Bytes per element. ``diloco.compress`` adds a four-byte scale for every 128."""
_POSITION_BYTES = 56
"""A row of ``data.position.PositionTable``."""

LINKS_GBIT_S = (25, 100, 400)
"""Host link speeds for which the dry run shows times. The last is the default of ``simulate``."""
CORES = 8
"""Assumed for each rank: enough for all of gloo's connections."""
BUS_GB_S = 40
"""Assumed rate of page-locked copies to an accelerator, which copies back at the same time."""
_SHORTEST_STEP_S = 0.1
"""Assumed: a small model does not keep an accelerator busy."""


@dataclass(frozen=True, kw_only=True)
class Traffic:
    """Bytes sent by the fullest rank and by its replica."""

    sync_rank: int
    """Per sync of one fragment, or per step with averaged gradients."""
    sync_replica: int
    sync_host: int
    """From one host of the replica."""
    state_replica: int
    """State that a joiner receives."""
    state_host: int


def traffic_of(config: RunConfig) -> Traffic:
    """Return the traffic with all replicas present; of a run that changes to DiLoCo, that after the change.

    An optimal all-reduce sends each element twice, except the rank's own part. So does the compressed exchange.
    """
    config = phases_of(config)[-1]
    share, procs = share_of(config), config.orchestrator.procs_per_replica
    diloco = config.diloco
    sync = int(sent_bytes(diloco.compression, config.orchestrator.replicas) * share.trained / diloco.fragments)
    # With DiLoCo a joiner gets anchor and outer momentum in place of the parameters.
    snapshot = 2 * OUTER_BYTES * share.trained + moment_bytes(config, share)
    state = trained_state_bytes(config, share) if diloco.traits.averages_gradients else snapshot
    hosts = config.orchestrator.hosts_per_replica
    return Traffic(
        sync_rank=sync,
        sync_replica=sync * procs,
        sync_host=sync * procs // hosts,
        state_replica=state * procs,
        state_host=state * procs // hosts,
    )


def position_bytes(shards: int, replicas: int) -> int:
    """Return what a rank sends of the data's positions in each sync, beside ``Traffic``. They are never compressed."""
    return 2 * _POSITION_BYTES * shards * (replicas - 1) // replicas


def seconds(size: int, gbit_s: float) -> float:
    """Return the time to send ``size`` bytes over an idle link."""
    return 8 * size / (gbit_s * 1e9)


def sent_bytes(compression: str, replicas: int) -> float:
    """Return the bytes that a rank sends in a sync for each parameter."""
    return 2 * _ENCODED_BYTES[compression] * (replicas - 1) / replicas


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
    pseudo_gradient=1.53,
    gloo=3.43,
    codecs={"none": 0.0, "bf16": 2.2, "int8": 2.97, "int4": 3.51},
    outer_step=2.94,
    new_parameters=1.23,
)
"""The ``rates`` of the benchmark ``sync`` in docs/measurements.json, which names the processor."""
MEASURED_GRADIENTS = replace(MEASURED, outer_step=0.0)
"""Gradients pass the same stages but one."""


def sync_seconds(numel: int, *, replicas: int, compression: str, cores: float, rates: Rates = MEASURED) -> float:
    """Return how long a rank with ``cores`` cores and no accelerator works on a sync of ``numel`` parameters.

    The stages share the cores, and gloo has one for each connection. The link is taken to keep up.
    """
    gloo_ns = rates.gloo * sent_bytes(compression, replicas) / 4
    codec = rates.codecs[compression] if replicas > 1 else 0.0
    shared = (rates.pseudo_gradient + codec + gloo_ns + rates.outer_step) / cores
    return numel * (max(gloo_ns / gloo_connections(replicas, int(cores)), shared) + rates.new_parameters / cores) / 1e9


def accelerated_sync_seconds(
    numel: int, diloco: DilocoConfig, *, replicas: int, cores: int, rates: Rates = MEASURED
) -> float:
    """Return the same for a rank whose accelerator computes. Only gloo and the copies to that device take time."""
    anchor = 4 if diloco.anchor_device == "host" else 0
    copied_bytes, gloo_ns = 2.0 * anchor, 0.0
    if diloco.backend != "nccl":
        compression = diloco.compression if replicas > 1 else "none"
        # Two members decode both messages. Error feedback lies on the host too.
        feedback = 0 if compression == "none" or diloco.traits.outer_state is None else 4
        copied_bytes += _ENCODED_BYTES[compression] * (2 if replicas == 2 else 1) + feedback
        gloo_ns = rates.gloo * sent_bytes(compression, replicas) / 4 / gloo_connections(replicas, cores)
    # Before the buckets the anchor is copied to measure the update, and after them as the new parameters.
    return numel * (max(gloo_ns, copied_bytes / BUS_GB_S) + 2 * anchor / BUS_GB_S) / 1e9


def isotropy_seconds(config: RunConfig) -> float:
    """Return how long an accelerator needs from a sync's mean to the new weights, if it makes that mean isotropic."""
    diloco = config.diloco
    if not diloco.isotropic_gain:
        return 0.0
    operations = orthogonalizing_flops(shape_of(config.model), config.orchestrator.procs_per_replica, diloco.fragments)
    # The mean, anchor and momentum go to the accelerator, and then the last two back.
    copied_bytes = 5 * OUTER_BYTES * share_of(config).trained if diloco.anchor_device == "host" else 0
    return (operations / (FLOAT32_TFLOPS * 1e12) + copied_bytes / (BUS_GB_S * 1e9)) / diloco.fragments


def step_seconds(config: RunConfig) -> float:
    """Return the time that a step computes, without any exchange between replicas."""
    operations = flops_per_token(shape_of(config.model), config.training.seq_len) * tokens_of_step(config)
    step_s = operations / (config.orchestrator.procs_per_replica * ACCELERATOR_TFLOPS * 1e12)
    return max(step_s, config.debug.min_step_s, _SHORTEST_STEP_S)
