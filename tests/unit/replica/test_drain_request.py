"""When a replica is to leave, and when it accepts SIGTERM."""

import sys

from elastic_train.replica.drain_request import DrainRequest

LONG_S = 3600.0


def test_no_replica_leaves_without_a_request() -> None:
    drain_request = DrainRequest()
    assert not drain_request.is_requested
    assert not drain_request.leaves_no_time_for(LONG_S)


def test_a_drain_leaves_time_for_work_that_ends_before_its_deadline() -> None:
    drain_request = DrainRequest()
    drain_request.request(LONG_S)
    assert drain_request.is_requested
    assert not drain_request.leaves_no_time_for(LONG_S / 2)
    assert drain_request.leaves_no_time_for(2 * LONG_S)


def test_a_later_request_can_only_shorten_the_deadline() -> None:
    drain_request = DrainRequest()
    drain_request.request(LONG_S)
    drain_request.request(2 * LONG_S)
    assert drain_request.leaves_no_time_for(1.5 * LONG_S)
    drain_request.request(0.0)
    assert drain_request.leaves_no_time_for(0.0)


def test_a_warning_is_taken_only_while_sigterm_is_accepted() -> None:
    drain_request = DrainRequest()
    assert (drain_request.warn(), drain_request.warned) == (False, False)
    drain_request.accepts_sigterm = True
    assert (drain_request.warn(), drain_request.warned) == (True, True)
    drain_request.accepts_sigterm = False
    assert not drain_request.warn()


def test_a_warning_takes_no_lock_that_a_second_signal_would_wait_for() -> None:
    request, calls = DrainRequest(), []
    request.accepts_sigterm = True
    sys.setprofile(lambda frame, event, _: calls.append(frame.f_code.co_name) if event == "call" else None)
    try:
        request.warn()
    finally:
        sys.setprofile(None)

    assert request.warned
    assert calls == ["warn"]
