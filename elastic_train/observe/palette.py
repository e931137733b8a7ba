"""The colours of the dashboard, the report and the console.

The report draws its charts in the light colours and then replaces them with CSS variables, so each light colour must be
unique. Red is for failures alone, and green for what ended well.
"""

from __future__ import annotations

from collections.abc import Mapping

CURVES = 8
"""The number of replicas whose curves have a colour of their own."""

INKS: Mapping[str, tuple[str, str]] = {
    "text": ("#1f2429", "#e8e8e4"),
    "muted": ("#636b74", "#a0a29f"),
    "rule": ("#e3e6e9", "#343635"),
    "paper": ("#ffffff", "#181a1b"),
    "raised": ("#fafbfc", "#1f2224"),
    "track": ("#eff1f3", "#24282a"),
    "good": ("#13795b", "#4cc39c"),
    "failure": ("#c43d27", "#f0705a"),
    # Runs: the one that is looked at, the one without failures, further ones.
    "run": ("#1b6ca8", "#5fb0e8"),
    "reference": ("#8b939b", "#8c9196"),
    "other-1": ("#c26a10", "#f0a04b"),
    "other-2": ("#7a3e8f", "#c493d6"),
    "other-3": ("#12805f", "#4cc39c"),
    # Where time goes.
    "start": ("#d5dade", "#7c8387"),
    "train": ("#9cc3e0", "#4f86ad"),
    "evaluate": ("#b7a6e3", "#9483d1"),
    "wait": ("#f0c35a", "#e8bd58"),
    "sync": ("#1f5f93", "#b9dcf5"),
    "heal": ("#aa4499", "#c468b4"),
    "down": ("#d0442c", "#dc5a42"),
    "stop": ("#a9b0b6", "#596064"),
    "on-pale": ("#1e2328", "#14171a"),
    "on-deep": ("#fefefe", "#fdfdfd"),
    # Recovery phases, in order.
    "phase-1": ("#b23a26", "#c54a35"),
    "phase-2": ("#e5814a", "#e78a56"),
    "phase-3": ("#f3c66f", "#f0c874"),
    "phase-4": ("#aa449a", "#c468b4"),
    "phase-5": ("#6aa5cf", "#6ea9d3"),
    "phase-6": ("#2a5f96", "#3f79b5"),
    # The curves of replicas.
    "curve-0": ("#2b6299", "#8fb8dc"),
    "curve-1": ("#c26a2d", "#eaa06a"),
    "curve-2": ("#2f8f7f", "#5cc0ae"),
    "curve-3": ("#882255", "#d47cc4"),
    "curve-4": ("#8a7a1c", "#cdbb62"),
    "curve-5": ("#1f9ac0", "#6fd3f0"),
    "curve-6": ("#5d5db8", "#a9a9ee"),
    "curve-7": ("#6b7681", "#a6b0ba"),
}
"""By name: on a light and on a dark background."""

TERMINAL: Mapping[str, str] = {
    "start": "dim",
    "train": "bright_blue",
    "wait": "yellow",
    "heal": "magenta",
    "down": "red",
    "stop": "dim",
    "good": "green",
    "muted": "dim",
}
"""The nearest of a terminal's own colours, which suit its background, for the inks of a replica's condition."""


def variables(*, dark: bool) -> str:
    """Return the colours as declarations of CSS variables."""
    return " ".join(f"--{name}: {colours[dark]};" for name, colours in INKS.items())
