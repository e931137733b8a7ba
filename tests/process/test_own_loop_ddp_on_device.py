"""A script with DDP over several simulated GPUs in each replica, against a plain loop."""

import pytest
import torch

from tests.support import own_loop
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import as_flags

END_S, STEPS, REPLICAS, RANKS = 240, 12, 2, 2


@pytest.mark.slow
def test_ddp_of_two_ranks_survives_a_kill_on_accelerators(launch, simulated, tmp_path):
    settings = {
        "training.steps": STEPS,
        "orchestrator.replicas": REPLICAS,
        "orchestrator.procs_per_replica": RANKS,
        # The survivor waits, so that the other heals before the run ends.
        "lighthouse.min_replicas": REPLICAS,
        "faults.at": '["0.1@4:kill"]',
    }
    arguments = (str(tmp_path / "out.pt"), "--steps", str(STEPS), "--wrap", "ddp")
    machine = simulated(devices=REPLICAS * RANKS)
    run = launch(own_loop.__file__, *as_flags(settings), arguments=arguments, machine=machine)

    assert run.wait(END_S) == 0, run.tail()

    check_invariants(run)
    assert {event["device"] for event in named(run, "first_step")} == {"cuda"}
    assert len(named(run, "failure_detected")) == 1
    assert named(run, "heal_finished")
    assert not named(run, "fenced", "run_split")
    saved = torch.load(tmp_path / "out.pt")["tensors"]
    expected = own_loop.plain_loop(STEPS, REPLICAS * RANKS * own_loop.BATCH)
    torch.testing.assert_close(saved, expected, atol=2e-5, rtol=0)
