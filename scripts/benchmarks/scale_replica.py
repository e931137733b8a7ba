"""A replica of one rank with a large state: the real engine and optimizer, and a sleep in place of an accelerator."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import nn

from elastic_train.clock import SystemClock
from elastic_train.diloco.connections import Connections
from elastic_train.diloco.elastic import ElasticEngine
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.outer_state import flatten
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.settings import EngineSettings
from elastic_train.events import EventWriter
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import open_store
from elastic_train.machine_limits import usable_cores
from elastic_train.peer_ckpt.shards import load_optimizer
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.process_setup import redirect_output
from elastic_train.replica.sync_events import SyncEvents
from elastic_train.storage.line_file import LineFile
from scripts.faults.sync.rank import make_quorum_request
from scripts.faults.sync.spec import HOST, RankSpec, WorldSpec

LOG = "events.jsonl"
_PARAMETER_NUMEL = 5_000_000
_TIMEOUT_S = 60.0
T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Scale:
    """Settings of both replicas."""

    spec: WorldSpec
    numel: int
    folder: Path


class ScaleHooks:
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

    def on_quorum_wait(self) -> None: ...

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None: ...

    def spare_checkpoint(self, path: str, loss: float) -> None: ...

    def checkpoint_until(self, outer_step: int) -> str | None:
        return None

    def progress(self) -> torch.Tensor:
        return torch.zeros(1, 1, dtype=torch.int64)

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


def run_replica(scale: Scale, rank_spec: RankSpec, memory_path: str) -> None:
    """Train until the process is killed. Its events ``built`` and ``interval`` hold the timings."""
    redirect_output(scale.folder / f"replica_{rank_spec.slot}.log")
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    log, timings = LineFile(scale.folder / LOG), dict[str, float]()

    def timed(name: str, act: Callable[[], T]) -> T:
        began = time.monotonic()
        outcome = act()
        timings[name] = timings.get(name, 0.0) + time.monotonic() - began
        return outcome

    def emit(event: str, **fields: Any) -> None:
        source = {"replica": rank_spec.slot, "incarnation": rank_spec.incarnation}
        log.append({"t": time.time(), "event": event, **source, **timings, **fields})
        timings.clear()

    hooks = timed("start_s", partial(ScaleHooks, scale.numel))
    timed("throw_away_step_s", hooks.optimizer.step)
    engine = timed("start_s", partial(_make_engine, scale, rank_spec, hooks, memory_path))
    emit("built")
    if rank_spec.joining:
        engine.join()
        engine.settled()
    else:
        engine.open_membership()
        engine.enter()
    # Both replicas work at once from here on.
    torch.set_num_threads(max(1, usable_cores() // 2))
    step_s = scale.spec.step_s[0]
    while True:
        while not engine.due:
            time.sleep(step_s)
            timed("blocked_s", engine.before_optimizer)
            timed("blocked_s", partial(engine.step_ended, Trained(tokens=1, seconds=step_s)))
        sync = timed("blocked_s", engine.sync)
        timed("blocked_s", engine.settled)
        emit("interval", outer_step=sync.outer_step, members=len(sync.participants), wait_s=sync.wait_s)


def _make_engine(scale: Scale, rank_spec: RankSpec, hooks: ScaleHooks, memory_path: str) -> ElasticEngine:
    store = open_store(HOST, timedelta(seconds=_TIMEOUT_S))
    dist.init_process_group("gloo", store=dist.PrefixStore("replica", store), rank=0, world_size=1)
    replica_group, group = ReplicaGroup(_TIMEOUT_S), Group(connect_s=_TIMEOUT_S, timeout_s=_TIMEOUT_S)
    memory = SharedMemory(memory_path)
    events = EventWriter(scale.folder / LOG, SystemClock(), replica=rank_spec.slot, incarnation=rank_spec.incarnation)
    connections = Connections(
        EngineSettings(
            largest_step=1.0,
            slot=rank_spec.slot,
            incarnation=rank_spec.incarnation,
            host=HOST,
            registry=rank_spec.registry,
            token=rank_spec.token,
            config_digest=0,
            watchdog_s=_TIMEOUT_S,
            snapshots=1,
        ),
        config=scale.spec.diloco,
        replica_group=replica_group,
        group=group,
        make_quorum_request=partial(make_quorum_request, scale.spec, rank_spec, store, group),
        hooks=hooks,
        sync_events=SyncEvents(events, replica_group),
        memory=memory,
    )
    fragments = flatten(
        [hooks.model], device=torch.device("cpu"), pin_memory=False, allocate=memory.allocate, blank=rank_spec.joining
    )
    return ElasticEngine(connections, schedule=scale.spec.schedule, fragments=fragments, hooks=hooks)
