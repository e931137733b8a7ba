"""Chooses the replicas that train on while some cannot reach each other. The others sit out.

Like the grace window, this only decides which replicas ask for a quorum. It has no part in safety.
"""

from __future__ import annotations

from collections.abc import Iterable, Set


def largest_group(slots: Set[int], broken: Iterable[tuple[int, int]], holders: Set[int]) -> set[int]:
    """Return as many ``slots`` as possible with no ``broken`` link among them, including one of the ``holders``.

    It takes the slot with the fewest broken links, drops those at their other ends, and repeats that. This is exact for
    partitions, and for links that form no ring. Other patterns would need a search that takes exponential time.
    """
    cut_from: dict[int, set[int]] = {slot: set() for slot in slots}
    for one, other in broken:
        if one != other and one in slots and other in slots:
            cut_from[one].add(other)
            cut_from[other].add(one)
    group = _grow(cut_from, holders, first=None)
    if group.isdisjoint(holders):
        # A group without the head could commit nothing.
        first = min(holders & slots, key=lambda slot: (len(cut_from[slot]), slot), default=None)
        return _grow(cut_from, holders, first)
    return group


def _grow(cut_from: dict[int, set[int]], holders: Set[int], first: int | None) -> set[int]:
    group = {slot for slot, others in cut_from.items() if not others}
    left = cut_from.keys() - group
    while left:
        slot = first if first in left else min(left, key=lambda s: (len(cut_from[s] & left), s not in holders, s))
        group.add(slot)
        left -= {slot, *cut_from[slot]}
        free = {other for other in left if cut_from[other].isdisjoint(left)}
        group, left = group | free, left - free
    return group
