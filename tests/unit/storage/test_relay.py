"""A relay takes what is written whatever its disk does, and the file gets it in order."""

import os
import resource
import signal
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.events import read_all
from elastic_train.storage.line_file import BACKLOG_BYTES
from elastic_train.storage.relay import Relay, RelayedLines
from elastic_train.storage.relay_process import Backlog
from tests.support.disks import disk_or_skip
from tests.support.programs import run_program
from tests.support.waiting import wait_until

LONG_S = 60.0


@pytest.mark.parametrize("fuse", [True, False], ids=["stopped server", "frozen"])
def test_far_more_than_a_pipe_holds_is_taken_during_a_stall(tmp_path: Path, fuse: bool) -> None:
    records = [{"n": number, "text": "x" * 1000} for number in range(2000)]
    with disk_or_skip(tmp_path, fuse=fuse) as disk:
        with disk.stalled():
            lines, text = RelayedLines(disk.path / "new" / "lines"), Relay(disk.path / "new" / "text")
            for record in records:
                lines.append(record)
                text.write(b"y" * 1000)
            lines.close()
            text.close()
            assert not (disk.behind / "new").exists()
            assert not lines.wait(0)
        assert lines.wait(LONG_S)
        assert text.wait(LONG_S)
        assert read_all(lines.path) == records
        assert (disk.path / "new" / "text").read_bytes() == b"y" * 2_000_000


def test_a_record_outlives_its_killed_writer(tmp_path: Path) -> None:
    program = """
import os, pathlib, sys
from elastic_train.storage.relay import RelayedLines
RelayedLines(pathlib.Path(sys.argv[1])).append({"last": True})
os.kill(os.getpid(), 9)
"""
    assert run_program(program, tmp_path / "lines").returncode == -signal.SIGKILL
    assert wait_until(lambda: read_all(tmp_path / "lines")) == [{"last": True}]


def test_a_killed_relay_is_replaced(tmp_path: Path) -> None:
    lines = RelayedLines(tmp_path / "lines")
    wait_until(lambda: [child for child in psutil.Process().children() if str(lines.path) in child.cmdline()])[0].kill()
    assert lines.wait(LONG_S)
    lines.append({"n": 1})
    lines.close()
    assert lines.wait(LONG_S)
    assert read_all(lines.path) == [{"n": 1}]


def test_a_relay_keeps_more_than_the_backlog_limit_while_the_disk_is_full(tmp_path: Path) -> None:
    lines, count = RelayedLines(tmp_path / "lines"), 2 * BACKLOG_BYTES // 100_000
    resource.prlimit(lines._relay._pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
    for number in range(count):
        lines.append({"n": number, "text": "x" * 100_000})
    resource.prlimit(lines._relay._pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    lines.close()
    assert lines.wait(LONG_S)
    assert ([record["n"] for record in read_all(lines.path)], lines.has_failed) == (list(range(count)), False)


def test_records_wait_until_their_file_can_be_opened(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "folder").touch()
    lines = RelayedLines(tmp_path / "folder" / "lines")
    lines.append({"n": 0})
    wait_until(lambda: capfd.readouterr().err)
    (tmp_path / "folder").unlink()
    lines.close()
    assert lines.wait(LONG_S)
    assert (read_all(lines.path), lines.has_failed) == ([{"n": 0}], False)


def test_a_relayed_console_does_not_block_on_an_unread_pipe() -> None:
    program = """
import os
from elastic_train.process_setup import relayed_console
unread, console = os.pipe()
os.dup2(console, 1)
with relayed_console():
    print("x" * 1_000_000, flush=True)
    assert len(os.fdopen(unread).readline()) == 1_000_001
"""
    run_program(program)


def test_a_console_that_is_a_file_keeps_its_order(tmp_path: Path) -> None:
    program = """
import os, stat, sys
from elastic_train.process_setup import relayed_console
os.dup2(os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), 1)
print("before")
with relayed_console():
    print("pipe:", stat.S_ISFIFO(os.fstat(1).st_mode))
print("after")
"""
    run_program(program, tmp_path / "out")
    assert (tmp_path / "out").read_text() == "before\npipe: True\nafter\n"


@given(lengths=st.lists(st.integers(0, 50_000), max_size=12), torn=st.integers(0, 9), limit=st.integers(1, 400_000))
def test_a_backlog_keeps_the_newest_whole_lines_and_counts_the_rest(
    tmp_path_factory: pytest.TempPathFactory, lengths: list[int], torn: int, limit: int
) -> None:
    content = b"".join(b"<" + b"x" * length + b"\n" for length in lengths)
    path = tmp_path_factory.mktemp("input") / "input"
    path.write_bytes(content + b"y" * torn)
    backlog, source = Backlog(limit), os.open(path, os.O_RDONLY)
    backlog.fill(source, whole_lines=True)
    os.close(source)

    pieces = list(backlog)

    kept = b"".join(piece for _, piece in pieces)
    assert len(kept) <= limit
    assert content.endswith(kept)
    assert kept[:1] in (b"", b"<")
    assert kept == content or len(content) > limit
    assert not kept or sum(dropped for dropped, _ in pieces) == len(content) - len(kept)
