import pytest
import torch

from elastic_train import runtime
from elastic_train.replica.pace import Pace
from tests.support.clocks import ManualClock


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(runtime, "monotonic", (clock := ManualClock()).monotonic)
    return clock


def rank_after(clock, step_s, optimizer_s):
    pace = Pace(torch.device("cpu"))
    for _ in range(3):
        began = pace.mark()
        clock.advance(step_s - optimizer_s)
        pace.begin_alone()
        clock.advance(optimizer_s)
        pace.end_alone()
        pace.add_step(began, tokens=1200)
        # The wait for other replicas.
        clock.advance(100)
    return pace


def taken(paces, reading_s=(0, 0, 0)):
    numbers = []
    for pace, seconds in zip(paces[:-1], reading_s, strict=False):
        pace.take(lambda own: numbers.append(own) or [own], seconds)
    return paces[-1].take(lambda own: [*numbers, own], reading_s[-1])


def test_the_speed_is_that_of_the_slowest_rank_during_its_steps(clock):
    paces = [rank_after(clock, *times) for times in [(2, 0.1), (4, 0.2), (2, 0.1)]]
    assert taken(paces) == {"step_tps": 100, "slowest_rank": 1}
    assert taken(paces) == {}


@pytest.mark.parametrize(("reading_s", "rank"), [((0, 0, 0), None), ((0, 0, 1), 2), ((1, 0, 1), None)])
def test_a_rank_is_the_slowest_only_if_it_stands_out(clock, reading_s, rank):
    paces = [rank_after(clock, 2, optimizer_s) for optimizer_s in (0.1, 0.12, 0.11)]
    assert taken(paces, reading_s).get("slowest_rank") == rank
