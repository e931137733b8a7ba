"""How long the Lighthouse counts a replica as alive, with the registry's heartbeats passed on to it."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest
from torchft.coordination import LighthouseClient

from elastic_train.config import LighthouseConfig, OrchestratorConfig, RunConfig
from elastic_train.lighthouse.actor import HeartbeatRelay
from elastic_train.lighthouse.registry import Registry, RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.replica.engines.manager import ManagerAddress, RegistryHeartbeat, heartbeat_period_s
from tests.support.clocks import ManualClock
from tests.support.torchft_replicas import HOST, lighthouse
from tests.support.waiting import wait_until


def test_a_replica_is_alive_until_its_heartbeat_expires_or_its_end_is_known():
    clock = ManualClock()
    registry = Registry(clock)
    registry.record_heartbeat(0, 0, "silent", 5000)
    registry.record_heartbeat(1, 0, "killed", 5000)
    clock.advance(4.9)
    assert registry.alive() == ["silent", "killed"]
    registry.record_ended(1, 0)
    assert registry.alive() == ["silent"]
    registry.record_heartbeat(1, 1, "successor", 5000)
    registry.record_heartbeat(1, 0, "delayed", 5000)
    clock.advance(0.2)
    assert registry.alive() == ["successor"]


def test_a_replica_renews_its_heartbeat_until_it_leaves(keep):
    clock = ManualClock()
    with closing(RegistryServer(HOST, 0, "token", clock=clock)) as registry:
        address = ManagerAddress(slot=3, rank=0, ranks=1, lighthouse="", host=HOST, run="run")
        heartbeat = RegistryHeartbeat(keep(RegistryClient(registry.url, "token")), address, 0, timeout_ms=100)
        heartbeat.start()
        try:
            assert registry.alive() == ["replica_3:run"]
            clock.advance(1.0)
            wait_until(registry.alive)
        finally:
            heartbeat.stop()
        assert registry.alive() == []


def test_a_quorum_waits_for_a_silent_replica_as_long_as_it_counts_as_alive():
    alive = ["asks", "silent"]
    with lighthouse(heartbeat_timeout_ms=1000) as address, closing(HeartbeatRelay(address, alive.copy, 1000)):
        client = LighthouseClient(address, connect_timeout=timedelta(seconds=30))
        client.heartbeat("silent")
        with pytest.raises(TimeoutError):
            client.quorum("asks", timedelta(seconds=1.5))
        alive.remove("silent")
        assert [member.replica_id for member in client.quorum("asks", timedelta(seconds=30)).participants] == ["asks"]


@pytest.mark.parametrize(
    ("replicas", "known_death_ms", "period_s"),
    [(4, 300, 0.1), (15, 300, 0.1), (64, 1280, 0.43), (125, 2500, 0.83), (126, 5000, 1.67), (1024, 5000, 1.67)],
)
def test_heartbeats_get_rarer_as_the_replicas_get_more(replicas, known_death_ms, period_s):
    config = RunConfig(orchestrator=OrchestratorConfig(replicas=replicas))
    assert (config.known_death_ms, round(heartbeat_period_s(config), 2)) == (known_death_ms, period_s)
    assert heartbeat_period_s(replace(config, lighthouse=LighthouseConfig(address="http://other:1"))) == 0.1
