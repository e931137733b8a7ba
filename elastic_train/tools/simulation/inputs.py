"""What a simulation cannot know by itself: how long things take on the cluster that is meant.

Each number is given by a flag, measured in a run (`measured`), or assumed (`assumed`).

How long something takes, and who says so: a value, a range, or all that was measured.

Inputs of a simulation for which nobody has given or measured anything.

They are for accelerators of today with nothing else to do. None was fitted to a result, and none was measured on a
cluster: they are there to be replaced.
"""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, replace
from types import MappingProxyType

from elastic_train.config import ConfigError, RunConfig
from elastic_train.observe import messages
from elastic_train.tools.planning.plan import plan_of
from elastic_train.tools.planning.traffic import seconds

MEANING: Mapping[str, str] = MappingProxyType(
    {
        "step_s": "An inner step of a replica.",
        "wait_s": "What a replica waits for the slower ones at a sync at which nobody is missing.",
        "sync_s": "The exchange of an outer sync.",
        "start_s": "From the start of the run until all train.",
        "detect_s": "From the death of a process until it is noticed.",
        "restart_s": "From there until the trainers are built, in a warm standby.",
        "cold_restart_s": "The same in new processes.",
        "standby_s": "From the first step of a replica until its standby is warm.",
        "allocate_s": "Until another host is there.",
        "transfer_s": "A peer's state, from the built trainers until the replica trains.",
        "checkpoint_s": "What a checkpoint stops a job that needs it, and what reading it takes.",
        "exchange_s": "What averaging the gradients at each step adds to a step of those who do so.",
    }
)
"""Of every input, in the order in which they are shown."""

_FLOPS = 3e14
"""Of one accelerator, in bfloat16: what well-kept training gets of an MI300X or an H100."""
_LEAST_STEP_S = 0.05
"""Of a model so small that an accelerator does not matter."""
_BACKWARD = 2 / 3
"""Of a step, beside which gradients can be exchanged."""
_EXCHANGED_BYTES = 8
"""For one parameter, where gradients are averaged in float32 by an all-reduce."""
_STORAGE_BYTES_S = 10e9
_SAVED_BYTES = 12
"""Of one parameter, in a checkpoint: itself and both moments."""


@dataclass(frozen=True, kw_only=True)
class Duration:
    """Seconds. What is drawn is one of the values, or if there are none, anything from least to most."""

    least: float
    most: float
    source: str
    """Who says so, for people."""
    values: tuple[float, ...] = ()

    @classmethod
    def of(cls, seconds: float, source: str) -> Duration:
        """Always the same."""
        return cls(least=seconds, most=seconds, source=source)

    @classmethod
    def measured(cls, values: Iterable[float], source: str) -> Duration:
        """Each value is as likely as it came. There must be one. One below 0 is of a clock that was set back."""
        seen = tuple(sorted(max(0.0, value) for value in values))
        return cls(least=seen[0], most=seen[-1], source=source, values=seen)

    @classmethod
    def parse(cls, text: str, source: str) -> Duration:
        """`30`, or `60:1800` for anything between. Raises ValueError."""
        least, _, most = text.partition(":")
        made = cls(least=float(least), most=float(most or least), source=source)
        if not 0 <= made.least <= made.most < float("inf"):
            raise ValueError(text)
        return made

    @property
    def mean(self) -> float:
        return statistics.fmean(self.values) if self.values else (self.least + self.most) / 2

    def draw(self, chance: random.Random) -> float:
        """One of the seconds that it may take."""
        if self.values:
            return chance.choice(self.values)
        return self.least if self.least == self.most else chance.uniform(self.least, self.most)

    def __str__(self) -> str:
        if self.least == self.most:
            return messages.seconds(self.least)
        return (
            f"{messages.seconds(self.mean)} on average, {messages.seconds(self.least)} to {messages.seconds(self.most)}"
        )


@dataclass(frozen=True, kw_only=True)
class Inputs:
    """Their meaning is in MEANING."""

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

    def by_name(self) -> dict[str, Duration]:
        return {field.name: getattr(self, field.name) for field in fields(self)}

    def but(self, durations: Mapping[str, Duration]) -> Inputs:
        """With those in the place of its own."""
        return replace(self, **durations)


def given(flags: Mapping[str, str | None]) -> dict[str, Duration]:
    """What flags say. Raises ConfigError."""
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


def assumed(config: RunConfig, link_gbit_s: float) -> Inputs:
    """What can be said with the config and the speed of a host's link alone."""
    plan = plan_of(config)
    flops = 6 * plan.parameters * plan.tokens.replica_step / config.orchestrator.procs_per_replica
    step_s = max(flops / _FLOPS, _LEAST_STEP_S, config.debug.min_step_s)
    link = f"assumed: {link_gbit_s:g} Gbit/s for each host, and nothing slower"
    hosts = config.orchestrator.hosts_per_replica
    gradients_s = seconds(_EXCHANGED_BYTES * plan.parameters // hosts, link_gbit_s)
    return Inputs(
        step_s=Duration.of(
            step_s,
            f"assumed: {_FLOPS / 1e12:.0f} TFLOP/s an accelerator, 6 for each parameter and token",
        ),
        wait_s=Duration.of(0.0, "assumed: all are equally fast"),
        sync_s=Duration.of(seconds(plan.traffic.sync_host, link_gbit_s), link),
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
        exchange_s=Duration.of(
            max(0.0, gradients_s - _BACKWARD * step_s), f"{link}; what does not fit beside the backward pass"
        ),
    )
