"""After which inner step a joiner stops, to be at the sync when its peers are."""

from types import SimpleNamespace
from unittest import mock

import pytest

from elastic_train.diloco.interval import Interval, Trained
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates import interval_length
from elastic_train.diloco.updates.interval_length import IntervalTiming
from tests.support.clocks import ManualClock
from tests.support.replica_groups import Alone

STEPS = 100


def train(arrives_at, *, step_s=1.0, peer_step_s=1.0):
    """Return when the joiner stops, and how often it has asked. ``arrives_at`` is the peers' estimate at a time."""
    clock, asked = ManualClock(), []
    interval, began = Interval(OuterSchedule(steps=STEPS, sync_every=STEPS)), clock.monotonic()

    def fetch_time_to_sync(outer_step):
        asked.append(now := clock.monotonic() - began)
        return max(0.0, arrives_at(now) - now), peer_step_s

    peers = SimpleNamespace(fetch_time_to_sync=fetch_time_to_sync)
    timing = IntervalTiming(SimpleNamespace(replica_group=Alone(), peers=peers), interval)
    with mock.patch.object(interval_length, "runtime", clock):
        while not (interval.full or (interval.done and timing.ask_if_peers_arrive_soon())):
            clock.advance(step_s)
            interval.add(Trained(tokens=1, seconds=step_s))
    return clock.monotonic() - began, len(asked)


@pytest.mark.parametrize(("step_s", "stops_at"), [(1.0, 60.0), (7.0, 56.0)])
def test_a_joiner_stops_after_the_last_step_that_fits(step_s, stops_at):
    stopped, requests = train(lambda now: 60.5, step_s=step_s)
    assert stopped == stops_at
    assert requests <= 8


@pytest.mark.parametrize("later_s", [-10, 10])
def test_a_joiner_follows_peers_that_change_their_estimate(later_s):
    assert train(lambda now: 60.5 if now < 20 else 60.5 + later_s)[0] == 60 + later_s


def test_a_joiner_trains_on_if_no_peer_has_an_estimate():
    assert train(lambda now: 0.0, peer_step_s=0.0)[0] == STEPS
