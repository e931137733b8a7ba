"""A replica that trains the same way without syncs, with the elastic engine and with the torchft engine.

One process on one core holds the trainer and both engines. So two intervals differ only in their sync.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from elastic_train.config import LighthouseConfig, RunConfig
from elastic_train.process_setup import redirect_output

if TYPE_CHECKING:
    import torch

    from elastic_train.diloco.engine import OuterSync
    from elastic_train.diloco.schedule import OuterSchedule
    from elastic_train.replica.trainer import ElasticTrainer

PLAIN, ELASTIC, STOCK = "plain", "elastic", "stock"
_HOST = "127.0.0.1"
_ANSWER_S = 600.0
_TICK_MS = 50


class Stretch(NamedTuple):
    """The seconds of one interval, by what they went into."""

    steps_s: float
    wait_s: float
    """For the slower replica."""
    sync_s: float
    """To sync and apply the result."""


class Services:
    """The services that the replicas use: a Lighthouse for each engine, and a registry."""

    def __init__(self, config: RunConfig) -> None:
        import secrets

        from torchft.coordination import LighthouseServer

        from elastic_train.lighthouse.actor import LighthouseServices, Ports
        from elastic_train.lighthouse.members import RegistryStart

        self.token = secrets.token_hex(16)
        # No manager starts the replicas together here. Without this, one that starts late would have to heal.
        settings = LighthouseConfig(host=_HOST, quorum_tick_ms=_TICK_MS, min_replicas=config.lighthouse.min_replicas)
        self._elastic = LighthouseServices(replace(config, lighthouse=settings), self.token, None)
        listening = self._elastic.start(Ports(lighthouse=0, registry=0), RegistryStart(), lambda request: None)
        self._stock = LighthouseServer(
            bind=f"{_HOST}:0",
            min_replicas=1,
            join_timeout_ms=120_000,
            quorum_tick_ms=_TICK_MS,
            heartbeat_timeout_ms=5000,
        )
        self.registry = listening.registry
        self.lighthouses = (listening.lighthouse, f"http://{_HOST}:{self._stock.address().rsplit(':', 1)[1]}")

    def close(self) -> None:
        self._elastic.close()
        self._stock.shutdown()


class Replica:
    """The benchmark's handle on a replica process."""

    def __init__(self, slot: int, core: int, config: RunConfig, folder: Path, services: Services) -> None:
        context = multiprocessing.get_context("spawn")
        self._connection, child_connection = context.Pipe()
        addresses = (services.registry, services.token, services.lighthouses)
        self._process = context.Process(
            target=_serve, args=(child_connection, slot, core, config, folder, addresses), daemon=True
        )
        self._process.start()
        child_connection.close()

    def send(self, *command: Any) -> None:
        self._connection.send(command)

    def answer(self) -> Any:
        """Return the reply to the last command.

        Raises:
            RuntimeError: the process died or timed out; its log has the reason.
        """
        try:
            if self._connection.poll(_ANSWER_S):
                return self._connection.recv()
        except EOFError:
            pass
        raise RuntimeError(f"replica process {self._process.pid} gives no answer")

    def end(self) -> None:
        self._process.kill()
        self._process.join()
        self._connection.close()


@contextlib.contextmanager
def replicas(count: int, config: RunConfig, folder: Path, services: Services) -> Iterator[list[Replica]]:
    """Start replicas, one per core, and enter both quorums. Always kill them on exit."""
    cores = sorted(os.sched_getaffinity(0))
    started = [Replica(slot, cores[slot % len(cores)], config, folder, services) for slot in range(count)]
    try:
        for replica in started:
            replica.answer()
        for replica in started:
            replica.send("enter")
        for replica in started:
            replica.answer()
        yield started
    finally:
        for replica in started:
            replica.end()


def _serve(
    connection: Connection, slot: int, core: int, config: RunConfig, folder: Path, addresses: tuple[Any, ...]
) -> None:
    os.sched_setaffinity(0, {core})
    os.environ.update(
        OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo", RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", MASTER_ADDR=_HOST
    )
    redirect_output(folder / f"replica_{slot}.log")
    from elastic_train.exchange.store import open_store
    from elastic_train.replica.trainer_actor import use_agent_store

    store = open_store(_HOST)
    use_agent_store()
    os.environ["MASTER_PORT"] = str(store.port)
    bench = _Bench(slot, config, folder, *addresses)
    connection.send("built")
    while True:
        command, *arguments = connection.recv()
        if command == "enter":
            bench.enter()
            connection.send("entered")
        else:
            connection.send(bench.train_interval(*arguments))


