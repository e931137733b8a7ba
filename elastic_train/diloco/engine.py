"""What a trainer sees of the outer sync, whichever engine carries it out.

What the elastic engine asks of the trainer that it works for, and whom it tells what happens.

Where a replica is between two outer steps: inner steps done and to do, and what it has trained since.

Pure bookkeeping. A replica may do more or fewer inner steps than the nominal length of an interval: because it is
faster or slower than its peers, or because it joined in the middle.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import Any, Protocol

import torch

from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.peer_ckpt.snapshot import Snapshot

FaultHook = Callable[[str], None]
"""Called with the name of a point of the sync (quorum, reduce, vote, commit) when it is reached."""

COLD_START_STEP = 1
"""torchft's step counter at outer step 0. Under stock DiLoCo a joiner's starts at 0: it is always behind, and must
heal."""


class SyncFailed(RuntimeError):
    """More syncs failed in a row than ``diloco.max_retries`` allows; the replica must restart and heal."""


class NoPeerState(RuntimeError):
    """A joiner got no state from any peer. It must not train: it would start from scratch."""


class Diverged(RuntimeError):
    """This replica's outer state is not what the replicas agreed on, and could not be healed in place."""


class NonFinite(RuntimeError):
    """This replica's parameters are not finite, and it could not be healed in place."""


class IncompatibleReplica(RuntimeError):
    """This replica's config, or the shapes of its parameters, differ from those of the majority."""


class SyncKind(Enum):
    """How a sync ended for this replica."""

    COMMITTED = "committed"
    CAUGHT_UP = "caught up"
    """A peer was ahead: its state is in place, with what this replica had trained carried over."""
    HEALED = "healed"
    """This replica's own state was unfit: a peer's is in place, and what it had trained is gone."""
    FAILED = "failed"
    """Stock DiLoCo only: the interval is lost."""


@dataclass(frozen=True, kw_only=True)
class Trained:
    """One inner step."""

    tokens: int
    """Trained by the whole replica."""
    seconds: float
    loss: torch.Tensor | None = None
    """Mean over the tokens of this rank, where it is known; may still be under way on an accelerator."""
    grad_norm: float | None = None


@dataclass(frozen=True, kw_only=True)
class Sync:
    """How an outer sync ended."""

    kind: SyncKind
    outer_step: int
    """Committed syncs so far, this one included."""
    participants: tuple[int, ...] = ()
    """Slots whose parameters are in the new anchor, or that have taken it, in rising order."""
    progress: torch.Tensor | None = None
    """int64 ``[virtual_shards, 7]``: what all read since the last commit; only if committed."""
    retired: tuple[int, ...] = ()
    """Slots that are given up for good from here on, and whose data the others read; only if committed."""
    tokens: int = 0
    """Tokens of this replica that the sync settled: in the average if committed, already in the peer's state if
    caught up."""
    all_tokens: int | None = None
    """The same of all participants together, if committed and known."""
    carried: int = 0
    """Tokens of this replica that wait for a later sync, on top of the state that it now has; only if caught up."""
    wait_s: float = 0.0
    """Seconds from the end of the interval to the quorum; 0 if it was announced in mid-interval."""
    reduce_s: float = 0.0
    """Seconds of this rank's own work on the last attempt after the quorum, overlapped inner steps left out."""
    bytes: int = 0
    """Bytes that the replica's ranks sent to peers for the pseudo-gradient."""
    loss: float | None = None
    """Mean loss of the interval over all participants, weighted by their tokens."""
    grad_norm: float | None = None
    """The same of the gradient norm."""
    cause: str | None = None
    """Why it failed; None if it did not."""

    @property
    def committed(self) -> bool:
        return self.kind is SyncKind.COMMITTED


