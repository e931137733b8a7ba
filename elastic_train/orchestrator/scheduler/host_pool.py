"""Chooses which hosts of a list a replica gets, for the "ssh" scheduler."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from elastic_train.orchestrator.scheduler.failed_hosts import FailedHosts
from elastic_train.orchestrator.scheduler.worker_scheduler import HostShare


class HostPool:
    """Allocates shares of hosts evenly, failed hosts last. Times are seconds of one clock."""

    def __init__(self, hosts: Sequence[str], *, replicas_per_host: int, cool_down_s: float) -> None:
        """
        Args:
            cool_down_s: how long a host that has failed is left alone, if another is free.
        """
        self.failed = FailedHosts(cool_down_s)
        self._free: dict[str, list[int]] = {host: list(range(replicas_per_host)) for host in hosts}
        self._shares = replicas_per_host
        self._removed: dict[str, list[int]] = {}
        """The free shares of removed hosts. A host may be added again while it still has a replica."""

    @property
    def names(self) -> list[str]:
        """The hosts that are not removed."""
        return list(self._free)

    def add(self, host: str) -> None:
        """Offer the shares of a new or removed host."""
        self._free[host] = self._removed.pop(host, list(range(self._shares)))
        self.failed.forgive(host)

    def remove(self, host: str) -> None:
        """Offer a host's shares no more. Those in use are given back as usual."""
        self._removed[host] = self._free.pop(host)

    def is_leaving(self, host: str) -> bool:
        return host in self._removed

    def may_be_used(self, host: str) -> bool:
        """Whether a host is offered, or still has a share in use."""
        return not self.is_leaving(host) or len(self._removed[host]) < self._shares

    def has_failed(self, host: str, now: float) -> bool:
        """Whether the host is cooling down."""
        return host in self.failed.names(now)

    def has_room(self, count: int, avoid: Collection[str] = ()) -> bool:
        """Whether ``count`` hosts have a free share, other than those to ``avoid``."""
        return sum(bool(shares) for host, shares in self._free.items() if host not in avoid) >= count

    def take(self, now: float, count: int = 1, avoid: Collection[str] = ()) -> tuple[HostShare, ...]:
        """Take a share of each of the ``count`` hosts with the most free shares; empty if there are too few.

        Among recently failed hosts, prefer the one whose cool-down ends first.
        """
        if not self.has_room(count, avoid):
            return ()
        evenly = sorted((host for host in self._free if host not in avoid), key=lambda host: -len(self._free[host]))
        best = sorted(evenly, key=lambda host: (not self._free[host], self.failed.avoided_until(host, now)))[:count]
        if self.groups_that_fit(count) - self.groups_that_fit(count, without=best) > 1:
            # The remaining shares would be concentrated on too few hosts.
            best = evenly[:count]
        return tuple(self._take(host) for host in best)

    def give_back(self, share: HostShare, *, failed: bool, now: float) -> None:
        """Release a share."""
        (self._removed if self.is_leaving(share.host) else self._free)[share.host].append(share.position)
        if failed:
            self.failed.record([share.host], now)

    def _take(self, host: str) -> HostShare:
        position = min(self._free[host])
        self._free[host].remove(position)
        return HostShare(host=host, position=position)

    def groups_that_fit(self, count: int, without: Collection[str] = ()) -> int:
        """Count how many more groups of ``count`` hosts fit, after taking a share of each host in ``without``."""
        free = [len(positions) - (host in without) for host, positions in self._free.items()]
        groups = 0
        while sum(min(shares, groups + 1) for shares in free) >= (groups + 1) * count:
            groups += 1
        return groups
