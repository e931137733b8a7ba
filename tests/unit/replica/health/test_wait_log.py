"""What a rank's data layer reports reaches the heartbeat and the log."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_train.events import EventWriter, read_all
from elastic_train.replica.health.heartbeat import Heartbeat, HeartbeatReader, Phase
from elastic_train.replica.health.wait_log import RankMonitor, WaitLog
from tests.support.clocks import ManualClock
from tests.support.waiting import wait_until

RECORD = "a.jsonl, record 17"
HUB = "the data hub"


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def events(tmp_path: Path, clock: ManualClock) -> EventWriter:
    return EventWriter(tmp_path / "events.jsonl", clock)


@pytest.fixture
def heartbeat(tmp_path: Path) -> Iterator[Heartbeat]:
    heartbeat = Heartbeat(tmp_path / "heartbeat")
    yield heartbeat
    heartbeat.close()


def logged(folder: Path) -> list[dict[str, object]]:
    return [
        {name: value for name, value in event.items() if name != "t"} for event in read_all(folder / "events.jsonl")
    ]


def test_a_read_from_a_hub_has_a_phase_of_its_own_and_blames_no_record(
    tmp_path: Path, heartbeat: Heartbeat, events: EventWriter, clock: ManualClock
) -> None:
    monitor, reader = RankMonitor(heartbeat, events, clock, frozenset()), HeartbeatReader(tmp_path / "heartbeat")

    def seen() -> tuple[Phase, str]:
        sample = reader.read()
        assert sample is not None
        return sample.phase, reader.data_record()

    for phase in (Phase.BUILD, Phase.FIRST_STEP, Phase.STEP, Phase.EVALUATE):
        heartbeat.record_progress(phase)
        monitor.report_reading(RECORD)
        assert seen() == (phase, RECORD)
        with contextlib.suppress(ConnectionError), monitor.wait_for_remote(HUB):
            assert seen() == (Phase.DATA, "")
            raise ConnectionError
        assert seen() == (phase, "")
    assert logged(tmp_path) == []


def test_a_note_is_logged_once(tmp_path: Path, heartbeat: Heartbeat, events: EventWriter, clock: ManualClock) -> None:
    monitor = RankMonitor(heartbeat, events, clock, frozenset({RECORD}))
    for _ in range(2):
        monitor.note("a remark")
    assert logged(tmp_path) == [{"event": "note", "text": "a remark", "once": ["a remark", 0]}]


def test_a_wait_is_logged_once_it_lasts_and_again_when_its_reason_changes(
    tmp_path: Path, events: EventWriter, clock: ManualClock
) -> None:
    waits = WaitLog(events, clock)

    def after(seconds: float, news: str = "") -> int:
        clock.advance(seconds)
        if news:
            waits.set_reason(news)
        waits.poll()
        return len(logged(tmp_path))

    with waits.waiting(HUB):
        assert after(4.0) == 0
    with waits.waiting(HUB), waits.waiting("a part of it"):
        assert [after(4.0), after(1.0), after(60.0)] == [0, 1, 1]
        assert [after(1.0, "503"), after(1.0, "429"), after(30.0), after(60.0)] == [2, 2, 3, 3]
    assert logged(tmp_path) == [
        {"event": "wait_started", "what": HUB, "reason": "", "waited_s": 5.0},
        {"event": "wait_started", "what": HUB, "reason": "503", "waited_s": 66.0},
        {"event": "wait_started", "what": HUB, "reason": "429", "waited_s": 97.0},
        {"event": "wait_ended", "what": HUB, "duration_s": 157.0},
    ]


def test_a_wait_is_logged_while_its_thread_is_busy(tmp_path: Path, events: EventWriter, clock: ManualClock) -> None:
    waits = WaitLog(events, clock)
    with waits.waiting(HUB):
        clock.advance(5.0)
        wait_until(lambda: logged(tmp_path))


def test_a_pause_of_the_process_itself_is_not_logged_as_a_wait(
    tmp_path: Path, events: EventWriter, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A real pause stops the thread that polls too.
    monkeypatch.setattr(WaitLog, "_poll_forever", lambda _: None)
    waits = WaitLog(events, clock)
    with waits.waiting("the quorum"):
        clock.advance(13.0)
        waits.poll(since_last_s=13.0)
        assert logged(tmp_path) == []
        clock.advance(6.0)
        waits.poll()
        assert [event["waited_s"] for event in logged(tmp_path)] == [6.0]
