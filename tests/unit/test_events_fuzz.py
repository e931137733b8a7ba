"""A log as editors save it reads like the original, and no damaged line stops a reader."""

import codecs
import io
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import generate_latest
from rich.console import Console

from elastic_train.config import EnvironmentProblem
from elastic_train.event_types import EVENTS
from elastic_train.events import FIELD_CHECKS, LINE_LIMIT, REPLICA_LIMIT, EventLog, Record, read_all, read_records
from elastic_train.observe import status
from elastic_train.observe.dashboard.page_state import PageState
from elastic_train.observe.dashboard.prometheus import RunCollector
from elastic_train.observe.report import page
from elastic_train.observe.report.reported_run import Run
from tests.support import walkthrough
from tests.support.clocks import ManualClock
from tests.support.mutations import DEEP, changed, damaged, fuzz, values

CLOCK = ManualClock(walkthrough.START + 20)
LOG, METRICS = walkthrough.mixed_events(), walkthrough.metrics_records()
NOTE = {"t": 1.0, "event": "note", "text": "x"}


def lines(*records: Any) -> bytes:
    return b"".join(json.dumps(record).encode() + b"\n" for record in records)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "events.jsonl"


def test_every_field_of_an_event_has_a_check() -> None:
    assert {name for kind in EVENTS.values() for name in kind.fields} - FIELD_CHECKS.keys() == set()


@pytest.mark.parametrize("name", ["events.jsonl", "metrics.jsonl"])
def test_the_checks_pass_all_that_a_run_wrote(stored_run: Path, name: str) -> None:
    assert read_all(stored_run / name) == [json.loads(line) for line in (stored_run / name).read_bytes().splitlines()]


@pytest.mark.parametrize(
    "saved",
    [
        lambda log: codecs.BOM_UTF8 + log,
        lambda log: log.replace(b"\n", b"\r\n"),
        lambda log: log.replace(b"\n", b"\n\n"),
        lambda log: log.rstrip(),
        lambda log: log.replace(b"\n", b"\n" + bytes(100), 1),
    ],
    ids=["byte-order mark", "CRLF", "blank lines", "no last line end", "zeros after a crash"],
)
def test_a_log_reads_the_same_however_it_was_saved(
    path: Path, saved: Callable[[bytes], bytes], caplog: pytest.LogCaptureFixture
) -> None:
    path.write_bytes(saved(lines(*LOG)))
    assert read_all(path) == LOG
    assert not caplog.records


def test_a_replica_may_fail_before_its_first_incarnation(path: Path) -> None:
    failure = walkthrough.event(1.0, "failure_detected", 0, -1, cause="host_lost", step=0)
    path.write_bytes(lines(failure))
    assert read_all(path) == [failure]


def test_integral_floats_are_read_as_integers(path: Path) -> None:
    path.write_bytes(lines(NOTE | {"replica": 1.0, "participants": [0.0, 1.0]}))
    assert lines(*read_all(path)) == lines(NOTE | {"replica": 1, "participants": [0, 1]})


def test_a_last_line_is_read_once_if_its_end_comes_later(path: Path) -> None:
    path.write_bytes(lines(NOTE).rstrip())
    first, offset = read_records(path, 0)
    second = EventLog(path, CLOCK).emit("note", text="y")
    assert (first, read_records(path, offset)[0]) == ([NOTE], [second])


