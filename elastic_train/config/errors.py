"""What a run refuses to start with: the exceptions that become one line and exit code 2.

Suggestions for a name that does not exist.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable

# Below this likeness a suggestion confuses more than it helps.
_LIKENESS = 0.6
_OPPOSITES = ("disable", "no_")


class ConfigError(Exception):
    """The config is wrong. The message is one line that says what to do."""


class EnvironmentProblem(Exception):
    """the machine or its environment is not as the config needs it"""


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Return the known name that ``word`` was probably meant to be, or None.

    Of dotted names that is the one with the same last part in another section, if there is but one; else one whose last
    part is alike in the same section. A likeness across sections would be chance, and one between opposites a trap.
    """
    names = [name for name in known if _is_off(name) == _is_off(word)]
    section, _, last = word.rpartition(".")
    same = [name for name in names if _last(name) == last]
    if len(same) == 1:
        return same[0]
    siblings = {_last(name): name for name in reversed(names) if name.rpartition(".")[0] == section}
    close = difflib.get_close_matches(last, siblings, n=1, cutoff=_LIKENESS)
    return siblings[close[0]] if close else None


def _last(name: str) -> str:
    return name.rpartition(".")[2]


def _is_off(name: str) -> bool:
    """Whether a name says that something is off when it is true."""
    return _last(name).startswith(_OPPOSITES)
