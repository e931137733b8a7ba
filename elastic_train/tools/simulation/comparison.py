"""Compare training methods on the same cluster under the same failures.

The baseline stops and restarts all replicas after a failure, and loses the work since the last checkpoint.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from statistics import NormalDist

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.derived import tokens_of_step
from elastic_train.run_state.timeline import ReplicaCount, TimeSpan
from elastic_train.tools.planning.averaging import chosen_averaging, diloco_cost, gradient_speeds
from elastic_train.tools.simulation.cluster import Cluster, SyncSchedule
from elastic_train.tools.simulation.failure_rates import (
    KINDS,
    FailureRates,
    SimulatedFailure,
    draw_failures,
    mean_gap_s,
)
from elastic_train.tools.simulation.inputs import Inputs
from elastic_train.tools.simulation.outcome import Outcome

_NEEDS_ANOTHER_HOST = frozenset({"host_lost", "device_error"})

ELASTIC = "this program"
DILOCO = "with DiLoCo"
GRADIENTS = "with averaged gradients"
"""This program in the ways that its config did not choose for the whole run."""
LOCKSTEP = "per-step elastic"
RELOAD = "checkpoint and restart"

_MOST_SLOWDOWN = 20
"""Time limit, as a multiple of the run's duration without failures."""


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """Simulation parameters other than config and inputs."""

    rates: FailureRates
    link_gbit_s: float
    seconds: float | None
    """How long; None: until `training.steps` are done."""
    checkpoint_every_s: float | None
    """Training time between checkpoints; None selects the optimum."""
    jitter: float
    """Standard deviation of a replica's step time, as a fraction of a step."""
    seed: int


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """Results for one cluster size."""

    hosts: int
    replicas: int
    accelerators: int
    checkpoint_every_s: float
    outcomes: Mapping[str, Outcome]
    """By training method."""
    inputs: Inputs
    dry_run_speed: float
    """``speed`` as the dry run estimates it for the same link."""

    def ours(self, way: str) -> Outcome:
        """Return the outcome of this program with ``DILOCO`` or ``GRADIENTS`` alone."""
        return self.outcomes.get(way, self.outcomes[ELASTIC])

    @property
    def speed(self) -> float | None:
        """Tokens a second with averaged gradients, as a share of DiLoCo's; None if DiLoCo committed nothing."""
        gradients, diloco = self.ours(GRADIENTS), self.ours(DILOCO)
        return gradients.tokens_per_s / diloco.tokens_per_s if diloco.tokens else None

    @property
    def averaging(self) -> str | None:
        """The value to take for ``diloco.averaging``; None without a ``speed``."""
        return None if self.speed is None else chosen_averaging(self.speed)


def sized(config: RunConfig, hosts: int) -> RunConfig:
    """Return the config resized to ``hosts`` hosts. Raises ConfigError."""
    hosts_per_replica = config.orchestrator.hosts_per_replica
    if hosts < hosts_per_replica or hosts % hosts_per_replica:
        raise ConfigError(f"--hosts {hosts}: a replica has {hosts_per_replica} hosts (orchestrator.hosts_per_replica)")
    replicas = hosts // hosts_per_replica
    if replicas < config.lighthouse.min_replicas:
        raise ConfigError(
            f"--hosts {hosts}: these are {replicas} replicas, fewer than lighthouse.min_replicas = "
            f"{config.lighthouse.min_replicas}"
        )
    return replace(config, orchestrator=replace(config.orchestrator, replicas=replicas))


def compare(config: RunConfig, inputs: Inputs, scenario: Scenario) -> Comparison:
    """Simulate all methods for the duration of the config's own. Raises ConfigError."""
    rates, seed = scenario.rates, scenario.seed
    interval = diloco_cost(config).every
    steps = config.training.steps if scenario.seconds is None else None
    gradient_steps = (config.diloco.gradient_steps or math.inf) if config.diloco.traits.averages_gradients else 0
    if steps is not None and gradient_steps >= steps:
        gradient_steps = math.inf
    most_s = scenario.seconds
    if most_s is None:
        syncs_s = (inputs.sync_s.mean + inputs.wait_s.mean) / interval
        syncs_s += inputs.exchange_s.mean + inputs.wait_s.mean if gradient_steps else 0.0
        most_s = _MOST_SLOWDOWN * (inputs.start_s.most + config.training.steps * (inputs.step_s.mean + syncs_s))
    replicas, spread_s = config.orchestrator.replicas, scenario.jitter * inputs.step_s.mean
    slowest_s = spread_s * slowest_of(replicas)

    def run(schedule: SyncSchedule, most_s: float, steps: int | None = None) -> Outcome:
        failures = draw_failures(config, rates, seed)
        return Cluster(config, inputs, failures, schedule=schedule, seed=seed, steps=steps).run(most_s)

    ours = SyncSchedule(steps=interval, wait_s=math.sqrt(interval) * slowest_s, gradient_wait_s=slowest_s)
    elastic = run(replace(ours, gradient_steps=gradient_steps), most_s, steps)
    others = {
        way: run(replace(ours, gradient_steps=first), elastic.seconds)
        for way, first in ((DILOCO, 0), (GRADIENTS, math.inf))
        if first != gradient_steps
    }
    lockstep = run(SyncSchedule(steps=1, wait_s=slowest_s, is_lockstep=True), elastic.seconds)
    every_s = scenario.checkpoint_every_s
    if every_s is None:
        every_s = best_interval_s(inputs.checkpoint_s.mean, mean_gap_s(config, rates))
    reload = stop_and_reload(
        config,
        inputs,
        draw_failures(config, rates, seed),
        slowest_s=slowest_s,
        every_s=every_s,
        seed=seed,
        most_s=elastic.seconds,
    )
    orchestrator = config.orchestrator
    return Comparison(
        hosts=replicas * orchestrator.hosts_per_replica,
        replicas=replicas,
        accelerators=replicas * orchestrator.procs_per_replica,
        checkpoint_every_s=every_s,
        outcomes={ELASTIC: elastic, **others, LOCKSTEP: lockstep, RELOAD: reload},
        inputs=inputs,
        dry_run_speed=gradient_speeds(config, [scenario.link_gbit_s])[0],
    )


