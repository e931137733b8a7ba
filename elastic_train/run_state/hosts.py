"""What has gone wrong on each host, over all resumes: its failures, and how often a replica was slow there."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field

from elastic_train.events import Record
from elastic_train.run_state.records import is_drain

_MOST_CARRIED = 200
"""So many hosts fit into the event that begins a resumed run."""


@dataclass
class HostTroubles:
    """One host."""

    host: str
    failures: dict[str, int] = field(default_factory=dict)
    """By cause. Drains do not count."""
    slow: int = 0
    """How often a replica was slow that has this host, or a rank on it."""

    @property
    def count(self) -> int:
        return sum(self.failures.values()) + self.slow


class HostTracker:
    """Counts the troubles by host. `RunState` feeds it."""

    def __init__(self) -> None:
        self._hosts: dict[str, HostTroubles] = {}

    @property
    def worst_first(self) -> list[HostTroubles]:
        return sorted(self._hosts.values(), key=lambda troubles: (-troubles.count, troubles.host))

    def as_records(self) -> list[Record]:
        """Return the field `troubled_hosts` of the run that resumes this one."""
        return [asdict(troubles) for troubles in self.worst_first[:_MOST_CARRIED]]

    def on_resumed(self, records: Iterable[Record]) -> None:
        for record in records:
            self._add(record["host"], record["failures"], record["slow"])

    def on_failure(self, event: Record) -> None:
        if event.get("host") and not is_drain(event):
            self._add(event["host"], {event["cause"]: 1}, 0)

    def on_slow(self, event: Record) -> None:
        for host in event.get("hosts", ()):
            self._add(host, {}, 1)

    def _add(self, host: str, failures: dict[str, int], slow: int) -> None:
        troubles = self._hosts.setdefault(host, HostTroubles(host))
        troubles.failures = dict(Counter(troubles.failures) + Counter(failures))
        troubles.slow += slow
