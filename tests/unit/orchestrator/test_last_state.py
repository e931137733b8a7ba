"""The controller's waits for orphans and for the storage."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from elastic_train.futures import cancel_all
from elastic_train.orchestrator import drain, restore
from elastic_train.orchestrator.last_state import wait_for_cut_off
from elastic_train.orchestrator.run_attempt import RestoreRequest
from tests.support.contexts import context_in

END_S = 20


async def nothing() -> None: ...


@pytest.mark.parametrize(("stored", "waits"), [(1, True), (2, False)])
def test_a_drain_waits_for_a_holder_that_was_cut_off(tmp_path: Path, monkeypatch, stored: int, waits: bool) -> None:
    run, waited = context_in(tmp_path), []
    run.run_attempt.outer_steps[0], run.run_attempt.saved_step = 2, stored
    monkeypatch.setattr(drain, "wait_for_cut_off", lambda *_: waited.append(True) or nothing())

    async def play() -> None:
        await drain.Drain(run, [], nothing).run(asyncio.Future())

    asyncio.run(play())
    assert bool(waited) == waits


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
            monkeypatch.setattr(Path, "read_bytes", away)
            run_attempt.cut_off_until = 1.0
            task: asyncio.Future[Any] = asyncio.ensure_future(wait_for_cut_off(run, run_attempt))
        else:
            monkeypatch.setattr(restore, "step_folders", away)
            restorer: Any = restore.Restorer(run, [], nothing)
            restorer._release = lambda _: nothing()
            restorer._is_ending = lambda: False
            run_attempt.ask_to_restore(RestoreRequest(cause="signal", reason="all are dead"))
            task = asyncio.ensure_future(restorer.keep())
        assert await asyncio.to_thread(asked.wait, END_S)
        await cancel_all([task])

    asyncio.run(play())
    assert answered == []
    back.set()
