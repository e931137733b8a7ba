"""The report's charts. Each is drawn once and kept as a PNG file and as SVG for the page.

The data is downsampled first, because a run may have logged for weeks.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import MaxNLocator

from elastic_train.observe import messages
from elastic_train.observe.history import RunHistory, active
from elastic_train.observe.report.figures import starting_of, training_span
from elastic_train.observe.report.reported_run import Run
from elastic_train.observe.report.style import Picture, TimeUnit, legend, light, panels, picture
from elastic_train.recovery_times import Recovery
from elastic_train.timeline import Stretch

if TYPE_CHECKING:
    from matplotlib.axes import Axes

POINTS = 800
"""About the width of a chart in pixels."""

# These buckets show in a lane's column however short they were. Otherwise the longest one shows.
_NEVER_HIDDEN = ("down", "heal")

_RECOVERIES_SHOWN = 24
_EVALUATIONS_SHOWN = 60
_FAILURES_RULED = 60
"""More lines than these would hide what they cross."""
_BARS_KEPT = 3000
"""Above this the lanes are rasterized, because each bar adds text to the SVG."""

PHASES = (
    "detected",
    "processes up",
    "trainers built",
    "state received",
    "first step",
    "member of a quorum",
)
"""In their usual order, which also assigns their colours."""

_SPENT = {
    "start": "starting",
    "train": "training",
    "wait": "waiting",
    "sync": "syncing",
    "heal": "fetching its state",
    "down": "down after a failure",
}
"""Labels of the time buckets. The start of the run is separate from downtime after failures."""


class Loss(NamedTuple):
    """A loss, at which nominal step it was, and when (unix seconds)."""

    step: float
    t: float
    loss: float


def step_losses(history: RunHistory) -> list[Loss]:
    """Return the mean over the replicas for each logged step, at the time when the first replica logged it."""
    by_step: dict[int, list[tuple[float, float]]] = {}
    for steps in history.steps.values():
        for logged in steps:
            if logged.loss is not None:
                by_step.setdefault(logged.step, []).append((logged.t, logged.loss))
    return [
        Loss(step, min(t for t, _ in those), statistics.fmean(loss for _, loss in those))
        for step, those in sorted(by_step.items())
    ]


def interval_losses(history: RunHistory) -> list[Loss]:
    """Return the mean over interval and participants for each outer step, at the middle of the interval."""
    steps, times = [0, *(c.inner_step for c in history.commits)], [c.t for c in history.commits]
    times.insert(0, training_span(history).start)
    return [
        Loss((steps[place] + c.inner_step) / 2, (times[place] + c.t) / 2, c.loss)
        for place, c in enumerate(history.commits)
        if c.loss is not None
    ]


def held_out_losses(history: RunHistory) -> list[Loss]:
    """Return the losses of the global model on held-out data."""
    return [Loss(v.inner_step, v.t, v.loss) for v in history.run_state.validations if math.isfinite(v.loss)]


def thinned(losses: Sequence[Loss], most: int = POINTS) -> list[Loss]:
    """Downsample to at most `most` points by averaging equal groups of neighbours."""
    size = -(-len(losses) // most)
    if size <= 1:
        return list(losses)
    groups = (losses[first : first + size] for first in range(0, len(losses), size))
    return [Loss(*(statistics.fmean(values) for values in zip(*group, strict=True))) for group in groups]


def lane(stretches: Sequence[Stretch], start: float, end: float, columns: int = POINTS) -> list[Stretch]:
    """Downsample a replica's stretches to `columns` columns.

    A column shows its longest activity, but downtime and healing always show.
    """
    width = (end - start) / columns
    if width <= 0 or len(stretches) <= columns // 4:
        return list(stretches)
    shares: list[dict[str, float]] = [{} for _ in range(columns)]
    for stretch in stretches:
        first = min(columns - 1, max(0, int((stretch.start - start) / width)))
        last = min(columns - 1, max(first, int((stretch.end - start) / width)))
        for column in range(first, last + 1):
            left = start + column * width
            inside = min(stretch.end, left + width) - max(stretch.start, left)
            if inside > 0:
                shares[column][stretch.bucket] = shares[column].get(stretch.bucket, 0.0) + inside
    shown: list[Stretch] = []
    for column, share in enumerate(shares):
        if not share:
            continue
        bucket = next((name for name in _NEVER_HIDDEN if name in share), max(share, key=share.__getitem__))
        left = start + column * width
        if shown and shown[-1].bucket == bucket:
            left = shown.pop().start
        shown.append(Stretch(bucket, left, start + (column + 1) * width))
    return shown


def losses(runs: Sequence[Run]) -> Picture:
    """Draw the loss of each run by step and by time."""

    def paint(figure: Figure) -> None:
        by_step, by_time = panels(figure, 1, 2, top=0.3, sharey=True)
        draw_losses(by_step, by_time, runs)

    return picture(3.3, paint)


def participants(run: Run) -> Picture:
    """Draw the number of training replicas over time, and the failures."""
    return picture(2.1, lambda figure: draw_participants(panels(figure, 1, 1, top=0.42)[0], run))


def lanes(run: Run) -> Picture:
    """Draw each replica's timeline as a lane."""
    count = len(run.history.run_state.replicas)
    height = min(0.3, 7.0 / max(1, count))
    return picture(0.78 + height * count, lambda figure: _draw_lanes(panels(figure, 1, 1, top=0.3)[0], run))


