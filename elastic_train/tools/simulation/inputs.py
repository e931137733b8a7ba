"""The durations that a simulation needs: given by a flag, measured in a run, or assumed.

The assumptions describe current, otherwise idle accelerators. None was fitted to a result or measured on a cluster, so
replace them where possible.
"""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, replace

from elastic_train.config import ConfigError, RunConfig
from elastic_train.observe import messages
from elastic_train.tools.planning.averaging import BACKWARD, diloco_cost, gradient_cost
from elastic_train.tools.planning.plan import plan_of
from elastic_train.tools.planning.traffic import ACCELERATOR_TFLOPS, seconds

_LEAST_STEP_S = 0.05
"""Step time of a model too small to keep an accelerator busy."""
_STORAGE_BYTES_S = 10e9
_SAVED_BYTES = 12
"""Checkpoint bytes per parameter: its value and both moments."""
_BASELINE_BYTES = 8
"""Sent for one parameter by an all-reduce of float32 gradients among many replicas."""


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

    def with_durations(self, durations: Mapping[str, Duration]) -> Inputs:
        """Return a copy with these durations replaced."""
        return replace(self, **durations)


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
    inputs = assumed(config, link_gbit_s).with_durations(known)
    step_s, exchange = inputs.step_s.mean, known.get("exchange_s")
    derived = {
        "exchange_s": _exchange(config, link_gbit_s, step_s, known.get("sync_s")),
        "baseline_exchange_s": exchange or _baseline_exchange(config, link_gbit_s, step_s),
    }
    if exchange is not None and exchange.values and (gradient_bytes := gradient_cost(config).host_bytes):
        # The measured links are no faster for DiLoCo.
        least_s = exchange.mean * diloco_cost(config).host_bytes / gradient_bytes
        if least_s > inputs.sync_s.mean:
            derived["sync_s"] = Duration.of(least_s, "assumed: the bytes a second of exchange_s")
    return inputs.with_durations(derived | dict(known))


def _baseline_exchange(config: RunConfig, link_gbit_s: float, step_s: float) -> Duration:
    """The baselines have none of this program's copies, nor its settings."""
    plan, replicas, hosts = plan_of(config), config.orchestrator.replicas, config.orchestrator.hosts_per_replica
    host_bytes = _BASELINE_BYTES * plan.parameters * (replicas - 1) // replicas // hosts
    return Duration.of(
        max(0.0, seconds(host_bytes, link_gbit_s) - BACKWARD * step_s / plan.tokens.passes),
        f"assumed: {link_gbit_s:g} Gbit/s for each host; the part that outlasts the last backward pass",
    )


def _exchange(config: RunConfig, link_gbit_s: float, step_s: float, sync: Duration | None = None) -> Duration:
    gradients = gradient_cost(config)
    whole_s, rate = gradients.whole_s(link_gbit_s), f"{link_gbit_s:g} Gbit/s for each host"
    if whole_s > seconds(gradients.host_bytes, link_gbit_s):
        rate = "a rank's copies and gloo, which are slower than the link"
    if sync is not None and (sync_bytes := diloco_cost(config).host_bytes):
        whole_s, rate = sync.mean * gradients.host_bytes / sync_bytes, "the bytes a second of sync_s"
    return Duration.of(
        gradients.added_s(whole_s, step_s), f"assumed: {rate}; the part that outlasts the last backward pass"
    )


def assumed(config: RunConfig, link_gbit_s: float) -> Inputs:
    """Estimate all inputs from the config and a host's link speed."""
    plan = plan_of(config)
    flops = 6 * plan.parameters * plan.tokens.replica_step / config.orchestrator.procs_per_replica
    step_s = max(flops / (ACCELERATOR_TFLOPS * 1e12), _LEAST_STEP_S, config.debug.min_step_s)
    link = f"assumed: {link_gbit_s:g} Gbit/s for each host, and nothing slower"
    hosts = config.orchestrator.hosts_per_replica
    return Inputs(
        step_s=Duration.of(
            step_s,
            f"assumed: {ACCELERATOR_TFLOPS} TFLOP/s an accelerator, 6 for each parameter and token",
        ),
        wait_s=Duration.of(0.0, "assumed: all are equally fast"),
        sync_s=Duration.of(seconds(diloco_cost(config).host_bytes, link_gbit_s), link),
        start_s=Duration.of(120.0, "assumed"),
        detect_s=Duration.of(0.5, "assumed"),
        restart_s=Duration.of(30.0, "assumed"),
        cold_restart_s=Duration.of(90.0, "assumed"),
        standby_s=Duration.of(90.0, "assumed"),
        allocate_s=Duration.of(300.0, "assumed: there are hosts in reserve"),
        transfer_s=Duration.of(seconds(plan.traffic.state_replica // hosts, link_gbit_s), link),
        checkpoint_s=Duration.of(
            _SAVED_BYTES * plan.parameters / _STORAGE_BYTES_S,
            f"assumed: {_STORAGE_BYTES_S / 1e9:.0f} GB/s to and from storage",
        ),
        exchange_s=_exchange(config, link_gbit_s, step_s),
        baseline_exchange_s=_baseline_exchange(config, link_gbit_s, step_s),
    )
