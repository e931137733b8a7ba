"""Moves replicas to other hosts, the successor first: on ``drain``, off leaving or slow hosts, at a time limit."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum

from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator.control_socket import Reply, Request
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.scheduler import Allocation
from elastic_train.orchestrator.slot import ReplicaSlot

logger = logging.getLogger(__name__)

_POLL_S = 0.2


class _Reason(StrEnum):
    """Why a replica moves, as the event ``successor_requested`` says."""

    DRAIN = "drain"
    HOST = "host"
    TIME_LIMIT = "time_limit"
    SLOW = "slow"


_WITHOUT_HURRY = (_Reason.TIME_LIMIT, _Reason.SLOW)
"""A replica trains on however long its successor waits. At a time limit, the scheduler's warning makes it leave."""


@dataclass
class _Move:
    """A replica's way off the hosts of one allocation."""

    allocation: Allocation
    reason: _Reason
    avoid: Collection[str]
    leaves_at: float
    """Monotonic time from which it leaves without a successor."""
    asks_again_at: float = math.inf
    """For hosts, after it has given some back."""
    awaits_peer_until: float = math.inf
    """While no other replica has hosts. Its successor may hold the only ones that they could get."""


class Moves:
    """Answers ``drain`` requests, and decides when a replica that has to move leaves."""

    def __init__(self, run: RunContext, slots: Sequence[ReplicaSlot]) -> None:
        self._run = run
        self._slots = slots
        self._moves: dict[int, _Move] = {}

    async def answer(self, request: Request) -> Reply:
        """Drain the replica that the request names, or all on its host."""
        host = request.get("host")
        if host is not None and self._run.draining:
            return {"ok": False, "text": "the run is ending, so all its replicas leave"}
        if host is not None:
            slots = [slot for slot in self._slots if slot.allocation and host in slot.allocation.host_names]
        elif 0 <= (number := int(request["replica"])) < len(self._slots) and not self._is_gone(self._slots[number]):
            slots = [self._slots[number]]
        elif any(map(self._is_gone, self._slots)):
            present = ", ".join(str(slot.slot) for slot in self._slots if not self._is_gone(slot))
            return {"ok": False, "text": f"the run has no replica {number}, only {present}"}
        else:
            return {"ok": False, "text": f"there are {len(self._slots)} replicas, counted from 0"}
        if not slots:
            return {"ok": False, "text": self._explain_no_replica(host)}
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
        while not self._run.scheduler.is_local:
            for slot in self._slots:
                try:
                    await self._poll(slot)
                except Exception:
                    logger.exception("replica %d: its move failed, and is tried again", slot.slot)
            await asyncio.sleep(_POLL_S)

    def _explain_no_replica(self, host: object) -> str:
        for slot in self._slots:
            if any(host in allocation.host_names for allocation in slot.allocations):
                return f"replica {slot.slot} is on its way to {host}: ask again once it trains there"
        return f"no replica runs on {host}: `elastic-train hosts` lists the hosts"

    async def _poll(self, slot: ReplicaSlot) -> None:
        if (allocation := slot.allocation) is None or not self._trains(slot):
            return
        scheduler, move = self._run.scheduler, self._move_of(slot)
        leaving = [host for host in allocation.host_names if scheduler.is_leaving(host)]
        if leaving and (move is None or move.reason in _WITHOUT_HURRY):
            self._begin(slot, _Reason.HOST, leaving)
        elif move is None and scheduler.ends_soon(allocation):
            self._begin(slot, _Reason.TIME_LIMIT, ())
        elif move is None and self._should_move_for_speed(slot):
            scheduler.blame(suspects := self._run.stragglers.suspects_of(slot.slot))
            self._begin(slot, _Reason.SLOW, suspects)
        elif move is not None and move.reason is _Reason.SLOW and self._has_recovered(slot):
            del self._moves[slot.slot]
            self._run.log.emit("successor_withdrawn", replica=slot.slot)
            await slot.withdraw_request()
        await self._carry_on(slot)

    def _should_move_for_speed(self, slot: ReplicaSlot) -> bool:
        run, recovery = self._run, self._run.config.recovery
        if recovery.on_slow != "move" or not (suspects := run.stragglers.suspects_of(slot.slot)):
            return False
        # If it is slow wherever it goes, its hosts are not the cause.
        may_help = run.stragglers.slow_in_a_row[slot.slot] <= recovery.reallocations
        may_start = bool(run.config.orchestrator.successor_timeout_s) and run.scheduler.may_have_hosts(suspects)
        return may_help and may_start and self._has_peer(slot)

    def _has_recovered(self, slot: ReplicaSlot) -> bool:
        return slot.successor is None and not self._run.stragglers.suspects_of(slot.slot)

    async def _drain(self, slot: ReplicaSlot, host: str | None) -> str:
        assert slot.allocation is not None
        if slot.is_removed:
            return f"replica {slot.slot} was removed, and leaves at its next sync"
        self._begin(
            slot, _Reason.DRAIN if host is None else _Reason.HOST, [host] if host else slot.allocation.host_names
        )
        if slot.host_request is None and slot.successor is None:
            if self._run.scheduler.is_local:
                # It comes back on the same host.
                del self._moves[slot.slot]
            await (self._leave(slot) if host is None else self._carry_on(slot))
            text = f"replica {slot.slot} leaves at its next sync, and is then started again"
        else:
            timeout_s = self._run.config.orchestrator.successor_timeout_s
            text = (
                f"replica {slot.slot} trains on until its successor is ready on other hosts. If none come within "
                f"{timeout_s:g} s, it leaves at its next sync, and is then started again"
            )
        if slot.state is ReplicaState.RUNNING and not self._may_leave(slot):
            text += ". But no other replica has the run's state now, so it waits for one"
        return text

    def _begin(self, slot: ReplicaSlot, reason: _Reason, avoid: Collection[str]) -> None:
        run, timeout_s = self._run, self._run.config.orchestrator.successor_timeout_s
        assert slot.allocation is not None
        if timeout_s and run.scheduler.may_have_hosts(avoid):
            slot.request_successor(reason, avoid)
        else:
            timeout_s = 0.0
        leaves_at = math.inf if reason in _WITHOUT_HURRY else run.clock.monotonic() + timeout_s
        move = _Move(slot.allocation, reason, avoid, leaves_at)
        if (earlier := self._move_of(slot)) is not None:
            # Asking again prolongs no wait.
            move.leaves_at, move.awaits_peer_until = min(leaves_at, earlier.leaves_at), earlier.awaits_peer_until
        self._moves[slot.slot] = move

    async def _carry_on(self, slot: ReplicaSlot) -> None:
        if (move := self._move_of(slot)) is None or slot.state is not ReplicaState.RUNNING:
            return
        now, granted = self._run.clock.monotonic(), None if slot.host_request is None else slot.host_request.allocation
        if granted is not None and self._must_give_back(slot, move, granted):
            move.asks_again_at = now + self._run.config.scheduler.cool_down_s
            await slot.withdraw_request()
            return
        if now >= move.asks_again_at and self._has_peer(slot):
            move.asks_again_at = math.inf
            slot.request_successor(move.reason, move.avoid)
        if (has_hosts := granted is not None) and self._has_peer(slot):
            slot.start_successor()
            return
        if any(other.allocation is not None for other in self._others(slot)):
            move.awaits_peer_until = math.inf
        elif move.awaits_peer_until == math.inf:
            move.awaits_peer_until = now + self._run.config.orchestrator.successor_timeout_s
        if self._is_due(slot, move, has_hosts=has_hosts):
            await self._leave(slot)

    async def _leave(self, slot: ReplicaSlot) -> None:
        await slot.drain(self._run.config.orchestrator.drain_timeout_s)

    def _is_due(self, slot: ReplicaSlot, move: _Move, *, has_hosts: bool) -> bool:
        """Return whether a replica leaves now. ``has_hosts``: for a next incarnation that has not started."""
        now, is_drain = self._run.clock.monotonic(), move.reason is _Reason.DRAIN
        # A successor has come in time, however long it takes to start.
        is_ready = slot.successor.is_prepared if slot.successor is not None else has_hosts or now >= move.leaves_at
        # The last holder that has nowhere to go leaves only if a user has named it.
        may_give_peers_up = is_drain or (slot.successor is not None and self._can_restore())
        return is_ready and (self._may_leave(slot) or (may_give_peers_up and now >= move.awaits_peer_until))

    def _must_give_back(self, slot: ReplicaSlot, move: _Move, granted: Allocation) -> bool:
        """Return whether a successor's hosts are of no use to it.

        Some schedulers avoid a host only while another is free. And the last holder of the state waits for a peer,
        which may in turn wait for these very hosts.
        """
        if move.reason in (_Reason.HOST, _Reason.SLOW) and not set(move.avoid).isdisjoint(granted.host_names):
            return True
        return not self._may_leave(slot) and any(other.waits_for_hosts for other in self._slots)

    def _others(self, slot: ReplicaSlot) -> list[ReplicaSlot]:
        return [other for other in self._slots if other is not slot and other.stays]

    def _move_of(self, slot: ReplicaSlot) -> _Move | None:
        move = self._moves.get(slot.slot)
        return move if move is not None and move.allocation is slot.allocation else None

    def _is_gone(self, slot: ReplicaSlot) -> bool:
        return slot.is_removed and slot.state.is_end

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
        if not self._can_restore():
            return False
        others = self._others(slot)
        has_hosts = any(other.allocation is not None for other in others)
        return not (others and (has_hosts or self._run.scheduler.may_have_hosts()))

    def _can_restore(self) -> bool:
        """Return whether the run could go on from the checkpoint that its last replica writes as it leaves."""
        config = self._run.config
        return config.diloco.traits.is_resumable and bool(config.recovery.restores)
