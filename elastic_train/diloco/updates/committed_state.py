"""What all replicas have agreed on in their last commit: the outer state, its hashes, and the members."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from elastic_train.diloco.common.quorum import QuorumNumbering
from elastic_train.diloco.common.recent_syncs import RecentSyncs
from elastic_train.diloco.frozen import FROZEN_HASH, FrozenParameters
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.outer_state import FlatFragment
from elastic_train.diloco.updates.snapshot_publisher import OUTER
from elastic_train.lighthouse.members import CommitId, Member
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import combine


class CommittedState:
    """One rank's outer state, its hashes (signed 64-bit integers), and the members that committed it."""

    def __init__(
        self,
        fragments: Sequence[FlatFragment],
        replica_group: ReplicaGroup,
        *,
        numbering: QuorumNumbering | None = None,
        frozen: FrozenParameters | None = None,
    ) -> None:
        """All ranks of a replica must construct it together.

        Args:
            fragments: of this rank's parameters, in the order in which they sync.
            numbering: of the quorums so far; None: there were none.
            frozen: the rest of this rank's parameters, which count in the hashes.
        """
        self.fragments = fragments
        self.frozen = frozen or FrozenParameters()
        self.numbering = numbering or QuorumNumbering()
        self.members: list[Member] = []
        """Slot and incarnation of each participant of the last commit."""
        self.history: dict[int, CommitId] = {}
        """By slot, the last commit in which it took part: up to there the data positions count its samples."""
        self.recent = RecentSyncs(len(fragments))
        self._hashes = [0 if fragment.began_blank else fragment.committed.hash() for fragment in fragments]
        self._staged: list[int] = []
        self.state_hash = combine(replica_group.gather_int(self.rank_hash))
        """Hash of the whole replica's current state, the same on all replicas."""

    @property
    def rank_hash(self) -> int:
        """Hash of this rank's shard."""
        return combine([*self._hashes, *self.frozen.header.values()])

    def rank_hash_with(self, fragment: int, candidate_hash: int) -> int:
        """Return the ``rank_hash`` that results if ``fragment`` commits the candidate with that hash."""
        hashes = [candidate_hash if i == fragment else committed_hash for i, committed_hash in enumerate(self._hashes)]
        return combine([*hashes, *self.frozen.header.values()])

    def is_sound(self) -> bool:
        """Return whether the memory still matches the committed hashes."""
        return self.frozen.is_sound() and all(
            fragment.committed.hash() == committed_hash
            for fragment, committed_hash in zip(self.fragments, self._hashes, strict=True)
        )

    def commit(
        self,
        commit: CommitId,
        fragment: int,
        *,
        candidate_hash: int,
        state_hash: int,
        members: Sequence[Member],
    ) -> None:
        """Make a fragment's candidate its committed state.

        Args:
            candidate_hash: hash of this rank's candidate.
            state_hash: hash of the whole replica's new state.
            members: slot and incarnation of each participant.
        """
        self.fragments[fragment].swap()
        self._hashes[fragment] = candidate_hash
        self.state_hash = state_hash
        self.members = list(members)
        self.history |= {member.slot: commit for member in members}

    def stage(self, snapshot: Snapshot) -> int:
        """Load a snapshot's outer state into the candidates, and return the ``rank_hash`` of its state.

        Raises:
            StateMismatch: the sizes differ.
            KeyError: it has another number of fragments, or no frozen parameters.
        """
        tensors = snapshot.sections[OUTER]
        for index, fragment in enumerate(self.fragments):
            fragment.stage(tensors[f"{index}.anchor"], tensors[f"{index}.momentum"])
        self._staged = [fragment.candidate.hash() for fragment in self.fragments]
        return combine([*self._staged, *([snapshot.header[FROZEN_HASH]] if self.frozen else [])])

    def adopt(self, header: Mapping[str, Any], *, carried: Collection[int]) -> None:
        """Replace this rank's state with the staged one. ``carried`` fragments keep their local updates."""
        for index, fragment in enumerate(self.fragments):
            fragment.adopt(carry=index in carried)
        self._hashes, self._staged = self._staged, []
        self.state_hash = header["state_hash"]
        self.history = history_in(header)
        self.members = [Member(slot, incarnation) for slot, incarnation in header["members"]]
        self.recent = RecentSyncs(len(self.fragments), header["recent"])
        self.numbering.load(header["quorum_count"])

    def header(self, commit: CommitId) -> Mapping[str, Any]:
        """Return the snapshot header of this state, as JSON values."""
        return {
            "outer_step": commit.outer_step,
            "commit": commit,
            "rank_hash": self.rank_hash,
            "state_hash": self.state_hash,
            "history": {str(slot): last for slot, last in self.history.items()},
            "members": self.members,
            "recent": self.recent.to_list(),
            "quorum_count": self.numbering.to_list(),
            **self.frozen.header,
        }


def history_in(header: Mapping[str, Any]) -> dict[int, CommitId]:
    """Return the ``CommittedState.history`` of a snapshot's header."""
    return {int(slot): CommitId(*commit) for slot, commit in header["history"].items()}


def contradicts(history: Mapping[int, CommitId], outer_step: int, later: Mapping[int, CommitId]) -> bool:
    """Return whether a state with this history and outer step is no ancestor of one with the ``later`` history.

    A slot's commit after ``outer_step`` hides its earlier ones. That never hides a replica's own: it has made no other.
    """
    hidden = {slot for slot, commit in later.items() if commit.outer_step > outer_step}
    return any(history.get(slot) != later.get(slot) for slot in {*history, *later} - hidden)
