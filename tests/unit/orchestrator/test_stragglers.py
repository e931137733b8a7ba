"""Which replicas count as slow, from played speeds."""

import random

import pytest

from elastic_train.events import EventLog
from elastic_train.orchestrator.stragglers import Stragglers
from tests.support.clocks import ManualClock
from tests.support.event_logs import named


class Speeds:
    """Replicas of four ranks on two hosts each, which log once in two seconds."""

    def __init__(self, folder, *hardware):
        self.folder, self.clock, self.chance = folder, ManualClock(), random.Random(0)
        self.log = EventLog(folder / "events.jsonl", self.clock)
        self.stragglers = Stragglers(self.log, self.clock, ranks=4)
        self.log.subscribe(self.stragglers.on_event)
        for slot, name in enumerate(hardware):
            self.start(slot, name)

    def start(self, slot, hardware, hosts="ab"):
        self.log.emit("allocation_granted", replica=slot, hosts=[f"{host}{slot}" for host in hosts])
        self.log.emit("first_step", replica=slot, inner_step=1, hardware=hardware)

    def train(self, seconds, *speeds, ranks=(), noise=0.05):
        """A speed of None is of a replica that logs nothing."""
        for _ in range(seconds // 2):
            self.clock.advance(2)
            for slot, tps in enumerate(speeds):
                record = {"replica": slot, "step": 1, "step_tps": tps and tps * self.chance.gauss(1, noise)}
                self.stragglers.on_metrics(record | ({"slowest_rank": ranks[slot]} if ranks else {}))

    def slow(self, *fields):
        return [tuple(event.get(name) for name in fields) for event in named(self.folder, "replica_slow")]


@pytest.mark.parametrize("replicas", [2, 5])
def test_one_that_is_slower_than_its_peers_is_named_once_until_it_has_recovered(tmp_path, replicas):
    speeds, healthy = Speeds(tmp_path, *["H100"] * replicas), [100] * (replicas - 1)
    speeds.train(600, 70, *healthy)
    assert speeds.slow("replica", "than", "hosts", "host", "rank") == [(0, "peers", ["a0", "b0"], None, None)]
    assert speeds.slow("usual_tps", "step_tps") == [(pytest.approx(100, rel=0.1), pytest.approx(70, rel=0.1))]
    speeds.train(60, 100, *healthy)
    assert speeds.stragglers.suspects_of(0) == ()
    speeds.train(60, 50, *healthy)
    assert (len(speeds.slow()), speeds.stragglers.suspects_of(0)) == (2, ("a0", "b0"))


@pytest.mark.parametrize(("ranks", "blamed"), [((3, None), (3, "b0")), ((3, 3), (None, None))])
def test_the_slowest_rank_and_its_host_are_named_unless_that_rank_is_slowest_everywhere(tmp_path, ranks, blamed):
    speeds = Speeds(tmp_path, "H100", "H100")
    speeds.train(60, 50, 100, ranks=ranks)
    assert speeds.slow("rank", "host") == [blamed]


def test_noise_hiccups_absences_and_a_slowdown_of_all_raise_no_alarm(tmp_path):
    speeds = Speeds(tmp_path, "H100", "H100", "H100", "MI355X")
    speeds.train(7200, 100, 95, 103, 150, noise=0.15)
    speeds.train(10, 10, 100, 100, 10)
    speeds.train(120, 100, 100, 100, 150)
    speeds.train(120, 50, 50, 50, 75)
    speeds.train(120, 200, None, None, 150)
    speeds.train(120, 100, 100, 100, 150)
    assert speeds.slow("replica") == []


@pytest.mark.parametrize("others", [(), (300,)])
def test_one_without_its_like_is_compared_with_its_own_past_on_those_hosts(tmp_path, others):
    speeds = Speeds(tmp_path, "A100", *["H100"] * len(others))
    speeds.train(600, 100, *others)
    assert speeds.slow() == []
    speeds.train(3600, 60, *others)
    assert speeds.slow("replica", "than") == [(0, "past")]
    speeds.start(0, "T4", hosts="cd")
    speeds.train(600, 20, *others)
    assert len(speeds.slow()) == 1


def test_it_counts_the_moves_that_have_not_helped(tmp_path):
    speeds = Speeds(tmp_path, "H100", "H100")
    for count, tps in [(1, 50), (2, 50), (0, 100)]:
        speeds.start(0, "H100")
        speeds.train(60, tps, 100)
        assert speeds.stragglers.slow_in_a_row[0] == count
