"""Elastic engines of one rank in threads, with real groups, registry and servers. Only the Lighthouse is a fake."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from typing import Any, TypeVar

import pytest
import torch
import torch.distributed as dist
from torch import nn

from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.quorum import Quorum, QuorumRequest
from elastic_train.diloco.common.settings import EngineSettings, TransferSettings
from elastic_train.diloco.engine import Sync
from elastic_train.diloco.frozen import FrozenParameters
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.engine import ElasticEngine
from elastic_train.diloco.updates.outer_state import flatten
from elastic_train.diloco.updates.snapshot_publisher import INNER
from elastic_train.exchange.communicator import Library
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.shards import load_tensors
from tests.support.replica_groups import Alone
from tests.support.sync_fakes import RecordedEvents

HOST = "127.0.0.1"
TOKEN = "0123456789abcdef"
TIMEOUT_S = 30.0
CPU = torch.device("cpu")
CONFIG = DilocoConfig(sync_every=2, outer_lr=0.7, timeout_s=TIMEOUT_S, quorum_timeout_s=TIMEOUT_S, max_retries=1)
GRACE = replace(CONFIG, grace_s=1.0)
TOKENS = (10, 30, 20)
SIZES = (5, 3)

T = TypeVar("T")


class FakeLighthouse:
    """Gives a quorum as soon as all expected replicas have asked."""

    def __init__(self) -> None:
        self.store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=30))
        self._changed = threading.Condition()
        self._expected: frozenset[int] = frozenset()
        self._asked: set[int] = set()
        self._quorum: dict[int, Quorum] = {}
        self._numbers = itertools.count(1)

    def expect(self, *slots: int) -> None:
        with self._changed:
            self._expected = frozenset(slots)
            self._look()

    def ask(self, slot: int) -> None:
        with self._changed:
            self._asked.add(slot)
            self._look()

    def answered(self, slot: int, timeout_s: float) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: slot in self._quorum, timeout_s)

    def take(self, slot: int) -> Quorum:
        with self._changed:
            return self._quorum.pop(slot)

    def _look(self) -> None:
        if self._expected and self._expected <= self._asked:
            number, slots = next(self._numbers), sorted(self._expected)
            names = tuple(f"replica_{slot}:x" for slot in slots)
            for rank, slot in enumerate(slots):
                self._quorum[slot] = Quorum(key=1000 + number, number=number, replica_ids=names, rank=rank)
            self._asked -= self._expected
            self._changed.notify_all()


class LighthouseRequest(QuorumRequest):
    """A quorum request to that Lighthouse. Every quorum has a group of its own."""

    def __init__(self, slot: int, lighthouse: FakeLighthouse, group: Group) -> None:
        self._slot, self._lighthouse, self._group = slot, lighthouse, group
        self._asking = False
        self.left = False

    @property
    def pending(self) -> bool:
        return self._asking

    @property
    def is_answered(self) -> bool:
        return self._asking and self._lighthouse.answered(self._slot, 0.0)

    def send(self, outer_step: int) -> None:
        if not self._asking:
            self._asking = True
            self._lighthouse.ask(self._slot)

    def wait(self, timeout_s: float) -> bool:
        return not self._asking or self._lighthouse.answered(self._slot, timeout_s)

    def take(self) -> Quorum:
        self._asking = False
        quorum = self._lighthouse.take(self._slot)
        address = f"{HOST}:{self._lighthouse.store.port}/{quorum.key}"
        self._group.configure(address, str(quorum.rank), quorum.rank, len(quorum.replica_ids))
        return quorum

    def rebuild_group(self, broken: bool) -> None: ...

    def abandon(self, abort_group: Callable[[], None]) -> None:
        if self.is_answered:
            self.take()
            abort_group()

    def shutdown(self) -> None:
        self.left = True


class Replica:
    """A trainer of one rank with its engine. Its inner steps add what the test says to each parameter."""

    largest_step = 1.0
    snapshots = 2
    library: Library | None = None

    def __init__(
        self,
        slot: int,
        lighthouse: FakeLighthouse,
        registry: str,
        config: DilocoConfig,
        steps: int,
        incarnation: int = 0,
        replica_group: ReplicaGroup | None = None,
    ) -> None:
        self.slot = slot
        self.parameters = [nn.Parameter(torch.arange(float(size))) for size in SIZES[: config.fragments]]
        self.moment = torch.full((2,), float(slot))
        self.tokens = TOKENS[slot]
        self.labels: int | None = None
        self.points: list[str] = []
        self.strike: Callable[[str], None] = lambda point: None
        self.sync_events = RecordedEvents()
        self.spared: list[tuple[str, float]] = []
        self.followed: list[bool] = []
        self.drops = 0
        self.position = [0] * len(TOKENS)
        """Stands for the data positions: by slot, the commits that have its samples."""
        self.group = Group(connect_s=TIMEOUT_S, timeout_s=config.timeout_s, library=self.library)
        self.quorum_request = LighthouseRequest(slot, lighthouse, self.group)
        self.registry_client = RegistryClient(registry, TOKEN)
        hooks: Any = self
        sync_events: Any = self.sync_events
        self.connections = Connections(
            EngineSettings(
                slot=slot,
                incarnation=incarnation,
                host=HOST,
                registry=registry,
                token=TOKEN,
                config_digest=0,
                transfers=TransferSettings(timeout_s=TIMEOUT_S),
                watchdog_s=TIMEOUT_S,
                largest_step=self.largest_step,
                snapshots=self.snapshots,
            ),
            config=config,
            replica_group=replica_group or Alone(),
            group=self.group,
            make_quorum_request=lambda: self.quorum_request,
            hooks=hooks,
            sync_events=sync_events,
            registry=self.registry_client,
            frozen=self.make_frozen(incarnation),
        )
        schedule = OuterSchedule(steps=steps, sync_every=config.sync_every, fragments=config.fragments)
        self.engine = self.make_engine(self.connections, schedule)

    def make_frozen(self, incarnation: int) -> FrozenParameters:
        return FrozenParameters()

    def make_engine(self, connections: Connections, schedule: OuterSchedule) -> ElasticEngine:
        hooks: Any = self
        modules = [nn.ParameterList([parameter]) for parameter in self.parameters]
        fragments = flatten(modules, device=CPU, pin_memory=False)
        return ElasticEngine(connections, schedule=schedule, fragments=fragments, hooks=hooks)

    # What the engine asks of a trainer.

    def on_fault_point(self, point: str) -> None:
        self.points.append(point)
        self.strike(point)

    def on_alive(self) -> None: ...

    def on_wait(self) -> None: ...

    def on_quorum_wait(self) -> None: ...

    def drop_state(self) -> None:
        self.drops += 1

    def progress(self) -> torch.Tensor:
        return torch.full((1, 4), 10**self.slot, dtype=torch.int64)

    def moments(self) -> dict[str, torch.Tensor]:
        return {"exp_avg": self.moment}

    def counters(self) -> dict[str, Any]:
        return {"position": list(self.position)}

    def load_state(self, snapshot: Snapshot) -> None:
        load_tensors(self.moments().items(), snapshot.sections[INNER])
        self.position = list(snapshot.header["extra"]["position"])

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None:
        self.followed.append(included)

    def checkpoint_until(self, outer_step: int) -> str:
        return f"checkpoint of {outer_step}"

    def spare_checkpoint(self, path: str, loss: float) -> None:
        self.spared.append((path, loss))

    # What a trainer does.

    def train(self, by: float, *, steps: int = CONFIG.sync_every, loss: float = 1.0, seconds: float = 1.0) -> None:
        for _ in range(steps):
            self.engine.before_optimizer()
            for parameter in self.parameters:
                parameter.data += by
            trained = Trained(
                tokens=self.tokens, labels=self.labels, seconds=seconds, loss=torch.tensor(loss), grad_norm=loss / 2
            )
            self.engine.step_ended(trained)

    def sync(self) -> Sync:
        sync = self.engine.sync()
        for slot in sync.participants:
            self.position[slot] += 1
        self.engine.settled()
        # As a trainer's next step does.
        self.engine.before_optimizer()
        return sync

    def until_committed(self, by: float = 1.0) -> list[Sync]:
        """Sync, and train on and sync again as long as it ends otherwise."""
        syncs: list[Sync] = []
        while not (syncs and syncs[-1].committed):
            while not self.engine.due:
                self.train(by, steps=1)
            syncs.append(self.sync())
        return syncs

    def values(self) -> list[list[float]]:
        return [parameter.tolist() for parameter in self.parameters]

    def anchor_hash(self) -> str:
        return self.engine.anchor_hash(lambda value: [value])

    def close(self) -> None:
        self.engine.close()
        self.group.abort()
        self.registry_client.close()


class World:
    """A run's replicas. Those of a cold start have entered it."""

    def __init__(
        self, replicas: int, config: DilocoConfig = CONFIG, *, steps: int = 100, replica_class: type[Replica] = Replica
    ) -> None:
        self.config, self.steps, self._replica_class = config, steps, replica_class
        self._dead: set[int] = set()
        self.lighthouse = FakeLighthouse()
        self.registry = RegistryServer(HOST, 0, TOKEN)
        self._pool = ThreadPoolExecutor(len(TOKENS))
        self.replicas: list[Replica] = []
        for _ in range(replicas):
            replica = self.add()
            replica.engine.open_membership()
            replica.engine.enter()
            replica.engine.before_optimizer()
        self.lighthouse.expect(*range(replicas))

    def add(self) -> Replica:
        replica = self._replica_class(len(self.replicas), self.lighthouse, self.registry.url, self.config, self.steps)
        self.replicas.append(replica)
        return replica

    def kill(self, slot: int) -> None:
        """End a replica of the cold start between two syncs. Its peers learn of that from the registry."""
        self._dead.add(slot)
        self.replicas[slot].close()
        with contextlib.closing(RegistryClient(self.registry.url, TOKEN)) as registry:
            registry.report_ended(slot, 0)
        self.lighthouse.expect(*set(range(len(self.replicas))) - self._dead)

    def restart(self, slot: int) -> Replica:
        """Return the next incarnation of a killed replica. It has not joined yet."""
        self._dead.remove(slot)
        self.replicas[slot] = self._replica_class(slot, self.lighthouse, self.registry.url, self.config, self.steps, 1)
        return self.replicas[slot]

    def each(self, act: Callable[[Replica], T], among: Sequence[Replica] | None = None) -> list[T]:
        """Have replicas act at the same time; their results, or the first failure."""
        futures = [self._pool.submit(act, replica) for replica in (self.replicas if among is None else among)]
        return [future.result() for future in futures]

    def interval(self) -> list[Sync]:
        """Let all train for an interval, each its own way, and sync."""
        for replica in self.replicas:
            replica.train(replica.slot + 1.0)
        return self.each(Replica.sync)

    def close(self) -> None:
        for replica in self.replicas:
            if replica.slot not in self._dead:
                replica.close()
        self.registry.close()
        self._pool.shutdown()


@contextlib.contextmanager
def world(
    replicas: int, config: DilocoConfig = CONFIG, *, steps: int = 100, replica_class: type[Replica] = Replica
) -> Iterator[World]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        run = World(replicas, config, steps=steps, replica_class=replica_class)
        try:
            yield run
        finally:
            run.close()
