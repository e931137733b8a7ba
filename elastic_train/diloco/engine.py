"""The contract between a trainer and an engine of the outer sync.

The trainer calls ``OuterSync``. The elastic engine calls back through hooks, and reports to ``SyncListener``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import Any, Protocol, TypeVar

import torch

from elastic_train.diloco.common.recent_syncs import LossSpike
from elastic_train.diloco.common.reports import Excess
from elastic_train.diloco.interval import Trained
from elastic_train.peer_ckpt.snapshot import Loan, Snapshot

FaultHook = Callable[[str], None]
"""Called with the name of a point of the sync (quorum, reduce, vote, commit) when it is reached."""

_Result = TypeVar("_Result")
Passes = Generator[Any, Any, _Result]
"""Work that needs the trainer's forward and backward passes, and is run by ``yield from`` (``replica.steps``)."""

COLD_START_STEP = 1
"""torchft's step counter at outer step 0. With the torchft engine a joiner starts at 0, so it is behind and heals."""


class SyncFailed(RuntimeError):
    """More syncs failed in a row than ``diloco.max_retries`` allows; the replica must restart and heal."""


class NoPeerState(RuntimeError):
    """A joiner got no state from any peer. It must not train: it would start from scratch."""


class Diverged(RuntimeError):
    """This replica's outer state differs from the committed one, and could not be healed in place."""


class NonFinite(RuntimeError):
    """This replica's parameters are not finite, and it could not be healed in place."""


class Outlier(RuntimeError):
    """This replica's updates are far larger than is usual, and healing in place did not help."""


class NonFiniteUpdate(SyncFailed, NonFinite):
    """This replica gives up at a step that no peer can make for it, and still has its sound last commit."""


class RepeatedOutlier(SyncFailed, Outlier):
    """As ``NonFiniteUpdate``, for an update that was far too large twice."""


class IncompatibleReplica(RuntimeError):
    """This replica's config, or the shapes of its parameters, differ from those of the majority."""


class SyncKind(Enum):
    """How a sync ended for this replica."""

    COMMITTED = "committed"
    CAUGHT_UP = "caught up"
    """This replica loaded the state of a peer that was ahead, and carried its local updates over."""
    HEALED = "healed"
    """This replica replaced its invalid state with a peer's or its last commit, and lost its local updates."""
    POSTPONED = "postponed"
    """No participant had trained, so there was nothing to average. The interval begins again."""
    DEALT = "dealt"
    """With averaged gradients: a new quorum has dealt the micro-batches. This replica trains its share next."""
    FAILED = "failed"
    """Only with the torchft engine: the interval is lost."""


