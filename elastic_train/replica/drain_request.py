"""A request that a replica leave the run, because the run is interrupted or its host is being reclaimed.

It may arrive in any thread of a rank. The trainer normally leaves after a commit. If the deadline comes first, it
leaves after an inner step or while it waits for a quorum.
"""

from __future__ import annotations

import math

from elastic_train import runtime


class DrainNow(Exception):
    """The replica leaves in the middle of an interval, as there is no time for the next sync."""


class DrainRequest:
    """The drain state of one rank's process."""

    def __init__(self) -> None:
        self.is_requested = False
        self._leave_by = math.inf
        self.accepts_sigterm = False
        """Whether SIGTERM starts a drain. Only a replica that has begun to train can be drained."""
        self.warned = False
        """No Event: a second SIGTERM can interrupt the handler of the first, which then holds its lock."""
        self.is_slot_free = False
        """Of a successor: whether its predecessor has ended. That is the request to leave its guest's slot."""

    def request(self, within_s: float) -> None:
        """Request a drain at the next commit, within ``within_s``. A later request can only shorten the deadline."""
        # A preemption's grace runs on during a pause.
        leave_by = runtime.boot_time() + within_s
        self._leave_by = min(self._leave_by, leave_by)
        self.is_requested = True

    def withdraw(self) -> None:
        self.is_requested, self._leave_by = False, math.inf

    def leaves_no_time_for(self, seconds: float) -> bool:
        """Return whether a drain was requested and its deadline is at most ``seconds`` away."""
        return self.is_requested and runtime.boot_time() + seconds >= self._leave_by

    def warn(self) -> bool:
        """Record a SIGTERM; return False if it is not accepted. Safe in a signal handler."""
        if not self.accepts_sigterm:
            return False
        self.warned = True
        return True


_current = DrainRequest()


def current_request() -> DrainRequest:
    """Return the drain request of this process, which has one rank."""
    return _current
