"""A world's supervisor: starts the ranks, detects deaths and hangs, and restarts whole replicas as joiners."""

from __future__ import annotations

import contextlib
import math
import multiprocessing
import secrets
import signal
import time
from dataclasses import dataclass
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import numpy as np

from elastic_train.events import Record, read_all
from elastic_train.lighthouse.actor import HeartbeatRelay
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from scripts.faults.sync.board import Board, Stage
from scripts.faults.sync.lighthouse import Lighthouse
from scripts.faults.sync.model import Arrays
from scripts.faults.sync.outages import Cable
from scripts.faults.sync.rank import DONE, REFUSED, events_of, run_rank, state_of
from scripts.faults.sync.spec import HOST, Outage, RankSpec, WorldSpec

_POLL_S = 0.02
_LEAVE_S = 10.0
_RELAYED_MS = 300
"""The Lighthouse's heartbeat timeout behind a relay."""


@dataclass(frozen=True, kw_only=True)
class RankExit:
    """How one process ended."""

    slot: int
    rank: int
    incarnation: int
    exit_code: int
    """Below 0: the signal."""
    hung: bool = False
    """It stalled, so the supervisor ended it."""

    def __str__(self) -> str:
        how = signal.Signals(-self.exit_code).name if self.exit_code < 0 else f"code {self.exit_code}"
        return f"rank {self.rank} of replica {self.slot}.{self.incarnation}: {how}{' (hung)' if self.hung else ''}"


@dataclass(frozen=True, kw_only=True)
class WorldResult:
    """The output of a world."""

    events: dict[int, list[Record]]
    """By slot, in the order in which they happened there."""
    states: dict[tuple[int, int], Arrays]
    """By slot and rank: ``<fragment>.anchor`` and ``<fragment>.momentum`` at the end; with averaged gradients, the
    tensors of ``state_by_name``."""
    ends: tuple[RankExit, ...]
    """Of processes that ended before the world did."""
    wall_s: float
    unfinished: str = ""
    """Why the world had to be ended; empty if it came to its end."""
    left: tuple[str, ...] = ()
    """Processes that were still there after it."""


@dataclass(kw_only=True)
class _Replica:
    """The supervisor's state of one slot."""

    incarnation: int = -1
    processes: dict[int, Any]
    hung: bool = False
    gone: bool = False
    """It was refused or retired, or died during the world's stop, and is not started again."""


def context() -> Any:
    """Return a context that forks processes from a preloaded server."""
    fork_context = multiprocessing.get_context("forkserver")
    # The main module is run in each process once more, with what it imports.
    modules = ["__main__", "scripts.testbed.command_line", "scripts.faults.sync.rank", "scripts.faults.sync.lighthouse"]
    # The first optimizer of a process imports Dynamo, which would delay each joiner by a second.
    fork_context.set_forkserver_preload([*modules, "torch._dynamo"])
    return fork_context


