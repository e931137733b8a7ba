"""Compare DiLoCo with averaged gradients by the time of a step, and choose between them.

Averaged gradients learn more from a token, and DiLoCo trains more tokens over a slow link. The rule that weighs the two
is one number, ``LEAST_SPEED``. The dry run, ``simulate`` and ``init`` share it (docs/tuning.md).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from elastic_train.config import RunConfig
from elastic_train.config.accelerator_limits import uses_nccl_on_cuda
from elastic_train.config.derived import ACCELERATOR_TFLOPS, tokens_of_step
from elastic_train.config.model.parameter_count import whole
from elastic_train.config.model.schema import shape_of
from elastic_train.observe import messages
from elastic_train.tools.planning.memory import has_library_processes, share_of
from elastic_train.tools.planning.phases import as_diloco, as_gradients
from elastic_train.tools.planning.traffic import (
    CORES,
    LINKS_GBIT_S,
    accelerated_sync_seconds,
    isotropy_seconds,
    seconds,
    sent_bytes,
    step_seconds,
    traffic_of,
)

LEAST_SPEED = 0.8
"""The share of DiLoCo's tokens a second from which averaged gradients are the choice. It is a judgement."""
RULE = (
    f"take averaged gradients if they keep at least {LEAST_SPEED:.0%} of DiLoCo's speed: they are exact data parallel "
    "training, and DiLoCo ends at a higher loss (docs/measurements.md)"
)

_BACKWARD = 2 / 3
"""The backward pass, as a fraction of a micro-batch's time."""
_STAGED_COPIES, _STAGED_BYTES_S = 4, 20e9
"""A library in a process of its own takes messages and returns results through the host. The rate is assumed."""
_ALL_GBIT_S = range(1, 3201)
"""Up to eight adapters of 400 Gbit/s."""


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
    after_s: float = 0.0
    """A rank's work after the last byte, which neither the link nor training hides."""

    def whole_s(self, gbit_s: float) -> float:
        """Return the duration of one exchange: that of the link or of the rank's work, and what follows."""
        return max(seconds(self.host_bytes, gbit_s), self.work_s) + self.after_s

    def exposed_s(self, whole_s: float, step_s: float) -> float:
        """Return how long training waits for an exchange of ``whole_s``, if a step computes for ``step_s``."""
        return max(whole_s - self.beside * step_s, self.tail * whole_s, min(self.after_s, whole_s))

    def step_s(self, gbit_s: float, computes_s: float) -> float:
        """Return the mean time of a step with its share of the exchanges."""
        return computes_s + self.exposed_s(self.whole_s(gbit_s), computes_s) / self.every


