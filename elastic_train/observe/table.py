"""The replicas of a run as a table for a terminal."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from elastic_train.lifecycle import ReplicaState
from elastic_train.observe import messages
from elastic_train.run_records import ReplicaView
from elastic_train.run_state import RunState

_STYLES = {
    ReplicaState.PENDING: "dim",
    ReplicaState.STARTING: "yellow",
    ReplicaState.JOINING: "cyan",
    ReplicaState.HEALING: "magenta",
    ReplicaState.RUNNING: "green",
    ReplicaState.DRAINING: "yellow",
    ReplicaState.BACKOFF: "red",
    ReplicaState.SUCCEEDED: "bold green",
    ReplicaState.STOPPED: "dim",
    ReplicaState.FAILED: "bold red",
}

# The bar and the figures beside it fit 80 columns.
_BAR = 24

# Name and minimum width. Together they fit an 80-column terminal.
_COLUMNS = {
    "replica": 7,
    "state": 9,
    "restarts": 8,
    "step": 5,
    "loss": 6,
    "tokens/s": 8,
    "quorum": 6,
    "outer": 5,
    "waited": 6,
    "last sync": 10,
}


def heading(run_state: RunState, now: float | None) -> Text:
    """Describe the run in one line."""
    parts = [f"{run_state.name or 'run'} {run_state.status}", messages.seconds(run_state.wall_s(now))]
    efficiency = run_state.efficiency(now)
    if efficiency is not None:
        parts.append(f"efficiency {efficiency:.0%}")
    if run_state.recoveries:
        parts.append(f"{len(run_state.recoveries)} failed")
    if run_state.validation is not None:
        parts.append(f"validation loss {run_state.validation.loss:.4f}")
    if run_state.quorum is not None:
        parts.append(f"{len(run_state.quorum.participants)} of {len(run_state.replicas)} replicas take part")
    return Text("  ".join(parts), style="bold", no_wrap=True, overflow="ellipsis")


def progress(run_state: RunState, now: float | None) -> RenderableType:
    """Render a bar over the nominal steps, the time left, and the tokens in the model."""
    count = Text(
        f"step {run_state.inner_step}/{run_state.steps or '?'}  outer step {run_state.outer_step}", no_wrap=True
    )
    left_s = run_state.time_left_s(now)
    if left_s is not None:
        count.append(f"  about {messages.approximate(left_s)} left")
    tokens = Text(messages.tokens_in_model(run_state), no_wrap=True)
    if not run_state.steps:
        return Group(count, tokens)
    row = Table.grid(padding=(0, 2))
    row.add_row(
        ProgressBar(total=run_state.steps, completed=min(run_state.inner_step, run_state.steps), width=_BAR), count
    )
    return Group(row, tokens)


def replicas(run_state: RunState, now: float | None, limit: int | None = None) -> RenderableType:
    """Render a row per replica, then the waits. If only `limit` lines fit, prefer replicas that are not training."""
    waits = [Text(line, style="yellow") for line in messages.waits(run_state, now)]
    if limit is not None:
        for line in waits:
            line.no_wrap, line.overflow = True, "ellipsis"
        waits = waits[: max(1, limit // 2)]
        limit -= len(waits)
    views = list(run_state.replicas.values())
    shown = views
    if limit is not None and len(views) > limit:
        troubled_first = sorted(
            views, key=lambda view: (view.state is ReplicaState.RUNNING and not view.waits, view.slot)
        )
        shown = sorted(troubled_first[: max(1, limit)], key=lambda view: view.slot)
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), header_style="dim")
    for name, width in _COLUMNS.items():
        table.add_column(name, justify="left" if name == "state" else "right", no_wrap=True, min_width=width)
    for view in shown:
        table.add_row(*_cells(view, run_state, now))
    more = [] if len(shown) == len(views) else [Text(f"and {len(views) - len(shown)} more", style="dim")]
    return Group(table, *more, *waits)


def _cells(view: ReplicaView, run_state: RunState, now: float | None) -> Sequence[str | Text]:
    quorum = run_state.quorum if run_state.quorum is not None and view.slot in run_state.quorum.participants else None
    sync = view.last_sync
    return (
        str(view.slot),
        Text(view.state, style="yellow" if view.waits else _STYLES[view.state]),
        str(view.incarnation),
        str(view.step or "-"),
        "-" if view.loss is None else f"{view.loss:.4f}",
        "-" if view.tps is None else f"{view.tps:,.0f}",
        "-" if quorum is None else str(quorum.quorum_id),
        str(view.outer_step or "-"),
        "-" if sync is None else messages.seconds(sync.wait_s),
        "-" if sync is None or now is None else f"{messages.seconds(max(0.0, now - sync.t))} ago",
    )
