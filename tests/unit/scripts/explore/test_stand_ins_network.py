"""The faults of a simulated link."""

import pytest

from scripts.explore.kernel import KERNEL, Process
from scripts.explore.stand_ins.network import NETWORK


@pytest.fixture
def play():
    """Return a function that runs ``send(a, b, record)`` on two hosts, and returns what was recorded, and when."""

    def play(send, seed=0):
        KERNEL.begin(seed)
        recorded = []
        try:
            send(Process("a", "a"), Process("b", "b"), lambda message: recorded.append((message, round(KERNEL.now))))
            KERNEL.run()
        finally:
            KERNEL.close()
            NETWORK.reset()
        return recorded

    return play


def test_a_cut_holds_back_one_direction_and_keeps_the_order(play):
    def send(a, b, record):
        NETWORK.cut("a", "b", 5.0)
        for number in range(20):
            NETWORK.send(a, b, record, number)
        NETWORK.send(b, a, record, "back")

    assert play(send) == [("back", 0), *((number, 5) for number in range(20))]


def test_a_lost_answer_resets_the_connection_after_the_work_was_done(play):
    def send(a, b, record):
        def call():
            try:
                NETWORK.call(b, lambda: record("served"), 10.0)
            except ConnectionResetError:
                record("reset")

        NETWORK.lose("b", "a", 5.0)
        KERNEL.spawn(call, a)

    assert play(send) == [("served", 0), ("reset", 0)]


@pytest.mark.parametrize(("is_host_lost", "outcomes"), [(False, {(), (0, 1)}), (True, {()})])
def test_what_a_dead_process_has_sent_may_arrive_unless_its_host_is_lost(play, is_host_lost, outcomes):
    def send(a, b, record):
        NETWORK.send(a, b, record, 0)
        NETWORK.send(a, b, record, 1)
        if is_host_lost:
            NETWORK.lost_hosts.add("a")
        a.kill()

    assert {tuple(message for message, _ in play(send, seed)) for seed in range(20)} == outcomes
