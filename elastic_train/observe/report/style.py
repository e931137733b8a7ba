"""The style of the report's charts: sizes, fonts, and embedding in the page.

Charts are drawn in the palette's light colours. The page replaces these with CSS variables.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from io import BytesIO, StringIO
from typing import TYPE_CHECKING, Any, NamedTuple

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.transforms import ScaledTranslation

from elastic_train.observe.palette import INKS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.typing import RcKeyType

_VARIABLES = {light: f"var(--{name})" for name, (light, _) in INKS.items()}

_WIDTH = 9.6
_NARROW = 4.2
"""The width of a chart for a phone, in inches."""
_LEGEND_ROWS = 0.36
"""What a narrow chart has more above its axes, so that the legend can take three rows."""
_LEGEND_LETTERS = 58
_LEFT, _RIGHT = 0.62, 0.18
"""Margins in inches. They are the same in all charts, so that the time axes line up."""


def light(name: str) -> str:
    """Return the colour for a white background."""
    return INKS[name].light


def as_variables(svg: str) -> str:
    """Replace the light colours in an SVG with the page's CSS variables."""
    return re.sub(r"#[0-9a-f]{6}\b", lambda match: _VARIABLES.get(match[0], match[0]), svg)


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
    narrow_svg: str = ""
    """The same for a narrow page, if it was asked for."""


class TimeUnit(NamedTuple):
    """The unit of a time axis."""

    name: str
    seconds: float

    @classmethod
    def for_span(cls, seconds: float) -> TimeUnit:
        if seconds < 200:
            return cls("seconds", 1.0)
        return cls("minutes", 60.0) if seconds < 3 * 3600 else cls("hours", 3600.0)


def render_picture(height: float, paint: Callable[[Figure], None], *, also_narrow: bool = False) -> Picture:
    """Call `paint` on an empty figure, `height` inches high, and return the result."""
    with mpl.rc_context(_STYLE), warnings.catch_warnings():
        # A run's name may have letters that the font lacks; the page shows them all the same.
        warnings.filterwarnings("ignore", message="Glyph ")
        figure = Figure(figsize=(_WIDTH, height))
        paint(figure)
        png = BytesIO()
        figure.savefig(png, format="png", dpi=160)
        svg, narrow_svg = _as_svg(figure), ""
        if also_narrow:
            # Other ids: the page hides one of the two, and a browser ignores the clip paths of a hidden picture.
            mpl.rcParams["svg.hashsalt"] = "narrow"
            figure = Figure(figsize=(_NARROW, height + _LEGEND_ROWS))
            paint(figure)
            narrow_svg = _as_svg(figure)
    return Picture(png=png.getvalue(), svg=svg, narrow_svg=narrow_svg)


def is_narrow(figure: Figure) -> bool:
    """Return whether the figure is the one for a narrow page."""
    return figure.get_figwidth() < _WIDTH


def _as_svg(figure: Figure) -> str:
    svg = StringIO()
    figure.patch.set_visible(False)
    figure.savefig(svg, format="svg", dpi=160, metadata=dict.fromkeys(("Creator", "Date", "Format", "Type")))
    return as_variables(_for_page(svg.getvalue()))


def add_panels(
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
    top += _LEGEND_ROWS if is_narrow(figure) else 0.0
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
    rows_of_axes = grid.subplots(sharey=sharey, squeeze=False)
    return [axes for row in rows_of_axes for axes in row]


def draw_legend(axes: Axes, entries: Sequence[Line2D | Patch], gap: float = 0.08) -> None:
    """Draw a legend `gap` inches above the axes: in one line, or in as many as a narrow figure needs."""
    figure, columns, left = axes.get_figure(root=True), len(entries), 0.0
    if figure is not None and is_narrow(figure):
        columns = max(1, _LEGEND_LETTERS // (5 + max(len(str(entry.get_label())) for entry in entries)))
        position = axes.get_position()
        left = -position.x0 / position.width
    axes.legend(
        handles=entries,
        ncols=columns,
        loc="lower left",
        bbox_to_anchor=(left, 1),
        bbox_transform=axes.transAxes + ScaledTranslation(0, gap, axes.figure.dpi_scale_trans),
        borderpad=0,
        columnspacing=1.6 if columns == len(entries) else 1.0,
        labelspacing=0.3,
    )


def _for_page(svg: str) -> str:
    """Strip the namespaces and style rules, which the HTML page provides."""
    svg = svg[svg.index("<svg") :]
    svg = re.sub(r'<svg [^>]*?width="[^"]*" height="[^"]*" (viewBox="[^"]*")[^>]*>', r"<svg \1>", svg, count=1)
    svg = re.sub(r"<defs>\s*<style.*?</style>\s*</defs>", "", svg, count=1, flags=re.DOTALL)
    svg = re.sub(r"font-family: [^;\"]*; ?", "", svg)
    return re.sub(r'<g id="[^"]*">', "<g>", svg).replace("xlink:href", "href")
