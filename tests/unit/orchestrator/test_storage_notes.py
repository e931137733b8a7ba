import asyncio
from pathlib import Path

import pytest

from elastic_train.events import read_all
from elastic_train.orchestrator.storage_notes import StorageNotes, flush_last_lines
from elastic_train.storage.relay import RelayedLines
from tests.support.clocks import ManualClock
from tests.support.disks import disk_or_skip


def test_a_stall_gets_one_note_at_its_beginning_and_one_with_its_length() -> None:
    clock, notes = ManualClock(0.0), list[str]()
    storage = StorageNotes(Path("/runs/a"), clock, notes.append)
    for unanswered_s in (0, 1, 2, 0, *range(600), 0, 0):
        storage.update(unanswered_s)
        clock.advance(1)

    assert [note.partition(".")[0] for note in notes] == [
        "the file system of /runs/a does not answer",
        "the file system of /runs/a answers again, after 600 s",
    ]


def test_the_end_waits_for_the_last_lines_and_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_train.orchestrator.storage_notes.STALL_S", 0.0)

    async def end() -> None:
        messages: asyncio.Queue[str] = asyncio.Queue()
        with disk_or_skip(tmp_path) as disk:
            with disk.stalled():
                lines = RelayedLines(disk.path / "events")
                lines.append({"last": True})
                waiting = asyncio.ensure_future(flush_last_lines([lines], messages.put_nowait, lambda: False))
                assert (await messages.get()).startswith(f"waiting for the last lines of {lines.path}")
                await flush_last_lines([lines], lambda _: None, is_forced=lambda: True)
                assert not waiting.done()
            await waiting
            assert read_all(lines.path) == [{"last": True}]

    asyncio.run(end())


def test_lines_that_the_disk_never_took_are_named(tmp_path: Path) -> None:
    refused, written, messages = RelayedLines(Path("/dev/full")), RelayedLines(tmp_path / "lines"), list[str]()
    for lines in (refused, written):
        lines.append({"event": "run_finished"})
    asyncio.run(flush_last_lines([refused, written], messages.append, lambda: False))
    assert [text.partition(",")[0] for text in messages] == ["/dev/full lacks some lines"]
