"""The exceptions that become a message and exit code 2, the mark of a warning, and suggestions for misspelled names."""

from __future__ import annotations

import difflib
from collections.abc import Iterable

WARNING = "warning: "
"""Begins a note on something that will probably spoil the run. It is no error, because it may be meant."""

# Below this similarity a suggestion confuses more than it helps.
_MIN_SIMILARITY = 0.6
_MAX_LENGTH = 200
_OPPOSITES = ("disable", "no_")
# What other trainers call a key.
_OTHER_NAMES = dict.fromkeys(("num_train_epochs", "num_epochs", "n_epochs", "max_epochs", "epoch"), "epochs")


class ConfigError(Exception):
    """The config is wrong. The message has a line for each problem, which says what to do."""


class EnvironmentProblem(Exception):
    """The machine or its environment lacks something that the config needs."""


def note_lines(notes: Iterable[str]) -> list[str]:
    """Return the notes as a command prints them: each once, and the warnings last."""
    lines = (note if note.startswith(WARNING) else f"note: {note}" for note in dict.fromkeys(notes))
    return sorted(lines, key=lambda line: line.startswith(WARNING))


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Return the known name that ``word`` was probably meant to be, or None.

    For a dotted name, prefer the only name with the same last part in any section. Otherwise take a similar last part
    in the same section. Similarity across sections is chance, and suggesting an opposite would mislead.
    """
    word = word[:_MAX_LENGTH]
    names = [name for name in known if _is_off(name) == _is_off(word)]
    section, _, last = word.rpartition(".")
    plain = last.lower().replace("-", "_")
    same = [name for name in names if _last(name) in (last, plain, _OTHER_NAMES.get(plain))]
    if len(same) == 1:
        return same[0]
    siblings = {_last(name): name for name in reversed(names) if name.rpartition(".")[0] == section}
    close = difflib.get_close_matches(last, siblings, n=1, cutoff=_MIN_SIMILARITY)
    return siblings[close[0]] if close else None


def _last(name: str) -> str:
    return name.rpartition(".")[2]


def _is_off(name: str) -> bool:
    """Return whether the name is negated, so that true turns something off."""
    return _last(name).startswith(_OPPOSITES)
