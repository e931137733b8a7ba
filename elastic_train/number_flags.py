"""Float flags that reject `nan` and `inf`. click's ranges accept them, and later computations fail or never end."""

from __future__ import annotations

import math

import click


class FiniteFloat(click.FloatRange):
    """A finite number within a range."""

    def convert(self, value: float, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number = super().convert(value, param, ctx)
        if not math.isfinite(number):
            self.fail(f"{value} is not a finite number", param, ctx)
        return number
