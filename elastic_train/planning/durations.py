"""How long an outer sync and an interval take: estimates, from measured rates and from stated assumptions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from elastic_train.config import RunConfig
from elastic_train.config.flavors import SHAPES
from elastic_train.config.token_count import tokens_of_step
from elastic_train.planning.parameters import total
from elastic_train.planning.traffic import sent_bytes

ACCELERATOR_TFLOPS = 400
"""Assumed: what one accelerator achieves in training."""
_SHORTEST_STEP_S = 0.1
"""Assumed: a small model does not keep an accelerator busy."""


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