def test_utf_16_log_is_skipped_with_a_warning(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path.write_bytes(lines(*LOG).decode().encode("utf-16"))
    assert read_all(path) == []
    assert caplog.messages == [f"{path} is saved as UTF-16, and is not read: save it as UTF-8"]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (lines(NOTE | {"text": "x" * 2 * LINE_LIMIT}), f"it has more than {LINE_LIMIT} bytes"),
        (DEEP + b"\n", "it is not a JSON object"),
        (lines({"event": "note"}), "it has no t"),
        (lines(NOTE | {"t": float("nan")}), "it has no t"),
        (lines(NOTE | {"t": 1e300}), "its t cannot be 1e+300"),
        (lines(NOTE | {"seq": "1"}), "its seq cannot be '1'"),
        (lines(NOTE | {"replica": True}), "its replica cannot be True"),
        (lines(NOTE | {"total_bytes": 0}), "its total_bytes cannot be 0"),
        (lines(LOG[0] | {"replicas": REPLICA_LIMIT + 1}), f"its replicas cannot be {REPLICA_LIMIT + 1}"),
        (lines(LOG[0] | {"replicas": [0]}), "its replicas cannot be [0]"),
    ],
    ids=range(10),
)
def test_a_line_is_skipped_with_its_reason(
    path: Path, line: bytes, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    path.write_bytes(line + lines(NOTE))
    assert read_all(path) == [NOTE]
    assert caplog.messages == [f"{path}: skipped the line at byte 0: {reason}"]


def test_many_damaged_lines_are_counted(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path.write_bytes(b"x\n" * 1000)
    assert read_all(path) == []
    assert caplog.messages[5:] == [f"{path}: skipped 995 more lines before byte 2000"]


def test_values_that_readers_cannot_use_are_replaced(path: Path) -> None:
    path.write_bytes(lines(NOTE | {"text": "\ud83d", "loss": float("inf"), "duration_s": None, "later": [1]}))
    assert read_all(path) == [NOTE | {"text": "\ufffd", "loss": None, "later": [1]}]


@fuzz()
@given(line=damaged(lines(LOG[0])) | st.binary(max_size=60), limit=st.integers(1, 200))
def test_arbitrary_bytes_do_not_hide_neighbouring_lines(path: Path, line: bytes, limit: int) -> None:
    path.write_bytes(lines(NOTE) + line + b"\n" + lines(LOG[-1]))
    records, offset = list[Record](), 0
    while offset < path.stat().st_size:
        batch, after = read_records(path, offset, limit)
        assert after > offset
        records, offset = records + batch, after
    assert (records[0], records[-1]) == (NOTE, LOG[-1])


@st.composite
def with_changes(draw: st.DrawFn, records: list[Record]) -> list[Any]:
    """A part of a log in which some records are changed."""
    log: list[Any] = list(records)
    for index in draw(st.lists(st.integers(0, len(log) - 1), max_size=8)):
        log[index] = draw(changed(records[index]))
    return log[: len(log) - draw(st.sampled_from([0, 1, len(log) // 2]))]


@st.composite
def any_event(draw: st.DrawFn) -> Record:
    name = draw(st.sampled_from(sorted(EVENTS)))
    plausible = st.sampled_from([0, 1, 2**63 - 1, 9e9, -9e9, 1e-320, "", "x", [], [0, 7], True]) | values
    fields = {
        field: draw(plausible.filter(FIELD_CHECKS[field]))
        for field in EVENTS[name].fields
        if field in FIELD_CHECKS and draw(st.integers(0, 9)) < 9
    }
    return walkthrough.event(draw(st.floats(0, 15)), name, draw(st.sampled_from([0, 1, 7, None])), **fields)


def write(folder: Path, events: list[Any], more: list[Record], metrics: list[Any]) -> None:
    (folder / "events.jsonl").write_bytes(lines(*events[:45], *more, *events[45:]))
    (folder / "metrics.jsonl").write_bytes(lines(*metrics))


logs = given(events=with_changes(LOG), more=st.lists(any_event(), max_size=3), metrics=with_changes(METRICS))


@fuzz(40)
@logs
def test_status_and_dashboard_show_any_log(
    tmp_path: Path, events: list[Any], more: list[Record], metrics: list[Any]
) -> None:
    write(tmp_path, events, more, metrics)
    output = io.StringIO()
    for as_json in (False, True):
        status.show(tmp_path, as_json, console=Console(file=output), clock=CLOCK)
    assert output.getvalue().encode()

    state = PageState(tmp_path, CLOCK)
    state.read()
    json.dumps([state.full_state(), state.take_changes(), state.status(), state.window(0.0, 15.0)])
    assert generate_latest(RunCollector(state))


@pytest.mark.slow
@fuzz(2)
@logs
def test_a_report_is_drawn_of_any_log(
    tmp_path: Path, events: list[Any], more: list[Record], metrics: list[Any]
) -> None:
    write(tmp_path, events, more, metrics)
    assert page.write([tmp_path], CLOCK).page.is_file()


def test_a_log_of_garbage_is_no_run(path: Path) -> None:
    path.write_bytes(lines({"t": "noon", "event": "note"}, [1]))
    with pytest.raises(EnvironmentProblem):
        Run.read(path.parent, CLOCK)
