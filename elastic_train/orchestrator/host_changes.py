"""``elastic-train hosts`` in the controller: lists a run's hosts, and adds and removes them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from elastic_train.config import ConfigError, EnvironmentProblem
from elastic_train.config.scheduler.host_list import expand
from elastic_train.orchestrator.control_socket import Reply, Request
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.scheduler.ssh import SshScheduler
from elastic_train.orchestrator.slot import ReplicaSlot


class HostChanges:
    """Answers ``hosts`` requests. Only the "ssh" scheduler has a list of hosts that can change."""

    def __init__(self, run: RunContext, slots: Sequence[ReplicaSlot]) -> None:
        self._run = run
        self._slots = slots
        self._ssh = run.scheduler if isinstance(run.scheduler, SshScheduler) else None

    async def answer(self, request: Request) -> Reply:
        """Carry out all changes of a request, or none. The reply has the hosts as they are afterwards."""
        text = ""
        if request["add"] or request["remove"]:
            try:
                text = await self._change(expand(request["add"]), expand(request["remove"]))
            except (ConfigError, EnvironmentProblem) as refusal:
                return {"ok": False, "text": str(refusal).removeprefix("scheduler.hosts: ")}
        return {"ok": True, "text": text, "hosts": self._host_states(), "waiting": self._waiting()}

    def _waiting(self) -> list[int]:
        return [slot.slot for slot in self._slots if slot.waits_for_hosts]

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
        if add and (free := self._ssh.free_replicas - len(self._waiting())) > 0 and not removed:
            replicas, most = (
                sum(slot.stays for slot in self._slots) + free,
                self._run.history.most_replicas(self._run.config),
            )
            hosts = "all hosts" if replicas <= most else "as many hosts as orchestrator.max_replicas allows"
            changes.append(f"`elastic-train scale --replicas {min(replicas, most)}` would train on {hosts}")
        text = "; ".join(changes)
        self._run.log.emit("control", request="hosts")
        self._run.log.emit("note", text=text)
        return text

    @property
    def _hosts_by_slot(self) -> dict[int, list[str]]:
        """The hosts of each replica that has some, with those of its successor."""
        allocations = {slot.slot: slot.allocations for slot in self._slots}
        return {
            slot: [host for one in owned for host in one.host_names] for slot, owned in allocations.items() if owned
        }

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
