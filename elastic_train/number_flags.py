"""Numbers on the command line: to click, `nan` and `inf` lie within every range, and what computes with them fails or
never ends.
"""

from __future__ import annotations

import math

import click


class FiniteFloat(click.FloatRange):
    """A finite number within a range."""

    def convert(self, value: float, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{value} is no finite number", param, ctx)
        return number