def shares(runs: Sequence[Run]) -> Picture:
    """Draw where the replicas' time went, one bar per run."""
    height = 0.55 * len(runs)
    return picture(0.35 + height, lambda figure: _draw_shares(panels(figure, 1, 1, top=0.3, bottom=0.05)[0], runs))


def recoveries(run: Run) -> Picture:
    """Draw the phases of each recovery, or of the slowest ones if there are many."""
    shown = slowest(run.history.run_state.recoveries)

    def paint(figure: Figure) -> None:
        _draw_recoveries(panels(figure, 1, 1, top=0.34, left=1.5)[0], shown)

    return picture(0.85 + 0.27 * len(shown), paint)


def slowest(recoveries: Sequence[Recovery], most: int = _RECOVERIES_SHOWN) -> list[Recovery]:
    """Return the `most` slowest recoveries in chronological order."""
    by_length = sorted(recoveries, key=lambda recovery: max(recovery.phases().values(), default=0.0), reverse=True)
    return sorted(by_length[:most], key=lambda recovery: recovery.t_detected)


def draw_losses(by_step: Axes, by_time: Axes | None, runs: Sequence[Run]) -> None:
    """Draw the curves of each run by inner step, and by time if `by_time` is given."""
    unit = TimeUnit.for_span(max(run.figures.trained_s for run in runs))
    entries = [Line2D([], [], color=light(run.ink), lw=2, label=run.name) for run in runs]
    # The run that the report is about lies above the others.
    for depth, run in enumerate(reversed(runs), start=3):
        began = training_span(run.history, run.now).start
        for curve in _curves(run, with_steps=run is runs[0]):
            steps = [point.step for point in curve.points]
            times = [(point.t - began) / unit.seconds for point in curve.points]
            for axes, across in ((by_step, steps), (by_time, times)):
                if axes is not None:
                    axes.plot(
                        across,
                        [point.loss for point in curve.points],
                        color=light(run.ink),
                        lw=curve.width,
                        alpha=curve.strength,
                        marker=curve.marker,
                        ms=3.5,
                        zorder=depth if curve.strength == 1 else 2,
                    )
    if any(run.history.run_state.validations for run in runs):
        entries.append(Line2D([], [], color=light("muted"), lw=0.8, marker="o", ms=3.5, label="on held-out data"))
    by_step.set(xlabel="inner step", ylabel="loss")
    by_step.xaxis.set_major_formatter("{x:,.0f}")
    if by_time is not None:
        by_time.set(xlabel=f"{unit.name} since training began")
    legend(by_step, entries)


class _Curve(NamedTuple):
    points: Sequence[Loss]
    width: float
    strength: float
    marker: Literal["none", "o"]


def _curves(run: Run, *, with_steps: bool) -> list[_Curve]:
    """Return a strong line for the intervals, a dotted one for held-out data, and perhaps a faint one for the steps."""
    whole = thinned(interval_losses(run.history))
    curves = [
        _Curve(whole, 1.8, 1.0, "none"),
        _Curve(thinned(held_out_losses(run.history), _EVALUATIONS_SHOWN), 0.8, 1.0, "o"),
    ]
    if with_steps or len(whole) < 2:
        curves.append(_Curve(thinned(step_losses(run.history)), 0.8, 0.3 if len(whole) > 1 else 1.0, "none"))
    return curves


def draw_participants(axes: Axes, run: Run) -> None:
    """Draw the number of active replicas over time, with a mark for each failure."""
    unit = TimeUnit.for_span(run.figures.wall_s)
    curve = [(run.start, 0), *active(run.history, run.now)]
    curve.append((run.end, curve[-1][1]))
    times = [(t - run.start) / unit.seconds for t, _ in curve]
    counts = [count for _, count in curve]
    colour = light("run")
    axes.fill_between(times, counts, step="post", color=colour, alpha=0.14, lw=0)
    axes.step(times, counts, where="post", color=colour, lw=1.6)
    failures = [(t - run.start) / unit.seconds for t in failed_at(run)]
    total = len(run.history.run_state.replicas)
    few = len(failures) <= _FAILURES_RULED
    if few:
        axes.vlines(failures, 0, total, color=light("failure"), lw=0.8, alpha=0.55)
    marks = Line2D(
        failures,
        [total * 1.07] * len(failures),
        color=light("failure"),
        marker="v" if few else "|",
        markersize=4.5,
        markeredgewidth=0 if few else 0.6,
        linewidth=0,
        clip_on=False,
        label="a failure",
    )
    axes.add_line(marks)
    axes.set(xlabel=f"{unit.name} since the start", ylabel="replicas", xlim=(0, times[-1] or 1), ylim=(0, total * 1.02))
    axes.yaxis.set_major_locator(MaxNLocator(integer=True, nbins=5))
    curve_entry = Line2D([], [], color=colour, lw=2, label="replicas that take part")
    legend(axes, [curve_entry, marks] if failures else [curve_entry], gap=0.17)