class OuterSync(ABC):
    """The outer sync of one rank. All ranks of a replica call it in the same order at the same inner step."""

    @property
    @abstractmethod
    def outer_step(self) -> int:
        """Committed syncs that this replica's anchor contains."""

    @property
    @abstractmethod
    def next_step(self) -> int:
        """The nominal step (``diloco.schedule``) that the next inner step is."""

    @property
    @abstractmethod
    def due(self) -> bool:
        """Whether :meth:`sync` has to come before the next inner step."""

    @property
    def steps_to_sync(self) -> int:
        """Inner steps that this replica makes before its next sync, at the most; 0 if that is not known."""
        return 0

    @abstractmethod
    def open_membership(self) -> None:
        """Become known to the Lighthouse; from here on others wait for this replica at their syncs."""

    @abstractmethod
    def enter(self) -> None:
        """Begin a cold start, in which everybody has the same parameters.

        Raises:
            RuntimeError: no quorum came within ``diloco.quorum_timeout_s``.
        """

    @abstractmethod
    def join(self) -> Sync:
        """Enter a running run: take a peer's state and become a member.

        Raises:
            NoPeerState: no peer has a state, or its transfer failed.
        """

    def before_optimizer(self) -> None:
        """The inner optimizer is about to step: its moments and the parameters change now."""
        return

    @abstractmethod
    def step_ended(self, trained: Trained) -> None:
        """An inner step has ended, with the optimizer and the LR schedule stepped."""

    @abstractmethod
    def leave_out(self, steps: int) -> None:
        """Make the interval that has begun so many inner steps shorter; at least one stays.

        For a replica that has spent their time on something else, so that the others need not wait for it. The same on
        all ranks.
        """

    @abstractmethod
    def sync(self) -> Sync:
        """Carry out the outer sync at the end of an interval.

        Raises:
            SyncFailed: too many attempts failed in a row.
            NonFinite, Diverged, ForeignReplica: this replica must not take part as it is.
        """

    @abstractmethod
    def settled(self) -> None:
        """The trainer's counters and data positions are where the last sync left them."""

    @abstractmethod
    def anchor_hash(self, gather: Callable[[int], list[int]]) -> str:
        """Hash of the outer state over all ranks of the replica. Every rank calls; ``gather`` collects by rank."""

    @abstractmethod
    def anchor(self) -> Mapping[str, torch.Tensor]:
        """The anchor's shards of this rank by name. Views: copy what must outlive the next sync."""

    @abstractmethod
    def momentum(self) -> Mapping[str, torch.Tensor]:
        """The outer momentum's shards of this rank by name; may be empty before the first outer step. Views."""

    @abstractmethod
    def write_anchor(self) -> None:
        """Set the parameters to the anchor. What they were is gone."""

    def rewind(self) -> None:
        """Go back to where the last commit left this replica, if a run can go on from there: what it has trained since
        is gone.
        """
        return

    def leave(self) -> None:
        """Be no member any more, so that nobody waits for this replica. It commits nothing after this."""
        self.close()

    @abstractmethod
    def close(self) -> None:
        """Leave the quorum and end what runs in the background."""


class StateSource(StrEnum):
    """Where a whole state came from."""

    PEERS = "peers"
    MEMORY = "memory"
    """This rank's own of an earlier incarnation, left on the same host."""


class TrainerHooks(Protocol):
    """The trainer of one rank."""

    def at_point(self, point: str) -> None:
        """A named point of the sync (quorum, reduce, vote, commit, snapshot) is reached; may end the process."""

    def alive(self) -> None:
        """The sync gets somewhere. May be called from another thread than the trainer's."""

    def waiting(self) -> None:
        """A quorum is still being waited for, in the trainer's thread."""

    def progress(self) -> torch.Tensor:
        """int64 ``[virtual_shards, 7]``: what the replica read since the last commit (``PositionTable.delta``),
        the same on all ranks."""

    def moments(self) -> Mapping[str, torch.Tensor]:
        """Live tensors of the inner optimizer, this rank's shards, by name; they change with the next inner step."""

    def counters(self) -> dict[str, Any]:
        """Everything else that a joiner takes over, as JSON has it: step, LR, tokens, RNG, data positions."""

    def take(self, snapshot: Snapshot) -> None:
        """Take over the moments and counters of a peer, and go back to its data positions; from now on those of the
        slots that are retired in its header are read by the others.

        Raises:
            StateMismatch: they do not fit this rank.
        """

    def follow(self, snapshot: Snapshot, *, included: bool) -> None:
        """A peer was ahead: take over its committed data positions, and what it knows of retired slots.

        Args:
            included: what this replica read since its last commit is in them; else it goes on counting it.
        """


