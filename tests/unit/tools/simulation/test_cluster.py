import random

import pytest

from elastic_train.config import CheckpointConfig, DilocoConfig, LighthouseConfig, RecoveryConfig
from elastic_train.tools.simulation.failure_rates import SimulatedFailure
from tests.support.simulated import DILOCO, LOCKSTEP, config, simulated


def test_without_failures_only_start_and_syncs_cost_anything():
    run = simulated(steps=200, sync_s=2.0, wait_s=1.0)
    assert run.seconds == 10 + 200 + 10 * 3
    assert run.efficiency == pytest.approx(200 / 240)
    assert run.useful == pytest.approx(run.efficiency)
    assert run.shares["sync"] == pytest.approx(20 / 240)
    assert run.shares["wait"] == pytest.approx(10 / 240)
    assert (run.commits, run.steps, run.fewest, run.most) == (10, 200, 4, 4)


def test_a_last_interval_may_be_short():
    run = simulated(steps=50)
    assert (run.commits, run.steps, run.seconds) == (3, 50, 60)


def test_early_death_costs_survivors_at_most_one_step():
    calm, struck = simulated(), simulated([SimulatedFailure(t=45, replica=1, kind="kill")])
    assert calm.seconds <= struck.seconds <= calm.seconds + 1
    # Five steps of its interval are gone with it, and it is away for 1 + 2 + 3 s.
    assert calm.useful_s - struck.useful_s == pytest.approx(5 + 6, abs=1)
    assert (struck.failures, struck.fewest, struck.most) == (1, 3, 4)


def test_death_just_before_a_sync_delays_it_until_detection():
    # Its standby is not warm yet, so it does not come back in the meantime.
    run = simulated([SimulatedFailure(t=19, replica=1, kind="kill")], steps=20)
    assert run.seconds == pytest.approx(10 + 19 + 1.3, abs=0.2)
    assert run.steps == 20


def test_return_before_the_heartbeat_timeout_ends_the_wait():
    external = config(lighthouse=LighthouseConfig(address="http://lighthouse:1"))
    run = simulated(
        [SimulatedFailure(t=59, replica=1, kind="kill")], of=external, steps=60, transfer_s=0.5, restart_s=0.5
    )
    assert 10 + 59 + 2 <= run.seconds <= 10 + 59 + 3 + 0.2


def test_death_during_a_sync_retries_it_without_losing_survivors_work():
    run = simulated([SimulatedFailure(t=21, replica=1, kind="kill")], steps=20, sync_s=4.0)
    # After one second of it; then 1.3 until the Lighthouse knows of the death; then the whole sync.
    assert run.seconds == pytest.approx(10 + 20 + 1 + 1.3 + 4, abs=0.2)
    assert run.useful_s == pytest.approx(3 * 20)


def test_death_in_lockstep_costs_all_replicas_the_step():
    run = simulated([SimulatedFailure(t=10.5, replica=1, kind="kill")], schedule=LOCKSTEP, steps=20)
    assert run.seconds == pytest.approx(10 + 20 + 1 + 4.5, abs=0.2)
    assert run.spent["train"] - run.useful_s == pytest.approx(3 + 0.5)


def test_all_replicas_in_lockstep_wait_for_a_joiners_transfer():
    failure = [SimulatedFailure(t=10.5, replica=1, kind="kill")]
    quick, slow = (simulated(failure, schedule=LOCKSTEP, steps=60, transfer_s=seconds) for seconds in (0.0, 9.0))
    assert slow.seconds - quick.seconds == pytest.approx(9 - 1)
    assert (slow.fewest, slow.participants[-1][1]) == (3, 4)


def test_warm_standby_shortens_the_downtime():
    late, early = (
        simulated(
            [SimulatedFailure(t=t, replica=1, kind="kill")],
            of=config(recovery=RecoveryConfig(standby=standby)),
            steps=100,
        )
        for t, standby in ((45, True), (45, False))
    )
    assert early.spent["down"] - late.spent["down"] == pytest.approx(20 - 2)


def test_a_crash_loop_is_given_up_by_the_policy():
    recovery = RecoveryConfig(restarts_in_place=2, reallocations=1, backoff_initial_s=0.0)
    failures = [SimulatedFailure(t=t, replica=1, kind="kill") for t in range(30, 2000, 15)]
    run = simulated(failures, of=config(recovery=recovery), hours=1, allocate_s=1.0)
    assert run.retired == 1
    # Its first failure, and as many as the budget allows; then there is no replica left to strike.
    assert run.failures == 4
    assert run.participants[-1][1] == 3
    assert run.end == ""