class _Bench:
    """Runs in the replica process: one trainer with interchangeable engines."""

    def __init__(
        self, slot: int, config: RunConfig, folder: Path, registry: str, token: str, lighthouses: tuple[str, str]
    ) -> None:
        import torch
        import torch.distributed as dist

        from elastic_train.clock import SystemClock
        from elastic_train.events import EventWriter
        from elastic_train.replica.drain_request import DrainRequest
        from elastic_train.replica.engines.torchft.builder import TorchftBuilder
        from elastic_train.replica.fault_injection import FaultPlan
        from elastic_train.replica.health.heartbeat import Heartbeat
        from elastic_train.replica.incarnation import Incarnation, SegmentPaths, heartbeat_path
        from elastic_train.replica.trainer import ElasticTrainer
        from elastic_train.storage.line_file import LineFile

        torch.set_num_threads(1)
        incarnation = Incarnation(
            config=config,
            run_dir=folder,
            slot=slot,
            number=0,
            joining=False,
            lighthouse=lighthouses[0],
            hosts=(_HOST,),
            fired_faults=frozenset(),
            registry=registry,
            token=token,
        )
        paths = SegmentPaths.of(folder, slot)
        self._trainer: ElasticTrainer = ElasticTrainer(
            incarnation,
            events=EventWriter(paths.events, SystemClock(), replica=slot),
            metrics=LineFile(paths.metrics),
            heartbeat=Heartbeat(heartbeat_path(folder, slot, 0, 0)),
            faults=FaultPlan((), replica=slot, rank=0, announce=lambda spec: None, supervisor_pid=0),
            drain_request=DrainRequest(),
        )
        elastic = self._trainer.loop.engine
        context = replace(self._trainer.context, incarnation=replace(incarnation, lighthouse=lighthouses[1]))
        self._store = dist.TCPStore(_HOST, 0, is_master=True, wait_for_workers=False)
        builder = TorchftBuilder()
        torchft = builder.build(
            context,
            self._trainer.state,
            self._trainer.loop.callbacks,
            group=builder.make_group(context),
            store=self._store,
            restored=None,
        )
        self._engines: dict[str, OuterSync] = {ELASTIC: elastic, STOCK: torchft, PLAIN: _alone(context.schedule)}

    def enter(self) -> None:
        for arm in (ELASTIC, STOCK):
            self._engines[arm].enter()

    def train_interval(self, arm: str) -> Stretch:
        """Train one interval, and sync."""
        loop, engine = self._trainer.loop, self._engines[arm]
        loop.engine = engine
        began = time.monotonic()
        while not engine.due:
            run_inner_step(self._trainer)
        trained = time.monotonic()
        sync = engine.sync()
        if arm != PLAIN:
            if not sync.committed:
                raise RuntimeError(f"a sync of {arm} did not commit: {sync}")
            loop.apply_sync(sync)
            # Otherwise the copy of the moments would overlap with the next interval's first step.
            engine.before_optimizer()
        return Stretch(trained - began, sync.wait_s, time.monotonic() - trained - sync.wait_s)


def run_inner_step(trainer: ElasticTrainer) -> None:
    """Train one inner step of the trainer's loop."""
    from elastic_train.replica.incarnation import TrainResult
    from elastic_train.replica.steps import Steps

    def one_step() -> Any:
        yield from trainer.loop.run_inner_step()
        return TrainResult.LEFT

    trainer.train_all(Steps(one_step()))


def _alone(schedule: OuterSchedule) -> OuterSync:
    """Return an engine that has the same intervals but never syncs."""
    from elastic_train.diloco.engine import OuterSync, Sync, SyncKind
    from elastic_train.diloco.interval import Interval, Trained

    class Alone(OuterSync):
        interval = Interval(schedule)

        @property
        def outer_step(self) -> int:
            return self.interval.outer_step

        @property
        def next_step(self) -> int:
            return self.interval.next_step

        @property
        def due(self) -> bool:
            return self.interval.full

        def open_membership(self) -> None:
            return

        def enter(self) -> None:
            return

        def join(self) -> Sync:
            raise AssertionError("there is no peer to join")

        def step_ended(self, trained: Trained) -> None:
            self.interval.add(trained)

        def leave_out(self, steps: int) -> None:
            self.interval.leave_out(steps)

        def sync(self) -> Sync:
            self.interval.begin(self.outer_step + 1)
            return Sync(kind=SyncKind.COMMITTED, outer_step=self.outer_step)

        def settled(self) -> None:
            return

        def anchor_hash(self, gather: Callable[[int], list[int]]) -> str:
            return ""

        def anchor(self) -> dict[str, torch.Tensor]:
            return {}

        def momentum(self) -> dict[str, torch.Tensor]:
            return {}

        def write_anchor(self) -> None:
            return

        def close(self) -> None:
            return

    return Alone()
