"""Every replica-second that a run has lost is charged to one fault and phase."""

import pytest

from elastic_train.events import Record
from scripts.benchmarks.lost_time import lost_time, seconds_per_token
from tests.support.walkthrough import event, sync


def healthy(start: float) -> list[Record]:
    """Two replicas, and two intervals of 10 s."""
    commits = [sync(start + 10 * step, replica, step, [0, 1], 0.0) for step in (1, 2) for replica in (0, 1)]
    return [event(start, "first_step", 0, inner_step=1), *commits]


def test_a_death_and_a_dead_controller_add_up_to_what_was_not_committed() -> None:
    struck = [
        *healthy(0.0),
        event(23.0, "fault_injected", 0, rank=0, kind="kill", point="step", spec="0.0@45:kill"),
        event(23.5, "failure_detected", 0, cause="signal", signal="SIGKILL", rank=0, step=45),
        event(23.5, "restart_scheduled", 0, 1, level="restart_in_place", delay_s=1.0),
        event(24.75, "procs_started", 0, 1, pids=[200], standby=True),
        event(26.0, "replica_ready", 0, 1),
        {**sync(30.5, 0, 3, [0, 1], 0.0, incarnation=1), "tokens": 40},
        sync(30.5, 1, 3, [0, 1], 0.5),
    ]
    lost = lost_time([healthy(40.0), struck], seconds_per_token(healthy(0.0)))

    assert lost.faults == {"death": 1, "controller": 1}
    assert lost.seconds["controller"] == {"until training again": 19.0}
    assert lost.seconds["death"] == {
        "steps that died": 3.0,
        "detection": 0.5,
        "backoff": 1.0,
        "standby": 0.25,
        "build": 1.25,
        "first interval": 0.5,
        "waits and slow steps": 0.5,
    }
    assert (lost.efficiency, lost.ceiling) == pytest.approx((94 / 120, 117 / 120), abs=1e-4)
