"""One run of two unlike CPUs and the simulated device."""

import json

import pytest

from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import as_flags

CPU_REPLICAS = {"0": {}, "1": {"ATEN_CPU_CAPABILITY": "default"}}
"""Replica 1's torch uses no vector instructions and no fused multiply-add. Only replica 2 has an accelerator."""


@pytest.mark.slow
@pytest.mark.extended
def test_unlike_replicas_commit_the_same_anchors_and_heal_each_other(launch, simulated):
    # Each replica is once the only survivor, and so the first donor.
    kills = [f"{slot}.0@{step}:kill" for step, dead in ((3, "01"), (7, "12"), (11, "02")) for slot in dead]
    settings = {
        "orchestrator.replicas": 3,
        "lighthouse.min_replicas": 3,
        "training.steps": 14,
        "diloco.sync_every": 2,
        "diloco.compression": "int8",
        "diloco.bucket_mb": 1,
        "model.vocab_size": 8192,
        "peer_ckpt.shared_memory": False,
        "debug.min_step_s": 0,
        "faults.at": kills,
    }
    flags = as_flags({key: json.dumps(value) for key, value in settings.items()})

    run = launch("llama3_tiny.toml", *flags, machine=simulated(devices=3, cpus=CPU_REPLICAS))

    assert run.wait(240) == 0, run.tail()
    check_invariants(run)
    logs = [(run.run_dir / "logs" / f"replica_{slot}" / "rank_0.log").read_text() for slot in range(3)]
    assert ["computes the outer step on cuda" in log for log in logs] == [False, False, True]
    assert {(event["replica"], event["device"]) for event in named(run, "first_step")} == {
        (0, "cpu"),
        (1, "cpu"),
        (2, "cuda"),
    }
    assert len(named(run, "failure_detected")) == len(kills)
    assert not named(run, "fenced")
    commits = named(run, "sync_committed")
    assert len({(commit["outer_step"], commit["anchor_hash"]) for commit in commits}) == 7
    assert all(commit["participants"] == [0, 1, 2] for commit in commits)
    heals = [(heal["rank_donors"][0], heal["replica"]) for heal in named(run, "heal_finished")]
    assert {donor for donor, _ in heals} == {joiner for _, joiner in heals} == {0, 1, 2}
