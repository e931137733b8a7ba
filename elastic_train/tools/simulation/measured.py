"""Inputs of a simulation that a run has measured: read from the folder that it left.

What failures did to the others is left out of them, for the simulation works that out by itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from elastic_train.events import Record
from elastic_train.observe.run_log import RunLog
from elastic_train.observe.status import find_run
from elastic_train.run_state import Recovery, RunState
from elastic_train.tools.simulation.inputs import Duration


@dataclass(frozen=True, kw_only=True)
class _Interval:
    """One replica's way from a commit to the next."""

    t: float
    step_s: float
    wait_s: float
    sync_s: float


def measured(run_dir: Path) -> dict[str, Duration]:
    """Every input that the run in this folder says something about. Raises EnvironmentProblem."""
    folder = find_run(run_dir)
    run_state, events = RunState(), list[Record]()

    def take(event: Record) -> None:
        run_state.apply(event)
        events.append(event)

    RunLog(folder, on_event=take, on_metrics=lambda _: None).read()
    recoveries = run_state.recoveries
    intervals = list(_intervals(events))
    calm = [interval for interval in intervals if not any(_disturbs(recovery, interval) for recovery in recoveries)]
    step_s = sum(interval.step_s for interval in intervals) / len(intervals) if intervals else 0.0
    warm = _warm(events)
    back = [recovery for recovery in recoveries if recovery.t_ready is not None]
    delays_s = {
        (event["replica"], event.get("incarnation", 0)): event.get("delay_s", 0.0)
        for event in events
        if event["event"] == "restart_scheduled"
    }
    cold = [_restart_s(recovery, delays_s) for recovery in back if _life_before(recovery) not in warm]
    seen = {
        "step_s": [interval.step_s for interval in intervals],
        "wait_s": [interval.wait_s for interval in calm],
        "sync_s": [interval.sync_s for interval in intervals],
        "start_s": _start_s(events),
        "detect_s": [recovery.t_detected - recovery.t_fault for recovery in recoveries if recovery.t_fault is not None],
        "restart_s": [_restart_s(recovery, delays_s) for recovery in back if _life_before(recovery) in warm],
        # Where every failure found a standby, the first start of each replica is what comes closest.
        "cold_restart_s": cold or list(_first_starts(events)),
        "standby_s": list(warm.values()),
        "allocate_s": list(_allocate_s(events)),
        "transfer_s": [
            max(0.0, recovery.t_first_step - recovery.t_ready - step_s)
            for recovery in back
            if recovery.t_first_step is not None and recovery.t_ready is not None
        ],
    }
    return {name: Duration.measured(values, _times(len(values))) for name, values in seen.items() if values}


def _times(count: int) -> str:
    return "measured once" if count == 1 else f"measured {count} times"


def _intervals(events: Iterable[Record]) -> Iterator[_Interval]:
    """Those between two commits of one incarnation with no failed attempt between them."""
    last: dict[tuple[int, int], Record] = {}
    for event in events:
        life = (event.get("replica", -1), event.get("incarnation", 0))
        if event["event"] in ("sync_retried", "caught_up", "fenced"):
            last.pop(life, None)
        if event["event"] != "sync_committed":
            continue
        before, last[life] = last.get(life), event
        if before is None or (steps := event["inner_step"] - before["inner_step"]) <= 0:
            continue
        wait_s, sync_s = event.get("wait_s", 0.0), event.get("reduce_s", 0.0)
        trained_s = event["t"] - before["t"] - wait_s - sync_s
        if trained_s > 0:
            yield _Interval(t=event["t"], step_s=trained_s / steps, wait_s=wait_s, sync_s=sync_s)


def _disturbs(recovery: Recovery, interval: _Interval) -> bool:
    """Whether the sync at the end of an interval was one that a replica was missing at, or came back in."""
    ended = recovery.t_joined or recovery.t_failed_again or float("inf")
    return recovery.t_origin <= interval.t <= ended + interval.sync_s + 1


def _life_before(recovery: Recovery) -> tuple[int, int]:
    """The one that failed, and whose standby the new one could take."""
    return recovery.replica, recovery.incarnation - 1


def _warm(events: Iterable[Record]) -> dict[tuple[int, int], float]:
    """How long after its first step an incarnation had a warm standby, if it lived to see it."""
    began: dict[tuple[int, int], float] = {}
    warm = {}
    for event in events:
        life = (event.get("replica", -1), event.get("incarnation", 0))
        if event["event"] == "first_step":
            began[life] = event["t"]
        elif event["event"] == "standby_ready" and life in began:
            warm[life] = event["t"] - began[life]
        elif event["event"] == "failure_detected":
            began.pop(life, None)
    return warm


def _restart_s(recovery: Recovery, delays_s: Mapping[tuple[int, int], float]) -> float:
    """From the detection to built trainers, without the pause that the policy decided on."""
    assert recovery.t_ready is not None
    delay_s = delays_s.get((recovery.replica, recovery.incarnation), 0.0)
    return max(0.0, recovery.t_ready - recovery.t_detected - delay_s)


def _first_starts(events: Iterable[Record]) -> Iterator[float]:
    """From its hosts to its trainers, for each replica that was there from the beginning."""
    hosts: dict[int, float] = {}
    for event in events:
        if event.get("incarnation", 0):
            continue
        if event["event"] == "replica_state" and event["to"] == "STARTING":
            hosts[event["replica"]] = event["t"]
        elif event["event"] == "replica_ready" and event["replica"] in hosts:
            yield event["t"] - hosts[event["replica"]]


def _start_s(events: Sequence[Record]) -> list[float]:
    """Until the release, which all replicas of the cold start hear at once."""
    began = next((event["t"] for event in events if event["event"] == "run_started"), None)
    running = (event["t"] for event in events if event["event"] == "replica_state" and event["to"] == "RUNNING")
    released = next(running, None)
    return [] if began is None or released is None else [released - began]


def _allocate_s(events: Iterable[Record]) -> Iterator[float]:
    """Of each allocation after a replica's first."""
    asked: dict[int, float] = {}
    had: set[int] = set()
    for event in events:
        if event["event"] == "allocation_requested":
            asked[event["replica"]] = event["t"]
        elif event["event"] == "allocation_granted":
            if event["replica"] in had and event["replica"] in asked:
                yield event["t"] - asked[event["replica"]]
            had.add(event["replica"])
