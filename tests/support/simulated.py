"""A small cluster to simulate, whose times are easy to add up by hand."""

from collections.abc import Iterable
from typing import Any

from elastic_train.config import (
    DilocoConfig,
    LighthouseConfig,
    ModelConfig,
    OrchestratorConfig,
    RecoveryConfig,
    RunConfig,
)
from elastic_train.tools.simulation.cluster import Cluster, SyncSchedule
from elastic_train.tools.simulation.failure_rates import SimulatedFailure
from elastic_train.tools.simulation.flags import MEANING
from elastic_train.tools.simulation.inputs import Duration, Inputs
from elastic_train.tools.simulation.outcome import Outcome

TIMES = {
    "step_s": 1.0,
    "start_s": 10.0,
    "detect_s": 1.0,
    "restart_s": 2.0,
    "cold_restart_s": 20.0,
    "standby_s": 30.0,
    "allocate_s": 50.0,
    "transfer_s": 3.0,
    "checkpoint_s": 5.0,
}
"""What is not here takes no time."""

DILOCO = SyncSchedule(steps=20)
LOCKSTEP = SyncSchedule(steps=1, is_lockstep=True)


def config(*, replicas: int = 4, **sections: Any) -> RunConfig:
    defaults: dict[str, Any] = {
        "model": ModelConfig(flavor="tiny"),
        "orchestrator": OrchestratorConfig(replicas=replicas),
        "diloco": DilocoConfig(sync_every=20),
        "lighthouse": LighthouseConfig(heartbeat_timeout_ms=5000),
        "recovery": RecoveryConfig(backoff_initial_s=0.0),
    }
    return RunConfig(**(defaults | sections))


def inputs(**seconds: float) -> Inputs:
    times = dict.fromkeys(MEANING, 0.0) | TIMES | seconds
    return Inputs(**{name: Duration.of(value, "given") for name, value in times.items()})


def simulated(
    failures: Iterable[SimulatedFailure] = (),
    *,
    of: RunConfig | None = None,
    schedule: SyncSchedule = DILOCO,
    hours: float | None = None,
    steps: int = 200,
    seed: int = 0,
    **seconds: float,
) -> Outcome:
    """What comes of so many steps, or of so many hours."""
    cluster = Cluster(
        of or config(),
        inputs(**seconds),
        iter(failures),
        schedule=schedule,
        seed=seed,
        steps=steps if hours is None else None,
    )
    return cluster.run(1e6 if hours is None else 3600 * hours)
