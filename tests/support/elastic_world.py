"""Elastic engines of one rank in threads, with real groups, registry and servers. Only the Lighthouse is a fake."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, TypeVar
from urllib.parse import urlsplit

import pytest
import torch
from torch import nn
from torch.distributed import TCPStore

from elastic_train.config import DilocoConfig, OrchestratorConfig, RunConfig, TrainingConfig
from elastic_train.diloco.common.commit import HeldCommit
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.group_planner import GroupPlanner
from elastic_train.diloco.common.quorum import LighthouseSettings, QuorumRequest
from elastic_train.diloco.common.settings import EngineSettings, TransferSettings
from elastic_train.diloco.engine import Sync
from elastic_train.diloco.frozen import FrozenParameters
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.revision import LiveConfig, Revision
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.engine import ElasticEngine
from elastic_train.diloco.updates.outer_state import flatten
from elastic_train.diloco.updates.snapshot_publisher import INNER
from elastic_train.exchange.communicator import Library
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import open_store
from elastic_train.lighthouse.grace_window import GraceWindow
from elastic_train.lighthouse.members import CommitId, Member, RegistryStart, ReplicaIds, RunChange
from elastic_train.lighthouse.registry import Registry, RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.shards import load_tensors
from tests.support.replica_groups import Alone
from tests.support.sync_fakes import RecordedEvents
from tests.support.waiting import wait_until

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
    """Stands for torchft's ``LighthouseClient``. It gives a quorum as soon as all expected slots have asked."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._expected: frozenset[int] = frozenset()
        self._asked: dict[int, SimpleNamespace] = {}
        self._answers: dict[int, Future[SimpleNamespace]] = {}
        self._numbers = itertools.count(1)

    def expect(self, *slots: int) -> None:
        with self._lock:
            self._expected = frozenset(slots)
            self._look()

    def has_request_of(self, slot: int) -> bool:
        return slot in self._asked

    def forget(self, slot: int) -> None:
        """End the request of a replica that was closed."""
        with self._lock:
            if self._asked.pop(slot, None) is not None:
                self._answers.pop(slot).set_exception(RuntimeError("the connection was closed"))

    def heartbeat(self, replica_id: str, timeout: timedelta) -> None: ...

    def quorum(self, *, replica_id: str, **request: Any) -> SimpleNamespace:
        member = ReplicaIds(TOKEN).member(replica_id)
        assert member is not None
        with self._lock:
            self._asked[member.slot] = SimpleNamespace(replica_id=replica_id, **request)
            answer = self._answers.setdefault(member.slot, Future())
            self._look()
        return answer.result()

    def _look(self) -> None:
        if self._expected and self._expected <= self._asked.keys():
            number, slots = next(self._numbers), sorted(self._expected)
            members, created = [self._asked.pop(slot) for slot in slots], SimpleNamespace(seconds=0, nanos=0)
            for slot in slots:
                self._answers.pop(slot).set_result(
                    SimpleNamespace(quorum_id=number, created=created, participants=members)
                )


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
        *,
        is_joiner: bool = False,
        store: TCPStore | None = None,
    ) -> None:
        """The ranks of one replica share a ``replica_group`` and a ``store``."""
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
        self.registry_client = client = RegistryClient(registry, TOKEN)
        member, replica_group = Member(slot, incarnation), replica_group or Alone()
        self.quorum_request = QuorumRequest(
            LighthouseSettings(
                address="", member=member, token=TOKEN, connect_timeout_s=TIMEOUT_S, sends_heartbeats=False
            ),
            replica_group=replica_group,
            store=store or open_store(HOST),
            group=self.group,
            has_gone=client.state.has_gone,
            accepts=client.accepts_quorum,
        )
        self._lighthouse = lighthouse
        if replica_group.rank == 0:
            self.quorum_request._client = lighthouse
        run_config = RunConfig(
            diloco=config, training=TrainingConfig(steps=steps), orchestrator=OrchestratorConfig(replicas=len(TOKENS))
        )
        self.live = LiveConfig(run_config, OuterSchedule.of(run_config))
        hooks: Any = self
        sync_events: Any = self.sync_events
        self.connections = Connections(
            EngineSettings(
                slot=slot,
                incarnation=incarnation,
                host=HOST,
                lighthouse="",
                token=TOKEN,
                config_digest=0,
                transfers=TransferSettings(timeout_s=TIMEOUT_S),
                largest_step=self.largest_step,
                snapshots=self.snapshots,
            ),
            live=self.live,
            replica_group=replica_group,
            group=self.group,
            request=self.quorum_request,
            held=HeldCommit(client, member, replica_group.rank, None if is_joiner else CommitId(0)),
            group_planner=GroupPlanner(self.group.prepared, client, member=member, rank=replica_group.rank, host=HOST),
            hooks=hooks,
            sync_events=sync_events,
            frozen=self.make_frozen(incarnation),
        )
        self.engine = self.make_engine(self.connections)

    def make_frozen(self, incarnation: int) -> FrozenParameters:
        return FrozenParameters()

    def make_engine(self, connections: Connections) -> ElasticEngine:
        hooks: Any = self
        modules = [nn.ParameterList([parameter]) for parameter in self.parameters]
        fragments = flatten(modules, device=CPU, pin_memory=False)
        return ElasticEngine(connections, fragments=fragments, hooks=hooks)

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

    def has_data(self) -> bool:
        return True

    def moments(self) -> dict[str, torch.Tensor]:
        return {"exp_avg": self.moment}

    def counters(self) -> dict[str, Any]:
        return {"position": list(self.position), "revision": self.live.revision.to_fields()}

    def load_state(self, snapshot: Snapshot) -> None:
        load_tensors(self.moments().items(), snapshot.sections[INNER])
        self.position = list(snapshot.header["extra"]["position"])
        self.live.load(Revision.from_fields(snapshot.header["extra"]["revision"]))

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None:
        self.followed.append(included)
        self.live.load(Revision.from_fields(snapshot.header["extra"]["revision"]))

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
        self._lighthouse.forget(self.slot)
        self.group.abort()
        self.registry_client.close()