@dataclass(frozen=True, kw_only=True)
class Sync:
    """How an outer sync ended."""

    kind: SyncKind
    outer_step: int
    """Committed syncs so far, this one included."""
    participants: tuple[int, ...] = ()
    """Slots whose parameters are in the new anchor, or that have taken it, in rising order."""
    progress: torch.Tensor | None = None
    """int64 ``[virtual_shards, 7]``: the data that all participants read since the last commit; only if committed."""
    retired: tuple[int, ...] = ()
    """Not read: a commit's changes to the run say which replicas are gone. Engines of users may still pass it."""
    overlapping: tuple[int, ...] = ()
    """The participants that have read on during the sync, beyond its ``progress``."""
    tokens: int = 0
    """Tokens of this replica that are no longer pending: in the average if committed, already in the peer's state if
    caught up."""
    all_tokens: int | None = None
    """The sum of ``tokens`` over all participants, if committed and known."""
    carried: int = 0
    """Tokens of this replica that are carried over to a later sync; only if caught up."""
    wait_s: float = 0.0
    """Seconds from the end of the interval to the quorum; 0 if it was requested in mid-interval."""
    reduce_s: float = 0.0
    """Seconds of this rank's own work on the last attempt after the quorum, overlapped inner steps left out."""
    bytes: int = 0
    """Bytes that the replica's ranks sent to peers for the pseudo-gradient."""
    loss: float | None = None
    """Mean loss of the interval over all participants, weighted by their labels."""
    grad_norm: float | None = None
    """Mean gradient norm, weighted in the same way."""
    cause: str | None = None
    """Why it failed; None if it did not."""
    is_logged: bool = True
    """Whether a commit is hashed and logged. An engine that commits at every step may log a few, with the tokens of all
    since. It must log those that are saved or evaluated, and the last, at the latest in ``leave``: the controller
    knows only logged commits."""
    commits: int = 1
    """Those that a logged commit stands for, itself included."""
    may_leave: bool = True
    """False if the peers count on this replica's next step, so that a drain should wait for that."""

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
        """The nominal step (``diloco.schedule``) of the next inner step."""

    @property
    @abstractmethod
    def due(self) -> bool:
        """Whether :meth:`sync` has to come before the next inner step."""

    @property
    def steps_to_sync(self) -> int:
        """The most inner steps that this replica runs before its next sync; 0 if unknown."""
        return 0

    @property
    def is_deserted(self) -> bool:
        """Whether a drain has no sync to wait for, as when the others have made theirs. Ranks may differ."""
        return False

    @property
    def has_unsynced_steps(self) -> bool:
        """Whether this replica has trained something that the shared model lacks, at least in one fragment."""
        return False

    @property
    def successor(self) -> OuterSync:
        """The engine that goes on after the last ``sync`` or ``join``: this one, unless the run changes to DiLoCo."""
        return self

    @abstractmethod
    def open_membership(self) -> None:
        """Register with the Lighthouse. From now on peers wait for this replica at their syncs."""

    @abstractmethod
    def enter(self) -> None:
        """Begin a cold start, in which all replicas have the same parameters.

        Raises:
            RuntimeError: no quorum came within ``diloco.quorum_timeout_s``.
        """

    def fetch_as_guest(self) -> None:
        """Get a peer's state in a guest's slot (``gradients.guest``). Peers then wait for ``follow_as_guest``."""
        return

    def follow_as_guest(self, is_slot_free: Callable[[], bool]) -> None:
        """Keep that state current until ``is_slot_free`` holds on rank 0. Peers then wait for ``join``."""
        return

    @abstractmethod
    def join(self) -> Sync:
        """Join a run in progress: load a peer's state. The replica is a member from ``settled`` on, at the latest.

        The controller follows a joiner by its events. So the engine calls ``on_heal_started`` and ``on_heal_finished``
        of its ``SyncListener`` around the load, and ``on_joined`` at its first quorum.

        Raises:
            NoPeerState: no peer has a state, or its transfer failed.
        """

    def run_passes(self, own_passes: Callable[[], Passes[None]]) -> Passes[None]:
        """Run the passes of an inner step. An engine that averages gradients chooses others than the replica's own."""
        return own_passes()

    def run_step(self, train_step: Callable[[], None]) -> None:
        """Complete the inner step by ``train_step``: clipping, optimizer and metrics.

        An engine that averages gradients does that in :meth:`sync` instead.
        """
        train_step()

    def before_optimizer(self) -> None:
        """Wait until the inner optimizer may change its moments and the parameters."""
        return

    @abstractmethod
    def step_ended(self, trained: Trained) -> None:
        """Record an inner step, after the optimizer and the LR schedule have stepped."""

    @abstractmethod
    def leave_out(self, steps: int) -> None:
        """Shorten the current interval by ``steps`` inner steps, but keep at least one.

        A replica that spent time on other work calls this so that peers need not wait. All ranks pass the same value.
        """

    @abstractmethod
    def sync(self) -> Sync:
        """Carry out the outer sync at the end of an interval.

        Raises:
            SyncFailed: too many attempts failed in a row.
            NonFinite, Outlier, Diverged, IncompatibleReplica: this replica must not take part in its current state.
        """

    @abstractmethod
    def settled(self) -> None:
        """Notify the engine that the trainer has applied the last sync to its counters and data positions."""

    @abstractmethod
    def anchor_hash(self, gather: Callable[[int], list[int]]) -> str:
        """Return the hash of the replica's outer state. Every rank must call this; ``gather`` collects by rank."""

    @abstractmethod
    def anchor(self) -> Mapping[str, torch.Tensor]:
        """Return views of this rank's anchor shards by name. Copy any that must outlive the next sync."""

    @abstractmethod
    def momentum(self) -> Mapping[str, torch.Tensor]:
        """Return views of this rank's outer momentum shards by name; possibly none before the first outer step."""

    def has_sound_frozen(self) -> bool:
        """Return False if this rank's frozen parameters have changed. A checkpoint would make that permanent."""
        return True

    def lend_snapshot(self) -> Loan | None:
        """Lend the host copy of the last commit's state, if the engine has one. The caller must end the loan soon."""
        return None

    def recent_losses(self) -> list[float]:
        """Return the losses of the last syncs, if the engine compares new ones with them."""
        return []

    @abstractmethod
    def write_anchor(self) -> None:
        """Overwrite the parameters with the anchor."""

    def rewind(self) -> None:
        """Discard the training since the last commit. A resumable engine must, as a checkpoint may follow.

        That includes the counters of the ``TrainingState``, which already count an inner step that was broken off.
        """
        return

    def leave(self) -> None:
        """End the membership, so that no peer waits for this replica. It commits nothing after this."""
        self.close()

    @abstractmethod
    def close(self) -> None:
        """Leave the quorum and stop all background work."""


