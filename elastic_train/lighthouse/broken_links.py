"""Chooses the replicas that train on while some cannot reach each other. The others sit out.

Like the grace window, this only decides which replicas ask for a quorum. It has no part in safety.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from elastic_train.lighthouse.members import LinkReport, Member, is_guest


class BrokenLinks:
    """What the ranks cannot reach, by their last reports."""

    def __init__(self) -> None:
        self._unreached: dict[tuple[Member, int], tuple[int, ...]] = {}
        self._cut_off_from: dict[int, set[int]] = {}
        self._chosen_for: tuple[Set[Member], Set[int]] | None = None
        """The replicas and holders for which ``_cut_off_from`` holds. Those that sit out ask again and again."""

    def record(self, report: LinkReport) -> None:
        if self._unreached.get((report.member, report.rank), ()) != report.unreached:
            self._unreached[report.member, report.rank], self._chosen_for = report.unreached, None

    def cut_off_from(self, slot: int, replicas: Set[Member], holders: Set[int]) -> set[int]:
        """Return the slots of the largest group of ``replicas`` that have no link with that slot."""
        if self._chosen_for != (replicas, holders):
            self._unreached = {key: slots for key, slots in self._unreached.items() if slots and key[0] in replicas}
            links = {(member.slot, other) for (member, _), slots in self._unreached.items() for other in slots}
            group = largest_group({member.slot for member in replicas}, links, holders)
            self._chosen_for, self._cut_off_from = (replicas, holders), {}
            for one, other in links | {link[::-1] for link in links}:
                if other in group and one != other and (is_guest(one) or not is_guest(other)):
                    self._cut_off_from.setdefault(one, set()).add(other)
        return self._cut_off_from.get(slot, set())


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
        # Guests train nothing, so no replica sits out for one.
        others = {slot for slot in left if not is_guest(slot)} or left
        slot = first if first in left else min(others, key=lambda s: (len(cut_from[s] & others), s not in holders, s))
        group.add(slot)
        left -= {slot, *cut_from[slot]}
        free = {other for other in left if cut_from[other].isdisjoint(left)}
        group, left = group | free, left - free
    return group
