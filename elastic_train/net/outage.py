"""Logs the outage of a server without flooding the log."""

from __future__ import annotations

import logging

from elastic_train import runtime
from elastic_train.clock import Clock, SystemClock

_REMINDER_S = 60.0


class OutageLogger:
    """Logs the start and the end of a server's outage, with occasional reminders; thread-safe.

    Several threads retry at least once a second, so a line per failure would flood the log.
    """

    def __init__(self, name: str, logger: logging.Logger, clock: Clock | None = None) -> None:
        self._name = name
        self._logger = logger
        self._clock = clock or SystemClock()
        self._since: float | None = None
        self._logged_at = 0.0
        self._lock = runtime.Lock()

    def record_failure(self, error: object) -> None:
        """Record a failed request."""
        with self._lock:
            now = self._clock.monotonic()
            if self._since is None:
                self._since = self._logged_at = now
                self._logger.warning("%s does not answer; retrying: %s", self._name, error)
            elif now - self._logged_at >= _REMINDER_S:
                self._logged_at = now
                self._logger.warning("%s has not answered for %.0f s: %s", self._name, now - self._since, error)

    def record_success(self) -> None:
        """Record an answered request."""
        with self._lock:
            if self._since is not None:
                since, self._since = self._since, None
                self._logger.info("%s answers again, after %.1f s", self._name, self._clock.monotonic() - since)
