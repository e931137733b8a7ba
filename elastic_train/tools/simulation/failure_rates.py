"""Draw failures from a seed alone, so that all compared methods get the same ones."""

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
    timeout_key: str = ""
    """The `[recovery]` timeout that detects it; empty if it is detected like a dead process."""
    beats: bool = False
    """Whether the heartbeats of its own process go on until it is noticed."""
    keeps_standby: bool = True
    """Whether the replica's next incarnation finds the standby of this one."""

    def unnoticed_s(self, recovery: RecoveryConfig, detect_s: float) -> float:
        """Return the time until detection."""
        return float(getattr(recovery, self.timeout_key)) if self.timeout_key else detect_s


KINDS: Mapping[str, FailureKind] = MappingProxyType(
    {
        "kill": FailureKind(cause="signal", error="SIGKILL"),
        "exit": FailureKind(cause="proc_exit", error="exit code 3"),
        "segfault": FailureKind(cause="signal", error="SIGSEGV"),
        "exception": FailureKind(cause="exception", error="an exception"),
        "comms": FailureKind(cause="comm_error", error="a collective failed"),
        "replica_actor": FailureKind(cause="signal", error="its ReplicaActor died", keeps_standby=False),
        "hang": FailureKind(cause="hang", error="no Python code runs", timeout_key="silence_timeout_s", beats=True),
        "stop": FailureKind(cause="hang", error="no Python code runs", timeout_key="silence_timeout_s"),
        "host": FailureKind(
            cause="host_lost", error="its host is gone", timeout_key="host_timeout_s", keeps_standby=False
        ),
        "device": FailureKind(cause="device_error", error="its accelerator failed", keeps_standby=False),
    }
)
"""By their names in `[faults]`. `device` exists only in the simulation."""

PROCESS, HOST, DEVICE = "kill", "host", "device"


@dataclass(frozen=True, kw_only=True)
class SimulatedFailure:
    """A scheduled failure."""

    t: float
    """Seconds since all began to train."""
    replica: int
    kind: str
    is_injected: bool = False
    """Injected by `[faults]`. Such a failure hits only a training replica."""


@dataclass(frozen=True, kw_only=True)
class FailureRates:
    """How often hosts fail by themselves."""

    mtbf_hours: float
    """Mean time between failures of one host; 0: never."""
    host_share: float
    """Fraction of failures that lose the whole host."""
    device_share: float
    """Fraction that are accelerator failures. The rest are process deaths."""


def draw_failures(config: RunConfig, rates: FailureRates, seed: int) -> Iterator[SimulatedFailure]:
    """Return the failures in time order, usually as an endless iterator. Raises ConfigError."""
    for kind in config.faults.kinds:
        if kind not in KINDS:
            known = ", ".join(name for name in KINDS if name != DEVICE)
            raise ConfigError(f'faults.kinds: "{kind}" cannot be simulated, only {known} can')
    injected = [_injected(config)] if config.faults.every_s > 0 else []
    spontaneous = [_spontaneous(config, rates, seed)] if rates.mtbf_hours > 0 else []
    return heapq.merge(*injected, *spontaneous, key=lambda failure: failure.t)


def mean_gap_s(config: RunConfig, rates: FailureRates) -> float:
    """Return the whole cluster's mean seconds between failures; infinity if nothing fails."""
    hosts = config.orchestrator.replicas * config.orchestrator.hosts_per_replica
    rate = hosts / (3600 * rates.mtbf_hours) if rates.mtbf_hours > 0 else 0.0
    if config.faults.every_s > 0:
        rate += 1 / config.faults.every_s
    return 1 / rate if rate > 0 else float("inf")


def _spontaneous(config: RunConfig, rates: FailureRates, seed: int) -> Iterator[SimulatedFailure]:
    rng = random.Random(f"{seed} wear")
    replicas = config.orchestrator.replicas
    gap_s = 3600 * rates.mtbf_hours / (replicas * config.orchestrator.hosts_per_replica)
    shares = (rates.host_share, rates.device_share, 1 - rates.host_share - rates.device_share)
    t = 0.0
    while True:
        t += rng.expovariate(1 / gap_s)
        (kind,) = rng.choices((HOST, DEVICE, PROCESS), shares)
        yield SimulatedFailure(t=t, replica=rng.randrange(replicas), kind=kind)


def _injected(config: RunConfig) -> Iterator[SimulatedFailure]:
    orchestrator = config.orchestrator
    t = 0.0
    for after_s, fault in random_faults(
        config.faults, replicas=lambda: range(orchestrator.replicas), ranks=orchestrator.procs_per_replica
    ):
        t += after_s
        yield SimulatedFailure(t=t, replica=fault.replica, kind=fault.kind, is_injected=True)
