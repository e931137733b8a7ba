"""Logs and counts the heals of a replica that stays in its processes."""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from elastic_train.diloco.common.reports import Excess
from elastic_train.diloco.engine import (
    StateSource,
    Sync,
    SyncKind,
    SyncListener,
)

MAX_HEALS = 2
"""Heals in place before the replica restarts."""
_FORGIVEN_AFTER = 100
"""Intervals after which a fence no longer counts towards ``MAX_HEALS``, if the replica has committed since."""


class HealsInPlace:
    """Logs and counts the fences of one incarnation."""

    def __init__(self, sync_events: SyncListener, interval: int = 1) -> None:
        """``interval`` is in outer steps."""
        self._sync_events = sync_events
        self._interval = interval
        self._fenced_steps: list[int] = []
        """The outer steps of the fences that still count."""

    def on_commit(self, outer_step: int) -> None:
        oldest = outer_step - _FORGIVEN_AFTER * self._interval
        self._fenced_steps = [step for step in self._fenced_steps if step > oldest]

    def run(
        self,
        cause: str,
        error: type[Exception],
        outer_step: int,
        heal: Callable[[], Sync | None],
        excess: Excess | None = None,
    ) -> Sync:
        """Fence the replica and ``heal`` it. Raise ``error`` if that returns None, or was needed too often."""
        self._sync_events.on_fenced(cause, outer_step, excess)
        self._fenced_steps.append(outer_step)
        if len(self._fenced_steps) > MAX_HEALS:
            times = f"{len(self._fenced_steps)} times since sync {self._fenced_steps[0]}"
            self.give_up(cause, error, f"this replica was excluded {times}: check its host's memory")
        healed = heal()
        if healed is None:
            self.give_up(cause, error, f"this replica is excluded ({cause}) and got no good state from a peer")
        return healed

    def give_up(self, cause: str, error: type[Exception], text: str) -> NoReturn:
        self._sync_events.on_heal_failed(cause, text)
        raise error(text)


def report_own_heal(sync_events: SyncListener, slot: int, outer_step: int, rank_hash: int) -> Sync:
    """Report that a replica which no donor has healed is back at its own last commit. All ranks must call this."""
    sync_events.on_heal_started([slot], outer_step)
    sync_events.on_heal_finished(slot, {slot: 0}, outer_step, 0.0, rank_hash, StateSource.MEMORY)
    return Sync(kind=SyncKind.HEALED, outer_step=outer_step)
