"""The figure of ``bench_quality kills``: the training loss with and without kills, as an SVG for the docs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from matplotlib.ticker import MaxNLocator

from elastic_train.observe.palette import INKS

_WIDTH, _HEIGHT = 880, 300
_LEFT, _RIGHT, _TOP, _BOTTOM = 48, 856, 44, 256
"""The edges of the plot, in pixels."""
_FONT = "system-ui, -apple-system, 'Segoe UI', Helvetica, Arial, sans-serif"


def draw_losses(without_kills: Mapping[int, float], with_kills: Mapping[int, float], kills: Sequence[int]) -> str:
    """Return an SVG of two curves of loss by step, a thin one on a wide one, and a mark at the step of each kill."""
    ink = {name: colour.light for name, colour in INKS.items()}
    losses, last = [*without_kills.values(), *with_kills.values()], max(*without_kills, *with_kills)
    loss_ticks = MaxNLocator(6, steps=[1, 2, 5, 10]).tick_values(min(losses), max(losses))
    step_ticks = [
        step for step in MaxNLocator(8, steps=[1, 2, 5, 10], integer=True).tick_values(0, last) if step <= last
    ]

    def x(step: float) -> str:
        return f"{_LEFT + (_RIGHT - _LEFT) * step / last:.1f}"

    def y(loss: float) -> str:
        return f"{_BOTTOM - (_BOTTOM - _TOP) * (loss - loss_ticks[0]) / (loss_ticks[-1] - loss_ticks[0]):.1f}"

    def points(curve: Mapping[int, float]) -> str:
        return " ".join(f"{x(step)},{y(curve[step])}" for step in sorted(curve))

    wide = f'fill="none" stroke="{ink["wait"]}" stroke-width="4.5" stroke-linejoin="round"'
    thin = f'fill="none" stroke="{ink["sync"]}" stroke-width="1" stroke-linejoin="round"'
    dashed = f'stroke="{ink["failure"]}" stroke-dasharray="3 3"'
    label = f"The training loss of {last} steps, without kills and with {len(kills)}"
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {_HEIGHT}" width="{_WIDTH}" height="{_HEIGHT}" '
        f'role="img" aria-label="{label}" font-family="{_FONT}" font-size="13" fill="{ink["muted"]}">',
        f'<rect width="{_WIDTH}" height="{_HEIGHT}" rx="8" fill="{ink["paper"]}"/>',
        *(f'<path d="M{_LEFT} {y(loss)}H{_RIGHT}" stroke="{ink["rule"]}"/>' for loss in loss_ticks),
        *(f'<text x="{_LEFT - 8}" y="{y(loss)}" dy="4" text-anchor="end">{loss:g}</text>' for loss in loss_ticks),
        *(f'<text x="{x(step)}" y="{_BOTTOM + 18}" text-anchor="middle">{step:g}</text>' for step in step_ticks),
        *(f'<path d="M{x(step)} {_TOP}V{_BOTTOM}" {dashed}/>' for step in kills),
        f'<polyline points="{points(without_kills)}" {wide}/>',
        f'<polyline points="{points(with_kills)}" {thin}/>',
        f'<text x="{x(last / 2)}" y="{_BOTTOM + 35}" text-anchor="middle">step</text>',
        f'<text x="{_LEFT}" y="26" fill="{ink["text"]}">training loss</text>',
        f'<path d="M440 22h24" {wide}/><text x="472" y="26">without kills</text>',
        f'<path d="M580 22h24" {thin}/><text x="612" y="26">with kills</text>',
        f'<path d="M712 14v16" {dashed}/><text x="722" y="26">a replica is killed</text>',
        "</svg>",
    ]
    return "\n".join(lines) + "\n"
