"""A slot leaves no process behind, and reports an incarnation's end only when all its processes are dead."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from elastic_train.config import RecoveryConfig, RunConfig
from elastic_train.events import read_all
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.scheduler import Allocation, Host, Scheduler
from elastic_train.replica.health.failure import ProcessEnd
from tests.support.clocks import ManualClock
from tests.support.identities import TOKEN
from tests.support.scene import END_S, KILLED, SlotScene, play
from tests.support.waiting import until

SILENCE_S = 10.0


class RemoteScheduler(Scheduler):
    """Hosts that are gone when they are given back."""

    def __init__(self, registry: RegistryClient) -> None:
        self.released: list[tuple[bool, float]] = []
        self.ended_at_release: list[dict[int, int]] = []
        self._registry = registry

    @property
    def is_local(self) -> bool:
        return False

    async def allocate(self, name: str) -> Allocation:
        return Allocation(name=name, hosts=(Host(name="a", mesh=None, address="192.0.2.1", place="192.0.2.1.1"),))

    async def release(self, allocation: Allocation, *, failed: bool = False, within_s: float = 0.0) -> None:
        self.released.append((failed, within_s))
        self.ended_at_release.append(dict((await asyncio.to_thread(self._registry.fetch_membership)).ended))


@pytest.fixture
def rank() -> Iterator[subprocess.Popen[bytes]]:
    """A process that does not end by itself."""
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        yield process
        process.kill()


def ended_incarnations(registry: RegistryServer) -> dict[int, int]:
    return dict(RegistryClient(registry.url, TOKEN).fetch_membership().ended)


def pid_fields(process: subprocess.Popen[bytes]) -> dict[str, Any]:
    return {"pids": [process.pid], "created": [psutil.Process(process.pid).create_time()]}


async def in_incarnation(number: int, folder: Path, registry: RegistryServer, **given: Any) -> SlotScene:
    """Return a slot that trains in that incarnation. Its fake ReplicaActors kill no process, and report no end."""
    config = RunConfig(recovery=RecoveryConfig(backoff_initial_s=0.0))
    scene = SlotScene(folder, config=config, registry=registry.url, token=TOKEN, **given)
    await scene.start_training()
    for _ in range(number):
        await scene.restart()
    return scene


@pytest.mark.parametrize(("has_restarted", "ended"), [(False, {0: 2}), (True, {})])
def test_leftover_ranks_are_killed_and_reported_unless_a_newer_incarnation_may_have_ranks(
    tmp_path: Path, registry: RegistryServer, rank: subprocess.Popen[bytes], has_restarted: bool, ended: dict[int, int]
) -> None:
    async def scenario() -> None:
        scene = await in_incarnation(2, tmp_path, registry)
        await scene.deliver("procs_started", 2, **pid_fields(rank))
        if has_restarted:
            await scene.restart()
        scene.hosts.actor_group = None
        await scene.slot.shut_down()

    play(scenario)
    assert rank.poll() is not None
    assert ended_incarnations(registry) == ended


def test_incarnation_with_unknown_processes_is_not_reported_as_ended(tmp_path: Path, registry: RegistryServer) -> None:
    async def scenario() -> None:
        scene = await in_incarnation(0, tmp_path, registry)
        scene.hosts.actor_group = None
        await scene.slot.shut_down()

    play(scenario)
    assert ended_incarnations(registry) == {}


@pytest.mark.parametrize("started_in", [2, 1], ids=["this incarnation", "the one before"])
def test_standby_without_a_replica_actor_is_killed(
    tmp_path: Path, registry: RegistryServer, rank: subprocess.Popen[bytes], started_in: int
) -> None:
    async def scenario() -> None:
        scene = await in_incarnation(2, tmp_path, registry)
        await scene.deliver("standby_started", started_in, **pid_fields(rank))
        scene.hosts.actor_group = None
        await scene.slot.shut_down()

    play(scenario)
    assert rank.wait(END_S) == -9


@pytest.mark.parametrize(("wait_until_dead", "within_s", "ended"), [(True, 17.0, {0: 3}), (False, 0.0, {})])
def test_replica_on_a_lost_host_is_reported_as_ended_only_after_its_lease(
    tmp_path: Path, registry: RegistryServer, wait_until_dead: bool, within_s: float, ended: dict[int, int]
) -> None:
    async def scenario() -> None:
        clock, scheduler = ManualClock(), RemoteScheduler(RegistryClient(registry.url, TOKEN))
        scene = await in_incarnation(3, tmp_path, registry, clock=clock, scheduler=scheduler)
        scene.actors.last_heartbeat_at = scene.actors.lost_heartbeat_at = clock.monotonic()
        scene.actors.lost_host = "a"
        clock.advance(SILENCE_S)
        # So the slot spares no orphans, and does not release its hosts by itself.
        scene.run.run_attempt.holders.discard(0)
        scene.run.draining = True
        scene.actors.end_training(ReplicaActorLost(ProcessEnd(cause="host_lost", error="is lost with its host a"), ""))
        await until(lambda: scene.slot.state.is_end)
        (failure,) = scene.events("failure_detected")
        assert (failure["cause"], failure["detect_s"], failure["host"]) == ("host_lost", SILENCE_S, "a")
        events_before = read_all(scene.run.folder.events)

        await scene.slot.shut_down(wait_until_dead=wait_until_dead)

        # 25 s until it ends itself and 2 s more, of which 10 have passed.
        assert scheduler.released == [(False, within_s)]
        assert scheduler.ended_at_release == [{}]
        assert ended_incarnations(registry) == ended
        assert read_all(scene.run.folder.events) == events_before

    play(scenario)


def test_a_lost_host_is_released_as_failed_after_its_lease(tmp_path: Path, registry: RegistryServer) -> None:
    async def scenario() -> None:
        clock, scheduler = ManualClock(), RemoteScheduler(RegistryClient(registry.url, TOKEN))
        scene = await in_incarnation(0, tmp_path, registry, clock=clock, scheduler=scheduler)
        scene.actors.last_heartbeat_at = clock.monotonic()
        clock.advance(SILENCE_S)
        scene.actors.end_training(replace(KILLED, cause="host_lost"))
        await until(lambda: scene.actors.calls.count("train") == 2)
        assert (scheduler.released, scheduler.ended_at_release) == ([(True, 17.0)], [{}])

    play(scenario)
