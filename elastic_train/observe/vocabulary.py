"""How dashboard, report and console name activities, conditions, files and hosts.

Logs and JSON keep the names that programs rely on.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from elastic_train.lifecycle import ReplicaState
from elastic_train.run_state.records import ReplicaView
from elastic_train.run_state.state import RunState

RATE = "tokens/s"
"""The unit of throughput."""
TPS = "tokens/s per device (tps)"
STEP_TPS = "tps without waiting"

ACTIVITIES: Mapping[str, str] = {
    "start": "starting",
    "train": "training",
    "evaluate": "evaluating",
    "wait": "waiting",
    "sync": "syncing",
    "heal": "fetching state",
    "down": "down",
    "drain": "drained",
    "stop": "stopped",
}
"""What a replica spends its time on. Each key is also the name of its colour."""

PHASES: Mapping[str, str] = {
    "detected": "detected",
    "processes up": "processes up",
    "trainers built": "trainers built",
    "state received": "state received",
    "first step": "first step",
    "member of a quorum": "averaging again",
}
"""The milestones of a recovery in their usual order, which also assigns their colours."""

_LISTED = 4


class ReplicaCondition(NamedTuple):
    """How a replica is doing: a word, and the name of its colour."""

    word: str
    ink: str


def _doing(activity: str) -> ReplicaCondition:
    return ReplicaCondition(ACTIVITIES[activity], activity)


_OF_STATE: Mapping[ReplicaState, ReplicaCondition] = {
    ReplicaState.PENDING: _doing("down"),
    ReplicaState.STARTING: _doing("down"),
    ReplicaState.BACKOFF: _doing("down"),
    ReplicaState.HEALING: _doing("heal"),
    ReplicaState.JOINING: ReplicaCondition("joining", "wait"),
    ReplicaState.RUNNING: _doing("train"),
    ReplicaState.DRAINING: ReplicaCondition("draining", "wait"),
    ReplicaState.SUCCEEDED: ReplicaCondition("finished", "good"),
    ReplicaState.STOPPED: _doing("stop"),
    ReplicaState.FAILED: ReplicaCondition("given up", "down"),
}


def condition(view: ReplicaView, run_state: RunState, *, is_abandoned: bool = False) -> ReplicaCondition:
    """Describe a replica. `is_abandoned` says that the run's controller is gone, so the log no longer follows it."""
    if view.is_removed:
        return ReplicaCondition("removed", "stop")
    if run_state.is_drained(view.slot) and not is_abandoned:
        return _doing("drain")
    if view.state is ReplicaState.SUCCEEDED and not view.finished:
        is_too_late = view.added_t is not None and run_state.is_starting(view.slot)
        return (
            ReplicaCondition("added too late", "stop") if is_too_late else ReplicaCondition("down at the end", "down")
        )
    if view.state.is_end:
        return _OF_STATE[view.state]
    if is_abandoned:
        return ReplicaCondition("unknown", "muted")
    if run_state.recovery(view.slot, view.incarnation + 1) is not None:
        return _doing("down")
    if run_state.is_starting(view.slot):
        return _doing("start")
    if view.state is ReplicaState.JOINING and run_state.training_t is None:
        return _doing("wait")
    if view.state is ReplicaState.RUNNING and _is_left_out(view, run_state):
        return ReplicaCondition("left out", "wait")
    usual = _OF_STATE[view.state]
    return _doing("wait") if view.waits and usual.ink != "down" else usual


def _is_left_out(view: ReplicaView, run_state: RunState) -> bool:
    """Return whether the others have committed without it, and it has not caught up yet."""
    latest = run_state.outer_steps.latest
    return latest is not None and view.outer_step < latest.outer_step and view.slot not in latest.participants


def run_condition(run_state: RunState, *, is_abandoned: bool = False) -> str:
    """Describe the run in a word or two. It is starting until a replica trains."""
    if run_state.ended_t is not None:
        return run_state.status
    if is_abandoned:
        return "controller gone"
    return ACTIVITIES["start"] if run_state.training_t is None else run_state.status


def taking_part(run_state: RunState, *, is_abandoned: bool = False) -> str:
    """Return `2 of 3 replicas take part`; empty before training has begun."""
    if run_state.training_t is None:
        return ""
    if run_state.ended_t is not None or is_abandoned:
        members = () if run_state.quorum is None else run_state.quorum.participants
        return (
            f"{len(members)} of {len({*run_state.slots, *members})} replicas took part in the last sync"
            if members
            else ""
        )
    return f"{len(members_now(run_state))} of {len(run_state.slots)} replicas take part"


def members_now(run_state: RunState) -> list[int]:
    """Return the replicas that are in the averaging now: they train, have not failed, and are not left out."""
    return [
        slot
        for slot, view in run_state.replicas.items()
        if (view.state in (ReplicaState.RUNNING, ReplicaState.DRAINING) or view.finished)
        and run_state.recovery(slot, view.incarnation + 1) is None
        and not _is_left_out(view, run_state)
    ]


def run_folder(run_state: RunState) -> str:
    """Return the run folder; empty if it is unknown."""
    return run_state.read_from or run_state.run_dir


def current_path(path: str, run_state: RunState) -> str:
    """Return the present location of a path that the log names. The run folder may have been moved since."""
    if run_state.read_from and run_state.run_dir and Path(path).is_relative_to(run_state.run_dir):
        return str(run_state.read_from / Path(path).relative_to(run_state.run_dir))
    return path


def relative_path(path: str, run_state: RunState) -> str:
    """Return a path that the log names, relative to the run folder if it lies there."""
    is_inside = run_state.run_dir and Path(path).is_relative_to(run_state.run_dir)
    return str(Path(path).relative_to(run_state.run_dir)) if is_inside else path


def log_of(view: ReplicaView) -> str:
    """Return the log of the replica's first rank, relative to the run folder. Those of other ranks lie beside it."""
    return f"logs/replica_{view.slot}/rank_0.log"


def listed(values: tuple[object, ...], most: int = _LISTED) -> str:
    """List hosts or pids: `a b c d +4`, or `-` if there are none."""
    more = f" +{len(values) - most}" if len(values) > most else ""
    return " ".join(map(str, values[:most])) + more or "-"
