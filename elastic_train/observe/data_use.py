"""What a run has read, in words: the epochs of one dataset, or a table of a mixture's sources."""

from __future__ import annotations

import math
from typing import Any

from rich.cells import cell_len

from elastic_train.observe import headline, messages
from elastic_train.observe.terminal import printable
from elastic_train.run_state.learning import SourceUse
from elastic_train.run_state.state import RunState

_UNKNOWN = "-"
_LEFT = ("source", "held-out loss")


def epochs(run_state: RunState) -> str:
    """Return `0.42 of 2.3 epochs`; empty for a mixture, or if the log does not say."""
    sources = run_state.learning.sources
    epochs_text = _epochs(sources[0]) if len(sources) == 1 else ""
    return epochs_text and f"{epochs_text} epochs"


def rows(run_state: RunState) -> list[dict[str, str]]:
    """Return the cells of each source by column, without empty columns. One dataset has no rows."""
    sources = run_state.learning.sources
    if len(sources) < 2:
        return []
    cells = [
        {
            "source": printable(source.name),
            "tokens": "" if source.tokens is None else messages.amount(source.tokens),
            "share": "" if source.share is None else f"{source.share:.1%}",
            "epochs": _epochs(source),
            "held-out loss": _held_out(source),
        }
        for source in sources
    ]
    columns = [column for column in cells[0] if any(row[column] for row in cells)]
    return [{column: row[column] or _UNKNOWN for column in columns} for row in cells]


def lines(run_state: RunState, limit: int | None = None) -> list[str]:
    """Return `epochs` or `rows` for a terminal, with at most `limit` sources."""
    source_rows = rows(run_state)
    if not source_rows:
        epochs_text = epochs(run_state)
        return [f"{epochs_text} of the data are read"] if epochs_text else []
    table = [{column: column for column in source_rows[0]}, *source_rows[:limit]]
    widths = {column: max(cell_len(row[column]) for row in table) for column in source_rows[0]}
    shown = ["  ".join(_padded(row[column], column, width) for column, width in widths.items()) for row in table]
    left_out = len(source_rows[len(table) - 1 :])
    return [*map(str.rstrip, shown), *([f"and {left_out} more"] if left_out else [])]


def source_fields(run_state: RunState) -> list[dict[str, Any]]:
    """Return the sources for programs."""
    return [
        {
            "name": source.name,
            "tokens": source.tokens,
            "share": source.share,
            "epochs": source.epochs,
            "planned_epochs": source.planned_epochs,
            "held_out_loss": source.last and source.last.loss,
            "held_out_step": source.last and source.last.inner_step,
            "held_out_first_loss": source.first and source.first.loss,
            "held_out_first_step": source.first and source.first.inner_step,
        }
        for source in run_state.learning.sources
    ]


def _padded(cell: str, column: str, width: int) -> str:
    padding = " " * (width - cell_len(cell))
    return cell + padding if column in _LEFT else padding + cell


def _epochs(source: SourceUse) -> str:
    if source.epochs is not None and source.planned_epochs is not None:
        return f"{_passes(source.epochs)} of {_passes(source.planned_epochs)}"
    # Without a size, 0 says only that the first pass has not ended.
    return _passes(source.epochs) if source.epochs else ""


def _passes(count: float) -> str:
    """Format with two decimals, or with two digits of a small part of a large corpus: `2.3`, `0.42`, `0.00031`."""
    decimals = min(9, max(2, 1 - math.floor(math.log10(count)))) if count else 2
    return f"{count:,.{decimals}f}".rstrip("0").rstrip(".")


def _held_out(source: SourceUse) -> str:
    first, last = source.first, source.last
    if first is None or last is None:
        return ""
    if first.outer_step == last.outer_step:
        return headline.loss_at(last)
    since = f" since {headline.when(first)}" if first.outer_step else ""
    return f"{headline.loss_figure(first.loss)} -> {headline.loss_figure(last.loss)}{since}"
