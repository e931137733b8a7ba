"""The membership and each replica's reports, with versions, so that a reader gets only what has changed."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import takewhile

from elastic_train import runtime
from elastic_train.lighthouse.members import Changes, Epoch, Member, Membership, Readiness, ReplicaProgress


class VersionedState:
    """The registry's own state, or a copy of it; thread-safe. It grows only with the slots and the run's changes."""

    def __init__(self, membership: Membership | None = None, quorums_before: int = 0) -> None:
        self.membership = Membership()
        self.epoch = Epoch()
        self.quorums_before = quorums_before
        """As in ``RegistryStart``."""
        self.version = 0
        self.membership_version = 0
        """The version of the last change of membership, readiness or epoch. These are rare, and urgent."""
        self.listeners: list[Callable[[], None]] = []
        """Called after each change."""
        self._progress: dict[int, ReplicaProgress] = {}
        self._readiness: dict[int, Readiness] = {}
        # By slot, the version of its last change; oldest first.
        self._member_versions: dict[int, int] = {}
        self._progress_versions: dict[int, int] = {}
        self._readiness_versions: dict[int, int] = {}
        self._change_versions: dict[int, int] = {}
        """Likewise, by the number of a ``RunChange``."""
        self._lock = runtime.Lock()
        self.apply(Changes(membership=membership or Membership()))

    @property
    def progress(self) -> Mapping[int, ReplicaProgress]:
        """By slot, the last report of the registered incarnation."""
        with self._lock:
            peers = self.membership.peers
            return {
                slot: report
                for slot, report in self._progress.items()
                if slot in peers and peers[slot].incarnation == report.incarnation
            }

    @property
    def readiness(self) -> Mapping[int, Readiness]:
        """By slot, the last report of an incarnation that is not known to be dead. It need not be registered."""
        with self._lock:
            is_dead = self.membership.is_dead
            return {slot: report for slot, report in self._readiness.items() if not is_dead(slot, report.incarnation)}

    @property
    def furthest_step(self) -> int:
        """The highest outer step of each slot's last report, also if that replica has ended since."""
        with self._lock:
            return max((report.outer_step for report in self._progress.values()), default=-1)

    def has_gone(self, member: Member) -> bool:
        """Return whether a replica comes to no further sync, as it has ended or left."""
        report = self._progress.get(member.slot)
        has_left = report is not None and report.left and report.incarnation == member.incarnation
        return has_left or self.membership.is_dead(*member)

    def apply(self, changes: Changes) -> None:
        """Merge changes in. What is dead stays dead."""
        with self._lock:
            version = self.version + 1
            is_new = changes.membership != Membership() and self._merge(changes.membership, version)
            for slot, report in changes.progress.items():
                stored = self._progress.get(slot)
                is_later = stored is None or (report != stored and report.incarnation >= stored.incarnation)
                if is_later and not self.membership.is_dead(slot, report.incarnation):
                    self._progress[slot], is_new = report, True
                    _stamp(self._progress_versions, slot, version)
            for slot, readiness in changes.readiness.items():
                last = self._readiness.get(slot)
                if last is None or (readiness.incarnation, readiness.number) > (last.incarnation, last.number):
                    self._readiness[slot], self.membership_version, is_new = readiness, version, True
                    _stamp(self._readiness_versions, slot, version)
            if changes.epoch > self.epoch:
                self.epoch, self.membership_version, is_new = changes.epoch, version, True
                self.quorums_before = max(self.quorums_before, changes.quorums_before)
            if not is_new:
                return
            self.version = version
        for listener in self.listeners:
            listener()

    def since(self, version: int) -> tuple[int, Changes]:
        """Return the current version, and what has changed after ``version``; after 0: everything."""
        with self._lock:
            current, slots = self.membership, _changed_after(self._member_versions, version)
            membership = Membership(
                peers={slot: current.peers[slot] for slot in slots if slot in current.peers},
                ended={slot: current.ended[slot] for slot in slots if slot in current.ended},
                run_changes={n: current.run_changes[n] for n in _changed_after(self._change_versions, version)},
                suspects={slot: current.suspects[slot] for slot in slots if slot in current.suspects},
            )
            progress = {slot: self._progress[slot] for slot in _changed_after(self._progress_versions, version)}
            readiness = {slot: self._readiness[slot] for slot in _changed_after(self._readiness_versions, version)}
            return self.version, Changes(
                membership=membership,
                progress=progress,
                readiness=readiness,
                epoch=self.epoch,
                quorums_before=self.quorums_before,
            )

    def _merge(self, update: Membership, version: int) -> bool:
        before, after = self.membership, self.membership.merged(update)
        slots = [
            slot
            for slot in {**update.peers, **update.ended, **update.suspects}
            if (before.peers.get(slot), before.ended.get(slot)) != (after.peers.get(slot), after.ended.get(slot))
            or before.suspects.get(slot) != after.suspects.get(slot)
        ]
        for slot in slots:
            _stamp(self._member_versions, slot, version)
        numbers = [number for number in update.run_changes if number not in before.run_changes]
        for number in numbers:
            _stamp(self._change_versions, number, version)
        if not (slots or numbers):
            return False
        self.membership, self.membership_version = after, version
        return True


def _stamp(versions: dict[int, int], slot: int, version: int) -> None:
    versions.pop(slot, None)
    versions[slot] = version


def _changed_after(versions: dict[int, int], version: int) -> list[int]:
    return list(takewhile(lambda slot: versions[slot] > version, reversed(versions)))[::-1]
