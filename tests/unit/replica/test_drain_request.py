"""When a replica is to leave, and who heeds a warning."""

from elastic_train.replica.drain_request import DrainRequest

LONG_S = 3600.0


def test_nobody_leaves_unasked() -> None:
    notice = DrainRequest()
    assert not notice.given
    assert not notice.leaves_no_time_for(LONG_S)


def test_what_fits_into_the_time_is_still_done() -> None:
    notice = DrainRequest()
    notice.give(LONG_S)
    assert notice.given
    assert not notice.leaves_no_time_for(LONG_S / 2)
    assert notice.leaves_no_time_for(2 * LONG_S)


def test_a_later_word_counts_only_if_it_is_shorter() -> None:
    notice = DrainRequest()
    notice.give(LONG_S)
    notice.give(2 * LONG_S)
    assert notice.leaves_no_time_for(1.5 * LONG_S)
    notice.give(0.0)
    assert notice.leaves_no_time_for(0.0)


def test_a_warning_is_taken_only_where_somebody_heeds_it() -> None:
    notice = DrainRequest()
    assert (notice.warn(), notice.warned) == (False, False)
    notice.accept_sigterm(True)
    assert (notice.warn(), notice.warned) == (True, True)
    notice.accept_sigterm(False)
    assert not notice.warn()
