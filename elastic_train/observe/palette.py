"""The colours of the dashboard, the report and the console.

The report draws its charts in the light colours and then replaces them with CSS variables, so each light colour must be
unique. Red is for failures alone, and green for what ended well.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

CURVES = 8
"""The number of replicas whose curves have a colour of their own."""


class Ink(NamedTuple):
    """A colour for each background."""

    light: str
    dark: str


INKS: Mapping[str, Ink] = {
    "text": Ink("#1f2429", "#e8e8e4"),
    "muted": Ink("#636b74", "#a0a29f"),
    "rule": Ink("#e3e6e9", "#343635"),
    "paper": Ink("#ffffff", "#181a1b"),
    "raised": Ink("#fafbfc", "#1f2224"),
    "track": Ink("#eff1f3", "#24282a"),
    "good": Ink("#13795b", "#4cc39c"),
    "failure": Ink("#c43d27", "#f0705a"),
    # Runs: the one that is looked at, the one without failures, further ones.
    "run": Ink("#1b6ca8", "#5fb0e8"),
    "reference": Ink("#8b939b", "#8c9196"),
    "other-1": Ink("#c26a10", "#f0a04b"),
    "other-2": Ink("#7a3e8f", "#c493d6"),
    "other-3": Ink("#12805f", "#4cc39c"),
    # Where time goes.
    "start": Ink("#d5dade", "#7c8387"),
    "train": Ink("#9cc3e0", "#4f86ad"),
    "evaluate": Ink("#b7a6e3", "#9483d1"),
    "wait": Ink("#f0c35a", "#e8bd58"),
    "sync": Ink("#1f5f93", "#b9dcf5"),
    "heal": Ink("#aa4499", "#c468b4"),
    "down": Ink("#d0442c", "#dc5a42"),
    "drain": Ink("#6f9f9a", "#6f9f9b"),
    "stop": Ink("#a9b0b6", "#596064"),
    "on-pale": Ink("#1e2328", "#14171a"),
    "on-deep": Ink("#fefefe", "#fdfdfd"),
    # Recovery phases, in order.
    "phase-1": Ink("#b23a26", "#c54a35"),
    "phase-2": Ink("#e5814a", "#e78a56"),
    "phase-3": Ink("#f3c66f", "#f0c874"),
    "phase-4": Ink("#aa449a", "#c468b4"),
    "phase-5": Ink("#6aa5cf", "#6ea9d3"),
    "phase-6": Ink("#2a5f96", "#3f79b5"),
    # The curves of replicas.
    "curve-0": Ink("#2b6299", "#8fb8dc"),
    "curve-1": Ink("#c26a2d", "#eaa06a"),
    "curve-2": Ink("#2f8f7f", "#5cc0ae"),
    "curve-3": Ink("#882255", "#d47cc4"),
    "curve-4": Ink("#8a7a1c", "#cdbb62"),
    "curve-5": Ink("#1f9ac0", "#6fd3f0"),
    "curve-6": Ink("#5d5db8", "#a9a9ee"),
    "curve-7": Ink("#6b7681", "#a6b0ba"),
}

TERMINAL: Mapping[str, str] = {
    "start": "dim",
    "train": "bright_blue",
    "wait": "yellow",
    "heal": "magenta",
    "down": "red",
    "drain": "cyan",
    "stop": "dim",
    "good": "green",
    "muted": "dim",
}
"""The nearest of a terminal's own colours, which suit its background, for the inks of a replica's condition."""


def variables(*, dark: bool) -> str:
    """Return the colours as declarations of CSS variables."""
    return " ".join(f"--{name}: {ink.dark if dark else ink.light};" for name, ink in INKS.items())