class StateSource(StrEnum):
    """The source of a heal."""

    PEERS = "peers"
    MEMORY = "memory"
    """The snapshot that this rank's previous incarnation left on the same host."""


class LoopHooks(Protocol):
    """The elastic engine's calls into the trainer of one rank, whatever it averages."""

    def on_fault_point(self, point: str) -> None:
        """Mark a point of the sync (quorum, reduce, vote, commit, snapshot). An injected fault may end the process."""

    def on_alive(self) -> None:
        """Record that the sync makes progress. Any thread may call this."""

    def on_wait(self) -> None:
        """Record that the trainer's thread waits for a peer or a service. It raises if the replica must leave instead.

        Every such wait calls this or ``on_quorum_wait`` in each of its rounds, on all ranks together. A collective
        and the reading of a batch are no such waits: they have their own timeouts.
        """

    def on_quorum_wait(self) -> None:
        """As ``on_wait``, for a wait that may last as long as the peers train."""

    def drop_state(self) -> None:
        """Record that the parameters are not those of the run any more, until the engine returns a heal."""

    def counters(self) -> dict[str, Any]:
        """Return the state other than tensors as JSON values: step, LR, tokens, RNG, revision, data positions."""

    def checkpoint_until(self, outer_step: int) -> str | None:
        """Return the path of the newest resumable checkpoint that is not later than ``outer_step``, if any.

        Only rank 0 calls it, from another thread. It may block, or raise an OSError.
        """

    def spare_checkpoint(self, path: str, loss: float) -> None:
        """Keep the checkpoint from before a spike, with the loss of then. It is called as ``checkpoint_until`` is."""


class TrainerHooks(LoopHooks, Protocol):
    """DiLoCo's calls into the trainer of one rank."""

    def progress(self) -> torch.Tensor:
        """Return the data that the replica read since the last commit (``PositionTable.delta``).

        It is int64 ``[virtual_shards, 7]``, and the same on all ranks.
        """

    def has_data(self) -> bool:
        """Return whether the replica has anything to read. A new one gets that with a commit."""

    def moments(self) -> Mapping[str, torch.Tensor]:
        """Return this rank's live shards of the inner optimizer, as ``<parameter>.<key>``. Each step changes them."""

    def load_state(self, snapshot: Snapshot) -> None:
        """Load a peer's moments, counters, revision and data positions.

        Raises:
            StateMismatch: they do not fit this rank.
        """

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None:
        """Load the revision and the committed data positions of a peer that was ahead.

        Args:
            included: whether the positions include this replica's reads since its last commit. If not, those stay
                pending.
        """


