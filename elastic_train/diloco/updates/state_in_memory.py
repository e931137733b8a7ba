"""What a joiner finds in its host's memory: the snapshot of its previous incarnation, or what the prefetch made of it.

The prefetch replaces the two sections one by one, so each has its own header and its own donors. The inner moments are
local to a replica and change slowly. They may be somewhat older than the outer state, as they are after a catch-up.

A joiner skips the transfer if the registry offers this outer step and hash, and the tensors of all ranks still have
their hashes. If only the outer state fails these checks, it keeps the moments.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

import torch

from elastic_train.diloco.common.peers import by_slot
from elastic_train.diloco.int_record import IntRecord
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER
from elastic_train.lighthouse.members import DonorOffer
from elastic_train.peer_ckpt.client import Donor, Fetched
from elastic_train.peer_ckpt.snapshot import Snapshot

_STATE_KEYS = ("outer_step", "state_hash", "rank_hash", "whole_hash")


@dataclass(frozen=True, kw_only=True)
class StatePart:
    """One section of a state, and where it came from."""

    snapshot: Snapshot
    """It may have other sections too."""
    primary: Donor | None = None
    """The donor of its header; None: this replica published it."""
    donor_bytes: Mapping[int, int] = field(default_factory=dict)
    """The bytes that each slot sent to this incarnation."""
    duration_s: float = 0.0
    """Duration of that transfer."""

    @classmethod
    def of(cls, fetched: Fetched, duration_s: float = 0.0) -> StatePart:
        return cls(
            snapshot=fetched.snapshot,
            primary=fetched.primary,
            donor_bytes=by_slot(fetched.donors),
            duration_s=duration_s,
        )

    @property
    def outer_step(self) -> int:
        return int(self.snapshot.header["outer_step"])

    def belongs_to(self, offer: DonorOffer) -> bool:
        """Return whether its header names the offered state."""
        return (self.outer_step, self.snapshot.header["state_hash"]) == (offer.outer_step, offer.state_hash)


@dataclass(frozen=True, kw_only=True)
class StateInMemory:
    """The moments in a rank's memory file, and the outer state if there is a complete one. Nothing is verified."""

    moments: StatePart
    outer: StatePart | None
    usable_until: int
    """The last outer step whose state may be loaded with these moments."""

    @classmethod
    def of(cls, snapshot: Snapshot | None) -> StateInMemory | None:
        """Read a published snapshot, or the result of ``to_snapshot``. Return None for anything else."""
        if snapshot is None:
            return None
        try:
            if "parts" not in snapshot.header:
                part = StatePart(snapshot=_checked(snapshot.header, {s: snapshot.sections[s] for s in (INNER, OUTER)}))
                return cls(moments=part, outer=part, usable_until=part.outer_step)
            outer = _part(snapshot, OUTER) if OUTER in snapshot.sections else None
            return cls(moments=_part(snapshot, INNER), outer=outer, usable_until=int(snapshot.header["usable_until"]))
        except (KeyError, TypeError, ValueError, OverflowError):
            return None

    def to_snapshot(self) -> Snapshot:
        """Return the form that ``SharedMemory.keep`` stores."""
        parts = {INNER: self.moments} | ({OUTER: self.outer} if self.outer is not None else {})
        description = {
            section: {
                "header": dict(part.snapshot.header),
                "primary": part.primary and asdict(part.primary),
                "given": list(part.donor_bytes.items()),
                "duration_s": part.duration_s,
            }
            for section, part in parts.items()
        }
        sections = {section: part.snapshot.sections[section] for section, part in parts.items()}
        return Snapshot({"parts": description, "usable_until": self.usable_until}, sections)


@dataclass(frozen=True)
class _RankMoments(IntRecord):
    """Which moments one rank has in memory. A primary of -1 is this replica."""

    are_usable: bool = False
    outer_step: int = 0
    primary_slot: int = 0
    primary_incarnation: int = 0


def have_moments(state_in_memory: StateInMemory | None, offer: DonorOffer, replica_group: ReplicaGroup) -> bool:
    """Return whether all ranks have moments for the offered state, of one replica and one outer step.

    All ranks must call this.
    """
    summary = _RankMoments()
    if state_in_memory is not None:
        moments, primary = state_in_memory.moments, state_in_memory.moments.primary
        # The snapshot of a run's start has no moments yet.
        are_older = (
            moments.outer_step < offer.outer_step <= state_in_memory.usable_until and moments.snapshot.sections[INNER]
        )
        origin = (-1, -1) if primary is None else (primary.slot, primary.incarnation)
        summary = _RankMoments(moments.belongs_to(offer) or bool(are_older), moments.outer_step, *origin)
    return all(other.are_usable and other == summary for other in replica_group.gather_records(summary))


def have_outer(state_in_memory: StateInMemory, offer: DonorOffer, replica_group: ReplicaGroup) -> bool:
    """Return whether all ranks have the offered outer state, by its header. All ranks must call this."""
    return replica_group.all(state_in_memory.outer is not None and state_in_memory.outer.belongs_to(offer))


def _part(snapshot: Snapshot, section: str) -> StatePart:
    description = snapshot.header["parts"][section]
    primary = description["primary"]
    return StatePart(
        snapshot=_checked(description["header"], {section: snapshot.sections[section]}),
        primary=None
        if primary is None
        else Donor(slot=int(primary["slot"]), incarnation=int(primary["incarnation"]), address=str(primary["address"])),
        donor_bytes={int(slot): int(size) for slot, size in description["given"]},
        duration_s=float(description["duration_s"]),
    )


def _checked(header: Mapping[str, Any], sections: Mapping[str, Mapping[str, torch.Tensor]]) -> Snapshot:
    if any(type(header[name]) is not int for name in _STATE_KEYS):
        raise ValueError("the header names no state")
    return Snapshot(header, sections)
