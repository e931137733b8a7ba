"""The same cluster under the same failures, trained in three ways."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from statistics import NormalDist

from elastic_train.config import ConfigError, RunConfig
from elastic_train.simulation.cluster import Cluster, Rhythm
from elastic_train.simulation.failures import FailureRates, mean_gap_s, strikes
from elastic_train.simulation.inputs import Inputs
from elastic_train.simulation.outcome import Outcome
from elastic_train.simulation.stop_and_reload import best_interval_s, stop_and_reload

ELASTIC = "this program"
LOCKSTEP = "per-step elastic"
RELOAD = "checkpoint and restart"

_PATIENCE = 20
"""How many times longer than without failures a run may take before it is not waited for any more."""


@dataclass(frozen=True, kw_only=True)
class Question:
    """What is to be simulated, besides config and inputs."""

    wear: FailureRates
    seconds: float | None
    """How long; None: until `training.steps` are done."""
    checkpoint_every_s: float | None
    """Training between two checkpoints; None: what loses the least."""
    jitter: float
    """By how much a replica's steps differ from each other: their standard deviation, as a part of a step."""
    seed: int


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """What came of one size of cluster."""

    hosts: int
    replicas: int
    accelerators: int
    checkpoint_every_s: float
    outcomes: Mapping[str, Outcome]
    """By the way in which it was trained."""


def sized(config: RunConfig, hosts: int) -> RunConfig:
    """The config on so many hosts. Raises ConfigError."""
    each = config.orchestrator.hosts_per_replica
    if hosts < each or hosts % each:
        raise ConfigError(f"--hosts {hosts}: a replica has {each} hosts (orchestrator.hosts_per_replica)")
    replicas = hosts // each
    if replicas < config.lighthouse.min_replicas:
        raise ConfigError(
            f"--hosts {hosts}: these are {replicas} replicas, fewer than lighthouse.min_replicas = "
            f"{config.lighthouse.min_replicas}"
        )
    return replace(config, orchestrator=replace(config.orchestrator, replicas=replicas))


def compare(config: RunConfig, inputs: Inputs, question: Question) -> Comparison:
    """All three ways, for as long as this program takes. Raises ConfigError."""
    wear, seed = question.wear, question.seed
    interval = config.diloco.sync_every // config.diloco.fragments
    steps = config.training.steps if question.seconds is None else None
    most_s = question.seconds
    if most_s is None:
        syncs_s = (inputs.sync_s.mean + inputs.wait_s.mean) / interval
        most_s = _PATIENCE * (inputs.start_s.most + config.training.steps * (inputs.step_s.mean + syncs_s))
    replicas, spread_s = config.orchestrator.replicas, question.jitter * inputs.step_s.mean
    slowest_s = spread_s * slowest_of(replicas)
    rhythm = Rhythm(steps=interval, wait_s=math.sqrt(interval) * slowest_s)
    elastic = Cluster(config, inputs, strikes(config, wear, seed), rhythm=rhythm, seed=seed, steps=steps).run(most_s)
    rhythm = Rhythm(steps=1, wait_s=slowest_s, is_lockstep=True)
    lockstep = Cluster(config, inputs, strikes(config, wear, seed), rhythm=rhythm, seed=seed).run(elastic.seconds)
    every_s = question.checkpoint_every_s
    if every_s is None:
        every_s = best_interval_s(inputs.checkpoint_s.mean, mean_gap_s(config, wear))
    reload = stop_and_reload(
        config,
        inputs,
        strikes(config, wear, seed),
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
        outcomes={ELASTIC: elastic, LOCKSTEP: lockstep, RELOAD: reload},
    )


def slowest_of(count: int) -> float:
    """By how many standard deviations the slowest of so many is behind the mean, by Blom's approximation."""
    return NormalDist().inv_cdf((count - 0.375) / (count + 0.25)) if count > 1 else 0.0
