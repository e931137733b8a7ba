"""A live run without processes. The slots, requests and moves are real; the hosts, replicas and commits are played."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self
from unittest import mock

from elastic_train.config import RunConfig
from elastic_train.config.live import REPLICAS, ConfigHistory, with_settings
from elastic_train.diloco.revision import LiveConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.events import Record
from elastic_train.futures import cancel_all
from elastic_train.lifecycle import ReplicaState
from elastic_train.lighthouse.members import Holdings, Member, Membership, RunChange
from elastic_train.orchestrator import moves, requests, run_attempt, slot_hosts
from elastic_train.orchestrator.actor_group import EmitEvent
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.control_socket import Reply
from elastic_train.orchestrator.moves import Moves
from elastic_train.orchestrator.requests import Requests
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.orchestrator.scheduler import Allocation, Host, Scheduler
from elastic_train.orchestrator.slots import SlotSet
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.incarnation import Incarnation, TrainEnd, TrainResult
from tests.support.clocks import ManualClock
from tests.support.scene import END_S, KILLED, FakeActorGroup, Scene
from tests.support.waiting import let_tasks_run, until

_USUAL = {
    "training.steps": 1000,
    "diloco.sync_every": 10,
    "recovery.standby": False,
    "recovery.backoff_initial_s": 0.001,
    "scheduler.cool_down_s": 0.001,
}

DEVICE_ERROR = replace(KILLED, cause="device_error", error="uncorrectable ECC error", signal=None)


class FakeScheduler(Scheduler):
    """Gives each replica the first free host. Each letter is room for one replica on that host."""

    def __init__(self, hosts: str) -> None:
        self.free = list(hosts)
        self._used = Counter[str]()
        self.waiting: list[str] = []
        """The names of the allocations that wait for a host."""
        self.granted: list[str] = []
        self.blamed: list[str] = []
        self.leaving: set[str] = set()
        self.near_limit: set[str] = set()
        self.knows_free_hosts = False
        """As a list of hosts does, and a batch system does not."""
        self.can_avoid = True
        self.may_release_a = asyncio.Event()
        self.may_release_a.set()
        self._has_changed = asyncio.Event()

    @property
    def is_local(self) -> bool:
        return False

    @property
    def used(self) -> set[str]:
        return set(+self._used)

    def add(self, hosts: str) -> None:
        self.free += hosts
        self._has_changed.set()

    async def allocate(self, name: str) -> Allocation:
        return await self.allocate_avoiding(name, ())

    async def allocate_avoiding(self, name: str, avoid: Collection[str]) -> Allocation:
        self.waiting.append(name)
        try:
            while not (fitting := self._fitting(avoid if self.can_avoid else ())):
                self._has_changed.clear()
                await self._has_changed.wait()
        finally:
            self.waiting.remove(name)
        self.free.remove(host := fitting[0])
        self._used[host] += 1
        self.granted.append(host)
        return Allocation(name=name, hosts=(Host(name=host, mesh=None, address="192.0.2.1", place=host),))

    async def release(self, allocation: Allocation, *, failed: bool = False, within_s: float = 0.0) -> None:
        (host,) = allocation.host_names
        if host == "a":
            await self.may_release_a.wait()
        assert self._used[host], f"{host} was given back twice"
        self._used[host] -= 1
        self.near_limit.discard(host)
        self.add(host)

    def blame(self, hosts: Collection[str]) -> None:
        self.blamed += hosts

    def may_have_hosts(self, avoid: Collection[str] = ()) -> bool:
        return not self.knows_free_hosts or bool(self._fitting(avoid))

    def ends_soon(self, allocation: Allocation) -> bool:
        return not self.near_limit.isdisjoint(allocation.host_names)

    def is_leaving(self, host: str) -> bool:
        return host in self.leaving

    def _fitting(self, avoid: Collection[str]) -> list[str]:
        return [host for host in self.free if host not in avoid and host not in self.leaving]


class FakeRegistry:
    """Keeps what the controller reports."""

    def __init__(self) -> None:
        self.changes: list[RunChange] = []
        self.ended: dict[int, int] = {}

    @property
    def membership(self) -> Membership:
        return Membership(ended=dict(self.ended))

    def report_change(self, change: RunChange) -> None:
        self.changes.append(change)

    def report_ended(self, slot: int, incarnation: int) -> None:
        self.ended[slot] = max(incarnation, self.ended.get(slot, -1))

    def fetch_holdings(self) -> Holdings:
        return Holdings()


def _make_handle(host: Host, name: str, slot: int, *_: Any, **__: Any) -> SimpleNamespace:
    return SimpleNamespace(host=host.name, slot=slot)


class PlayedReplica(FakeActorGroup):
    """The ReplicaActors on one host. They start and join at once, unless the scene holds them up."""

    def __init__(self, scene: LiveScene, handle: Any, emit: EmitEvent) -> None:
        super().__init__()
        self.slot, self.host = handle.slot, handle.host
        self._scene = scene
        self._emit = emit
        self._lost = asyncio.Event()

    async def start(self, incarnation: Incarnation) -> Any:
        await super().start(incarnation)
        await self._scene.may_start.wait()
        failure = self._scene.start_failures.pop(self.host, None)
        if isinstance(failure, ReplicaActorLost):
            self._lost.set()
            raise failure
        await (self._emit("failure_detected", **failure.fields()) if failure else self._emit("replica_ready"))
        return failure

    async def wait_for_loss(self) -> None:
        await self._lost.wait()

    async def close(self, grace_s: float) -> bool:
        if (have_ended := await super().close(grace_s)) and self.incarnations:
            self._scene.registry.report_ended(self.slot, self.incarnations[-1].number)
        return have_ended

    async def _on_train(self, late: bool) -> None:
        incarnation = self.incarnations[-1]
        if incarnation.joining or late:
            self.emit("heal_started", incarnation.number, replica=self.slot, donors=[])
            self.emit("heal_finished", incarnation.number, replica=self.slot, outer_step=0)
            self.emit("joined", incarnation.number, replica=self.slot)
            await self._scene.slots[self.slot].merge_events()


class LiveScene(Scene):
    """Inside ``async with``, the first replicas train. ``settings`` are config keys, and ``given`` is as in Scene."""

    def __init__(self, folder: Path, hosts: str = "abcdefgh", settings: dict[str, Any] | None = None, **given: Any):
        config = with_settings(RunConfig(), _USUAL | (settings or {}))
        replicas = given.get("history", ConfigHistory()).latest(REPLICAS, config.orchestrator.replicas)
        self.scheduler, self.registry, self.clock = FakeScheduler(hosts), FakeRegistry(), ManualClock()
        usual = {"scheduler": self.scheduler, "run_attempt": RunAttempt(barrier=StartBarrier(replicas))}
        super().__init__(folder, config=config, clock=self.clock, registry="played", **(usual | given))
        vars(self.run)["registry_client"] = self.registry
        self.progress: Any = SimpleNamespace(inner_step=0, committed_step=0, tokens_in_model=0)
        self.progress.learning = SimpleNamespace(sources=[])
        self.new_slots: list[int] = []
        self.all = SlotSet(self.run, lambda slot: self.new_slots.append(slot.slot))
        self.slots = self.all.all
        self.requests = Requests(self.run, self.all, self.progress)
        self.moves = Moves(self.run, self.slots)
        self.replicas: list[PlayedReplica] = []
        self.may_start = asyncio.Event()
        self.may_start.set()
        self.start_failures: dict[str, ReplicaFailure | ReplicaActorLost] = {}
        """By host, how its next start ends."""
        self.live = LiveConfig(config, OuterSchedule.of(config), self.run.changes.start)
        """As the replicas have it."""
        self.outer_step = 0
        self._background: list[asyncio.Future[Any]] = []
        self._logger = mock.Mock()
        """Of the loops that log an exception and go on."""
        self._patches = contextlib.ExitStack()

    async def __aenter__(self) -> Self:
        for module, name, value in (
            (slot_hosts, "ReplicaActorHandle", _make_handle),
            (slot_hosts, "ReplicaActorGroup", self._make_replica),
            *((module, "_POLL_S", 0.0) for module in (moves, requests, run_attempt)),
            *((module, "logger", self._logger) for module in (moves, requests)),
        ):
            self._patches.enter_context(mock.patch.object(module, name, value))
        self.all.start()
        self._background = [*map(asyncio.ensure_future, (self.moves.keep_moving(), self.requests.keep_following()))]
        await self.run.run_attempt.barrier.open_when_ready(END_S, min_slots=1)
        await self.until_training(*range(len(self.slots)))
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        """End as the manager does, and check that no task has raised and that all hosts were given back."""
        self.scheduler.may_release_a.set()
        with self._patches:
            ended = [task for task in (*self._background, *self.all.tasks) if task.done() and not task.cancelled()]
            await cancel_all(self._background)
            await self.all.close()
            for slot in self.slots:
                await slot.shut_down(0.0)
            for task in ended:
                task.result()
            self._logger.exception.assert_not_called()
            assert kind or (self.scheduler.used, self.scheduler.waiting) == (set(), [])

    def _make_replica(self, handles: list[Any], *, emit: EmitEvent, **_: Any) -> PlayedReplica:
        self.replicas.append(PlayedReplica(self, handles[0], emit))
        return self.replicas[-1]

    def on(self, host: str) -> PlayedReplica:
        """Return the newest actors of a host."""
        return [replica for replica in self.replicas if replica.host == host][-1]

    def host_of(self, slot: int) -> str | None:
        allocation = self.slots[slot].allocation
        return None if allocation is None else allocation.host_names[0]

    def in_state(self, state: ReplicaState) -> list[int]:
        return [slot.slot for slot in self.slots if slot.state is state]

    async def settle(self) -> None:
        """Let the controller do all that it can without a thread, a pause or the test."""
        for _ in range(3):
            await let_tasks_run()

    async def until_training(self, *slots: int) -> None:
        """Wait until exactly these replicas train."""
        await until(lambda: self.in_state(ReplicaState.RUNNING) == list(slots))

    async def until_on(self, slot: int, host: str) -> None:
        """Wait until a replica trains on that host."""
        await until(lambda: self.host_of(slot) == host and slot in self.in_state(ReplicaState.RUNNING))

    def end_training(self, slot: int, ending: TrainEnd | ReplicaFailure = TrainResult.LEFT) -> None:
        host = self.host_of(slot)
        assert host is not None
        self.on(host).end_training(replace(ending, host=host) if isinstance(ending, ReplicaFailure) else ending)

    def commit(self, writer: Member | None = None) -> None:
        """Make a commit that takes all changes so far. The test lets the replicas leave."""
        self.outer_step += 1
        if changes := self.registry.changes[self.live.revision.number :]:
            self.live.take(changes, self.outer_step, writer or Member(0, 0))
            self.run.log.emit("run_changed", **json.loads(json.dumps(self.live.event_fields())))
        self.progress.inner_step = self.progress.committed_step = self.live.schedule.start(self.outer_step)

    async def scale(self, replicas: Any) -> Reply:
        return await self.requests.answer({"op": "scale", "replicas": replicas})

    async def set(self, values: dict[str, str], weights: dict[str, str] | None = None) -> Reply:
        return await self.requests.answer({"op": "set", "values": values, "weights": weights or {}})

    async def checkpoint(self) -> Reply:
        return await self.requests.answer({"op": "checkpoint"})

    async def drain(self, replica: int | None = None, host: str | None = None) -> Reply:
        return await self.moves.answer({"op": "drain", "replica": replica, "host": host})

    async def ends(self) -> list[tuple[int, bool, str]]:
        """Return the number, the success and the text of each request that has ended."""
        await self.settle()
        return [(event["number"], event["ok"], event["text"]) for event in self.events("request_ended")]

    def story(self, slot: int, *names: str) -> list[tuple[str, int | None]]:
        """Return these events of a replica, each with its incarnation."""
        events: list[Record] = [event for event in self.events(*names) if event["replica"] == slot]
        return [(event["event"], event.get("incarnation")) for event in events]
