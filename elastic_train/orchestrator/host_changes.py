"""``elastic-train hosts`` in the controller: lists a run's hosts, adds and removes them, and empties removed ones."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from elastic_train.config import ConfigError, EnvironmentProblem
from elastic_train.config.scheduler.host_list import expand
from elastic_train.events import Record
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator import control_events
from elastic_train.orchestrator.control_socket import Reply, Request
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.scheduler.ssh import SshScheduler
from elastic_train.orchestrator.slot import ReplicaSlot

_POLL_S = 0.5


class HostChanges:
    """Answers ``hosts`` requests. Only the "ssh" scheduler has a list of hosts that can change."""

    def __init__(self, run: RunContext, slots: Sequence[ReplicaSlot]) -> None:
        self._run = run
        self._slots = slots
        self._ssh = run.scheduler if isinstance(run.scheduler, SshScheduler) else None
        self._hosts_by_slot: dict[int, list[str]] = {}
        """The hosts of each replica that has some."""
        run.log.subscribe(self._on_event)

    async def answer(self, request: Request) -> Reply:
        """Carry out all changes of a request, or none. The reply has the hosts as they are afterwards."""
        text = ""
        if request["add"] or request["remove"]:
            try:
                text = await self._change(expand(request["add"]), expand(request["remove"]))
            except (ConfigError, EnvironmentProblem) as refusal:
                return {"ok": False, "text": str(refusal).removeprefix("scheduler.hosts: ")}
        waiting = [slot.slot for slot in self._slots if slot.slot not in self._hosts_by_slot and not slot.state.is_end]
        return {"ok": True, "text": text, "hosts": self._host_states(), "waiting": waiting}

    async def keep_draining_removed_hosts(self) -> None:
        """Drain the replicas on removed or marked hosts. One that starts or heals is drained once it trains."""
        while not self._run.scheduler.is_local:
            for slot in self._slots:
                if self._must_move(slot) and self._may_leave(slot):
                    await slot.drain(self._run.config.orchestrator.drain_timeout_s)
            await asyncio.sleep(_POLL_S)

    async def _change(self, add: Sequence[str], remove: Sequence[str]) -> str:
        if self._ssh is None:
            raise EnvironmentProblem(
                f'this run has scheduler.kind = "{self._run.config.scheduler.kind}", and only "ssh" has a list of '
                "hosts: move a replica with `elastic-train drain`"
            )
        removed = await self._ssh.change(add, remove)
        changes = [f"{verb} {', '.join(hosts)}" for verb, hosts in (("added", add), ("removed", removed)) if hosts]
        changes += [
            f"replica {replica} will leave {', '.join(hosts_to_leave)}"
            for replica, hosts in sorted(self._hosts_by_slot.items())
            if (hosts_to_leave := [host for host in hosts if host in removed])
        ]
        text = "; ".join(changes)
        self._run.log.emit("control", request="hosts")
        self._run.log.emit("note", text=text)
        return text

    def _must_move(self, slot: ReplicaSlot) -> bool:
        return any(map(self._run.scheduler.is_leaving, self._hosts_by_slot.get(slot.slot, ())))

    def _may_leave(self, slot: ReplicaSlot) -> bool:
        """The last holder of the state stays as a donor, while another replica can still fetch the state from it."""
        if self._run.draining or slot.state is not ReplicaState.RUNNING:
            return False
        others = [other for other in self._slots if other is not slot and not other.state.is_end]
        holders = self._run.run_attempt.holders
        if any(other.slot in holders and other.state is ReplicaState.RUNNING for other in others):
            return True
        config = self._run.config
        if not config.diloco.traits.is_resumable or not config.recovery.restores:
            # The run could not go on from a checkpoint.
            return False
        return not (others and (self._ssh is None or self._ssh.serves_a_second_replica))

    def _host_states(self) -> list[dict[str, Any]]:
        replicas: dict[str, list[int]] = {host: [] for host in (self._ssh.hosts if self._ssh else ())}
        for replica, hosts in sorted(self._hosts_by_slot.items()):
            for host in hosts:
                replicas.setdefault(host, []).append(replica)
        return [
            {"host": host, "state": self._state(host, is_used=bool(slots)), "replicas": slots}
            for host, slots in replicas.items()
        ]

    def _state(self, host: str, *, is_used: bool) -> str:
        if self._run.scheduler.is_leaving(host):
            return "leaving"
        if is_used:
            return "used"
        return "failed" if self._ssh is not None and self._ssh.has_failed(host) else "free"

    def _on_event(self, record: Record) -> None:
        match event := control_events.control_event(record):
            case control_events.AllocationGranted():
                self._hosts_by_slot[event.replica] = event.hosts
            case control_events.AllocationRequested() | control_events.ReplicaRetired():
                self._hosts_by_slot.pop(event.replica, None)
