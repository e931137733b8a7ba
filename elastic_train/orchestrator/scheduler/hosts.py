"""Which hosts are given next: those that are free, evenly, and one that has failed only if there is no other."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class HostShare:
    """A part of a host that one replica has."""

    host: str
    position: int
    """Among the parts of the host, from 0."""


class Hosts:
    """What is taken of a list of hosts. Times are seconds of one clock."""

    def __init__(self, hosts: Sequence[str], *, replicas_per_host: int, cool_down_s: float) -> None:
        """
        Args:
            cool_down_s: how long a host that has failed is left alone, if another is free.
        """
        self._cool_down_s = cool_down_s
        self._free: dict[str, list[int]] = {host: list(range(replicas_per_host)) for host in hosts}
        self._failed_at: dict[str, float] = {}

    def take(self, now: float, count: int = 1) -> tuple[HostShare, ...]:
        """Parts of so many hosts, those that have the most left; empty: there are not as many.

        Of those that have failed lately, the ones whose failure is the longest ago.
        """
        evenly = sorted(self._free, key=lambda host: -len(self._free[host]))
        best = sorted(evenly, key=lambda host: (not self._free[host], self._failure(host, now)))[:count]
        if self._rooms(count) - self._rooms(count, without=best) > 1:
            # Too much of what is left would be on too few hosts.
            best = evenly[:count]
        if not all(self._free[host] for host in best):
            return ()
        return tuple(self._take(host) for host in best)

    def give_back(self, place: HostShare, *, failed: bool, now: float) -> None:
        """Let others have it."""
        self._free[place.host].append(place.position)
        if failed:
            self._failed_at[place.host] = now

    def _take(self, host: str) -> HostShare:
        position = min(self._free[host])
        self._free[host].remove(position)
        return HostShare(host=host, position=position)

    def _rooms(self, count: int, without: Collection[str] = ()) -> int:
        """How many more times ``count`` different hosts can be taken, after a part of each of ``without`` is."""
        free = [len(positions) - (host in without) for host, positions in self._free.items()]
        rooms = 0
        while sum(min(parts, rooms + 1) for parts in free) >= (rooms + 1) * count:
            rooms += 1
        return rooms

    def _failure(self, host: str, now: float) -> float:
        """When it failed, if that counts; else a time before any."""
        failed_at = self._failed_at.get(host, -float("inf"))
        return failed_at if now - failed_at < self._cool_down_s else -float("inf")
