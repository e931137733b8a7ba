"""Where a run's files and processes are now. The log names the folder as it was, which may have been moved since."""

from __future__ import annotations

from pathlib import Path

from elastic_train.run_records import ReplicaView
from elastic_train.run_state import RunState

_LISTED = 4


def folder(run_state: RunState) -> str:
    """Return the run folder; empty if it is unknown."""
    return run_state.read_from or run_state.run_dir


def located(path: str, run_state: RunState) -> str:
    """Return the present place of a path that the log names."""
    if run_state.read_from and run_state.run_dir and Path(path).is_relative_to(run_state.run_dir):
        return str(run_state.read_from / Path(path).relative_to(run_state.run_dir))
    return path


def inside(path: str, run_state: RunState) -> str:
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
