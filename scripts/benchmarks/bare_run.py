"""Replicas of one rank that run the real outer sync in real processes, without a controller, a model or data."""

from __future__ import annotations

import multiprocessing
import os
import secrets
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import click
import torch
import torch.distributed as dist
from torch import nn

from elastic_train.clock import SystemClock
from elastic_train.config import DilocoConfig, LighthouseConfig, RunConfig
from elastic_train.diloco.common.commit import HeldCommit
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.group_planner import GroupPlanner
from elastic_train.diloco.common.quorum import LighthouseSettings, QuorumRequest
from elastic_train.diloco.common.settings import EngineSettings
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.revision import LiveConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.engine import ElasticEngine
from elastic_train.diloco.updates.outer_state import flatten
from elastic_train.events import EventWriter, Record, read_all
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import open_store
from elastic_train.lighthouse.actor import LighthouseServices, Listening, Ports
from elastic_train.lighthouse.members import CommitId, Member, RegistryStart
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.process_setup import redirect_output
from elastic_train.replica.sync_events import SyncEvents
from elastic_train.storage.line_file import LineFile
from elastic_train.tensors.shards import load_optimizer
from scripts.testbed import children

HOST = "127.0.0.1"

_LOG = "events.jsonl"
_PARAMETER_NUMEL = 5_000_000
_TIMEOUT_S = 60.0
_TICK_MS = 20
_POLL_S = 0.1


@dataclass(frozen=True, kw_only=True)
class BareSettings:
    """Settings of all replicas."""

    diloco: DilocoConfig
    steps: int
    numel: int
    folder: Path
    snapshots: int = 2


class BareHooks:
    """``TrainerHooks`` with AdamW's moments, and without data."""

    def __init__(self, numel: int) -> None:
        sizes = [min(_PARAMETER_NUMEL, numel - start) for start in range(0, numel, _PARAMETER_NUMEL)]
        self.model = nn.ParameterList(torch.zeros(size) for size in sizes)
        gradient = torch.randn(sizes[0], generator=torch.Generator().manual_seed(os.getpid()))
        for parameter in self.model:
            parameter.grad = gradient[: parameter.numel()]
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)

    def on_fault_point(self, point: str) -> None: ...

    def on_alive(self) -> None: ...

    def on_wait(self) -> None: ...

    def on_quorum_wait(self) -> None: ...

    def drop_state(self) -> None: ...

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None: ...

    def spare_checkpoint(self, path: str, loss: float) -> None: ...

    def checkpoint_until(self, outer_step: int) -> str | None:
        return None

    def progress(self) -> torch.Tensor:
        return torch.zeros(1, 1, dtype=torch.int64)

    def has_data(self) -> bool:
        return True

    def counters(self) -> dict[str, Any]:
        return {}

    def moments(self) -> Mapping[str, torch.Tensor]:
        states = (self.optimizer.state[parameter] for parameter in self.model)
        return {f"{index}.{key}": value for index, state in enumerate(states) for key, value in state.items()}

    def load_state(self, snapshot: Snapshot) -> None:
        states: list[dict[str, Any]] = [{} for _ in self.model]
        for name, tensor in snapshot.sections["inner"].items():
            index, key = name.split(".")
            states[int(index)][key] = tensor
        load_optimizer(self.optimizer, states)


