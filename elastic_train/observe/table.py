"""The replicas of a run as a table for a terminal."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from elastic_train.observe import data_use, headline, messages, vocabulary
from elastic_train.observe.palette import TERMINAL
from elastic_train.observe.terminal import printable
from elastic_train.run_state.records import ReplicaView
from elastic_train.run_state.state import RunState
from elastic_train.run_state.timeline import DRAIN

# The bar and the figures beside it fit 80 columns.
_BAR = 24

_LEFT = ("state", "host")
_ESSENTIAL = 6
"""This many columns are always shown. The others follow while the terminal has room."""

_STARTING = "the replicas import PyTorch and build the model; this can take a minute"


def heading(run_state: RunState, now: float | None, *, is_abandoned: bool = False) -> list[str]:
    """Describe the run in one line, and its held-out loss in a second."""
    status = vocabulary.run_condition(run_state, is_abandoned=is_abandoned)
    parts = [f"{run_state.name or 'run'} {status}", messages.seconds(run_state.wall_s(now))]
    if members := vocabulary.taking_part(run_state, is_abandoned=is_abandoned):
        parts.append(members)
    learning = run_state.learning
    counts = {"fences": len(learning.fences), "spikes": len(learning.spikes), "splits": learning.split_count}
    if troubles := messages.troubles(failures=len(run_state.recoveries), drains=run_state.drains, **counts):
        parts.append(troubles)
    if shares := run_state.shares(now):
        parts.append(f"efficiency {shares['train']:.0%}")
    return [printable("  ".join(parts)), headline.held_out(run_state)]


def progress(run_state: RunState, now: float | None) -> RenderableType:
    """Render a bar over the nominal steps, and the time left."""
    count = Text(f"step {run_state.inner_step}/{run_state.steps or '?'}", no_wrap=True)
    left_s = run_state.time_left_s(now)
    if left_s is not None and now is not None:
        count.append(f"  about {messages.approximate(left_s)} left")
    if not run_state.steps:
        return count
    row = Table.grid(padding=(0, 2))
    row.add_row(
        ProgressBar(total=run_state.steps, completed=min(run_state.inner_step, run_state.steps), width=_BAR), count
    )
    return row


def figures(run_state: RunState, now: float | None, sources: int | None = None) -> list[str]:
    """Describe the training so far, with at most that many `sources`."""
    lines = [messages.tokens_trained(run_state), messages.training_figures(run_state)]
    if run_state.losses is not None:
        lines[1] = ", ".join(filter(None, [f"training loss {headline.loss_figure(run_state.losses.last)}", lines[1]]))
    if now is not None and run_state.training_t is None and any(view.pids for view in run_state.replicas.values()):
        lines[1] = _STARTING if run_state.ended_t is None and not run_state.recoveries else ""
    lines.append(messages.device_speed(run_state.speed))
    if run_state.started_t is not None:
        lines.append(f"started {messages.date_and_time(run_state.started_t)}")
    return [*filter(None, lines), *messages.requests(run_state, now), *data_use.lines(run_state, sources)]


def replicas(
    run_state: RunState,
    now: float | None,
    limit: int | None = None,
    *,
    width: int,
    is_abandoned: bool = False,
    without: Collection[str] = (),
) -> RenderableType:
    """Render a row per replica, `without` some columns, then the waits.

    If only `limit` lines fit, prefer replicas that are not training.
    """
    waits = [Text(line, style=TERMINAL["wait"]) for line in messages.waits(run_state, now)]
    if limit is not None:
        for line in waits:
            line.no_wrap, line.overflow = True, "ellipsis"
        waits = waits[: max(1, limit // 2)]
        limit -= len(waits)
    views = list(run_state.replicas.values())
    conditions = {view.slot: vocabulary.condition(view, run_state, is_abandoned=is_abandoned) for view in views}
    shown = views
    if limit is not None and len(views) > limit:
        troubled_first = sorted(
            views, key=lambda view: (view.is_removed, conditions[view.slot].ink in ("train", "good"), view.slot)
        )
        shown = sorted(troubled_first[: max(1, limit)], key=lambda view: view.slot)
    rows = [_cells(view, conditions[view.slot], now, run_state.unit) for view in shown]
    if all(view.mfu is None for view in views):
        without = (*without, "mfu")
    names = _fitting([{name: row[name] for name in row if name not in without} for row in rows], width)
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="dim")
    for name in names:
        table.add_column(name, justify="left" if name in _LEFT else "right", no_wrap=True)
    for row in rows:
        table.add_row(*(row[name] for name in names))
    more = [] if len(shown) == len(views) else [Text(f"and {len(views) - len(shown)} more", style="dim")]
    return Group(table, *more, *waits)


def host_lines(run_state: RunState) -> list[str]:
    """Name the hosts, the processes and the log of each replica."""
    folder = Path(vocabulary.run_folder(run_state))
    return [
        printable(
            f"replica {slot}: host {' '.join(view.hosts) or '-'}, pid {' '.join(map(str, view.pids)) or '-'}, "
            f"log {folder / vocabulary.log_of(view)}"
        )
        for slot, view in run_state.replicas.items()
    ]


def _fitting(rows: list[dict[str, Text]], width: int) -> list[str]:
    """Return the names of the columns that fit."""
    names, used = list[str](), -2
    for name in rows[0] if rows else ():
        used += 2 + max(len(name), *(row[name].cell_len for row in rows))
        if used > width and len(names) >= _ESSENTIAL:
            break
        names.append(name)
    return names


def _cells(view: ReplicaView, condition: vocabulary.ReplicaCondition, now: float | None, unit: str) -> dict[str, Text]:
    """Return a replica's cells by column, the most important first."""
    sync, is_away = view.last_sync, condition.ink in ("down", DRAIN)
    speed = {} if is_away else messages.speed({"tps": view.tps, "mfu": view.mfu})
    cells = {
        "restarts": str(view.restarts),
        "step": str(view.step or "-"),
        "loss": "-" if view.loss is None else headline.loss_figure(view.loss),
        f"{unit}/s": "-" if view.step_tokens_per_s is None or is_away else f"{view.step_tokens_per_s:,.0f}",
        "host": printable(vocabulary.listed(view.hosts, 1)),
        "pid": vocabulary.listed(view.pids, 1),
    }
    if now is not None:
        cells["last sync"] = "-" if sync is None else f"{messages.seconds(now - sync.t)} ago"
    cells |= {
        "waited": "-" if sync is None else messages.seconds(sync.wait_s),
        "mfu": speed.get("mfu", "-"),
        "tps": speed.get("tps", "-"),
        "grad norm": "-" if view.grad_norm is None else f"{view.grad_norm:.3g}",
    }
    named = {"replica": Text(str(view.slot)), "state": Text(condition.word, style=TERMINAL[condition.ink])}
    return named | {name: Text(cell) for name, cell in cells.items()}
