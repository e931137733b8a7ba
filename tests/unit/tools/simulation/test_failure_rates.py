import itertools
import math

import pytest

from elastic_train.config import ConfigError, FaultsConfig, OrchestratorConfig
from elastic_train.orchestrator.random_faults import random_faults
from elastic_train.tools.simulation.failure_rates import (
    DEVICE,
    HOST,
    PROCESS,
    FailureRates,
    SimulatedFailure,
    draw_failures,
    mean_gap_s,
)
from tests.support.simulated import config

WEAR = FailureRates(mtbf_hours=100, host_share=0.2, device_share=0.6)
CALM = FailureRates(mtbf_hours=0, host_share=0.2, device_share=0.6)


def first(count: int, of=None, rates: FailureRates = WEAR, seed: int = 0) -> list[SimulatedFailure]:
    return list(itertools.islice(draw_failures(of or config(replicas=50), rates, seed), count))


def test_the_mean_time_between_failures_is_that_of_one_host():
    drawn = first(20_000)
    assert drawn[-1].t / 20_000 == pytest.approx(3600 * 100 / 50, rel=0.03)
    assert mean_gap_s(config(replicas=50), WEAR) == pytest.approx(3600 * 100 / 50)


def test_a_replica_of_two_hosts_fails_twice_as_often():
    of = config(orchestrator=OrchestratorConfig(replicas=50, procs_per_replica=2, hosts_per_replica=2))
    assert first(20_000, of)[-1].t / 20_000 == pytest.approx(3600 * 100 / 100, rel=0.03)


def test_kinds_come_as_often_as_their_shares_say():
    kinds = [failure.kind for failure in first(20_000)]
    for kind, share in ((HOST, 0.2), (DEVICE, 0.6), (PROCESS, 0.2)):
        assert kinds.count(kind) / 20_000 == pytest.approx(share, abs=0.02)


def test_a_seed_decides_what_fails_when():
    assert first(100) == first(100)
    assert first(100) != first(100, seed=1)


def test_injected_faults_are_those_of_a_real_run():
    faults = FaultsConfig(every_s=20.0, kinds=("kill", "comms"), seed=7)
    simulated = first(10, config(replicas=3, faults=faults), CALM)
    t = 0.0
    for failure, (after_s, fault) in zip(
        simulated, random_faults(faults, replicas=lambda: range(3), ranks=1), strict=False
    ):
        t += after_s
        assert failure == SimulatedFailure(t=t, replica=fault.replica, kind=fault.kind, is_injected=True)


def test_injected_and_spontaneous_failures_are_merged_by_time():
    both = first(200, config(replicas=50, faults=FaultsConfig(every_s=3600.0)))
    assert {failure.is_injected for failure in both} == {True, False}
    assert [failure.t for failure in both] == sorted(failure.t for failure in both)


def test_zero_rates_give_no_failures():
    assert first(1, rates=CALM) == []
    assert mean_gap_s(config(), CALM) == math.inf


def test_a_fault_that_cannot_be_simulated_is_refused():
    with pytest.raises(ConfigError, match='"nan" cannot be simulated, only kill, exit'):
        draw_failures(config(faults=FaultsConfig(every_s=20.0, kinds=("kill", "nan"))), CALM, 0)
