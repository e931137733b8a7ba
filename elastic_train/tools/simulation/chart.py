"""Plot each method's useful time by cluster size, and the participants over time, in the report's style."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import MaxNLocator

from elastic_train.observe.report.style import TimeUnit, add_panels, draw_legend, light, render_picture
from elastic_train.storage.atomic_file import write_atomically
from elastic_train.tools.simulation.comparison import DILOCO, ELASTIC, GRADIENTS, LOCKSTEP, RELOAD, Comparison

_INKS: Mapping[str, str] = {
    ELASTIC: "run",
    DILOCO: "other-3",
    GRADIENTS: "other-2",
    LOCKSTEP: "other-1",
    RELOAD: "reference",
}
_PANEL_INCHES = 2.3
_BARS = 0.81
"""The width of all bars of one cluster size."""


def draw(comparisons: Sequence[Comparison], path: Path) -> None:
    """Write a PNG."""

    def paint(figure: Figure) -> None:
        shares, *courses = add_panels(figure, len(comparisons) + 1, 1, top=0.35)
        _draw_shares(shares, comparisons)
        for axes, comparison in zip(courses, comparisons, strict=True):
            _draw_participants(axes, comparison)

    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, render_picture(_PANEL_INCHES * (len(comparisons) + 1), paint).png)


def _draw_shares(axes: Axes, comparisons: Sequence[Comparison]) -> None:
    inks = {method: _INKS[method] for method in comparisons[0].outcomes}
    pitch = _BARS / len(inks)
    for number, (method, ink) in enumerate(inks.items()):
        positions = [size + pitch * (number - (len(inks) - 1) / 2) for size in range(len(comparisons))]
        shares = [100 * comparison.outcomes[method].useful for comparison in comparisons]
        bars = axes.bar(positions, shares, width=pitch - 0.02, color=light(ink))
        axes.bar_label(bars, fmt="%.1f", fontsize="small", color=light("muted"), padding=2)
    axes.set_xticks(range(len(comparisons)), [f"{comparison.hosts:,} hosts" for comparison in comparisons])
    # A single group of bars would fill the whole width.
    axes.set(ylabel="% of time that is useful", ylim=(0, 108), xlim=(-1, len(comparisons)))
    draw_legend(axes, [Patch(color=light(ink), label=method) for method, ink in inks.items()])


def _draw_participants(axes: Axes, comparison: Comparison) -> None:
    outcome = comparison.outcomes[ELASTIC]
    if outcome.participants:
        unit = TimeUnit.for_span(outcome.seconds)
        times = [*(t / unit.seconds for t, _ in outcome.participants), outcome.seconds / unit.seconds]
        counts = [*(count for _, count in outcome.participants), outcome.participants[-1].replicas]
        # With very many replicas the few that are away would not show on an axis that begins at zero.
        fewest = 0 if comparison.replicas <= 2 * (comparison.replicas - outcome.fewest) + 16 else outcome.fewest - 1
        axes.fill_between(times, counts, fewest, step="post", color=light("run"), alpha=0.14, lw=0)
        axes.step(times, counts, where="post", color=light("run"), lw=1)
        axes.set(xlabel=unit.name, xlim=(0, times[-1]), ylim=(fewest, comparison.replicas + 0.3))
    axes.yaxis.set_major_locator(MaxNLocator(integer=True, nbins=5))
    axes.yaxis.set_major_formatter("{x:,.0f}")
    label = f"replicas that train with this program, of {comparison.replicas:,}"
    draw_legend(axes, [Line2D([], [], color=light("run"), lw=2, label=label)])
