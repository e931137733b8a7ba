"""Read a simulation's inputs from a run folder.

The effect of failures on other replicas is excluded, because the simulation computes it. What did not occur in the run,
such as a lost host, keeps its default. Durations hold only under the load with which they were measured.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from elastic_train.events import Record
from elastic_train.observe.status import find_run
from elastic_train.run_state.lineage import stored_settings
from elastic_train.run_state.records import IncarnationKey, Recovery
from elastic_train.run_state.run_log import RunLog
from elastic_train.run_state.state import RunState
from elastic_train.tools.simulation.inputs import Duration

_SYNC_EVENTS = 20_000
"""In a long run, only this many of the latest sync events are measured."""
_SYNC_EVENT_NAMES = ("sync_committed", "sync_retried", "caught_up", "fenced")
_START_EVENT_NAMES = (
    *("run_started", "allocation_requested", "allocation_granted", "replica_state", "replica_ready", "first_step"),
    *("standby_ready", "failure_detected", "restart_scheduled"),
)


@dataclass(frozen=True, kw_only=True)
class _Interval:
    """One replica's time between two logged commits."""

    t: float
    began: float
    first_step: int
    steps: int
    participants: int
    step_s: float
    wait_s: float
    sync_s: float


def measured(run_dir: Path) -> dict[str, Duration]:
    """Return every input that this run measured. Raises EnvironmentProblem."""
    folder = find_run(run_dir)
    run_state, events, syncs = RunState(), list[Record](), deque[Record](maxlen=_SYNC_EVENTS)

    def on_event(event: Record) -> None:
        run_state.apply(event)
        if event["event"] in _SYNC_EVENT_NAMES:
            syncs.append(event)
        elif event["event"] in _START_EVENT_NAMES:
            events.append(event)

    RunLog(folder, on_event=on_event, on_metrics=None).read()
    recoveries = run_state.recoveries
    gradient_steps, all_intervals = _gradient_steps(folder), list(_intervals(syncs))
    intervals = [interval for interval in all_intervals if interval.first_step >= gradient_steps]
    # While a replica is away the others train its batches too, so only steps of all show the time of one.
    gradient_intervals = [
        interval
        for interval in all_intervals
        if interval.first_step + interval.steps <= gradient_steps
        and interval.participants >= len(run_state.replicas)
        and not any(_overlaps(recovery, interval) for recovery in recoveries)
    ]
    undisturbed = [
        interval for interval in intervals if not any(_disturbs(recovery, interval) for recovery in recoveries)
    ]
    steps_s = [interval.step_s for interval in (*gradient_intervals, *intervals)]
    step_s = sum(steps_s) / len(steps_s) if steps_s else 0.0
    warm = _warm(events)
    restarted = [recovery for recovery in recoveries if recovery.t_ready is not None]
    delays_s = {
        IncarnationKey(event["replica"], event.get("incarnation", 0)): event.get("delay_s", 0.0)
        for event in events
        if event["event"] == "restart_scheduled"
    }
    cold = [_restart_s(recovery, delays_s) for recovery in restarted if _failed_incarnation(recovery) not in warm]
    samples = {
        "step_s": steps_s,
        "wait_s": [interval.wait_s for interval in undisturbed],
        "sync_s": [interval.sync_s for interval in intervals],
        # A logged commit has the sums of its steps. They include the wait for the slowest replica.
        "exchange_s": [(interval.wait_s + interval.sync_s) / interval.steps for interval in gradient_intervals],
        "start_s": _start_s(events),
        "detect_s": [recovery.t_detected - recovery.t_fault for recovery in recoveries if recovery.t_fault is not None],
        "restart_s": [
            _restart_s(recovery, delays_s) for recovery in restarted if _failed_incarnation(recovery) in warm
        ],
        # If every restart used a standby, the first starts are the best estimate.
        "cold_restart_s": cold or list(_first_starts(events)),
        "standby_s": list(warm.values()),
        "allocate_s": list(_allocate_s(events)),
        "transfer_s": [
            max(0.0, recovery.t_first_step - recovery.t_ready - step_s)
            for recovery in restarted
            if recovery.t_first_step is not None and recovery.t_ready is not None
        ],
    }
    return {name: Duration.measured(values, _times(len(values))) for name, values in samples.items() if values}


def _gradient_steps(folder: Path) -> float:
    """Return the step up to which the run averaged gradients; 0 if its config cannot be read."""
    diloco = stored_settings(folder, "diloco")
    if diloco.get("averaging") != "gradients":
        return 0
    return steps if isinstance(steps := diloco.get("gradient_steps"), int) else math.inf


