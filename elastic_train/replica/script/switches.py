"""Lets a restarted script set itself up again, without losing what the same block resets.

A *switch* is a guard such as ``last`` in ``if epoch != last:``, whose block does something that no state has, as to
open a progress bar. So that block must run again in the middle of an epoch. If it also resets a count, it runs for a
batch that is discarded, after which the state is loaded once more.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from elastic_train.replica.script.scopes import Variable
from elastic_train.replica.script.state_encoding import MISSING


class Switches:
    """Those that a state has brought. Each keeps this process's value until the script has set up."""

    def __init__(self) -> None:
        self._loaded: dict[Variable, Any] = {}

    @property
    def are_behind(self) -> bool:
        return any(each.read() != value for each, value in self._loaded.items())

    def note_loaded(self, switch: Variable, value: Any) -> None:
        self._loaded[switch] = value

    def take_loaded(self) -> None:
        """For a loop that has ended, whose blocks are not to run again. A flag would claim a set-up that it lacks."""
        for each, value in self._loaded.items():
            if each.write and type(value) is not bool:
                each.write(value)

    @contextmanager
    def catching_up(self) -> Iterator[None]:
        """Around the discarded batch. One that does not come to the sender's value is set so that its block runs."""
        before = {each: each.read() for each in self._loaded}
        yield
        for each, value in self._loaded.items():
            if each.write and each.read() != value and before[each] is not MISSING:
                # A joiner's first batch may have been of a later epoch.
                each.write(min(before[each], value) if type(before[each]) is type(value) else before[each])
