import threading
from contextlib import contextmanager
from itertools import count

import pytest

from elastic_train.data import read_monitor
from elastic_train.data.read_ahead import ReadAhead

WAIT_S = 30


def test_the_thread_reads_ahead_up_to_the_depth():
    threads, full = [], threading.Event()

    def items():
        for number in count():
            threads.append(threading.current_thread())
            if number == 3:
                full.set()
            yield number

    ahead = ReadAhead(4)
    ahead.follow(items())

    assert ahead.take() == 0
    assert full.wait(WAIT_S)
    threads[-1].join(WAIT_S)
    assert not threads[-1].is_alive()
    assert len(threads) <= 5
    assert [ahead.take() for _ in range(50)] == list(range(1, 51))


def test_an_error_is_raised_in_order_and_other_items_can_follow():
    ahead = ReadAhead(8)
    ahead.follow(6 // number for number in (2, 1, 0))

    assert [ahead.take(), ahead.take()] == [3, 6]
    with pytest.raises(ZeroDivisionError):
        ahead.take()
    ahead.follow(count(7))
    assert ahead.take() == 7


def test_following_other_items_drops_a_pending_read_without_waiting():
    inside, release = threading.Event(), threading.Event()

    def slow():
        yield "first"
        inside.set()
        release.wait(WAIT_S)
        yield "stale"

    ahead = ReadAhead(2)
    ahead.follow(slow())
    assert ahead.take() == "first"
    assert inside.wait(WAIT_S)

    ahead.follow(count())
    release.set()

    assert [ahead.take(), ahead.take()] == [0, 1]


def test_a_wait_for_a_hub_is_the_ranks_only_once_it_needs_the_item(monkeypatch):
    reports, inside, noticed = [], threading.Event(), threading.Event()

    class Monitor(read_monitor.ReadMonitor):
        @contextmanager
        def wait_for_remote(self, source):
            reports.append((source, threading.current_thread()))
            yield
            reports.append("over")

        def report_retry(self, source, error):
            reports.append(error)
            noticed.set()

    def items():
        yield 1
        with read_monitor.current().wait_for_remote("hub"):
            read_monitor.current().report_retry("hub", "503")
            inside.set()
            noticed.wait(WAIT_S)
        yield from count(2)

    def held_back(items):
        yield next(items)
        taken.wait(WAIT_S)
        yield from items

    monkeypatch.setattr(read_monitor, "_installed", Monitor())
    ahead, taken = ReadAhead(2), threading.Event()
    ahead.follow(held_back(items()))

    assert ahead.take() == 1
    taken.set()
    assert inside.wait(WAIT_S)
    assert reports == []
    assert ahead.take() == 2
    assert reports == [("hub", threading.current_thread()), "503", "over"]


def test_an_item_is_taken_although_the_thread_waits_for_the_hub_again():
    release = threading.Event()

    def items():
        with read_monitor.current().wait_for_remote("hub"):
            waits.wait(WAIT_S)
        yield 1
        with read_monitor.current().wait_for_remote("hub"):
            late.append(not release.wait(5))
        yield from count(2)

    class Monitor(read_monitor.ReadMonitor):
        def wait_for_remote(self, source):
            waits.set()
            return super().wait_for_remote(source)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(read_monitor, "_installed", Monitor())
        ahead, waits, late = ReadAhead(4), threading.Event(), []
        ahead.follow(items())

        assert ahead.take() == 1
        release.set()
        assert (ahead.take(), late) == (2, [False])


def test_a_record_at_which_a_process_died_is_read_only_while_the_step_waits(monkeypatch):
    reports, parked = [], threading.Event()

    class Monitor(read_monitor.ReadMonitor):
        suspects = frozenset({"2"})

        def report_reading(self, record):
            reports.append(record)
            if not record:
                parked.set()

    monkeypatch.setattr(read_monitor, "_installed", Monitor())
    ahead = ReadAhead(4)
    ahead.follow(number for number in count() if read_monitor.begin_record(str(number)))

    assert ahead.take() == 0
    assert parked.wait(WAIT_S)
    assert ahead.take() == 1
    assert reports == ["0", "1", ""]
    assert ahead.take() == 2
