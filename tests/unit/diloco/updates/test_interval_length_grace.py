"""How many inner steps a replica trains after it has loaded a peer's state, with ``diloco.grace_s``."""

from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.diloco.interval import Interval, Trained
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates import interval_length
from elastic_train.diloco.updates.interval_length import GraceTiming
from tests.support.clocks import ManualClock
from tests.support.replica_groups import Alone


class Joiner:
    """Its peers take a second for a step, and reach their sync in 10.5 s."""

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock
        self.interval = Interval(OuterSchedule(steps=100, sync_every=20))
        peers: Any = SimpleNamespace(fetch_time_to_sync=lambda _: (10.5, 1.0), has_reached=lambda _: False)
        endpoint: Any = SimpleNamespace(set_at_sync=lambda _: None)
        self.grace_timing = GraceTiming(1.0, self.interval, Alone(), peers, endpoint)

    def steps(self, *, has_requested: bool = False, first_s: float = 1.0, quorum_after: int = 100) -> int:
        """Load a state, train until the interval is over, and return its steps."""
        self.interval.begin(self.interval.outer_step + 1)
        self.grace_timing.on_state_loaded(has_requested=has_requested)
        while not self.interval.full:
            seconds = 1.0 if self.interval.tokens else first_s
            self._clock.advance(seconds)
            self.interval.add(Trained(tokens=1, seconds=seconds))
            self.grace_timing.on_step_ended(has_quorum=self.interval.done >= quorum_after)
        return self.interval.done


@pytest.fixture
def joiner(monkeypatch: pytest.MonkeyPatch) -> Joiner:
    monkeypatch.setattr(interval_length, "runtime", clock := ManualClock())
    return Joiner(clock)


@pytest.mark.parametrize(("first_s", "steps"), [(1.0, 10), (4.0, 7), (11.0, 1)])
def test_a_joiner_trains_until_its_peers_arrive(joiner: Joiner, first_s: float, steps: int) -> None:
    assert joiner.steps(first_s=first_s) == steps


def test_a_slow_first_step_does_not_shorten_the_next_interval(joiner: Joiner) -> None:
    joiner.steps(first_s=8.0)
    joiner.interval.begin(2)
    joiner.grace_timing.on_commit([1.0, 1.0, joiner.interval.pace_s], [20] * 3, 2, 0)
    assert joiner.interval.quota == 20


@pytest.mark.parametrize(("has_requested", "steps"), [(True, 10), (False, 0)])
def test_a_joiner_that_missed_a_sync_trains_only_if_its_request_is_pending(
    joiner: Joiner, has_requested: bool, steps: int
) -> None:
    joiner.steps()
    assert joiner.steps(has_requested=has_requested) == steps


@pytest.mark.parametrize(("has_requested", "steps"), [(True, 0), (False, 10)])
def test_no_quorum_waits_for_a_step_of_a_member_that_was_late(joiner: Joiner, has_requested: bool, steps: int) -> None:
    joiner.grace_timing.on_commit([1.0] * 3, [20] * 3, 2, 0)
    assert joiner.steps(has_requested=has_requested) == steps


def test_a_quorum_that_comes_early_waits_for_one_step_at_most(joiner: Joiner) -> None:
    assert joiner.steps(has_requested=True, quorum_after=3) == 3


def test_an_interval_that_is_begun_again_is_whole(joiner: Joiner) -> None:
    joiner.steps()
    joiner.interval.begin(joiner.interval.outer_step)
    joiner.interval.add(Trained(tokens=1, seconds=1.0))
    joiner.grace_timing.on_step_ended(has_quorum=False)
    assert joiner.interval.quota == 20
