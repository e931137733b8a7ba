"""A request that a replica leave the run, because the run is interrupted or its host is being reclaimed.

It may arrive in any thread of a rank. The trainer normally leaves after a commit. If the deadline comes first, it
leaves after an inner step or while it waits for a quorum.
"""

from __future__ import annotations

from elastic_train import runtime


class DrainNow(Exception):
    """The replica leaves in the middle of an interval, as there is no time for the next sync."""


class DrainRequest:
    """The drain state of one rank's process."""

    def __init__(self) -> None:
        self._requested = runtime.Event()
        self._leave_by = 0.0
        self._accepts_sigterm = runtime.Event()
        self.warned = False
        """No Event: a second SIGTERM can interrupt the handler of the first, which then holds its lock."""

    def request(self, within_s: float) -> None:
        """Request a drain at the next commit, within ``within_s``. A later request can only shorten the deadline."""
        leave_by = runtime.monotonic() + within_s
        if not self._requested.is_set() or leave_by < self._leave_by:
            self._leave_by = leave_by
        self._requested.set()

    @property
    def is_requested(self) -> bool:
        return self._requested.is_set()

    def leaves_no_time_for(self, seconds: float) -> bool:
        """Return whether a drain was requested and its deadline is at most ``seconds`` away."""
        return self._requested.is_set() and runtime.monotonic() + seconds >= self._leave_by

    def accept_sigterm(self, accept: bool) -> None:
        """Set whether SIGTERM starts a drain. Only a replica that has begun to train can be drained."""
        if accept:
            self._accepts_sigterm.set()
        else:
            self._accepts_sigterm.clear()

    def warn(self) -> bool:
        """Record a SIGTERM; return False if it is not accepted. Safe in a signal handler."""
        if not self._accepts_sigterm.is_set():
            return False
        self.warned = True
        return True


_current = DrainRequest()


def current_request() -> DrainRequest:
    """Return the drain request of this process, which has one rank."""
    return _current