def test_crash_loop_within_the_restart_budget_retires_no_replica():
    recovery = RecoveryConfig(restarts_in_place=1000, same_error_limit=1000, backoff_initial_s=0.0)
    failures = [SimulatedFailure(t=t, replica=1, kind="kill") for t in range(30, 2000, 15)]
    run = simulated(failures, of=config(recovery=recovery), hours=1)
    assert run.retired == 0
    assert run.participants[-1][1] == 4


@pytest.mark.parametrize(("grace_s", "waited_s"), [(None, 25.3 - 1), (2.0, 2.0)])
def test_syncs_wait_for_a_lost_host_until_its_lease_expires_or_for_one_grace_window(grace_s, waited_s):
    of = config(diloco=DilocoConfig(grace_s=grace_s))
    run = simulated([SimulatedFailure(t=19, replica=1, kind="host")], of=of, steps=40)
    assert run.seconds == pytest.approx(10 + 40 + waited_s, abs=0.2)


def test_a_lost_host_is_replaced():
    killed, lost = (simulated([SimulatedFailure(t=45, replica=1, kind=kind)], steps=400) for kind in ("kill", "host"))
    # Found after 10 s; nothing of it is left after 25 more; then 50 s for another, and new processes there.
    assert lost.spent["down"] - killed.spent["down"] == pytest.approx((10 + 25 + 50 + 20) - (1 + 2))


def test_death_of_all_replicas_ends_a_run_without_checkpoints():
    failures = [SimulatedFailure(t=45 + slot / 10, replica=slot, kind="kill") for slot in range(4)]
    run = simulated(failures, hours=1)
    assert "there is no checkpoint" in run.end
    assert run.steps == 40
    assert run.shares["down"] > 0.95
    assert sum(run.spent.values()) == pytest.approx(4 * 3600)


def test_death_of_all_replicas_restores_the_last_checkpoint():
    failures = [SimulatedFailure(t=65 + slot / 10, replica=slot, kind="kill") for slot in range(4)]
    of = config(checkpoint=CheckpointConfig(enable=True, interval=40))
    run = simulated(failures, of=of, steps=100)
    assert run.end == ""
    assert (run.steps, run.commits) == (100, 5)
    # They trained to step 60 and a little further, but only 40 of it remained.
    assert run.spent["train"] - run.useful_s == pytest.approx(4 * 25, abs=1)


def test_too_few_replicas_wait_for_another():
    of = config(replicas=2, lighthouse=LighthouseConfig(min_replicas=2))
    run = simulated(
        [SimulatedFailure(t=45, replica=1, kind="kill")], of=of, steps=60, restart_s=100.0, cold_restart_s=100.0
    )
    assert run.seconds > 45 + 100
    assert run.steps == 60


def random_failures(seed: int) -> list[SimulatedFailure]:
    rng = random.Random(seed)
    t, failures = 0.0, []
    for _ in range(300):
        t += rng.expovariate(1 / 30)
        kind = rng.choice(("kill", "hang", "stop", "host", "device", "comms", "replica_actor"))
        failures.append(SimulatedFailure(t=t, replica=rng.randrange(6), kind=kind, is_injected=rng.random() < 0.5))
    return failures


@pytest.mark.parametrize("schedule", [DILOCO, LOCKSTEP], ids=["diloco", "lockstep"])
@pytest.mark.parametrize("seed", range(8))
def test_whatever_fails_every_second_is_accounted_for_once(schedule, seed):
    of = config(replicas=6, checkpoint=CheckpointConfig(enable=True, interval=40))
    run = simulated(random_failures(seed), of=of, schedule=schedule, hours=3, seed=seed, sync_s=1.5, wait_s=0.5)
    assert sum(run.spent.values()) == pytest.approx(6 * 3 * 3600)
    assert min(run.spent.values()) >= 0
    assert 0 < run.useful_s <= run.spent["train"] + 6 * run.failures
    assert 0 <= run.fewest <= run.mean <= run.most <= 6


def test_same_seed_gives_the_same_outcome():
    first, again, other = (
        simulated(random_failures(1), hours=3, seed=seed, of=config(replicas=6)) for seed in (5, 5, 6)
    )
    assert first == again
    assert first != other


def test_stalled_run_ends_at_the_time_limit():
    of = config(replicas=2, lighthouse=LighthouseConfig(min_replicas=2))
    run = simulated([SimulatedFailure(t=45, replica=1, kind="host")], of=of, steps=60, allocate_s=1e9)
    assert run.end == "time limit reached at step 40 of 60"
