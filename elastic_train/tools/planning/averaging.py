"""Compare DiLoCo with averaged gradients by the time of a step, and choose between them.

Averaged gradients learn more from a token, and DiLoCo trains more tokens over a slow link. The rule that weighs the two
is one number, ``LEAST_SPEED``. The dry run, ``simulate`` and ``init`` share it (docs/tuning.md).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from elastic_train.config import RunConfig
from elastic_train.config.derived import tokens_of_step
from elastic_train.observe import messages
from elastic_train.tools.planning.memory import has_library_processes, share_of
from elastic_train.tools.planning.phases import as_diloco, as_gradients
from elastic_train.tools.planning.traffic import (
    ACCELERATOR_TFLOPS,
    LINKS_GBIT_S,
    accelerated_sync_seconds,
    seconds,
    step_seconds,
    traffic_of,
)

LEAST_SPEED = 0.8
"""The share of DiLoCo's tokens a second from which averaged gradients are the choice. It is a judgement."""
RULE = (
    f"take averaged gradients if they keep at least {LEAST_SPEED:.0%} of DiLoCo's speed: they are exact data parallel "
    "training, and DiLoCo ends at a higher loss (docs/measurements.md)"
)

BACKWARD = 2 / 3
"""The backward pass, as a fraction of a micro-batch's time."""
_CORES = 8
"""Assumed for each rank: enough for all of gloo's connections."""
_STAGED_COPIES, _STAGED_BYTES_S = 4, 20e9
"""A library in a process of its own takes messages and returns results through the host. The rate is assumed."""
_FASTEST_GBIT_S = 3200
"""Eight adapters of 400 Gbit/s."""


@dataclass(frozen=True, kw_only=True)
class ExchangeCost:
    """The time that one way of averaging takes from training."""

    host_bytes: int
    """Sent by one host in one exchange."""
    work_s: float
    """A rank's own work on them."""
    every: int
    """Steps from one exchange to the next."""
    beside: float
    """Steps of training that run beside an exchange."""
    tail: float = 0.0
    """The fraction of an exchange that can begin only after that training."""

    def whole_s(self, gbit_s: float) -> float:
        """Return the duration of one exchange: that of the link or of the rank's work, whichever is slower."""
        return max(seconds(self.host_bytes, gbit_s), self.work_s)

    def added_s(self, whole_s: float, step_s: float) -> float:
        """Return the mean time that exchanges of ``whole_s`` add to a step that computes for ``step_s``."""
        return max(whole_s - self.beside * step_s, self.tail * whole_s) / self.every

    def step_s(self, gbit_s: float, computes_s: float) -> float:
        """Return the mean time of a step with its share of the exchanges."""
        return computes_s + self.added_s(self.whole_s(gbit_s), computes_s)