class World:
    """Runs a spec once."""

    def __init__(self, spec: WorldSpec, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._spec = spec
        self._folder = folder
        self._context = context()
        self._token = secrets.token_hex(16)
        self._board = Board(self._context, spec.replicas, spec.ranks)
        self._replicas = [_Replica(processes={}) for _ in range(spec.replicas)]
        self._ends: list[RankExit] = []
        self._released = False
        self._is_stopping = False
        self._lost: dict[tuple[int, int], int] = {}
        """By slot and incarnation that has not outlived an outage: the newest outer step of a survivor."""
        self._lighthouse_ended = spec.lighthouse_ends_at is None
        self._outage_end_step, self._outage_deadline = spec.outages_at, math.inf

    def run(self) -> WorldResult:
        """Run to the end or the timeout. No process is left."""
        spec = self._spec
        self._registry = RegistryServer(HOST, 0, self._token)
        self._registry_client = RegistryClient(self._registry.url, self._token)
        timeout_ms = spec.heartbeat_timeout_ms if spec.diloco.grace_s is None else _RELAYED_MS
        self._lighthouse = Lighthouse(self._context, self._folder / "lighthouse.log", timeout_ms)
        closing = contextlib.ExitStack()
        if spec.diloco.grace_s is not None:
            relay = HeartbeatRelay.with_grace(self._lighthouse.url, self._registry, timeout_ms, spec.diloco.grace_s)
            closing.callback(relay.close)
        self._urls = [
            [self._route(slot, url, closing) for url in (self._lighthouse.url, self._registry.url)]
            for slot in range(spec.replicas)
        ]
        began = time.monotonic()
        unfinished = ""
        try:
            for slot in spec.first_slots:
                self._start(slot, joining=slot in spec.late)
            while not self._all_finished():
                if time.monotonic() - began > spec.bound_s:
                    unfinished = f"it had not ended after {spec.bound_s:g} s, at outer step {self._board.outer_step}"
                    break
                self._poll()
            self._board.end()
            if not unfinished:
                unfinished = self._await_exits()
        finally:
            left = self._end_all()
            closing.close()
            self._lighthouse.end()
            self._registry_client.close()
            self._registry.close()
        return WorldResult(
            events={slot: self._events(slot) for slot in range(spec.replicas)},
            states=self._states(),
            ends=tuple(self._ends),
            wall_s=time.monotonic() - began,
            unfinished=unfinished,
            left=left,
        )

    def _events(self, slot: int) -> list[Record]:
        """Return a slot's events, without those of the commits that died with all their holders."""
        return [
            record
            for record in read_all(events_of(self._folder, slot))
            if record.get("outer_step", 0) <= self._lost.get((slot, record["incarnation"]), math.inf)
        ]

    def _route(self, slot: int, url: str, closing: contextlib.ExitStack) -> str:
        """Return the address at which a slot reaches a server."""
        if not any(slot in outage.unheard for outage in self._spec.outages):
            return url
        cable = Cable(url, lambda: slot in self._spec.outage(self._board.outage).unheard)
        closing.callback(cable.close)
        return cable.url

    # -- the supervisor

    def _poll(self) -> None:
        """Poll all replicas once."""
        spec, board = self._spec, self._board
        wait([p.sentinel for replica in self._replicas for p in replica.processes.values()], timeout=_POLL_S)
        for slot, replica in enumerate(self._replicas):
            if replica.gone:
                continue
            for rank, process in replica.processes.items():
                if board.silence_s(slot, rank) > spec.stall_s and process.is_alive():
                    replica.hung = True
                    process.kill()
            if any(not process.is_alive() for process in replica.processes.values()) or self._may_end(slot):
                self._handle_death(slot)
            elif not replica.processes and board.outer_step >= spec.late.get(slot, 0):
                self._start(slot, joining=True)
        ranks = [(slot, rank) for slot in spec.first_slots for rank in range(spec.ranks)]
        if not self._released and all(board.stage(*rank) is Stage.READY for rank in ranks):
            self._released = True
            board.release()
        if not self._lighthouse_ended and board.outer_step >= (spec.lighthouse_ends_at or 0):
            self._lighthouse_ended = True
            self._lighthouse.kill_and_start()
        if board.outer_step >= self._outage_end_step or time.monotonic() > self._outage_deadline:
            outage = spec.outage(board.outage + 1)
            # While the last outage still holds, so that no hung replica gets the state of one that is to die.
            self._begin(outage)
            board.begin_next_outage()
            self._outage_end_step = board.outer_step + outage.outer_steps
            self._outage_deadline = time.monotonic() + outage.longest_s

    def _begin(self, outage: Outage) -> None:
        self._is_stopping |= len(outage.draining) == self._spec.replicas
        for slot in outage.draining:
            self._board.drain(slot)
        for slot in outage.retired:
            self._replicas[slot].gone = True
            self._handle_death(slot)
            self._registry_client.report_retired(slot)
        kept = max(map(self._board.outer_step_of, set(range(self._spec.replicas)) - outage.killed))
        for process in (process for slot in outage.killed for process in self._replicas[slot].processes.values()):
            process.kill()
        for slot in outage.killed:
            self._lost |= {(slot, number): kept for number in range(self._replicas[slot].incarnation + 1)}
            self._handle_death(slot, is_planned=True)
        if outage.restarts_lighthouse:
            self._lighthouse.kill_and_start()

    def _may_end(self, slot: int) -> bool:
        """Return whether a replica has left, and one that stays has its last commit. A world has no storage."""
        board = self._board
        if self._is_stopping or any(board.stage(slot, rank) is not Stage.LEFT for rank in range(self._spec.ranks)):
            return False
        staying = (other for other in range(self._spec.replicas) if board.stage(other, 0) is Stage.TRAINING)
        return any(
            not board.drains(other) and board.outer_step_of(other) >= board.outer_step_of(slot) for other in staying
        )

    def _handle_death(self, slot: int, *, is_planned: bool = False) -> None:
        """Kill a replica's remaining ranks, report its end, and restart it."""
        replica = self._replicas[slot]
        if self._spec.blames_data:
            self._registry_client.report_suspect(slot, 0)
        # Only after all of them are killed is anything waited for.
        first = {rank: process.exitcode for rank, process in replica.processes.items()}
        for process in replica.processes.values():
            process.kill()
        for process in replica.processes.values():
            process.join()
        codes = {rank: process.exitcode for rank, process in replica.processes.items()}
        for rank, code in codes.items():
            if first[rank] is not None and not is_planned:
                end = RankExit(slot=slot, rank=rank, incarnation=replica.incarnation, exit_code=code, hung=replica.hung)
                self._ends.append(end)
        self._registry_client.report_ended(slot, replica.incarnation)
        replica.processes, replica.hung = {}, False
        replica.gone |= REFUSED in codes.values() or self._is_stopping
        if not replica.gone:
            self._start(slot, joining=True)

    def _start(self, slot: int, *, joining: bool) -> None:
        spec, replica = self._spec, self._replicas[slot]
        replica.incarnation += 1
        lighthouse_url, registry_url = self._urls[slot]
        struck = {
            record["fault"] for record in read_all(events_of(self._folder, slot)) if record["event"] == "fault_injected"
        }
        for rank in range(spec.ranks):
            self._board.clear(slot, rank)
        for rank in range(spec.ranks):
            rank_spec = RankSpec(
                slot=slot,
                rank=rank,
                incarnation=replica.incarnation,
                joining=joining,
                lighthouse=lighthouse_url,
                registry=registry_url,
                token=self._token,
                faults=tuple(fault for fault in spec.faults if str(fault) not in struck),
            )
            process = self._context.Process(
                target=run_rank, args=(spec, rank_spec, self._board, self._folder), daemon=True
            )
            process.start()
            replica.processes[rank] = process

    def _all_finished(self) -> bool:
        ends = {Stage.FINISHED, Stage.LEFT} if self._is_stopping else {Stage.FINISHED}
        return all(
            replica.gone
            or (
                bool(replica.processes)
                and all(self._board.stage(slot, rank) in ends for rank in range(self._spec.ranks))
            )
            for slot, replica in enumerate(self._replicas)
        )

    def _await_exits(self) -> str:
        """Why it did not end well; empty if it did."""
        deadline = time.monotonic() + _LEAVE_S
        for slot, replica in enumerate(self._replicas):
            for rank, process in replica.processes.items():
                process.join(max(deadline - time.monotonic(), 0.0))
                if process.exitcode != DONE:
                    return f"rank {rank} of replica {slot} did not leave at the end: {process.exitcode}"
        return ""

    def _end_all(self) -> tuple[str, ...]:
        left: list[str] = []
        for slot, replica in enumerate(self._replicas):
            for rank, process in replica.processes.items():
                if process.is_alive():
                    left.append(f"rank {rank} of replica {slot}")
                    process.kill()
                    process.join()
        return tuple(left)

    def _states(self) -> dict[tuple[int, int], Arrays]:
        states: dict[tuple[int, int], Arrays] = {}
        for slot in range(self._spec.replicas):
            for rank in range(self._spec.ranks):
                path = state_of(self._folder, slot, rank)
                if path.exists():
                    with np.load(path) as arrays:
                        states[slot, rank] = dict(arrays)
        return states