def diloco_cost(config: RunConfig, cores: int = CORES) -> ExchangeCost:
    """Return the cost of DiLoCo for the config, whichever way it averages."""
    diloco = config.diloco
    return _cost(as_diloco(config), cores, every=diloco.sync_every // diloco.fragments, beside=diloco.overlap_steps)


def gradient_cost(config: RunConfig, cores: int = CORES) -> ExchangeCost:
    """Return the cost of averaged gradients: that of a plain all-reduce, with this program's settings and copies."""
    config, plain = as_gradients(config), all_reduce_cost(config)
    cost = _cost(config, cores, every=1, beside=plain.beside if config.diloco.overlap_backward else 0.0)
    staged_s = 0.0
    if config.diloco.backend == "nccl" and has_library_processes(config) and cost.host_bytes:
        message_bytes = share_of(config).trained * (4 if config.diloco.compression == "none" else 2)
        staged_s = _STAGED_COPIES * message_bytes / _STAGED_BYTES_S
    return replace(cost, work_s=cost.work_s + staged_s, tail=plain.tail)


def all_reduce_cost(config: RunConfig) -> ExchangeCost:
    """Return the cost of ordinary data parallel training: float32 gradients travel beside the last backward pass."""
    share, orchestrator = share_of(config), config.orchestrator
    replica_bytes = sent_bytes("none", orchestrator.replicas) * whole(shape_of(config.model)).trained
    return ExchangeCost(
        host_bytes=int(replica_bytes / orchestrator.hosts_per_replica),
        work_s=0.0,
        every=1,
        beside=_BACKWARD / passes_of(config),
        # That pass ends with a whole unit of FSDP, the embeddings, which are usually the largest.
        tail=share.largest_unit / share.gathered,
    )


def _cost(config: RunConfig, cores: int, *, every: int, beside: float) -> ExchangeCost:
    numel = share_of(config).trained // config.diloco.fragments
    work_s = accelerated_sync_seconds(numel, config.diloco, replicas=config.orchestrator.replicas, cores=cores)
    if uses_nccl_on_cuda(config):
        # To overlap, NCCL needs a process of its own, and the kernels of two processes take turns on the GPU.
        beside = 0.0
    host_bytes, after_s = traffic_of(config).sync_host, isotropy_seconds(config)
    return ExchangeCost(host_bytes=host_bytes, work_s=work_s, every=every, beside=beside, after_s=after_s)


def passes_of(config: RunConfig) -> int:
    """Return the micro-batches of a replica in one step: its forward and backward passes."""
    training = config.training
    return tokens_of_step(config) // (training.local_batch_size * config.data_parallel_degree * training.seq_len)


def chosen_averaging(speed: float) -> str:
    """Return the value for ``diloco.averaging``, if averaged gradients have ``speed`` times DiLoCo's speed."""
    return "gradients" if speed >= LEAST_SPEED else "updates"


def gradient_speeds(config: RunConfig, links_gbit_s: Iterable[float]) -> list[float]:
    """Return for each link the speed of averaged gradients as a share of DiLoCo's, if no replica fails or lags."""
    diloco, gradients, computes_s = diloco_cost(config), gradient_cost(config), step_seconds(config)
    return [diloco.step_s(link, computes_s) / gradients.step_s(link, computes_s) for link in links_gbit_s]


def _gradient_links(config: RunConfig) -> str:
    """Name the links of a host with which averaged gradients are the choice; "" if there is none."""
    speeds = zip(_ALL_GBIT_S, gradient_speeds(config, _ALL_GBIT_S), strict=True)
    if not (links := [link for link, speed in speeds if chosen_averaging(speed) == "gradients"]):
        return ""
    # If DiLoCo syncs at nearly every step, a faster link may help only DiLoCo, whose ranks have less to copy.
    return f"{links[0]} Gbit/s or more" if links[-1] == _ALL_GBIT_S[-1] else f"{links[0]} to {links[-1]} Gbit/s"


def advice(config: RunConfig) -> str:
    """Say which way to take. A config does not know its links, so the answer names those that decide."""
    if not (links := _gradient_links(config)):
        kind = "float32" if config.diloco.compression == "none" else "bf16"
        return f'take diloco.averaging = "updates": averaged gradients in {kind} would be too slow with any link'
    here = "on this machine, or " if config.scheduler.is_on_this_machine and links.endswith("more") else ""
    return f'take diloco.averaging = "gradients" {here}if a host\'s link has {links}, else "updates"'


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
    computes = messages.seconds(step_seconds(config))
    halved = replace(config, diloco=replace(config.diloco, compression="bf16"))
    is_uncompressed = config.diloco.compression == "none"
    yield (
        f"DiLoCo or averaged gradients? A step without failures, if it computes for {computes} "
        f"(assumed: GPUs of {ACCELERATOR_TFLOPS} TFLOP/s, {CORES} cores a rank)"
    )
    yield f"  {'link of a host':<18}" + "".join(f"{f'{link} Gbit/s':>19}" for link in LINKS_GBIT_S)
    yield from _rows(config, "DiLoCo", "averaged gradients")
    if is_uncompressed:
        yield from _rows(halved, "DiLoCo in bf16", "gradients in bf16")
    yield f"  {advice(config)}"
    if is_uncompressed and (links := _gradient_links(halved)) not in ("", _gradient_links(config)):
        yield f'  with diloco.compression = "bf16", averaged gradients are the choice at {links}'
    yield f"  the rule: {RULE}"
    yield f"  {failure_text(config)}"
    yield "  simulate counts failures too, and takes your own --link_gbit_s and --step_s"


def _rows(config: RunConfig, of_diloco: str, of_gradients: str) -> Iterator[str]:
    """Yield for both ways a step's time by link, and the speed as a share of DiLoCo's."""
    diloco, computes_s = diloco_cost(config), step_seconds(config)
    for name, cost in ((of_diloco, diloco), (of_gradients, gradient_cost(config))):
        times = [(cost.step_s(link, computes_s), diloco.step_s(link, computes_s)) for link in LINKS_GBIT_S]
        cells = [f"{messages.seconds(own_s)} {diloco_s / own_s:>4.0%}" for own_s, diloco_s in times]
        yield f"  {name:<18}" + "".join(f"{cell:>19}" for cell in cells)