def diloco_cost(config: RunConfig) -> ExchangeCost:
    """Return the cost of DiLoCo for the config, whichever way it averages."""
    diloco = config.diloco
    return _cost(as_diloco(config), every=diloco.sync_every // diloco.fragments, beside=diloco.overlap_steps)


def gradient_cost(config: RunConfig) -> ExchangeCost:
    """Return the cost of averaged gradients. They travel beside the backward pass of the last micro-batch."""
    share = share_of(config)
    # That pass ends with a whole unit of FSDP, the embeddings, which are usually the largest.
    tail = share.largest_unit / share.gathered
    beside = BACKWARD / passes_of(config) if config.diloco.overlap_backward else 0.0
    cost = _cost(as_gradients(config), every=1, beside=beside, tail=tail)
    if config.diloco.backend != "nccl" or not has_library_processes(as_gradients(config)) or not cost.host_bytes:
        return cost
    message_bytes = share.numel * (4 if config.diloco.compression == "none" else 2)
    return replace(cost, work_s=cost.work_s + _STAGED_COPIES * message_bytes / _STAGED_BYTES_S)


def _cost(config: RunConfig, *, every: int, beside: float, tail: float = 0.0) -> ExchangeCost:
    numel, replicas = share_of(config).numel // config.diloco.fragments, config.orchestrator.replicas
    work_s = accelerated_sync_seconds(numel, config.diloco, replicas=replicas, cores=_CORES) if replicas > 1 else 0.0
    return ExchangeCost(host_bytes=traffic_of(config).sync_host, work_s=work_s, every=every, beside=beside, tail=tail)


def passes_of(config: RunConfig) -> int:
    """Return the micro-batches of a replica in one step: its forward and backward passes."""
    training = config.training
    return tokens_of_step(config) // (training.local_batch_size * config.data_parallel_degree * training.seq_len)


def chosen_averaging(speed: float) -> str:
    """Return the value for ``diloco.averaging``, if averaged gradients have ``speed`` times DiLoCo's speed."""
    return "gradients" if speed >= LEAST_SPEED else "updates"


def least_link_gbit_s(config: RunConfig) -> int | None:
    """Return the link of a host from which on averaged gradients are the choice; None if no link is fast enough."""
    diloco, gradients, computes_s = diloco_cost(config), gradient_cost(config), step_seconds(config)
    least = None
    for link in range(_FASTEST_GBIT_S, 0, -1):
        if diloco.step_s(link, computes_s) < LEAST_SPEED * gradients.step_s(link, computes_s):
            break
        least = link
    return least


def advice(config: RunConfig) -> str:
    """Say which way to take. A config does not know its links, so the answer names the one that decides."""
    link = least_link_gbit_s(config)
    if link is None:
        kind = "float32" if config.diloco.compression == "none" else "bf16"
        return f'take diloco.averaging = "updates": averaged gradients in {kind} would be too slow with any link'
    if config.scheduler.kind in ("local", "process"):
        return f'take diloco.averaging = "gradients" on this machine, and between hosts from {link} Gbit/s'
    return f'take diloco.averaging = "gradients" if a host\'s link has {link} Gbit/s or more, else "updates"'


def failure_text(config: RunConfig) -> str:
    """Say what averaged gradients cost while one of two or more replicas is down."""
    replicas, passes = config.orchestrator.replicas, passes_of(config)
    if not config.diloco.constant_batch:
        return f"while a replica is down, the batch of averaged gradients shrinks by 1/{replicas}"
    most = math.ceil(replicas * passes / (replicas - 1))
    return (
        f"while a replica is down, averaged gradients keep the batch, and a step computes {most / passes:.2f} times as "
        f"long: {most} micro-batches for {passes}"
    )


def choice_lines(config: RunConfig) -> Iterator[str]:
    """Yield the time of a step in each way and for several links, then the choice with its reason."""
    computes_s = step_seconds(config)
    ways = {"DiLoCo": diloco_cost(config), "averaged gradients": gradient_cost(config)}
    halved = replace(config, diloco=replace(config.diloco, compression="bf16"))
    if is_uncompressed := config.diloco.compression == "none":
        ways["the same as bf16"] = gradient_cost(halved)
    yield (
        f"DiLoCo or averaged gradients? A step without failures, if it computes for {messages.seconds(computes_s)} "
        f"(assumed: accelerators of {ACCELERATOR_TFLOPS} TFLOP/s, {_CORES} cores a rank)"
    )
    yield f"  {'link of a host':<18}" + "".join(f"{f'{link} Gbit/s':>19}" for link in LINKS_GBIT_S)
    for name, cost in ways.items():
        times = [(cost.step_s(link, computes_s), ways["DiLoCo"].step_s(link, computes_s)) for link in LINKS_GBIT_S]
        cells = [f"{messages.seconds(own_s)} {diloco_s / own_s:>4.0%}" for own_s, diloco_s in times]
        yield f"  {name:<18}" + "".join(f"{cell:>19}" for cell in cells)
    yield f"  {advice(config)}"
    if is_uncompressed and (link := least_link_gbit_s(halved)) not in (None, least_link_gbit_s(config)):
        yield f'  with diloco.compression = "bf16", averaged gradients are the choice from {link} Gbit/s'
    yield f"  the rule: {RULE}"
    yield f"  {failure_text(config)}"
    yield "  simulate counts failures too, and takes your own --link_gbit_s and --step_s"
