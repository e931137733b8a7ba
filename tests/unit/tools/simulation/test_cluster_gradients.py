"""Steps with averaged gradients, against cases added up by hand: 4 replicas, steps of 1 s, and a start of 10 s."""

import math
from dataclasses import replace

import pytest

from elastic_train.config import CheckpointConfig, DilocoConfig, LighthouseConfig, ModelConfig, TrainingConfig
from elastic_train.tools.simulation.cluster import SyncSchedule
from elastic_train.tools.simulation.failure_rates import SimulatedFailure
from tests.support.simulated import config, simulated

GRADIENTS = SyncSchedule(steps=20, gradient_steps=math.inf)
NEVER = 1e5
"""A restart that does not end within the run."""


def passes(count: int, *, constant_batch: bool = True, **sections):
    return config(
        training=TrainingConfig(local_batch_size=1, global_batch_size=count, seq_len=100),
        diloco=DilocoConfig(averaging="gradients", constant_batch=constant_batch),
        **sections,
    )


def kill(t: float, replica: int = 1) -> SimulatedFailure:
    return SimulatedFailure(t=t, replica=replica, kind="kill")


def test_every_step_commits_after_its_exchange_and_its_share_of_the_wait():
    run = simulated(of=passes(1), schedule=GRADIENTS, steps=40, exchange_s=0.25, wait_s=2.0, sync_s=99.0)
    assert run.seconds == pytest.approx(10 + 40 * (1 + 0.25 + 2 / 20))
    assert (run.commits, run.tokens) == (40, 40 * 4 * 100)


@pytest.mark.parametrize(("count", "rest_s", "step_s"), [(1, 1, 2), (3, 1 / 3, 4 / 3), (4, 2 / 4, 6 / 4)])
def test_survivors_train_the_whole_batch_in_whole_micro_batches(count, rest_s, step_s):
    run = simulated([kill(10.5)], of=passes(count), schedule=GRADIENTS, steps=20, restart_s=NEVER, cold_restart_s=NEVER)
    # The quorum forms 1.3 s after the death. Step 11 then needs the dead one's part, and nine steps follow.
    assert run.seconds == pytest.approx(10 + 10.5 + 1.3 + rest_s + 9 * step_s, abs=0.11)
    assert (run.steps, run.tokens) == (20, 20 * 4 * count * 100)
    # Only the dead replica's half step was in vain.
    assert run.spent["train"] - run.useful_s == pytest.approx(0.5)


def test_a_shrinking_batch_keeps_the_time_of_a_step():
    of = passes(1, constant_batch=False)
    run = simulated([kill(10.5)], of=of, schedule=GRADIENTS, steps=20, restart_s=NEVER, cold_restart_s=NEVER)
    assert run.seconds == pytest.approx(10 + 10.5 + 1.3 + 9, abs=0.11)
    assert run.tokens == (10 * 4 + 10 * 3) * 100


@pytest.mark.parametrize(("flavor", "transfer_s", "steps"), [("tiny", 0.0, 1), ("tiny", 8.5, 9), ("1B", 0.0, 7)])
def test_nobody_waits_for_a_joiner_which_needs_a_step_for_each_piece(flavor, transfer_s, steps):
    # 1B has 4.9 GB of parameters: three pieces that grow, and four of 1 GiB.
    of = passes(1, constant_batch=False, model=ModelConfig(flavor=flavor))
    run = simulated([kill(40.5)], of=of, schedule=GRADIENTS, steps=80, transfer_s=transfer_s)
    assert run.seconds == pytest.approx(10 + 80 + 0.8, abs=0.11)
    assert run.spent["heal"] == pytest.approx(steps)
    assert run.participants[-1].replicas == 4


def test_a_joiner_counts_for_the_quorum_while_it_fetches():
    of = passes(1, lighthouse=LighthouseConfig(min_replicas=4))
    run = simulated([kill(40.5)], of=of, schedule=GRADIENTS, steps=80)
    assert (run.steps, run.end, run.participants[-1].replicas) == (80, "", 4)


def test_the_death_of_a_fetching_joiner_delays_a_step_too():
    of = passes(1, constant_batch=False)
    once, twice = (
        simulated(failures, of=of, schedule=GRADIENTS, steps=80, transfer_s=20.0)
        for failures in ([kill(40.5)], [kill(40.5), kill(50.7)])
    )
    assert twice.seconds - once.seconds == pytest.approx(1.3 - 0.1, abs=0.11)


def test_a_fetching_joiner_is_no_donor():
    of = passes(1, checkpoint=CheckpointConfig(enable=True, interval=30))
    failures = [kill(40.5), *(kill(50, replica) for replica in (0, 2, 3))]
    run = simulated(failures, of=of, schedule=GRADIENTS, steps=80, transfer_s=100.0)
    # The steps since the checkpoint are trained twice.
    assert run.spent["train"] - run.useful_s > 4 * 10
    assert (run.steps, run.tokens) == (80, 80 * 4 * 100)


def test_the_run_changes_to_diloco_after_its_gradient_steps():
    schedule = replace(GRADIENTS, gradient_steps=30)
    run = simulated(of=passes(1), schedule=schedule, steps=70, exchange_s=0.5, sync_s=2.0)
    assert (run.commits, run.seconds) == (30 + 2, 10 + 70 + 30 * 0.5 + 2 * 2)


def test_the_speed_leaves_out_the_start_and_an_unfinished_interval():
    run = simulated(of=passes(1), hours=45 / 3600)
    assert (run.steps, run.tokens_per_s) == (20, pytest.approx(4 * 100))
