"""Finds the replicas that are clearly slow, by the speed of their steps, which leaves out their waits.

A replica is compared with its peers on the same kind of hardware. Without such peers it is compared with its own past,
less any slowdown of the others: what slows all replicas down is no fault of one host.

A checkpoint, a hiccup of the data or a busy moment slows some steps. So even its faster steps must be slow.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median, quantiles
from typing import NamedTuple

from elastic_train.clock import Clock
from elastic_train.events import EventLog, Record

SLOWER = 1.25
"""A replica is slow if its steps take so many times as long."""
WINDOW_S = 20.0
WINDOW_RECORDS = 5
"""A replica is judged by its latest logged steps: at least so many, and of at least ``WINDOW_S``."""
_RECOVERED = 1.1
_JUDGE_S = 2.0
_FEWEST_PAST = 3
_MOST_PAST = 1000
_MOST_RECORDS = 1000


class _Logged(NamedTuple):
    at: float
    """By the controller's clock, since those of two hosts may differ."""
    tps: float
    slowest_rank: int | None


class _Comparison(NamedTuple):
    than: str
    usual_tps: float
    usual_ranks: set[int | None]
    """Those that are the slowest anyway, as a pipeline stage with more parameters is."""


@dataclass(kw_only=True)
class _Replica:
    """A slot on one set of hosts."""

    hosts: tuple[str, ...] = ()
    hardware: str = ""
    window: deque[_Logged] = field(default_factory=lambda: deque(maxlen=_MOST_RECORDS))
    judged_at: float = -_JUDGE_S
    tps: float = 0.0
    """The median of the window when it was judged; 0: it is not full."""
    slowest_rank: int | None = None
    past: deque[_Logged] = field(default_factory=lambda: deque(maxlen=_MOST_PAST))
    """Its earlier windows, but for slow ones."""
    usual_tps: float = 0.0
    """Their median; 0: they are too few."""
    suspects: tuple[str, ...] | None = None
    """The hosts that may be at fault; None while it is not slow."""

    def begin_anew(self) -> None:
        self.window.clear()
        self.tps = 0.0


class Stragglers:
    """Follows the log and the metrics, and writes ``replica_slow``."""

    def __init__(self, log: EventLog, clock: Clock, ranks: int) -> None:
        self._log = log
        self._clock = clock
        self._ranks = ranks
        self._replicas: dict[int, _Replica] = {}
        self.slow_in_a_row = Counter[int]()
        """By slot, on how many sets of hosts it has been slow since it was last healthy."""

    def suspects_of(self, slot: int) -> tuple[str, ...]:
        """Return the hosts that may be why a replica is slow now; none if it is not."""
        return self._replicas.get(slot, _Replica()).suspects or ()

    def on_event(self, event: Record) -> None:
        match event["event"]:
            case "allocation_granted":
                self._replicas[event["replica"]] = _Replica(hosts=tuple(event["hosts"]))
            case "replica_removed" | "replica_retired":
                self._replicas.pop(event["replica"], None)
            case "first_step" if (replica := self._replicas.get(event["replica"])) is not None:
                replica.hardware = event.get("hardware", "")
                replica.begin_anew()

    def on_metrics(self, record: Record) -> None:
        replica, now = self._replicas.get(record["replica"]), self._clock.monotonic()
        if replica is None or not record.get("step_tps"):
            return
        window = replica.window
        if replica.tps and now - window[-1].at > max(WINDOW_S, window[-1].at - window[0].at):
            # It has sat out or waited, and its peers' figures are of a later time.
            replica.begin_anew()
        window.append(_Logged(now, record["step_tps"], record.get("slowest_rank")))
        while len(window) > WINDOW_RECORDS and now - window[1].at >= WINDOW_S:
            window.popleft()
        is_full = len(window) == _MOST_RECORDS or (len(window) >= WINDOW_RECORDS and now - window[0].at >= WINDOW_S)
        if is_full and now - replica.judged_at >= _JUDGE_S:
            replica.judged_at, replica.tps = now, median(logged.tps for logged in window)
            replica.slowest_rank = _prevailing_rank(window)
            self._judge(replica, record)

    def _judge(self, replica: _Replica, record: Record) -> None:
        if (comparison := self._compare(replica)) is not None:
            faster_tps = quantiles(logged.tps for logged in replica.window)[-1]
            if replica.suspects is None and comparison.usual_tps >= SLOWER * faster_tps:
                self._report(replica, comparison, record)
            elif comparison.usual_tps < _RECOVERED * replica.tps:
                replica.suspects, self.slow_in_a_row[record["replica"]] = None, 0
        if replica.suspects is None and (not replica.past or replica.past[-1].at <= replica.window[0].at):
            replica.past.append(_Logged(replica.judged_at, replica.tps, replica.slowest_rank))
            if len(replica.past) >= _FEWEST_PAST:
                replica.usual_tps = median(logged.tps for logged in replica.past)

    def _compare(self, replica: _Replica) -> _Comparison | None:
        others = [other for other in self._replicas.values() if other is not replica]
        # The figures of one that is down or hangs are of another time.
        current = [other for other in others if other.tps and other.judged_at >= replica.window[0].at]
        if any(other.hardware == replica.hardware for other in others):
            if not (peers := [other for other in current if other.hardware == replica.hardware]):
                return None
            ranks = Counter(peer.slowest_rank for peer in peers)
            return _Comparison("peers", median(peer.tps for peer in peers), {ranks.most_common(1)[0][0]})
        if not replica.usual_tps:
            return None
        others_speed = median([other.tps / other.usual_tps for other in current if other.usual_tps] or [1.0])
        return _Comparison("past", replica.usual_tps * min(1.0, others_speed), {_prevailing_rank(replica.past)})

    def _report(self, replica: _Replica, comparison: _Comparison, record: Record) -> None:
        rank = None if replica.slowest_rank in comparison.usual_ranks else replica.slowest_rank
        hosts = replica.hosts
        replica.suspects = hosts if rank is None else (hosts[rank * len(hosts) // self._ranks],)
        self.slow_in_a_row[record["replica"]] += 1
        self._log.emit(
            "replica_slow",
            replica=record["replica"],
            incarnation=record.get("incarnation"),
            rank=rank,
            hosts=list(replica.suspects),
            host=replica.suspects[0] if len(replica.suspects) == 1 else None,
            step=record["step"],
            step_tps=replica.tps,
            usual_tps=comparison.usual_tps,
            than=comparison.than,
        )


def _prevailing_rank(steps: Iterable[_Logged]) -> int | None:
    """Return the rank that was the slowest in most of these steps."""
    counts = Counter(logged.slowest_rank for logged in steps)
    rank, count = counts.most_common(1)[0]
    return rank if 2 * count > counts.total() else None