class EndlessWindow(GraceWindow):
    """Calls no replica late, whatever window the replicas report."""

    def __init__(self) -> None:
        super().__init__(None, min_replicas=1)

    def late(self, *arguments: Any) -> set[int]:  # type: ignore[override]
        return set()


class World:
    """A run's replicas. Those of a cold start have entered it."""

    def __init__(
        self,
        replicas: int,
        config: DilocoConfig = CONFIG,
        *,
        steps: int = 100,
        replica_class: type[Replica] = Replica,
        window: GraceWindow | None = None,
    ) -> None:
        """Without a ``window`` the registry calls no replica late, so no test depends on the machine's speed."""
        self.config, self.steps, self._replica_class = config, steps, replica_class
        self._dead: set[int] = set()
        self.lighthouse = FakeLighthouse()
        start = RegistryStart(replicas=tuple(Member(slot, 0) for slot in range(replicas)))
        self.registry = RegistryServer(HOST, 0, TOKEN, registry=Registry(start=start, window=window or EndlessWindow()))
        self._pool = ThreadPoolExecutor(len(TOKENS))
        self.replicas: list[Replica] = []
        for _ in range(replicas):
            replica = self.add(is_joiner=False)
            replica.engine.open_membership()
            replica.engine.enter()
            replica.engine.before_optimizer()
        self.lighthouse.expect(*range(replicas))

    def add(self, *, is_joiner: bool = True) -> Replica:
        replica = self._replica_class(
            len(self.replicas), self.lighthouse, self.registry.url, self.config, self.steps, is_joiner=is_joiner
        )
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
        self.replicas[slot] = self._replica_class(
            slot, self.lighthouse, self.registry.url, self.config, self.steps, 1, is_joiner=True
        )
        return self.replicas[slot]

    def restart_registry(self) -> None:
        """Replace the registry by one that knows only what the controller tells it."""
        port, membership = urlsplit(self.registry.url).port or 0, self.registry.registry.membership
        self.registry.close()
        members = tuple(replica.connections.settings.member for replica in self.replicas)
        start = RegistryStart(restarts=1, membership=membership, replicas=members)
        self.registry = RegistryServer(HOST, port, TOKEN, registry=Registry(start=start, window=EndlessWindow()))

    def each(self, act: Callable[[Replica], T], among: Sequence[Replica] | None = None) -> list[T]:
        """Have replicas act at the same time; their results, or the first failure."""
        futures = [self._pool.submit(act, replica) for replica in (self.replicas if among is None else among)]
        return [future.result() for future in futures]

    def change(self, change: RunChange) -> None:
        """Publish a change of the run, and wait until all living replicas know of it."""
        self.registry.registry.record_change(change)
        living = [replica.registry_client for replica in self.replicas if replica.slot not in self._dead]
        wait_until(lambda: all(change.number in client.membership.run_changes for client in living))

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
    replicas: int,
    config: DilocoConfig = CONFIG,
    *,
    steps: int = 100,
    replica_class: type[Replica] = Replica,
    window: GraceWindow | None = None,
) -> Iterator[World]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        run = World(replicas, config, steps=steps, replica_class=replica_class, window=window)
        try:
            yield run
        finally:
            run.close()
