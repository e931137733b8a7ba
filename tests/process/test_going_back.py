"""One model over four runs: back to an earlier step, then on from the end as a job that is requeued."""

import sys
import tomllib
from pathlib import Path

import psutil
import pytest

from elastic_train.observe.status import read_run_state
from elastic_train.replica.checkpoint.storage import check, step_folders
from scripts.testbed.process_tree import MarkedProcess
from tests.process.conftest import Launch, server_prefix
from tests.support.event_logs import check_invariants, named

END_S = 200
FLAGS = [
    *("--training.steps", "10", "--diloco.sync_every", "4", "--orchestrator.replicas", "1"),
    *("--checkpoint.interval", "4", "--checkpoint.last_save_model_only", "false"),
]


def steps_in(run: Path) -> list[int]:
    return sorted(check(path).info.step for path in step_folders(run / "checkpoint"))


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.extended
def test_a_run_resumes_from_an_earlier_step_and_goes_on_as_a_requeued_job(
    launch: Launch, fork_server: psutil.Process, tmp_path: Path
) -> None:
    first = launch("llama3_tiny.toml", *FLAGS, "--checkpoint.enable", name="first")
    assert first.wait(END_S) == 0, first.tail()
    earliest, written = step_folders(first.run_dir / "checkpoint")[-1], steps_in(first.run_dir)
    assert (earliest.name, written[-1]) == ("step-4", 10)

    # Its only replica dies before the run has a checkpoint of its own.
    second = launch(
        str(first.run_dir / "config.toml"), "--resume", str(first.run_dir), "--checkpoint.load_step", "4",
        "--checkpoint.keep_latest_k", "1", "--faults.at", '["0.0@6:kill"]', name="second",
    )  # fmt: skip
    assert second.wait(END_S) == 0, second.tail()
    assert [event["path"] for event in named(second, "run_restored")] == [str(earliest)] * 2
    losses = {record["step"]: record["loss"] for record in first.metrics()}
    assert {record["step"]: record["loss"] for record in second.metrics()} == {s: losses[s] for s in range(5, 11)}
    stored = (second.run_dir / "config.toml").read_text()
    assert tomllib.loads(stored)["checkpoint"]["load_step"] == -1

    # Step 10 is no multiple of the interval. The job has other replicas, another batch and another length.
    config, job = tmp_path / "longer.toml", [tmp_path / "job", tmp_path / "job-2"]
    for old, new in [
        ("\nsteps = 10\n", "\nsteps = 10000\n"),
        ("\nreplicas = 1\n", "\nreplicas = 2\n"),
        ("\nlocal_batch_size = 2\n", "\nlocal_batch_size = 3\n"),
        ("\nkeep_latest_k = 1\n", "\nkeep_latest_k = 2\n"),
        ('["0.0@6:kill"]', "[]"),
    ]:
        assert old in stored
        stored = stored.replace(old, new)
    config.write_text(stored)
    command = [
        *(*server_prefix(fork_server), sys.executable, "-P", "-m", "elastic_train", "controller-job"),
        *(str(config), "--run_dir", str(job[0]), "--resume", str(second.run_dir)),
    ]
    with MarkedProcess(command, tmp_path / "job.console") as evicted:
        evicted.wait_until(lambda: bool(named(job[0], "checkpoint_saved")) or evicted.process.poll() is not None, END_S)
        evicted.process.terminate()
        assert evicted.wait(END_S) == 130, evicted.tail()
    end = steps_in(job[0])[-1] + 8
    config.write_text(stored.replace("\nsteps = 10000\n", f"\nsteps = {end}\n"))
    with MarkedProcess(command, tmp_path / "job-2.console") as requeued:
        assert requeued.wait(END_S) == 0, requeued.tail()

    commits = {event["outer_step"]: event for run in job for event in named(run, "sync_committed")}
    assert [event["inner_step"] for event in commits.values()] == list(range(14, end + 1, 4))
    assert (steps_in(job[0]), steps_in(job[1])) == ([], [end - 4, end])
    assert (steps_in(first.run_dir), steps_in(second.run_dir)) == (written, [10])
    for run in job:
        check_invariants(run)

    trained = 10 * 2 * 64 + sum(event["all_tokens"] for event in commits.values())
    run_state = read_run_state(job[1])
    assert check(job[1] / "checkpoint" / f"step-{end}").info.tokens == run_state.tokens_in_model == trained
    assert run_state.tokens_planned == (10 * 2 + (end - 10) * 2 * 3) * 64
    notes = [event["text"] for event in named(job[1], "note") if "keeps its checkpoints" in event["text"]]
    assert [note.partition(" ")[0] for note in notes] == [str(run.run_dir / "checkpoint") for run in (second, first)]
