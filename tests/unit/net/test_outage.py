import logging

import pytest

from elastic_train.net.outage import OutageLogger
from tests.support.clocks import ManualClock


def test_an_outage_is_logged_at_its_start_every_minute_and_at_its_end(caplog: pytest.LogCaptureFixture) -> None:
    clock = ManualClock()
    outage = OutageLogger("it", logging.getLogger("outage"), clock)
    caplog.set_level(logging.INFO)
    outage.record_success()
    for _ in range(700):
        outage.record_failure("refused")
        clock.advance(0.2)
    outage.record_success()
    outage.record_success()
    assert caplog.messages == [
        "it does not answer; retrying: refused",
        "it has not answered for 60 s: refused",
        "it has not answered for 120 s: refused",
        "it answers again, after 140.0 s",
    ]
