"""A weight that turns into finite garbage in one rank of one of two replicas stays out of the shared model."""

from elastic_train.replica.fault_injection import GARBAGE
from tests.process.conftest import Launch
from tests.process.logs import check_the_states, named


def test_garbage_in_one_rank_is_fenced_and_its_replica_heals(launch: Launch) -> None:
    run = launch(
        "llama3_tiny.toml", "--orchestrator.replicas", "2", "--orchestrator.procs_per_replica", "2",
        "--training.steps", "100", "--diloco.sync_every", "5", "--faults.at", '["0.1@8:garbage"]',
    )  # fmt: skip
    assert run.wait(280) == 0, run.tail()

    check_the_states(run)
    (fenced,) = named(run, "fenced", "failure_detected", "loss_spiked")
    assert (fenced["replica"], fenced["cause"], fenced["outer_step"]) == (0, "outlier", 1)
    assert fenced["usual_norm"] < 1 < 0.9 * GARBAGE < fenced["norm"]
    participants = {event["outer_step"]: event["participants"] for event in named(run, "sync_committed")}
    assert (participants[2], participants[20]) == ([1], [0, 1])
