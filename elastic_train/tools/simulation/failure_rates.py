"""What fails on a cluster, and when: drawn from a seed alone, so that all who are compared suffer the same."""

from __future__ import annotations

import heapq
import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from elastic_train.config import ConfigError, RecoveryConfig, RunConfig
from elastic_train.orchestrator.random_faults import random_faults


@dataclass(frozen=True, kw_only=True)
class FailureKind:
    """A way to fail, as the policy and the peers see it."""

    cause: str
    """One of elastic_train.event_types.CAUSES."""
    error: str
    found_after: str = ""
    """The key of `[recovery]` that bounds how long it goes unnoticed; empty: it shows like a dead process."""
    beats: bool = False
    """Whether its heartbeats go on until it is noticed."""
    keeps_standby: bool = True
    """Whether the replica's next incarnation finds the standby of this one."""

    def unnoticed_s(self, recovery: RecoveryConfig, detect_s: float) -> float:
        """Until something is done about it."""
        return float(getattr(recovery, self.found_after)) if self.found_after else detect_s


KINDS: Mapping[str, FailureKind] = MappingProxyType(
    {
        "kill": FailureKind(cause="signal", error="SIGKILL"),
        "exit": FailureKind(cause="proc_exit", error="exit code 3"),
        "segfault": FailureKind(cause="signal", error="SIGSEGV"),
        "exception": FailureKind(cause="exception", error="an exception"),
        "comms": FailureKind(cause="comm_error", error="a collective failed"),
        "replica_actor": FailureKind(cause="signal", error="its ReplicaActor died", keeps_standby=False),
        "hang": FailureKind(cause="hang", error="no Python code runs", found_after="silence_timeout_s", beats=True),
        "stop": FailureKind(cause="hang", error="no Python code runs", found_after="silence_timeout_s"),
        "host": FailureKind(
            cause="host_lost", error="its host is gone", found_after="host_timeout_s", keeps_standby=False
        ),
        "device": FailureKind(cause="device_error", error="its accelerator failed", keeps_standby=False),
    }
)
"""By the names that `[faults]` has for them; `device` is of the simulation alone."""

PROCESS, HOST, DEVICE = "kill", "host", "device"


@dataclass(frozen=True, kw_only=True)
class SimulatedFailure:
    """One failure to come."""

    t: float
    """Seconds since all began to train."""
    replica: int
    kind: str
    on_purpose: bool = False
    """One that `[faults]` injects strikes only a replica that trains."""


@dataclass(frozen=True, kw_only=True)
class FailureRates:
    """How often hosts fail by themselves."""

    mtbf_hours: float
    """Of one host, on average from one failure to the next; 0: never."""
    host_share: float
    """Of these failures, those that take the whole host."""
    device_share: float
    """Those of an accelerator; what is left are processes that die."""


def strikes(config: RunConfig, wear: FailureRates, seed: int) -> Iterator[SimulatedFailure]:
    """All that strikes this config's replicas, in order and most often without an end. Raises ConfigError."""
    for kind in config.faults.kinds:
        if kind not in KINDS:
            known = ", ".join(name for name in KINDS if name != DEVICE)
            raise ConfigError(f'faults.kinds: "{kind}" cannot be simulated, only {known} can')
    on_purpose = [_injected(config)] if config.faults.every_s > 0 else []
    by_itself = [_worn(config, wear, seed)] if wear.mtbf_hours > 0 else []
    return heapq.merge(*on_purpose, *by_itself, key=lambda strike: strike.t)


def mean_gap_s(config: RunConfig, wear: FailureRates) -> float:
    """Seconds from one failure of the whole cluster to the next, on average; infinity if nothing fails."""
    hosts = config.orchestrator.replicas * config.orchestrator.hosts_per_replica
    rate = hosts / (3600 * wear.mtbf_hours) if wear.mtbf_hours > 0 else 0.0
    if config.faults.every_s > 0:
        rate += 1 / config.faults.every_s
    return 1 / rate if rate > 0 else float("inf")


def _worn(config: RunConfig, wear: FailureRates, seed: int) -> Iterator[SimulatedFailure]:
    chance = random.Random(f"{seed} wear")
    replicas = config.orchestrator.replicas
    each_s = 3600 * wear.mtbf_hours / (replicas * config.orchestrator.hosts_per_replica)
    shares = (wear.host_share, wear.device_share, 1 - wear.host_share - wear.device_share)
    t = 0.0
    while True:
        t += chance.expovariate(1 / each_s)
        (kind,) = chance.choices((HOST, DEVICE, PROCESS), shares)
        yield SimulatedFailure(t=t, replica=chance.randrange(replicas), kind=kind)


def _injected(config: RunConfig) -> Iterator[SimulatedFailure]:
    settings = config.orchestrator
    t = 0.0
    for after_s, fault in random_faults(config.faults, replicas=settings.replicas, ranks=settings.procs_per_replica):
        t += after_s
        yield SimulatedFailure(t=t, replica=fault.replica, kind=fault.kind, on_purpose=True)