class SyncListener(Protocol):
    """Receives the engine's events. Every rank calls each method in the same order, and rank 0 writes the log.

    Only rank 0 calls ``on_loss_spike`` and the ``note_once`` on large updates, from another thread.
    """

    def on_quorum(self, number: int, participants: Sequence[int]) -> None:
        """Report a quorum and the slots of its members."""

    def on_wait(self, subject: str, explain: Callable[[], str]) -> None:
        """Report that the replica waits, or still waits, for ``subject``. Any thread may call ``explain`` for why."""

    def on_wait_ended(self) -> None:
        """Report the end of a wait, if there was one. Any thread may call this."""

    def on_retry(self, outer_step: int, attempt: int, cause: str, duration_s: float, late: Sequence[int]) -> None:
        """Report that an attempt at ``outer_step`` failed, or was given up for the ``late`` slots, and is retried."""

    def on_doubt_resolved(self, outer_step: int, outcome: str, duration_s: float) -> None:
        """Report how an attempt has ended on which the replica had to ask the registry again."""

    def on_link_broken(self, hosts: Mapping[int, str]) -> None:
        """Report that this replica sits out, as it has no link with the slots that are the keys of ``hosts``."""

    def on_fenced(self, cause: str, outer_step: int, excess: Excess | None = None) -> None:
        """Report that this replica is excluded from the average, and heals."""

    def on_loss_spike(self, outer_step: int, step: int, spike: LossSpike, checkpoint: str | None) -> None:
        """Report that the loss of all participants has spiked. Each of them does, and the log gets it once."""

    def note(self, text: str) -> None:
        """Report something that the user should know."""

    def note_once(self, topic: str, outer_step: int, text: str) -> None:
        """As ``note``, for what all replicas report. The log gets one note for a topic and an outer step."""

    def on_prefetch_started(self, donors: Sequence[int], outer_step: int) -> None:
        """Report that a guest begins to fetch from the slots ``donors``."""

    def on_heal_started(self, donors: Sequence[int], outer_step: int) -> None:
        """Report the start of a heal from the slots ``donors``."""

    def on_transfer_started(self) -> None:
        """Report the start of a transfer, for a heal or a catch-up."""

    def on_transfer_progress(self, received: int, total: int, donors: Mapping[int, int]) -> None:
        """Report the bytes received, in total and by slot. Each rank calls this independently."""

    def on_heal_finished(
        self,
        primary: int,
        donors: Mapping[int, int],
        outer_step: int,
        duration_s: float,
        rank_hash: int,
        source: StateSource = StateSource.PEERS,
    ) -> None:
        """Report a finished heal. Every rank must call this.

        ``donors`` has the bytes that each slot sent to this rank; 0 for one whose state was found in memory.
        ``primary`` sent the sections that differ between donors. ``rank_hash`` is the hash of the loaded state.
        """

    def on_heal_failed(self, cause: str, error: str) -> None:
        """Report that this replica was excluded for ``cause`` and could not heal. ``error`` is one line."""

    def on_state_served(self, outer_step: int, state_hash: int) -> None:
        """Report that a joiner loaded this rank's state. Each rank calls this independently, from any thread."""

    def on_joined(self, outer_step: int, step: int) -> None:
        """Report the replica's first quorum after a heal."""

    def on_caught_up(self, outer_step: int, tokens: int, donor: int) -> None:
        """Report a catch-up. The donor's state already included ``tokens`` of this replica."""
