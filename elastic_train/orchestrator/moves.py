"""Moves replicas to other hosts, the successor first: on ``drain``, off hosts that leave, and before a time limit."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator.control_socket import Reply, Request
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.scheduler import Allocation
from elastic_train.orchestrator.slot import ReplicaSlot

_POLL_S = 0.2


class _Move(NamedTuple):
    """A replica's way off the hosts of one allocation."""

    allocation: Allocation
    reason: str
    leaves_at: float
    """Monotonic time from which it leaves without a successor."""


class Moves:
    """Answers ``drain`` requests, and decides when a replica that has to move leaves."""

    def __init__(self, run: RunContext, slots: Sequence[ReplicaSlot]) -> None:
        self._run = run
        self._slots = slots
        self._moves: dict[int, _Move] = {}

    async def answer(self, request: Request) -> Reply:
        """Drain the replica that the request names, or all on its host."""
        host = request.get("host")
        if host is not None:
            slots = [slot for slot in self._slots if slot.allocation and host in slot.allocation.host_names]
        elif 0 <= (number := int(request["replica"])) < len(self._slots):
            slots = [self._slots[number]]
        else:
            return {"ok": False, "text": f"there are {len(self._slots)} replicas, counted from 0"}
        if not slots:
            return {"ok": False, "text": f"no replica runs on {host}: `elastic-train hosts` lists the hosts"}
        if host is not None and self._run.scheduler.is_local:
            return {"ok": False, "text": "all replicas run on this machine, and there is no other: use --replica"}
        for slot in slots:
            self._run.log.emit("control", request="drain", replica=slot.slot)
            # On a host that is to be emptied, one that starts or heals moves once it trains.
            if host is None and slot.state is not ReplicaState.RUNNING:
                return {"ok": False, "text": f"replica {slot.slot} is {slot.state} and cannot be asked to leave now"}
        return {"ok": True, "text": "\n".join([await self._drain(slot, host) for slot in slots])}

    async def keep_moving(self) -> None:
        """Begin and carry on the moves, until it is cancelled."""
        scheduler = self._run.scheduler
        while not scheduler.is_local:
            for slot in self._slots:
                if (allocation := slot.allocation) is None or not self._trains(slot):
                    continue
                move = self._move_of(slot)
                if any(map(scheduler.is_leaving, allocation.host_names)) and (not move or move.reason == "time_limit"):
                    self._begin(slot, "host", [host for host in allocation.host_names if scheduler.is_leaving(host)])
                elif move is None and scheduler.ends_soon(allocation):
                    self._begin(slot, "time_limit", ())
                await self._carry_on(slot)
            await asyncio.sleep(_POLL_S)

    async def _drain(self, slot: ReplicaSlot, host: str | None) -> str:
        assert slot.allocation is not None
        self._begin(slot, "drain" if host is None else "host", [host] if host else slot.allocation.host_names)
        if slot.host_request is None and slot.successor is None:
            await self._carry_on(slot)
            return f"replica {slot.slot} leaves at its next sync, and is then started again"
        timeout_s = self._run.config.orchestrator.successor_timeout_s
        return (
            f"replica {slot.slot} trains on until its successor is ready on other hosts. If none come within "
            f"{timeout_s:g} s, it leaves at its next sync, and is then started again"
        )

    def _begin(self, slot: ReplicaSlot, reason: str, avoid: Collection[str]) -> None:
        run, timeout_s = self._run, self._run.config.orchestrator.successor_timeout_s
        assert slot.allocation is not None
        if timeout_s and run.scheduler.may_have_hosts(avoid):
            slot.request_successor(reason, avoid)
        else:
            timeout_s = 0.0
        # At a time limit the scheduler's own warning makes it leave.
        leaves_at = math.inf if reason == "time_limit" else run.clock.monotonic() + timeout_s
        earlier = self._move_of(slot)
        self._moves[slot.slot] = _Move(
            slot.allocation, reason, min(leaves_at, earlier.leaves_at if earlier else math.inf)
        )

    async def _carry_on(self, slot: ReplicaSlot) -> None:
        if (move := self._move_of(slot)) is None or slot.state is not ReplicaState.RUNNING:
            return
        has_hosts = slot.host_request is not None and slot.host_request.allocation is not None
        if has_hosts and self._has_peer(slot):
            slot.start_successor()
            return
        is_late = self._run.clock.monotonic() >= move.leaves_at
        is_due = slot.successor.is_prepared if slot.successor is not None else has_hosts or is_late
        if is_due and (self._may_leave(slot) or (move.reason == "drain" and is_late)):
            if self._run.scheduler.is_local:
                # It comes back on the same host.
                del self._moves[slot.slot]
            await slot.drain(self._run.config.orchestrator.drain_timeout_s)

    def _move_of(self, slot: ReplicaSlot) -> _Move | None:
        move = self._moves.get(slot.slot)
        return move if move is not None and move.allocation is slot.allocation else None

    def _trains(self, slot: ReplicaSlot) -> bool:
        return slot.state is ReplicaState.RUNNING and not (slot.is_removed or self._run.draining)

    def _has_peer(self, slot: ReplicaSlot) -> bool:
        """Return whether another replica keeps the state while this one moves."""
        holders = self._run.run_attempt.holders
        return any(other is not slot and other.slot in holders and self._trains(other) for other in self._slots)

    def _may_leave(self, slot: ReplicaSlot) -> bool:
        """The last holder of the state stays as a donor, while another replica can still fetch the state from it."""
        if self._has_peer(slot):
            return True
        config = self._run.config
        if not config.diloco.traits.is_resumable or not config.recovery.restores:
            # The run could not go on from a checkpoint.
            return False
        others = [other for other in self._slots if other is not slot and other.stays]
        has_hosts = any(other.allocation is not None for other in others)
        return not (others and (has_hosts or self._run.scheduler.may_have_hosts()))
