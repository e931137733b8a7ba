"""Recoveries as the log records them: each failure, the time of each phase, and the cost to other replicas."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from elastic_train.events import Record
from elastic_train.run_records import Fault, ReplicaView, SyncRecord

# Outer steps whose waits are kept. A survivor's commit may be read shortly before the joiner's, never long before.
_RECENT_SYNCS = 16


@dataclass(frozen=True, kw_only=True)
class Recovery:
    """One failure and the recovery from it. Times are unix seconds; None for a milestone that was not reached."""

    replica: int
    incarnation: int
    """The new incarnation, which replaces the failed one."""
    cause: str
    detail: str
    """The signal's name or the error's last line."""
    rank: int | None = None
    step: int | None = None
    """The inner step at which it failed."""
    host: str = ""
    """Where it failed; empty: not known."""
    record: str = ""
    """The data record that it was reading, if it was."""
    fault: str = ""
    """The injected fault that caused it, if one did."""
    stacks: str = ""
    """The folder with its stack traces, relative to the run folder; empty if there are none."""
    level: str = ""
    """The escalation level that the restart policy chose."""
    standby: bool = False
    """Whether its processes were those of a warm standby."""
    donors: tuple[int, ...] = ()
    source: str = ""
    """Where the state came from: the donors ("peers"), or "memory" of its host, which one of them confirmed."""
    t_fault: float | None = None
    t_detected: float
    t_procs: float | None = None
    t_ready: float | None = None
    t_healed: float | None = None
    t_joined: float | None = None
    t_first_step: float | None = None
    t_failed_again: float | None = None
    bytes: int | None = None
    heal_s: float | None = None
    join_outer_step: int | None = None
    """The outer step that it first took part in."""
    survivor_wait_s: float | None = None
    """The longest that another replica waited for the quorum of that outer step."""
    outage_wait_s: float | None = None
    """The longest that another replica waited for the quorum of an outer step without it."""

    @property
    def t_origin(self) -> float:
        """The time of the failure: the injected fault, else the detector's estimate, else the detection."""
        return self.t_detected if self.t_fault is None else self.t_fault

    def phases(self) -> dict[str, float]:
        """Return the seconds from the failure to each milestone that was reached, earliest first."""
        reached = {
            "detected": self.t_detected,
            "processes up": self.t_procs,
            "trainers built": self.t_ready,
            "state received": self.t_healed,
            "member of a quorum": self.t_joined,
            "first step": self.t_first_step,
        }
        seconds = {name: max(0.0, t - self.t_origin) for name, t in reached.items() if t is not None}
        return dict(sorted(seconds.items(), key=lambda item: item[1]))

    @property
    def recovered_s(self) -> float | None:
        """Seconds from the failure to the end of the new incarnation's first inner step."""
        return None if self.t_first_step is None else max(0.0, self.t_first_step - self.t_origin)


class RecoveryTracker:
    """The recoveries of a run, and how long other replicas waited because of them. `RunState` feeds it."""

    def __init__(self) -> None:
        self.by_key: dict[tuple[int, int], Recovery] = {}
        """By replica and new incarnation, in the order of detection."""
        self._absent: set[tuple[int, int]] = set()
        self._waits: dict[int, dict[int, float]] = {}
        self._joins: dict[int, list[tuple[int, int]]] = {}

    def begin(
        self, event: Record, failed_key: tuple[int, int], *, t: float, t_fault: float | None, fault: Fault | None
    ) -> None:
        """Open a recovery for a failure_detected event, unless that failure already has one."""
        replica, failed = failed_key
        if (replica, failed + 1) in self.by_key:
            return
        before = self.by_key.get((replica, failed))
        if before is not None and before.t_first_step is None:
            self.update((replica, failed), t_failed_again=t)
        self._absent.discard((replica, failed))

        self.by_key[replica, failed + 1] = Recovery(
            replica=replica,
            incarnation=failed + 1,
            cause=event["cause"],
            detail=_detail(event),
            rank=event.get("rank"),
            step=event.get("step"),
            host=event.get("host", ""),
            record=event.get("record", ""),
            fault="" if fault is None else fault.name,
            stacks=event.get("stacks", ""),
            t_fault=t_fault,
            t_detected=t,
        )
        self._absent.add((replica, failed + 1))

    def reach(self, key: tuple[int, int], milestone: str, t: float) -> None:
        """Record the first time that a recovery reached a milestone."""
        recovery = self.by_key.get(key)
        if recovery is not None and getattr(recovery, milestone) is None:
            self.update(key, **{milestone: t})

    def update(self, key: tuple[int, int], **changes: Any) -> None:
        recovery = self.by_key.get(key)
        if recovery is not None:
            self.by_key[key] = replace(recovery, **changes)

    def hand_over(self, replica: int, incarnation: int) -> None:
        """Pass an unfinished recovery to `incarnation`, which replaces a recovering one that did not fail."""
        before, after = (replica, incarnation - 1), (replica, incarnation)
        recovery = self.by_key.get(before)
        if recovery is None or recovery.t_first_step is not None or after in self.by_key:
            return
        del self.by_key[before]
        self.by_key[after] = replace(recovery, incarnation=incarnation)
        if before in self._absent:
            self._absent.discard(before)
            self._absent.add(after)

    def retire(self, replica: int) -> None:
        """Stop charging waits to a replica that was given up."""
        self._absent = {key for key in self._absent if key[0] != replica}

    def rewind(self, outer_step: int) -> None:
        """Forget the waits after `outer_step`, which a restore has superseded."""
        self._waits = {k: waits for k, waits in self._waits.items() if k <= outer_step}
        self._joins = {k: joins for k, joins in self._joins.items() if k <= outer_step}

    def charge_wait(self, view: ReplicaView, sync: SyncRecord, wait_s: float, latest_outer_step: int) -> None:
        """Charge a replica's wait at an outer step to the recoveries in progress."""
        key = (view.slot, view.incarnation)
        if key in self._absent:
            self._absent.discard(key)
            self.update(key, join_outer_step=sync.outer_step)
            self._joins.setdefault(sync.outer_step, []).append(key)
        else:
            for absent in self._absent:
                recovery = self.by_key[absent]
                longest_s = -1.0 if recovery.outage_wait_s is None else recovery.outage_wait_s
                if absent[0] not in sync.participants and sync.t >= recovery.t_origin and wait_s > longest_s:
                    self.update(absent, outage_wait_s=wait_s)
        self._waits.setdefault(sync.outer_step, {})[view.slot] = wait_s
        self._charge_joins(sync.outer_step)
        for old in [k for k in self._waits if k < latest_outer_step - _RECENT_SYNCS]:
            del self._waits[old]
            self._joins.pop(old, None)

    def _charge_joins(self, outer_step: int) -> None:
        joins = self._joins.get(outer_step)
        if not joins:
            return
        joiners = {replica for replica, _ in joins}
        waits = [wait_s for slot, wait_s in self._waits[outer_step].items() if slot not in joiners]
        for key in joins:
            self.update(key, survivor_wait_s=max(waits, default=None))


def distinct(donors: Iterable[int]) -> tuple[int, ...]:
    """Drop duplicates: every rank of a joiner has a donor, usually the same one."""
    return tuple(dict.fromkeys(donors))


def _detail(failure: Record) -> str:
    detail: str = failure.get("signal") or _last_line(failure.get("error", ""))
    return f"{detail} (out of memory)" if failure.get("out_of_memory") else detail


def _last_line(text: str) -> str:
    lines = text.strip().splitlines()
    return lines[-1].strip() if lines else ""
