"""Accounts for the replica-seconds that a run under faults lost against a healthy one, by fault and phase."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from elastic_train.events import Record
from elastic_train.run_state.records import Recovery
from elastic_train.run_state.state import RunState

_DIED = "steps that died"
_DETECTION = "detection"
_AFTER_S = 3.0
"""How long after its recovery a fault is still blamed for a slow interval."""


@dataclass(frozen=True, kw_only=True)
class LostTime:
    """What a run has lost."""

    seconds: dict[str, dict[str, float]]
    """Replica-seconds by kind of fault and phase."""
    faults: dict[str, int]
    total_s: float
    """All replica-seconds, from the first inner step to each replica's last commit."""

    @property
    def efficiency(self) -> float:
        return round(1 - sum(sum(phases.values()) for phases in self.seconds.values()) / self.total_s, 4)

    @property
    def ceiling(self) -> float:
        """The efficiency if recoveries took no time, at the same sync interval and hang timeout."""
        died_s = sum(phases.get(_DIED, 0.0) for phases in self.seconds.values())
        return round(1 - (died_s + self.seconds.get("hang", {}).get(_DETECTION, 0.0)) / self.total_s, 4)


def seconds_per_token(events: Sequence[Record]) -> float:
    """Return the seconds that a replica of a run without faults needs for a token, its syncs included."""
    commits = [event for event in events if event["event"] == "sync_committed" and event["replica"] == 0]
    return float((commits[-1]["t"] - commits[0]["t"]) / sum(event["tokens"] for event in commits[1:]))


def lost_time(logs: Sequence[Sequence[Record]], token_s: float) -> LostTime:
    """Account for a run, given the log of each of its controllers.

    Between two of its commits a replica loses the time that their tokens do not explain, at ``token_s`` for each.
    """
    lost: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    faults: Counter[str] = Counter()
    last: dict[int, float] = {}
    total_s = 0.0
    for events in sorted(logs, key=lambda events: events[0]["t"]):
        began = next((event["t"] for event in events if event["event"] == "first_step"), None)
        if began is None:
            continue
        if last:
            faults["controller"] += 1
            lost["controller"]["until training again"] += (down_s := sum(began - t for t in last.values()))
            total_s += down_s
        commits: dict[int, list[Record]] = {}
        for event in events:
            if event["event"] in ("sync_committed", "caught_up"):
                commits.setdefault(event["replica"], [{"t": began, "incarnation": 0}]).append(event)
        outages = _Outages(events)
        faults.update(kind for _, _, kind in outages.spans)
        for replica, replica_commits in commits.items():
            for before, commit in pairwise(replica_commits):
                for kind, phase, seconds in outages.between(before, commit, token_s):
                    lost[kind][phase] += seconds
            last[replica] = replica_commits[-1]["t"]
            total_s += last[replica] - began
    rounded = {kind: {phase: round(value, 2) for phase, value in phases.items()} for kind, phases in lost.items()}
    return LostTime(seconds=rounded, faults=dict(faults), total_s=total_s)


class _Outages:
    """The faults in one controller's log."""

    def __init__(self, events: Sequence[Record]) -> None:
        self._recoveries = list(RunState.of(events).recoveries)
        self._delays = {
            (event["replica"], event["incarnation"]): event["delay_s"]
            for event in events
            if event["event"] == "restart_scheduled"
        }
        self.spans = sorted(
            [
                (recovery.t_origin, recovery.t_first_step or recovery.t_detected, _kind(recovery))
                for recovery in self._recoveries
            ]
            + [(event["t"], event["t"], "lighthouse") for event in events if event["event"] == "lighthouse_lost"]
        )
        """Start, end and kind of each."""

    def between(self, before: Record, commit: Record, token_s: float) -> Iterator[tuple[str, str, float]]:
        """Yield kind of fault, phase and seconds of what a replica lost between two commits."""
        start, end, useful_s = before["t"], commit["t"], commit["tokens"] * token_s
        lives = range(before["incarnation"] + 1, commit["incarnation"] + 1)
        failed = [
            recovery
            for recovery in self._recoveries
            if recovery.replica == commit["replica"] and recovery.incarnation in lives
        ]
        charged_until = start
        for recovery in failed:
            for phase, until in self._phases(recovery):
                if until is not None and until > charged_until:
                    yield _kind(recovery), phase, until - charged_until
                    charged_until = until
        if failed:
            yield _kind(failed[-1]), "first interval", end - charged_until - useful_s
        else:
            near = [kind for first, last, kind in self.spans if first <= end and start <= last + _AFTER_S]
            yield near[-1] if near else "none", "waits and slow steps", end - charged_until - useful_s

    def _phases(self, recovery: Recovery) -> Iterator[tuple[str, float | None]]:
        """Yield each phase with the time of its end; None if that was not reached."""
        yield _DIED, recovery.t_origin
        yield _DETECTION, recovery.t_detected
        yield "backoff", recovery.t_detected + self._delays.get((recovery.replica, recovery.incarnation), 0.0)
        yield "standby" if recovery.standby else "new processes", recovery.t_procs
        yield "build", recovery.t_ready
        yield "healing", recovery.t_healed


def _kind(recovery: Recovery) -> str:
    if recovery.cause == "hang":
        return "hang"
    return "replica_actor" if recovery.fault.endswith("replica_actor") else "death"
