"""The durations that a simulation needs: given by a flag, measured in a run, or assumed.

The assumed times of steps, exchanges and transfers are the dry run's (``tools/planning/``). They describe current,
otherwise idle accelerators. None was measured on a cluster, so replace them where possible.
"""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, replace

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.derived import ACCELERATOR_TFLOPS, inner_state_bytes
from elastic_train.config.model.parameter_count import whole
from elastic_train.config.model.schema import shape_of
from elastic_train.observe import messages
from elastic_train.tools.planning.averaging import ExchangeCost, all_reduce_cost, diloco_cost, gradient_cost
from elastic_train.tools.planning.traffic import seconds, step_seconds, traffic_of

_STORAGE_BYTES_S = 10e9
"""Of the baseline, whose hosts all write at once. ``recovery.save_mb_per_s`` is the rate of a single replica."""


@dataclass(frozen=True, kw_only=True)
class Duration:
    """A distribution of seconds: one of ``values``, or without them uniform from ``least`` to ``most``."""

    least: float
    most: float
    source: str
    """Origin of the value, for display."""
    values: tuple[float, ...] = ()

    @classmethod
    def of(cls, seconds: float, source: str) -> Duration:
        """Return a constant duration."""
        return cls(least=seconds, most=seconds, source=source)

    @classmethod
    def measured(cls, values: Iterable[float], source: str) -> Duration:
        """Return the distribution of one or more values. Negative values, from a clock set back, become 0."""
        seen = tuple(sorted(max(0.0, value) for value in values))
        return cls(least=seen[0], most=seen[-1], source=source, values=seen)

    @classmethod
    def parse(cls, text: str, source: str) -> Duration:
        """Parse `30`, or a range such as `60:1800`. Raises ValueError."""
        least, _, most = text.partition(":")
        duration = cls(least=float(least), most=float(most or least), source=source)
        if not 0 <= duration.least <= duration.most < float("inf"):
            raise ValueError(text)
        return duration

    @property
    def mean(self) -> float:
        return statistics.fmean(self.values) if self.values else (self.least + self.most) / 2

    def draw(self, rng: random.Random) -> float:
        """Draw one duration."""
        if self.values:
            return rng.choice(self.values)
        return self.least if self.least == self.most else rng.uniform(self.least, self.most)

    def __str__(self) -> str:
        if self.least == self.most:
            return messages.seconds(self.least)
        return (
            f"{messages.seconds(self.mean)} on average, {messages.seconds(self.least)} to {messages.seconds(self.most)}"
        )


@dataclass(frozen=True, kw_only=True)
class Inputs:
    """All durations of a simulation. ``flags.MEANING`` explains each."""

    step_s: Duration
    wait_s: Duration
    sync_s: Duration
    start_s: Duration
    detect_s: Duration
    restart_s: Duration
    cold_restart_s: Duration
    standby_s: Duration
    allocate_s: Duration
    transfer_s: Duration
    checkpoint_s: Duration
    exchange_s: Duration
    baseline_exchange_s: Duration

    def by_name(self) -> dict[str, Duration]:
        return {field.name: getattr(self, field.name) for field in fields(self)}


def given(flags: Mapping[str, str | None]) -> dict[str, Duration]:
    """Parse the duration flags. Raises ConfigError."""
    durations = {}
    for name, text in flags.items():
        if text is None:
            continue
        try:
            durations[name] = Duration.parse(text, "given")
        except ValueError:
            raise ConfigError(f"--{name} {text}: give seconds, or a range of seconds as in 60:1800") from None
    if "step_s" in durations and durations["step_s"].least <= 0:
        raise ConfigError("--step_s: a step takes more than 0 s")
    return durations


def inputs_of(config: RunConfig, link_gbit_s: float, known: Mapping[str, Duration]) -> Inputs:
    """Return the ``known`` durations, and assume the others. An assumed exchange follows those that are known."""
    diloco, gradients = diloco_cost(config), gradient_cost(config)
    step = known.get("step_s") or Duration.of(step_seconds(config), f"assumed: {ACCELERATOR_TFLOPS} TFLOP/s a GPU")
    link = f"assumed: {link_gbit_s:g} Gbit/s for each host"

    def whole_exchange(cost: ExchangeCost) -> Duration:
        is_link_slower = seconds(cost.host_bytes, link_gbit_s) >= cost.work_s
        source = link if is_link_slower else "assumed: a rank's own work, which is slower than the link"
        return Duration.of(cost.whole_s(link_gbit_s), source)

    def exposed(cost: ExchangeCost, exchange: Duration) -> Duration:
        source = f"{exchange.source}; the part that outlasts the last backward pass"
        return Duration.of(cost.exposed_s(exchange.mean, step.mean), source)

    sync, exchange = whole_exchange(diloco), whole_exchange(gradients)
    if diloco.host_bytes:
        ratio = gradients.host_bytes / diloco.host_bytes
        if "sync_s" in known:
            exchange = Duration.of(known["sync_s"].mean * ratio, "assumed: the bytes a second of sync_s")
        # The measured links are no faster for DiLoCo.
        elif (seen := known.get("exchange_s")) and seen.values and seen.mean / ratio > sync.mean:
            sync = Duration.of(seen.mean / ratio, "assumed: the bytes a second of exchange_s")
    baseline = all_reduce_cost(config)
    assumed = Inputs(
        step_s=step,
        wait_s=Duration.of(0.0, "assumed: all are equally fast"),
        sync_s=sync,
        start_s=Duration.of(120.0, "assumed"),
        detect_s=Duration.of(0.5, "assumed"),
        restart_s=Duration.of(30.0, "assumed"),
        cold_restart_s=Duration.of(90.0, "assumed"),
        standby_s=Duration.of(90.0, "assumed"),
        allocate_s=Duration.of(300.0, "assumed: there are hosts in reserve"),
        transfer_s=Duration.of(seconds(traffic_of(config).state_host, link_gbit_s), link),
        checkpoint_s=Duration.of(
            inner_state_bytes(config, whole(shape_of(config.model))) / _STORAGE_BYTES_S,
            f"assumed: {_STORAGE_BYTES_S / 1e9:.0f} GB/s to and from storage",
        ),
        exchange_s=exposed(gradients, exchange),
        baseline_exchange_s=known.get("exchange_s") or exposed(baseline, whole_exchange(baseline)),
    )
    return replace(assumed, **known)
