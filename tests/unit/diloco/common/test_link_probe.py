import threading

import pytest

from elastic_train.diloco.common import link_probe
from elastic_train.diloco.common.link_probe import LinkProbe
from tests.support.waiting import wait_until


class Network:
    def __init__(self):
        self.broken, self.has_registry = set(), True
        self.probed, self.reports = [], []
        self.probe = LinkProbe(self._reaches, self._report)

    def _reaches(self, slot):
        self.probed.append(slot)
        return slot not in self.broken

    def _report(self, unreached):
        has_registry = self.has_registry
        self.reports.append(unreached)
        return has_registry


def watchers():
    return [thread for thread in threading.enumerate() if thread.name == "link probe"]


@pytest.fixture
def network(monkeypatch):
    monkeypatch.setattr(link_probe, "_PERIOD_S", 0.002)
    network = Network()
    yield network
    network.probe.close()
    wait_until(lambda: not watchers())


def test_peers_that_answer_are_probed_once(network):
    network.probe.probe(range(70)).result()
    assert (sorted(network.probed), network.reports, watchers()) == (list(range(70)), [()], [])


def test_a_broken_link_is_reported_at_once_and_again_until_it_returns(network):
    for _ in range(2):
        network.broken, network.probed, network.reports = {2, 3}, [], []
        network.probe.probe([3, 1, 2]).result()
        assert network.reports[0] == (2, 3)
        network.broken = {3}
        wait_until(lambda: network.reports.count((3,)) > 1)
        network.broken = set()
        wait_until(lambda: not watchers())
        assert (network.reports[-1], network.probed.count(1)) == ((), 1)


def test_a_later_probe_keeps_the_links_that_are_still_broken_and_starts_no_second_thread(network):
    network.broken = {1, 2}
    network.probe.probe([1]).result()
    network.probe.probe([2]).result()
    assert (network.reports[-1], len(watchers())) == ((1, 2), 1)


def test_a_report_is_repeated_until_the_registry_has_it(network):
    network.has_registry = False
    network.probe.probe([1]).result()
    wait_until(lambda: len(network.reports) > 2)
    network.has_registry = True
    wait_until(lambda: not watchers())


def test_silent_peers_are_waited_for_at_the_same_time():
    together = threading.Barrier(3, timeout=30.0)
    reports = []
    probe = LinkProbe(lambda slot: together.wait() >= 0, lambda unreached: not reports.append(unreached))
    probe.probe([1, 2, 3]).result()
    assert reports == [()]
