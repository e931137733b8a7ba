"""What a slot does about a host that is lost: its successor waits until nothing there can count any more."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from elastic_train.clock import ManualClock
from elastic_train.events import read_all
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.scheduler import Allocation, Host, Scheduler
from elastic_train.orchestrator.slot import ReplicaSlot
from elastic_train.replica.health.failure import ProcessEnd
from tests.support.contexts import context_in

TOKEN = "0123456789abcdef"
SILENCE_S = 10.0


class Elsewhere(Scheduler):
    """Hosts that are gone when they are given back."""

    def __init__(self, ended: RegistryClient) -> None:
        self.released: list[tuple[bool, float]] = []
        self.known_then: list[dict[int, int]] = []
        self._directory = ended

    @property
    def is_local(self) -> bool:
        return False

    async def allocate(self, name: str) -> Allocation:
        return Allocation(name=name, hosts=(Host(name="a", mesh=None, address="192.0.2.1", place="192.0.2.1.1"),))

    async def release(self, allocation: Allocation, *, failed: bool = False, within_s: float = 0.0) -> None:
        self.released.append((failed, within_s))
        self.known_then.append(dict((await asyncio.to_thread(self._directory.fetch_membership)).ended))


class Silent:
    """A ReplicaActor whose host has not been heard since the clock began."""

    last_heartbeat_at = 0.0
    lost_heartbeat_at = 0.0
    lost_host = "a"

    async def close_survivors(self) -> None: ...

    async def stop(self) -> None: ...


@pytest.mark.parametrize(("surely", "within_s", "ended"), [(True, 17.0, {1: 3}), (False, 0.0, {})])
def test_a_lost_host_is_waited_for_before_its_replica_is_called_dead(
    tmp_path: Path, surely: bool, within_s: float, ended: dict[int, int]
) -> None:
    server = RegistryServer("127.0.0.1", 0, TOKEN)
    try:
        asyncio.run(_play(tmp_path, server.url, surely, within_s, ended))
    finally:
        server.close()


async def _play(folder: Path, registry: str, surely: bool, within_s: float, ended: dict[int, int]) -> None:
    clock = ManualClock()
    scheduler = Elsewhere(RegistryClient(registry, TOKEN))
    run = context_in(folder, clock=clock, scheduler=scheduler, registry=registry, token=TOKEN)
    slot = ReplicaSlot(1, run, lambda slot: 1)
    await slot._hosts.allocate()
    slot._number = 3
    actor_group: Any = Silent()
    slot._hosts.actor_group = actor_group
    clock.advance(SILENCE_S)
    failure = slot._logged(
        slot._hosts.abandon_actor_group(
            ReplicaActorLost(ProcessEnd(cause="host_lost", error="is lost with its host a"), "")
        )
    )
    assert (failure.cause, failure.detect_s, failure.host) == ("host_lost", SILENCE_S, "a")

    await slot.shut_down(failed=True, surely=surely)

    # 25 s until it ends itself and 2 s more, of which 10 have passed.
    assert scheduler.released == [(True, within_s)]
    assert scheduler.known_then == [{}]
    assert RegistryClient(registry, TOKEN).fetch_membership().ended == ended
    assert [event["event"] for event in read_all(folder / "events.jsonl")][-1] == "failure_detected"
