"""Every sample enters the model exactly once, also in a run whose replicas are killed."""

import pytest

from elastic_train.run_state.state import RunState
from tests.process.conftest import Launch
from tests.support.whole_runs import check_samples, inject

END_S = 200
SEQ_LEN = 64
FLAGS = [
    *("--training.steps", "150", "--diloco.sync_every", "5", "--debug.min_step_s", "0.05"),
    *("--training.dataloader.log_samples", "true", "--checkpoint.last_save_model_only", "false"),
]


@pytest.mark.slow
@pytest.mark.timeout(2 * END_S)
def test_every_sample_counts_once_whichever_replica_is_killed(launch: Launch) -> None:
    run = launch("llama3_tiny.toml", *FLAGS, "--faults.at", '["0.0@8:kill", "1.0@12/commit:kill"]')
    # So that a replica has the state when the last one is killed.
    run.wait_for_event("joined", END_S, lambda event: event["replica"] == 0)
    inject(run, "kill", replica=2)
    assert run.wait(END_S) == 0, run.tail()
    assert sum(event["event"] == "fault_injected" for event in run.events()) == 3

    code, report = check_samples(run)
    assert (code, report["failed"]) == (0, [])
    (figures,) = report["runs"]
    assert figures["outer_step"] == 30
    assert figures["samples"] > 150
    # Progress in tokens counts the same, also those of a replica that died in its commit.
    assert RunState.of(run.events()).tokens_in_model == SEQ_LEN * figures["samples"]
    # What died with the replicas was read again.
    assert figures["drawn_again"] > 0

    # The check sees it if one line is missing.
    log = run.run_dir / "samples" / "reader_0.jsonl"
    log.write_text("".join(log.read_text().splitlines(keepends=True)[1:]))
    code, report = check_samples(run)
    assert code == 1
    assert "shard 0: sample 0 is committed and was never drawn" in report["failed"][0]
