"""Which hosts have failed lately, by the names that a batch system gives them."""

from __future__ import annotations

from collections.abc import Iterable


class FailedHosts:
    """Times are seconds of one clock."""

    def __init__(self, cool_down_s: float) -> None:
        """
        Args:
            cool_down_s: how long a failure counts.
        """
        self._cool_down_s = cool_down_s
        self._failed_at: dict[str, float] = {}

    def failed(self, names: Iterable[str], now: float) -> None:
        """Those had better not be given for a while."""
        self._failed_at |= dict.fromkeys(names, now)

    def names(self, now: float) -> tuple[str, ...]:
        """Those whose failure still counts."""
        return tuple(sorted(name for name, at in self._failed_at.items() if now - at < self._cool_down_s))

    def forget(self) -> None:
        """There are no others: all may be given again."""
        self._failed_at.clear()
