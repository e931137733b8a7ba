"""Whole runs on the simulated device. A race or a stray context fails each of them."""

from tests.process.conftest import Launch
from tests.process.logs import check_the_states, named

END_S = 240
RUN = (
    "--orchestrator.replicas", "2", "--lighthouse.min_replicas", "2", "--training.steps", "6",
    "--diloco.sync_every", "2", "--debug.min_step_s", "0",
    # Several buckets for each rank, so that the sync's threads and streams are used.
    "--diloco.bucket_mb", "1", "--model.vocab_size", "16384",
)  # fmt: skip


def test_nccl(launch: Launch, simulated) -> None:
    run = launch(
        "llama3_tiny.toml", *RUN, "--orchestrator.procs_per_replica", "2", "--diloco.backend", "nccl",
        "--checkpoint.enable", "true", "--checkpoint.interval", "2", "--faults.at", '["1.1@3:kill"]',
        machine=simulated(),
    )  # fmt: skip
    assert run.wait(END_S) == 0, run.tail()
    check_the_states(run)
    assert {commit["incarnation"] for commit in named(run, "sync_committed") if commit["replica"] == 1} == {0, 1}