def _times(count: int) -> str:
    return "measured once" if count == 1 else f"measured {count} times"


def _intervals(events: Iterable[Record]) -> Iterator[_Interval]:
    """Yield the intervals between two commits of one incarnation that had no failed attempt."""
    last: dict[IncarnationKey, Record] = {}
    for event in events:
        key = IncarnationKey(event.get("replica", -1), event.get("incarnation", 0))
        if event["event"] != "sync_committed":
            last.pop(key, None)
            continue
        before, last[key] = last.get(key), event
        if before is None or (steps := event["inner_step"] - before["inner_step"]) <= 0:
            continue
        wait_s, sync_s = event.get("wait_s", 0.0), event.get("reduce_s", 0.0)
        trained_s = event["t"] - before["t"] - wait_s - sync_s
        if trained_s > 0:
            yield _Interval(
                t=event["t"],
                began=before["t"],
                first_step=before["inner_step"],
                steps=steps,
                participants=min(len(commit.get("participants", ())) for commit in (before, event)),
                step_s=trained_s / steps,
                wait_s=wait_s,
                sync_s=sync_s,
            )


def _overlaps(recovery: Recovery, interval: _Interval) -> bool:
    """Return whether a replica did not train in some step of the interval."""
    ended = recovery.t_first_step or recovery.t_failed_again or math.inf
    return recovery.t_origin <= interval.t and interval.began < ended


def _disturbs(recovery: Recovery, interval: _Interval) -> bool:
    """Return whether a replica was missing from, or rejoined in, the interval's sync."""
    ended = recovery.t_joined or recovery.t_failed_again or float("inf")
    return recovery.t_origin <= interval.t <= ended + interval.sync_s + 1


def _failed_incarnation(recovery: Recovery) -> IncarnationKey:
    """Return the failed incarnation, whose standby the new one could use."""
    return IncarnationKey(recovery.replica, recovery.incarnation - 1)


def _warm(events: Iterable[Record]) -> dict[IncarnationKey, float]:
    """Return the time from first step to warm standby, for each incarnation that had one."""
    began: dict[IncarnationKey, float] = {}
    warm = {}
    for event in events:
        key = IncarnationKey(event.get("replica", -1), event.get("incarnation", 0))
        if event["event"] == "first_step":
            began[key] = event["t"]
        elif event["event"] == "standby_ready" and key in began:
            warm[key] = event["t"] - began[key]
        elif event["event"] == "failure_detected":
            began.pop(key, None)
    return warm


def _restart_s(recovery: Recovery, delays_s: Mapping[IncarnationKey, float]) -> float:
    """Return the time from detection to built trainers, without the policy's backoff."""
    assert recovery.t_ready is not None
    delay_s = delays_s.get(IncarnationKey(recovery.replica, recovery.incarnation), 0.0)
    return max(0.0, recovery.t_ready - recovery.t_detected - delay_s)


def _first_starts(events: Iterable[Record]) -> Iterator[float]:
    """Yield the time from allocation to built trainers of each first incarnation."""
    hosts: dict[int, float] = {}
    for event in events:
        if event.get("incarnation", 0):
            continue
        if event["event"] == "replica_state" and event["to"] == "STARTING":
            hosts[event["replica"]] = event["t"]
        elif event["event"] == "replica_ready" and event["replica"] in hosts:
            # The two times are of the controller's clock and a host's.
            yield max(0.0, event["t"] - hosts[event["replica"]])


def _start_s(events: Sequence[Record]) -> list[float]:
    """Return the time until the start barrier released the replicas."""
    began = next((event["t"] for event in events if event["event"] == "run_started"), None)
    running = (event["t"] for event in events if event["event"] == "replica_state" and event["to"] == "RUNNING")
    released = next(running, None)
    return [] if began is None or released is None else [released - began]


def _allocate_s(events: Iterable[Record]) -> Iterator[float]:
    """Yield the duration of each allocation after a replica's first."""
    asked: dict[int, float] = {}
    allocated: set[int] = set()
    for event in events:
        if event["event"] == "allocation_requested":
            asked[event["replica"]] = event["t"]
        elif event["event"] == "allocation_granted":
            if event["replica"] in allocated and event["replica"] in asked:
                yield event["t"] - asked[event["replica"]]
            allocated.add(event["replica"])
