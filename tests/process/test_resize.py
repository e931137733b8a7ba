"""Runs that grow, shrink and move their replicas while they train."""

from itertools import pairwise

import pytest

from elastic_train.events import read_all
from scripts.check_samples import differences, figures, read_run, sample_files
from scripts.testbed.launched_run import LaunchedRun
from tests.process.conftest import Launch
from tests.process.resizing import (
    CHANGE_S,
    NEW_INTERVAL,
    check_successor_came_first,
    first_change,
    grow_and_shrink,
    last_seq,
    stop_and_check,
)
from tests.support.event_logs import named
from tests.support.whole_runs import LOGS_SAMPLES, as_flags, wait_for_joint_commit

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * CHANGE_S)]

CONFIG = "llama3_tiny.toml"
INTERVAL = 6
ENDLESS = 100_000
FLAGS = [
    *LOGS_SAMPLES,
    *as_flags({"orchestrator.replicas": 2, "training.steps": ENDLESS, "diloco.sync_every": INTERVAL, "debug.seed": 7}),
]
STREAMING = as_flags({"diloco.fragments": 2, "diloco.overlap_steps": 1, "orchestrator.procs_per_replica": 2})


def last_readers_of_given_up_shards(run: LaunchedRun) -> set[int]:
    """Return the replicas that have read furthest in the shards that replicas 3 to 5 have read."""
    draws = [draw for file in sample_files(run.run_dir) for draw in read_all(file)]
    last_readers = {draw["shard"]: draw["replica"] for draw in sorted(draws, key=lambda draw: draw["index"])}
    return {last_readers[draw["shard"]] for draw in draws if draw["replica"] > 2}


@pytest.mark.parametrize(
    ("flags", "fragments"),
    [
        pytest.param((), 1, id="plain"),
        pytest.param(STREAMING, 2, id="fragments, overlap, two ranks", marks=pytest.mark.extended),
    ],
)
def test_diloco_goes_from_2_to_6_to_3_replicas_through_kills_and_a_new_interval(
    launch: Launch, flags: list[str], fragments: int
) -> None:
    # Few, so that the replicas soon come to each of them.
    shards = ("--training.dataloader.virtual_shards", "72")
    run = launch(CONFIG, *FLAGS, *shards, "--debug.min_step_s", "0.3", *flags)
    grow_and_shrink(run)
    # A replica reads its least-read shards first. After a kill those are its own, for as many steps as it has missed.
    while not last_readers_of_given_up_shards(run) <= {0, 1, 2}:
        wait_for_joint_commit(run, last_seq(run), slots=range(3))
    sampled = stop_and_check(run)

    change = first_change(run, "diloco.sync_every")["inner_step"]
    syncs = sorted({commit["inner_step"] for commit in named(run, "sync_committed")})
    assert {(step >= change, (after - step) * fragments) for step, after in pairwise([0, *syncs])} == {
        (False, INTERVAL),
        (True, NEW_INTERVAL),
    }
    # Those that were removed lost nothing, and the others went on in their shards.
    for replica in (3, 4, 5):
        draws = [draw for draw in sampled.draws if draw["replica"] == replica]
        committed = sum(event["tokens"] for event in named(run, "sync_committed", "caught_up", replica=replica))
        assert committed == len(draws) * sampled.seq_len
    assert last_readers_of_given_up_shards(run) == {0, 1, 2}


def curve(figure: str, *runs: LaunchedRun) -> dict[int, float]:
    return {record["step"]: record[figure] for run in runs for record in run.metrics()}


@pytest.mark.extended
def test_averaged_gradients_go_from_2_to_6_to_3_replicas_with_the_losses_of_2(launch: Launch) -> None:
    # Six replicas have to split the two micro-batches.
    common = {"diloco.averaging": "gradients", "training.local_batch_size": 3, "lr_scheduler.total_steps": ENDLESS}
    flags = [*FLAGS, *as_flags(common), "--checkpoint.last_save_model_only", "false"]
    old_lr, new_lr = ("--optimizer.lr", "5e-4"), ("--optimizer.lr", "2e-4")
    run = launch(CONFIG, *flags, *old_lr, "--debug.min_step_s", "0.6")
    grow_and_shrink(run, *new_lr)
    sampled = stop_and_check(run)

    step_tokens = 2 * 3 * sampled.seq_len
    assert sampled.samples * sampled.seq_len == sampled.outer_step * step_tokens
    change = first_change(run, "optimizer.lr")["inner_step"]
    # An event of each of the six stands for a sixth of its steps' tokens.
    assert {
        commit["replica"]
        for commit in named(run, "sync_committed", participants=list(range(6)))
        if 6 * commit["tokens"] == commit.get("commits", 1) * step_tokens
    } == set(range(6))

    flags += ["--debug.min_step_s", "0"]
    before = launch(CONFIG, *flags, *old_lr, "--training.steps", str(change), name="before")
    assert before.wait(CHANGE_S) == 0, before.tail()
    resume = ("--resume", str(before.run_dir), "--training.steps", str(sampled.outer_step))
    after = launch(CONFIG, *flags, *new_lr, *resume, name="after")
    assert after.wait(CHANGE_S) == 0, after.tail()
    for figure in ("lr", "loss"):
        assert curve(figure, run) == pytest.approx(curve(figure, before, after), rel=1e-4), figure
    fixed = read_run(after.run_dir)
    assert sampled.committed == fixed.committed
    assert differences(sampled, fixed) == []


@pytest.mark.extended
def test_with_averaged_gradients_a_drained_replica_trains_until_its_successor_has_the_state(launch: Launch) -> None:
    settings = {"scheduler.kind": "process", "diloco.averaging": "gradients", "training.local_batch_size": 2}
    run = launch(CONFIG, *FLAGS, *as_flags(settings), "--debug.min_step_s", "0.2")
    wait_for_joint_commit(run)
    assert run.command("drain", "--replica", "1").returncode == 0
    check_successor_came_first(run, 1, "drain")
    wait_for_joint_commit(run, last_seq(run))
    sampled = stop_and_check(run)

    (ready,), (left, *_) = named(run, "replica_ready", incarnation=1), named(run, "replica_left", replica=1)
    assert (ready["t"] < left["t"], left["incarnation"]) == (True, 0)
    # Its state has the bits of its peer's, or the next quorum would have fenced it.
    assert (len(named(run, "heal_finished")), named(run, "fenced", "sync_retried")) == (1, [])
    assert not [note for note in named(run, "note") if "successor" in note["text"]]
    # Every step has had its whole batch.
    assert sampled.samples == sampled.outer_step * 2 * 2


def test_a_drained_replica_trains_until_its_successor_has_the_state(launch: Launch) -> None:
    run = launch(CONFIG, *FLAGS, "--scheduler.kind", "process", "--debug.min_step_s", "0.2")
    wait_for_joint_commit(run)
    reply = run.command("drain", "--replica", "1")
    assert (reply.returncode, "trains on until its successor is ready" in reply.stdout) == (0, True), reply
    check_successor_came_first(run, 1, "drain")
    wait_for_joint_commit(run, last_seq(run))

    assert figures(stop_and_check(run))["drawn_again"] == 0
    assert [(event["replica"], event["cause"]) for event in named(run, "failure_detected")] == [(1, "preempted")]
