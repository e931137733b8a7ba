"""The controller's waits for orphans and for the storage."""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.events import read_all
from elastic_train.futures import cancel_all
from elastic_train.orchestrator import drain, last_state, restore
from elastic_train.orchestrator.last_state import log_unreported_checkpoint, wait_for_orphan_writes
from elastic_train.orchestrator.restart_policy import RequestRestore
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from tests.support.contexts import context_in

END_S = 20


async def nothing() -> None: ...


def orphans_write(run: RunContext, step: int, *, full: bool = True, restores: int = 0) -> None:
    """Leave a checkpoint of outer step 2, of which no event tells."""
    staging = run.folder.path / run.config.checkpoint.folder / "staging"
    staging.mkdir(parents=True)
    finish(
        staging,
        CheckpointInfo(step=step, outer_step=2, state_hash="", full=full, origin={}, restores=restores),
        keep=0,
    )
    run.run_attempt.expect_orphans_until = run.clock.monotonic()


@pytest.mark.parametrize(("full", "restores", "stored"), [(True, 1, 2), (False, 1, 0), (True, 0, 0)])
def test_an_orphan_checkpoint_of_this_run_attempt_outdates_older_holders(
    tmp_path: Path, full, restores, stored
) -> None:
    run = context_in(tmp_path)
    run_attempt = run.run_attempt
    run_attempt.number, run_attempt.holders, run_attempt.outer_steps = 1, {1}, {1: 1}
    orphans_write(run, 20, full=full, restores=restores)
    asyncio.run(wait_for_orphan_writes(run, run_attempt))
    assert (run_attempt.stored_step, run_attempt.is_outdated()) == (stored, bool(stored))


def test_the_ranks_of_the_other_hosts_get_their_time_from_the_end_of_their_actors(tmp_path: Path, monkeypatch) -> None:
    run = context_in(tmp_path)
    monkeypatch.setattr(last_state, "_PEERS_S", 0.0)
    monkeypatch.setattr(last_state, "wait_for_orphan_writes", lambda *_: nothing())
    holder: Any = SimpleNamespace(slot=0, outer_step=2)
    lost_at = run.clock.monotonic()

    async def play() -> None:
        await last_state.spare_orphans_if_needed(run, run.run_attempt, holder, "host_lost", lost_at, lambda: True)

    asyncio.run(play())
    assert run.run_attempt.expect_orphans_until > lost_at + last_state.OWNERLESS_S


@pytest.mark.parametrize("writer", [None, "an orphan", "a rank that died before its event"])
def test_a_drain_calls_the_last_commit_unwritten_only_if_no_one_wrote_it(tmp_path: Path, writer: str | None) -> None:
    run, is_written = context_in(tmp_path), writer is not None
    run.run_attempt.outer_steps[0] = 2
    if is_written:
        orphans_write(run, 20)
    if writer != "an orphan":
        run.run_attempt.expect_orphans_until = 0.0
    draining: Any = drain.Drain(run, [], nothing)
    draining._drain = lambda _: asyncio.sleep(0, True)
    asyncio.run(draining.run(None))
    notes = [event.get("text", "") for event in read_all(run.folder.events)]
    assert any("could not be written" in text for text in notes) != is_written


@pytest.mark.parametrize(
    ("reported", "attempt", "restored_from", "is_logged"),
    [(1, 0, None, True), (2, 0, None, False), (1, 1, 1, False), (0, 1, 2, True)],
    ids=["unreported", "reported", "passed over by a restore", "unreported and restored"],
)
def test_the_log_gets_a_checkpoint_that_no_writer_has_reported(tmp_path, reported, attempt, restored_from, is_logged):
    run = context_in(tmp_path)
    orphans_write(run, 20, full=False)
    run.run_attempt.number = attempt
    run.run_attempt.checkpoint = restored_from and SimpleNamespace(info=SimpleNamespace(outer_step=restored_from))

    assert asyncio.run(log_unreported_checkpoint(run, reported)) == (2 if is_logged else reported)

    logged = [(event["event"], event["path"], event["resumable"]) for event in read_all(run.folder.events)]
    assert logged == [("checkpoint_found", str(run.folder.path / "checkpoint" / "step-20"), False)] * is_logged


def test_the_search_for_an_unreported_checkpoint_gives_up_on_stalled_storage(tmp_path: Path, monkeypatch) -> None:
    run, back = context_in(tmp_path), threading.Event()
    run.config = replace(run.config, recovery=replace(run.config.recovery, stop_timeout_s=0.01))
    orphans_write(run, 20)
    newest_in = last_state.newest_in
    monkeypatch.setattr(last_state, "newest_in", lambda folder: (back.wait(END_S), newest_in(folder))[1])

    assert asyncio.run(log_unreported_checkpoint(run, 1)) == 1
    back.set()


def test_a_run_whose_orphans_have_trained_to_the_end_has_succeeded(tmp_path: Path) -> None:
    run = context_in(tmp_path)
    run.config = replace(run.config, validation=replace(run.config.validation, enable=True))
    orphans_write(run, run.config.training.steps, full=False)
    restorer: Any = restore.Restorer(run, [], nothing)
    restorer._open_barrier, restorer._is_ending = lambda _: nothing(), lambda: False
    run.run_attempt.request_restore(RequestRestore(cause="signal", reason="its ReplicaActor is dead"))
    assert asyncio.run(restorer.supervise()).status == "succeeded"
    assert read_all(run.folder.events)[-1]["text"].startswith(f"step {2 * run.config.diloco.sync_every} was not")


@pytest.mark.parametrize("stored", [1, 2], ids=["a known commit is not stored", "all known commits are stored"])
def test_a_drain_waits_for_a_holder_that_was_cut_off(tmp_path: Path, monkeypatch, stored: int) -> None:
    run, waited = context_in(tmp_path), []
    run.run_attempt.outer_steps[0], run.run_attempt.saved_step = 2, stored
    monkeypatch.setattr(drain, "wait_for_orphan_writes", lambda *_: waited.append(True) or nothing())

    async def play() -> None:
        await drain.Drain(run, [], nothing).run(asyncio.Future())

    asyncio.run(play())
    assert waited == [True]


@pytest.mark.parametrize("wait", ["for orphans", "for a checkpoint"])
def test_storage_that_does_not_answer_does_not_delay_the_end(tmp_path: Path, monkeypatch, wait: str) -> None:
    run, asked, back, answered = context_in(tmp_path), threading.Event(), threading.Event(), []

    def away(*_: object) -> Any:
        asked.set()
        answered.append(back.wait(END_S))
        raise FileNotFoundError

    async def play() -> None:
        run_attempt = run.run_attempt
        if wait == "for orphans":
            monkeypatch.setattr(Path, "iterdir", away)
            run_attempt.expect_orphans_until = 1.0
            task: asyncio.Future[Any] = asyncio.ensure_future(wait_for_orphan_writes(run, run_attempt))
        else:
            monkeypatch.setattr(restore, "step_folders", away)
            restorer: Any = restore.Restorer(run, [], nothing)
            restorer._open_barrier = lambda _: nothing()
            restorer._is_ending = lambda: False
            run_attempt.request_restore(RequestRestore(cause="signal", reason="all are dead"))
            task = asyncio.ensure_future(restorer.supervise())
        assert await asyncio.to_thread(asked.wait, END_S)
        await cancel_all([task])

    asyncio.run(play())
    assert answered == []
    back.set()