def failed_at(run: Run) -> list[float]:
    """Return the unix times of failures and injected faults."""
    run_state = run.history.run_state
    return sorted({fault.t for fault in run_state.faults} | {recovery.t_origin for recovery in run_state.recoveries})


def _draw_lanes(axes: Axes, run: Run) -> None:
    unit = TimeUnit.for_span(run.figures.wall_s)
    slots = list(run.history.run_state.replicas)
    bars: dict[str, list[tuple[int, float, float]]] = {bucket: [] for bucket in _SPENT}
    for place, slot in enumerate(slots):
        stretches = run.history.run_state.stretches(slot, run.now)
        begun = run.start + starting_of(stretches)
        for stretch in lane(stretches, run.start, run.end):
            bucket = "start" if stretch.bucket == "down" and stretch.start < begun else stretch.bucket
            bars[bucket].append((place, stretch.start - run.start, stretch.seconds))
    many = sum(len(those) for those in bars.values()) > _BARS_KEPT
    for bucket, those in bars.items():
        axes.barh(
            [place for place, _, _ in those],
            [seconds / unit.seconds for _, _, seconds in those],
            left=[start / unit.seconds for _, start, _ in those],
            height=0.72 if len(slots) <= 32 else 0.86,
            color=light(bucket),
            lw=0,
            rasterized=many,
        )
    every = next(every for every in (1, 2, 4, 8, 16, 32, 64, len(slots)) if len(slots) <= 24 * every)
    axes.set_yticks(range(0, len(slots), every), [str(slot) for slot in slots[::every]])
    axes.grid(visible=False)
    axes.set(
        xlabel=f"{unit.name} since the start",
        ylabel="replica",
        xlim=(0, run.figures.wall_s / unit.seconds or 1),
        ylim=(len(slots) - 0.5, -0.5),
    )
    legend(axes, _buckets())


def _draw_shares(axes: Axes, runs: Sequence[Run]) -> None:
    for place, run in enumerate(runs):
        buckets, starting_s = run.figures.buckets, run.figures.starting_s
        spent = {"start": starting_s, **buckets, "down": buckets["down"] - starting_s}
        total, left = sum(spent.values()) or 1.0, 0.0
        for bucket in _SPENT:
            share = spent[bucket] / total
            axes.barh(place, share, left=left, height=0.5, color=light(bucket), lw=0)
            if share > 0.035:
                colour = light("on-deep" if bucket in ("down", "heal") else "on-pale")
                axes.text(left + share / 2, place, f"{share:.0%}", ha="center", va="center_baseline", color=colour)
            left += share
        axes.text(0, place - 0.32, run.name, color=light("muted"), va="bottom")
    axes.set(xlim=(0, 1), ylim=(len(runs) - 0.7, -0.7))
    axes.set_axis_off()
    legend(axes, _buckets())


def _buckets() -> list[Patch]:
    return [Patch(color=light(bucket), lw=0, label=label) for bucket, label in _SPENT.items()]


def _draw_recoveries(axes: Axes, shown: Sequence[Recovery]) -> None:
    longest = 0.0
    for place, recovery in enumerate(shown):
        left = 0.0
        for name, after in recovery.phases().items():
            ink = light(f"phase-{PHASES.index(name) + 1}")
            axes.barh(place, after - left, left=left, height=0.66, color=ink, lw=0)
            left = max(left, after)
        longest = max(longest, left)
        label = messages.seconds(left) if recovery.recovered_s is not None else f"{messages.seconds(left)}, not back"
        axes.annotate(label, (left, place), (5, 0), textcoords="offset points", va="center", color=light("muted"))
    axes.set_yticks(range(len(shown)), [_which(recovery) for recovery in shown])
    axes.grid(visible=False, axis="y")
    axes.grid(visible=True, axis="x")
    axes.set(xlabel="seconds since the failure", ylim=(len(shown) - 0.4, -0.6), xlim=(0, 1.12 * longest or 1))
    legend(axes, [Patch(color=light(f"phase-{n}"), lw=0, label=name) for n, name in enumerate(PHASES, start=1)])


def _which(recovery: Recovery) -> str:
    step = "" if recovery.step is None else f", step {recovery.step}"
    return f"replica {recovery.replica}{step}"
