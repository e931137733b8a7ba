"""Plot a sweep in the report's style: loss curves, and final loss against bytes and time."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import EngFormatter, LogLocator, NullLocator

from elastic_train.observe.report.style import add_panels, draw_legend, light, render_picture
from elastic_train.storage.atomic_file import write_atomically
from elastic_train.tools.sweep.recommendation import Recommendation, SweepSetting
from elastic_train.tools.sweep.results import Trial, TrialFigures

_HEIGHT = 6.6
_CURVES_END = 3.75
"""Inches from the top."""
_NAMED = 8
"""Most settings that fit into the legend. With more, only the points below are labelled."""
_COLOURS = "viridis"
_LIGHTEST = 0.88
"""The end of the colours is too light to see on white."""

_COSTS: Mapping[str, Callable[[TrialFigures], float]] = {
    "bytes sent for a token": lambda run: run.bytes_per_token,
    "time in sync and wait, %": lambda run: 100 * run.waiting,
    "time in training steps (efficiency), %": lambda run: 100 * run.efficiency,
}

_Colour = tuple[float, float, float, float]


def draw(
    settings: Sequence[SweepSetting],
    trials: Mapping[str, Sequence[Trial]],
    recommendation: Recommendation | None,
    path: Path,
    *,
    title: str,
    loss: str,
) -> None:
    """Write a PNG.

    Args:
        trials: the runs of each setting, by its name.
        loss: which loss is compared.
    """
    shades, last = mpl.colormaps[_COLOURS], max(1, len(settings) - 1)
    colours = {setting.name: shades(_LIGHTEST * number / last) for number, setting in enumerate(settings)}

    def paint(figure: Figure) -> None:
        (curves,) = add_panels(figure, 1, 1, top=0.62, bottom=_HEIGHT - _CURVES_END)
        curves.set_title(title, pad=24, color=light("text"))
        _draw_curves(curves, trials, colours)
        costs = add_panels(figure, 1, len(_COSTS), top=_CURVES_END + 0.75, sharey=True)
        for axes, (name, cost) in zip(costs, _COSTS.items(), strict=True):
            for setting in settings:
                _draw_setting(axes, setting, cost, colours[setting.name])
            if recommendation is not None:
                mean = recommendation.setting.mean
                axes.plot(cost(mean), mean.loss, "o", ms=14, mfc="none", mec=light("failure"), mew=1.6)
            axes.set(xlabel=name)
            axes.margins(0.14)
        _count_in_powers(costs[0])
        costs[0].set(ylabel="loss at the end")
        ring = Line2D([], [], marker="o", ms=9, mfc="none", mec=light("failure"), mew=1.4, lw=0, label="recommended")
        draw_legend(costs[0], [ring, Line2D([], [], lw=0, label=f"loss at the end: {loss}")])

    write_atomically(path, render_picture(_HEIGHT, paint).png)


def _draw_curves(axes: Axes, trials: Mapping[str, Sequence[Trial]], colours: Mapping[str, _Colour]) -> None:
    """Plot each interval's mean loss at the midpoint of its tokens."""
    for name, colour in colours.items():
        for trial in trials[name]:
            before = [0, *(interval.tokens for interval in trial.intervals)]
            middles = [(before[number] + interval.tokens) / 2 for number, interval in enumerate(trial.intervals)]
            axes.plot(middles, [interval.loss for interval in trial.intervals], color=colour, lw=1.3)
    axes.set(xlabel="committed tokens", ylabel="training loss")
    _count_in_powers(axes)
    if len(colours) <= _NAMED:
        draw_legend(axes, [Line2D([], [], color=colour, lw=2, label=name) for name, colour in colours.items()])


def _draw_setting(axes: Axes, setting: SweepSetting, cost: Callable[[TrialFigures], float], colour: _Colour) -> None:
    """Plot the mean of a setting's runs, and each run as a small dot."""
    if len(setting.runs) > 1:
        axes.plot([cost(run) for run in setting.runs], [run.loss for run in setting.runs], "o", color=colour, ms=3)
    position = cost(setting.mean), setting.mean.loss
    axes.plot(*position, "o", color=colour, ms=7)
    short = ", ".join(setting.values.values())
    axes.annotate(short, position, xytext=(8, 6), textcoords="offset points", color=light("muted"))


def _count_in_powers(axes: Axes) -> None:
    axes.set_xscale("log")
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter(EngFormatter(sep=""))
    axes.xaxis.set_minor_locator(NullLocator())