class SyncListener(Protocol):
    """Whom the engine tells. Every rank calls each in the same order; rank 0 writes."""

    def quorum(self, number: int, participants: Sequence[int]) -> None:
        """A quorum and its members (slots) are known."""

    def waits(self, what: str, explain: Callable[[], str]) -> None:
        """The replica waits for ``what``, or still does. ``explain`` finds out why, in any thread."""

    def wait_ended(self) -> None:
        """It does not wait any more, if it did. Called from any thread."""

    def retried(self, outer_step: int, attempt: int, cause: str, duration_s: float) -> None:
        """An attempt at ``outer_step`` failed, and is made again."""

    def doubt(self, outer_step: int, outcome: str, duration_s: float) -> None:
        """The replica had voted yes and did not see the vote pass; it asked its peers."""

    def fenced(self, cause: str, outer_step: int) -> None:
        """This replica is kept out of the average (cause: non_finite, diverged) and takes a peer's state."""

    def heal_started(self, donors: Sequence[int], outer_step: int) -> None:
        """A state is being fetched from those slots."""

    def transferred(self, received: int, total: int, donors: Mapping[int, int]) -> None:
        """So many bytes of it have come to this rank, and so many from each slot. Each rank speaks for itself."""

    def heal_finished(
        self,
        primary: int,
        donors: Mapping[int, int],
        outer_step: int,
        duration_s: float,
        rank_hash: int,
        source: StateSource = StateSource.PEERS,
    ) -> None:
        """It is in place. ``donors`` gave this rank so many bytes each, ``primary`` among them what no other has;
        ``rank_hash`` is of what this rank now holds. From memory they gave none, and confirmed it. Every rank calls."""

    def heal_failed(self, cause: str, error: str) -> None:
        """This replica was kept out of the average for that cause, and got no state; ``error`` is one line."""

    def served(self, outer_step: int, state_hash: int) -> None:
        """A joiner took this rank's state, of that hash. Each rank speaks for itself, from any thread."""

    def joined(self, outer_step: int, step: int) -> None:
        """The replica is in its first quorum since it took a peer's state."""

    def caught_up(self, outer_step: int, tokens: int, donor: int) -> None:
        """It took the outer state of a peer that was ahead; ``tokens`` of its own are already in it."""


class Interval:
    """One replica's way through its intervals."""

    def __init__(self, schedule: OuterSchedule) -> None:
        self.schedule = schedule
        self.outer_step = schedule.first
        self.done = 0
        """Inner steps since the last outer step."""
        self.quota = schedule.quota(schedule.first)
        """Inner steps after which this interval ends at the latest."""
        self.tokens = 0
        """Trained by this replica in this incarnation."""
        self._settled = 0
        self._settled_by_fragment = [0] * schedule.fragments
        self._seconds = 0.0
        self._timed = 0
        self._losses: list[tuple[torch.Tensor, int]] = []
        self._grad_norm: float | None = None

    @property
    def next_step(self) -> int:
        """Nominal number of the next inner step."""
        return self.schedule.number(self.outer_step, self.done + 1, self.quota)

    @property
    def full(self) -> bool:
        return self.done >= self.quota

    @property
    def fragment(self) -> int:
        """Index of the fragment that syncs at the end of this interval."""
        return self.outer_step % self.schedule.fragments

    @property
    def step_s(self) -> float:
        """Mean seconds of an inner step since the last outer step; 0 before the first."""
        return self._seconds / self._timed if self._timed else 0.0

    @property
    def loss(self) -> float | None:
        """Mean loss since the last outer step, by tokens. Waits for an accelerator."""
        tokens = sum(count for _, count in self._losses)
        return sum(loss.item() * count for loss, count in self._losses) / tokens if tokens else None

    @property
    def grad_norm(self) -> float | None:
        """The last gradient norm that is known since the last outer step."""
        return self._grad_norm

    @property
    def unsettled(self) -> int:
        """Tokens that no sync of any fragment has taken in."""
        return self.tokens - self._settled

    def unsettled_of(self, fragment: int) -> int:
        """Tokens trained since that fragment's last sync."""
        return self.tokens - self._settled_by_fragment[fragment]

    def add(self, trained: Trained) -> None:
        """One more inner step."""
        self.done += 1
        self.tokens += trained.tokens
        self._seconds += trained.seconds
        self._timed += 1
        if trained.loss is not None:
            self._losses.append((trained.loss, trained.tokens))
        if trained.grad_norm is not None:
            self._grad_norm = trained.grad_norm

    def end_after(self, steps: int) -> None:
        """End this interval ``steps`` inner steps from now."""
        self.quota = self.done + steps

    def leave_out(self, steps: int, at_least: int = 1) -> None:
        """Make this interval so many inner steps shorter, but not shorter than ``at_least``."""
        self.quota = max(self.quota - steps, min(self.quota, at_least))

    def begin(self, outer_step: int, quota: int | None = None) -> None:
        """Begin the interval after ``outer_step``, of ``quota`` inner steps or of its nominal length."""
        nominal = self.schedule.quota(outer_step)
        self.outer_step = outer_step
        self.quota = nominal if quota is None or nominal == 0 else quota
        self.done = 0
        self._seconds, self._timed = 0.0, 0
        self._losses.clear()
        self._grad_norm = None

    def settle(self, fragment: int, tokens: int) -> None:
        """What was trained up to ``tokens`` is in the anchor, as far as that fragment goes."""
        self._settled = self._settled_by_fragment[fragment] = tokens

    def settle_all(self) -> None:
        """Nothing that was trained so far will ever be contributed: it is in the anchor, or gone."""
        self._settled = self.tokens
        self._settled_by_fragment = [self.tokens] * self.schedule.fragments
