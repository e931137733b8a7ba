"""Compares the files of a launched script with those of the plain loop.

Types, shapes, integers and texts must be equal. Floats may differ by rounding, and the plain loop measures how much
that is: it runs again with disturbed gradients (``beside/plain_ranks.py``). A value may be off by a few times the most
that its tensor moves then, and by a few of its own last digits.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

_MARGIN = 4.0
_FINE, _COARSE = 2.0**-20, 2.0**-7
"""Eight last digits of float32, from which also wider floats are computed; and one of bfloat16."""
_LAST_DIGITS = {"float": _FINE, "torch.float64": _FINE, "torch.float32": _FINE, "torch.bfloat16": _COARSE}


@dataclass
class Comparison:
    """The figures are shares of a tensor's largest value."""

    differences: list[str] = field(default_factory=list)
    values: int = 0
    """How many were compared."""
    deviation: float = 0.0
    """The largest."""
    tolerance: float = 0.0
    """The widest."""
    tolerance_used: float = 0.0
    """The largest share of its tolerance that a value has taken."""


def compare(found: Path, expected: Path, disturbed: Sequence[Path]) -> Comparison:
    """Compare two folders. ``disturbed`` are those of the further plain loops."""
    comparison = Comparison()
    names = {path.name for folder in (found, expected) for path in folder.iterdir()}
    # The first differences should be the earliest: those of a stage's end, and then those of the results.
    for name in sorted(names, key=lambda name: (not name.startswith(("after_stage", "results")), name)):
        if not (expected / name).exists():
            comparison.differences.append(f"{name}: only the launched script has written it")
        elif not (found / name).exists():
            comparison.differences.append(f"{name}: the launched script has not written it")
        elif name.endswith(".json"):
            _compare_descriptions(comparison, name, *(_read(folder / name) for folder in (found, expected, *disturbed)))
        elif (text := (found / name).read_text()) != (expected_text := (expected / name).read_text()):
            comparison.differences.append(f"{name}: {text!r}, expected {expected_text!r}")
    return comparison


def _read(path: Path) -> dict[str, Any]:
    """A file that was cut short lacks all its values."""
    try:
        return json.loads(path.read_text())
    except ValueError:
        return {}


def _compare_descriptions(
    comparison: Comparison, name: str, found: dict[str, Any], expected: dict[str, Any], *disturbed: dict[str, Any]
) -> None:
    for path in {**expected, **found}:
        if path not in found or path not in expected:
            difference = "is missing" if path in expected else "is not in the plain loop"
        else:
            difference = _compare_entry(comparison, found[path], expected[path], [each[path] for each in disturbed])
        if difference:
            comparison.differences.append(f"{name}: {path} {difference}")


def _compare_entry(
    comparison: Comparison, found: dict[str, Any], expected: dict[str, Any], disturbed: list[dict[str, Any]]
) -> str:
    if (found["type"], found["shape"]) != (expected["type"], expected["shape"]):
        return f"is {found['type']} {found['shape']}, expected {expected['type']} {expected['shape']}"
    values, wanted = found["values"], expected["values"]
    comparison.values += len(wanted)
    if expected["type"] not in _LAST_DIGITS or not wanted or isinstance(wanted[0], str):
        at = next((at for at, pair in enumerate(zip(values, wanted, strict=True)) if pair[0] != pair[1]), None)
        return "" if at is None else f"has {values[at]!r} at {at}, expected {wanted[at]!r}"
    sizes = np.nan_to_num(np.abs(wanted), posinf=0.0)
    moved = max((_distances(each["values"], wanted).max() for each in disturbed), default=0.0)
    if not np.isfinite(moved) or np.isnan(wanted).any():
        return "has diverged in the plain loop, which so proves nothing"
    tolerances, deviations = _MARGIN * moved + _LAST_DIGITS[expected["type"]] * sizes, _distances(values, wanted)
    if (is_wrong := deviations > tolerances).any():
        at = int(is_wrong.argmax())
        return f"has {values[at]:.9g} at {at}, expected {wanted[at]:.9g} within {tolerances[at]:.2g}"
    if sizes.any():
        comparison.deviation = max(comparison.deviation, float(deviations.max() / sizes.max()))
        comparison.tolerance = max(comparison.tolerance, float(tolerances.max() / sizes.max()))
        used = np.divide(deviations, tolerances, out=np.zeros_like(deviations), where=tolerances > 0)
        comparison.tolerance_used = max(comparison.tolerance_used, float(used.max()))
    return ""


def _distances(values: Sequence[float], wanted: Sequence[float]) -> np.ndarray:
    """Equal infinities have none, and NaN has an infinite one."""
    with np.errstate(invalid="ignore"):
        distances = np.nan_to_num(np.abs(np.subtract(values, wanted)), nan=np.inf, posinf=np.inf)
    return np.where(np.equal(values, wanted), 0.0, distances)