def slowest_of(count: int) -> float:
    """Return the expected maximum of ``count`` standard normal values, by Blom's approximation."""
    return NormalDist().inv_cdf((count - 0.375) / (count + 0.25)) if count > 1 else 0.0


def best_interval_s(checkpoint_s: float, mean_gap_s: float) -> float:
    """Return Young's optimal checkpoint interval (doi 10.1145/361147.361115)."""
    return math.sqrt(2 * checkpoint_s * mean_gap_s)


def stop_and_reload(
    config: RunConfig,
    inputs: Inputs,
    failures: Iterator[SimulatedFailure],
    *,
    slowest_s: float,
    every_s: float,
    seed: int,
    most_s: float,
) -> Outcome:
    """Simulate ``most_s`` seconds of a synchronous job that restarts from checkpoints.

    Args:
        slowest_s: wait for the slowest replica due to jitter, on top of Inputs.wait_s.
        every_s: the training between two checkpoints; infinity: there is none.
    """
    replicas = config.orchestrator.replicas
    pause_s = inputs.checkpoint_s.mean
    stretches = list(_stretches(config, inputs, failures, random.Random(f"{seed} job"), most_s))
    worked_s = kept_s = 0.0
    saves = 0
    for began, ended in stretches:
        checkpoints = 0 if math.isinf(every_s) else int((ended - began) / (every_s + pause_s))
        rest_s = ended - began - (checkpoints * (every_s + pause_s) if checkpoints else 0.0)
        saves += checkpoints
        worked_s += min(rest_s, every_s) + (checkpoints * every_s if checkpoints else 0.0)
        kept_s += (checkpoints * every_s if checkpoints else 0.0) + (min(rest_s, every_s) if ended == most_s else 0.0)
    present_s = sum(ended - began for began, ended in stretches)
    step_s, wait_s = inputs.step_s.mean, inputs.wait_s.mean / config.diloco.sync_every + slowest_s
    total_step_s = step_s + wait_s + inputs.baseline_exchange_s.mean
    steps = int(kept_s / total_step_s)
    spent = {
        "train": worked_s * step_s / total_step_s,
        "wait": worked_s * wait_s / total_step_s + present_s - worked_s,
        "sync": worked_s * inputs.baseline_exchange_s.mean / total_step_s,
        "heal": 0.0,
        "down": most_s - present_s,
    }
    return Outcome(
        seconds=most_s,
        spent={bucket: replicas * seconds for bucket, seconds in spent.items()},
        useful_s=replicas * kept_s * step_s / total_step_s,
        participants=_participants(stretches, replicas, most_s),
        commits=saves,
        steps=steps,
        tokens=steps * replicas * tokens_of_step(config),
        failures=len(stretches) - 1,
    )


def _stretches(
    config: RunConfig, inputs: Inputs, failures: Iterator[SimulatedFailure], rng: random.Random, most_s: float
) -> Iterator[TimeSpan]:
    """Yield start and end of each training period. A failure during a restart yields an empty period."""
    released = began = min(most_s, inputs.start_s.draw(rng))
    for failure in failures:
        t = released + failure.t
        if t >= most_s:
            break
        if t < began and failure.is_injected:
            continue
        yield TimeSpan(min(began, t), t)
        kind = KINDS[failure.kind]
        away_s = kind.unnoticed_s(config.recovery, inputs.detect_s.draw(rng))
        if kind.cause in _NEEDS_ANOTHER_HOST:
            away_s += inputs.allocate_s.draw(rng)
        away_s += inputs.cold_restart_s.draw(rng) + inputs.checkpoint_s.draw(rng)
        began = min(most_s, max(began, t + away_s))
    yield TimeSpan(began, most_s)


def _participants(stretches: list[TimeSpan], replicas: int, most_s: float) -> list[ReplicaCount]:
    changes = []
    for began, ended in stretches:
        if ended > began:
            changes.append(ReplicaCount(began, replicas))
            if ended < most_s:
                changes.append(ReplicaCount(ended, 0))
    return changes