@dataclass(frozen=True, kw_only=True)
class BareReplica:
    """A process's identity, and the addresses that it needs."""

    settings: BareSettings
    slot: int
    incarnation: int
    lighthouse: str
    registry: str
    token: str

    def open_log(self) -> Callable[..., None]:
        """Send this process's output to a file. Return a function that logs an event with its fields."""
        redirect_output(self.settings.folder / f"replica_{self.slot}.log")
        log, source = LineFile(self.settings.folder / _LOG), {"replica": self.slot, "incarnation": self.incarnation}
        return lambda event, **fields: log.append({"t": time.time(), "event": event, **source, **fields})

    def make_engine(self, hooks: BareHooks, *, joining: bool = False, memory_path: str | None = None) -> ElasticEngine:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        settings, store = self.settings, open_store(HOST, timedelta(seconds=_TIMEOUT_S))
        dist.init_process_group("gloo", store=dist.PrefixStore("replica", store), rank=0, world_size=1)
        replica_group, group = ReplicaGroup(_TIMEOUT_S), Group(connect_s=_TIMEOUT_S, timeout_s=_TIMEOUT_S)
        memory = None if memory_path is None else SharedMemory(memory_path)
        events = EventWriter(settings.folder / _LOG, SystemClock(), replica=self.slot, incarnation=self.incarnation)
        registry, member = RegistryClient(self.registry, self.token), Member(self.slot, self.incarnation)
        request = QuorumRequest(
            LighthouseSettings(
                address=self.lighthouse,
                member=member,
                token=self.token,
                connect_timeout_s=settings.diloco.connect_timeout_s,
                sends_heartbeats=False,
            ),
            replica_group=replica_group,
            store=store,
            group=group,
            has_gone=registry.state.has_gone,
            accepts=registry.accepts_quorum,
        )
        schedule = OuterSchedule(steps=settings.steps, sync_every=settings.diloco.sync_every)
        connections = Connections(
            EngineSettings(
                largest_step=1.0,
                slot=self.slot,
                incarnation=self.incarnation,
                host=HOST,
                lighthouse=self.lighthouse,
                token=self.token,
                config_digest=0,
                snapshots=settings.snapshots,
            ),
            live=LiveConfig(RunConfig(diloco=settings.diloco), schedule),
            replica_group=replica_group,
            group=group,
            request=request,
            held=HeldCommit(registry, member, 0, None if joining else CommitId(0)),
            group_planner=GroupPlanner(
                group.prepared, registry, member=member, rank=0, host=HOST, is_enabled=settings.diloco.prepare_groups
            ),
            hooks=hooks,
            sync_events=SyncEvents(events, replica_group),
            memory=memory,
        )
        allocate = None if memory is None else memory.allocate
        fragments = flatten(
            [hooks.model], device=torch.device("cpu"), pin_memory=False, allocate=allocate, blank=joining
        )
        return ElasticEngine(connections, fragments=fragments, hooks=hooks)


class BareRun:
    """The replicas' processes with their Lighthouse and registry, until ``stack`` is closed."""

    def __init__(self, settings: BareSettings, stack: ExitStack) -> None:
        self._settings = settings
        self.context = multiprocessing.get_context("forkserver")
        # The first optimizer of a process imports Dynamo, which would delay each joiner by a second.
        self.context.set_forkserver_preload([__name__, "torch._dynamo"])
        self._token = secrets.token_hex()
        parent_end, child_end = self.context.Pipe(duplex=False)
        services = self.context.Process(target=_serve, args=(settings, self._token, child_end), daemon=True)
        services.start()
        stack.callback(children.end, [services], [parent_end])
        child_end.close()
        self._listening: Listening = parent_end.recv()
        self._processes: dict[int, Any] = {}
        stack.callback(lambda: children.end(list(self._processes.values()), ()))

    def start(self, slot: int, incarnation: int, target: Callable[..., None], *arguments: object) -> None:
        """Call ``target`` with a ``BareReplica`` and the arguments, in a process that must live until it is killed."""
        replica = BareReplica(
            settings=self._settings,
            slot=slot,
            incarnation=incarnation,
            lighthouse=self._listening.lighthouse,
            registry=self._listening.registry,
            token=self._token,
        )
        self._processes[slot] = self.context.Process(target=target, args=(replica, *arguments), daemon=True)
        self._processes[slot].start()

    def kill(self, slot: int, incarnation: int) -> None:
        children.end([self._processes.pop(slot)], ())
        RegistryClient(self._listening.registry, self._token).report_ended(slot, incarnation)

    def events(self) -> list[Record]:
        return read_all(self._settings.folder / _LOG)

    def await_event(self, name: str, within_s: float, **fields: int) -> Record:
        """Return the first event with these fields. Raise if it is late, or if a replica has ended."""
        deadline, wanted = time.monotonic() + within_s, {"event": name, **fields}
        while time.monotonic() < deadline and all(process.is_alive() for process in self._processes.values()):
            for event in self.events():
                if wanted.items() <= event.items():
                    return event
            time.sleep(_POLL_S)
        logs = "\n".join(log.read_text()[-1500:] for log in sorted(self._settings.folder.glob("replica_*.log")))
        raise click.ClickException(f"no {wanted} came. The replicas' logs end with:\n{logs}")


def _serve(settings: BareSettings, token: str, addresses: Connection) -> None:
    """Run the Lighthouse and the registry until the process is killed."""
    redirect_output(settings.folder / "lighthouse.log")
    config = RunConfig(lighthouse=LighthouseConfig(host=HOST, quorum_tick_ms=_TICK_MS), diloco=settings.diloco)
    services = LighthouseServices(config, token, None)
    addresses.send(services.start(Ports(lighthouse=0, registry=0), RegistryStart(), lambda request: None))
    signal.pause()
