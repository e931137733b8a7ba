"""The style of the report's charts: light and dark colours, sizes, and embedding in the page.

The colours of one chart stay distinct under all three kinds of colour blindness. Charts are drawn in the light colours.
The page replaces these with CSS variables, so each light colour must be unique.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO, StringIO
from typing import TYPE_CHECKING, Any, NamedTuple

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.transforms import ScaledTranslation

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.typing import RcKeyType

INKS: Mapping[str, tuple[str, str]] = {
    "text": ("#1f2429", "#e8e8e4"),
    "muted": ("#636b74", "#a0a29f"),
    "rule": ("#e3e6e9", "#343635"),
    "paper": ("#ffffff", "#181a1b"),
    # Runs: the one that the report is about, the one without failures, further ones.
    "run": ("#1b6ca8", "#5fb0e8"),
    "reference": ("#8b939b", "#8c9196"),
    "other-1": ("#c26a10", "#f0a04b"),
    "other-2": ("#7a3e8f", "#c493d6"),
    "other-3": ("#12805f", "#4cc39c"),
    "failure": ("#cf452d", "#f0705a"),
    # Where time goes.
    "start": ("#d5dade", "#7c8387"),
    "on-pale": ("#1e2328", "#14171a"),
    "on-deep": ("#fefefe", "#fdfdfd"),
    "train": ("#9cc3e0", "#4f86ad"),
    "wait": ("#f0c35a", "#e8bd58"),
    "sync": ("#1f5f93", "#b9dcf5"),
    "heal": ("#1b9e77", "#2fb98f"),
    "down": ("#d0442c", "#dc5a42"),
    # Recovery phases, in order.
    "phase-1": ("#b23a26", "#c54a35"),
    "phase-2": ("#e5814a", "#e78a56"),
    "phase-3": ("#f3c66f", "#f0c874"),
    "phase-4": ("#a8d0c4", "#a3cbbf"),
    "phase-5": ("#6aa5cf", "#6ea9d3"),
    "phase-6": ("#2a5f96", "#3f79b5"),
}

_NAMES = {light: name for name, (light, _) in INKS.items()}

_WIDTH = 9.6
_LEFT, _RIGHT = 0.62, 0.18
"""Margins in inches. They are the same in all charts, so that the time axes line up."""


def light(name: str) -> str:
    """Return the colour for a white background."""
    return INKS[name][0]


def as_variables(svg: str) -> str:
    """Replace the light colours in an SVG with the page's CSS variables."""
    return re.sub(r"#[0-9a-f]{6}\b", lambda found: _variable(found[0]), svg)


def _variable(colour: str) -> str:
    return f"var(--{_NAMES[colour]})" if colour in _NAMES else colour


_STYLE: dict[RcKeyType, Any] = {
    "font.size": 9,
    "font.family": ["DejaVu Sans"],
    "text.parse_math": False,  # names of runs are not formulas
    "text.color": light("text"),
    "figure.facecolor": light("paper"),
    "axes.facecolor": "none",
    "axes.edgecolor": light("rule"),
    "axes.labelcolor": light("muted"),
    "axes.titlecolor": light("muted"),
    "axes.titlesize": 9,
    "axes.titlelocation": "left",
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.spines.left": False,
    "grid.color": light("rule"),
    "grid.linewidth": 0.7,
    "xtick.color": light("rule"),
    "xtick.labelcolor": light("muted"),
    "ytick.color": light("rule"),
    "ytick.labelcolor": light("muted"),
    "ytick.major.size": 0,
    "legend.frameon": False,
    "legend.borderaxespad": 0,
    "legend.handlelength": 1.4,
    "lines.solid_capstyle": "round",
    "svg.fonttype": "none",
    "svg.hashsalt": "elastic_train",  # the same picture has the same text
}


@dataclass(frozen=True, kw_only=True)
class Picture:
    """A picture as a file and as a part of a page."""

    png: bytes
    svg: str
    """Without namespace or colours: it belongs inside HTML that defines the variables of `INKS`."""


class TimeUnit(NamedTuple):
    """The unit of a time axis."""

    name: str
    seconds: float

    @classmethod
    def for_span(cls, seconds: float) -> TimeUnit:
        if seconds < 200:
            return cls("seconds", 1.0)
        return cls("minutes", 60.0) if seconds < 3 * 3600 else cls("hours", 3600.0)


def picture(height: float, paint: Callable[[Figure], None]) -> Picture:
    """Call `paint` on an empty figure, `height` inches high, and return the result."""
    with mpl.rc_context(_STYLE), warnings.catch_warnings():
        # A run's name may have letters that the font lacks; the page shows them all the same.
        warnings.filterwarnings("ignore", message="Glyph ")
        figure = Figure(figsize=(_WIDTH, height))
        paint(figure)
        png, svg = BytesIO(), StringIO()
        figure.savefig(png, format="png", dpi=160)
        figure.patch.set_visible(False)
        nothing = dict.fromkeys(("Creator", "Date", "Format", "Type"))
        figure.savefig(svg, format="svg", dpi=160, metadata=nothing)
    return Picture(png=png.getvalue(), svg=as_variables(_for_page(svg.getvalue())))


def panels(
    figure: Figure,
    rows: int,
    columns: int,
    *,
    top: float,
    bottom: float = 0.45,
    left: float = _LEFT,
    sharey: bool = False,
) -> list[Axes]:
    """Create a grid of axes with margins in inches, and return them row by row."""
    width, height = figure.get_size_inches()
    grid = figure.add_gridspec(
        rows,
        columns,
        left=left / width,
        right=1 - _RIGHT / width,
        top=1 - top / height,
        bottom=bottom / height,
        wspace=0.06,
        hspace=0.5,
    )
    made = grid.subplots(sharey=sharey, squeeze=False)
    return [axes for row in made for axes in row]


def legend(axes: Axes, entries: Sequence[Line2D | Patch], gap: float = 0.08) -> None:
    """Draw a one-line legend, `gap` inches above the axes."""
    axes.legend(
        handles=entries,
        ncols=len(entries),
        loc="lower left",
        bbox_to_anchor=(0, 1),
        bbox_transform=axes.transAxes + ScaledTranslation(0, gap, axes.figure.dpi_scale_trans),
        borderpad=0,
        columnspacing=1.6,
    )


def _for_page(svg: str) -> str:
    """Strip the namespaces and style rules, which the HTML page provides."""
    svg = svg[svg.index("<svg") :]
    svg = re.sub(r'<svg [^>]*?width="[^"]*" height="[^"]*" (viewBox="[^"]*")[^>]*>', r"<svg \1>", svg, count=1)
    svg = re.sub(r"<defs>\s*<style.*?</style>\s*</defs>", "", svg, count=1, flags=re.DOTALL)
    svg = re.sub(r"font-family: [^;\"]*; ?", "", svg)
    return re.sub(r'<g id="[^"]*">', "<g>", svg).replace("xlink:href", "href")
