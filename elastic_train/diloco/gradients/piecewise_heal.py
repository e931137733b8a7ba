"""A joiner fetches the state piece by piece while its peers train, and keeps each piece current.

Every step changes the whole state, so a snapshot would be stale when it arrives, and the peers must not pause for the
transfer. Instead the joiner becomes a member that sends zeros, which gives it the mean gradient of every step:

1. After step 100 it asks for the first piece: some of the parameters, with their moments. The donors copy that piece.
2. While it is on its way, the peers commit steps 101 and 102. The joiner keeps this piece's part of both means.
3. The piece arrives. The joiner steps its optimizer with the two means, which brings the piece to step 102.
4. It asks for the next piece. From now on it applies each mean to the first piece at once.

This works because a parameter's step depends only on that parameter, its moments and the clipped mean. So the joiner
gets the same bits as its peers. It needs memory for only one piece and its means, however long the heal takes.

If its frozen parameters are not those of the donors, it fetches theirs after the last piece, in one transfer.

A script's other state, such as its schedule, changes by the script's own code, which the joiner cannot repeat for the
steps that it follows. So it fetches that last of all, of the commit at which it joins, while its peers wait for it.
That code may have changed the weights too, as by a clamp. A hash shows it, and the joiner then fetches all pieces of
that commit once more.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from elastic_train import runtime
from elastic_train.config.derived import FIRST_PIECE_SHARE, PIECE_GROWTH
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.common.peers import Peers, Progress, by_slot
from elastic_train.diloco.frozen import FROZEN, FROZEN_HASH
from elastic_train.diloco.gradients.donor import OTHER
from elastic_train.diloco.gradients.hooks import StepHooks
from elastic_train.diloco.gradients.model_state import PARTS, ModelState, Piece
from elastic_train.diloco.gradients.step import AveragedStep
from elastic_train.futures import in_daemon_thread
from elastic_train.lighthouse.members import CommitId, DonorOffer, Member, is_guest, own_slot
from elastic_train.peer_ckpt.client import Donor, Fetched, TransferFailed
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import hash_tensors

logger = logging.getLogger(__name__)

_BACKLOG_PIECES = 3
"""A piece is given up for a smaller one before its means take more memory than this many of the largest."""
_POLL_S = 0.2
BEGIN_S = 1.0
"""How long a joiner holds up a step until a donor has copied the piece."""
_FROZEN_PIECE = Piece(PARTS, PARTS)
"""Stands for the frozen parameters. No step changes them, so they have no gradients and no outer step."""
_OTHER_PIECE = Piece(0, 0)
"""Stands for ``ModelState.other``."""
_FETCHED_AGAIN = (
    "the others wait while a restarted replica copies all weights, as the optimizer's steps alone have not led to "
    "theirs: to spare that wait, change weights in a hook of optimizer.register_step_post_hook, and only those "
    "that have a .grad"
)


class _MissedStep(NamedTuple):
    step: AveragedStep
    gradients: Mapping[int, torch.Tensor]


class _PieceFetch:
    """A piece on its way to one rank, and the steps that were committed since it was copied."""

    def __init__(self, piece: Piece, commit: CommitId, offer: DonorOffer, peers: Peers, on_progress: Progress) -> None:
        """For the frozen parameters, the offer has the hash of this rank's."""
        self.piece = piece
        self._commit = commit
        self.backlog: list[_MissedStep] = []
        self.has_begun = runtime.Event()
        """Set once a donor has copied the piece, or the fetch has ended."""
        self.began = runtime.monotonic()
        self.is_cancelled = False
        self.future = in_daemon_thread(self._fetch, offer, peers, on_progress)

    def _fetch(self, offer: DonorOffer, peers: Peers, on_progress: Progress) -> Fetched | None:
        def check_wanted() -> None:
            if self.is_cancelled:
                raise TransferFailed("it was given up")

        def report(received: int, total: int, donors: Mapping[int, int]) -> None:
            if total:
                self.has_begun.set()
                on_progress(received, total, donors)

        is_frozen = self.piece == _FROZEN_PIECE
        sections = [FROZEN if is_frozen else OTHER if self.piece == _OTHER_PIECE else self.piece.section]
        try:
            fetched = peers.fetch(offer, sections, sections, alive=check_wanted, on_progress=report)
            wanted = offer.state_hash if is_frozen else fetched.snapshot.header["whole_hash"]
            if hash_tensors(fetched.snapshot.sections[sections[0]]) != wanted:
                raise TransferFailed("the other replicas sent copies that differ")
            if not is_frozen and CommitId(*fetched.snapshot.header["commit"]) != self._commit:
                raise TransferFailed("the other replicas have made that step again")
        except (TransferFailed, KeyError, RuntimeError, ValueError, OSError) as error:
            logger.info("%s of outer step %d could not be fetched: %s", sections[0], offer.outer_step, error)
            return None
        finally:
            self.has_begun.set()
        return fetched


class PiecewiseHeal:
    """One heal of one rank. All ranks of a replica call each method together."""

    def __init__(self, connections: Connections, state: ModelState, hooks: StepHooks) -> None:
        self._connections = connections
        self._replica_group = connections.replica_group
        self._state = state
        self._hooks = hooks
        self._transfers = connections.settings.transfers
        parameter_bytes = max(1, *self._replica_group.gather_int(state.parameter_bytes))
        self._largest = max(1, self._transfers.piece_bytes * PARTS // parameter_bytes)
        self._size = self._first_size = max(1, self._largest // FIRST_PIECE_SHARE)
        """Of the next piece, in ``PARTS``."""
        self.commit = CommitId(NO_STATE)
        """Of the pieces that it has, and of the peers that it follows."""
        self.deadline = runtime.monotonic() + self._transfers.timeout_s
        """For the next piece, on the monotonic clock; infinite from the arrival of one until the next request."""
        self.restarts = 0
        """How often it has discarded pieces."""
        self._loaded = 0
        self._has_notified = False
        self._lacks_frozen = False
        self._frozen: Snapshot | None = None
        """The donors' frozen parameters. Only ``finish`` loads them: until then the replica may return to its state."""
        self._fetch: _PieceFetch | None = None
        self._last: tuple[Donor, Mapping[str, Any]] | None = None
        """The primary donor and the header of the last piece."""
        self._failures = 0
        """Since the last piece."""
        self._donor_bytes = Counter[int]()
        self._began: float | None = None
        self._arrived_at = 0.0
        """When the last piece did."""
        self._first_donors: Sequence[int] = ()
        self._holders: Sequence[Member] = ()

    @property
    def outer_step(self) -> int:
        return self.commit.outer_step

    @property
    def is_complete(self) -> bool:
        return self._loaded == PARTS and not self._lacks_frozen

    @property
    def is_fetching(self) -> bool:
        return self._fetch is not None

    @property
    def may_end_in_this_step(self) -> bool:
        """Whether the last piece was asked for just now, and so has had no time to arrive before the step's sum."""
        fetch = self._fetch
        if fetch is None or fetch.piece.stop < PARTS or fetch.piece == _FROZEN_PIECE or fetch.backlog:
            return False
        return runtime.monotonic() < fetch.began + BEGIN_S

    @property
    def has_failed(self) -> bool:
        """Whether the last piece did not arrive."""
        return self._failures > 0

    def follow(self, commit: CommitId, holders: Sequence[Member]) -> None:
        """Follow the replicas that have this commit, and ask them for the next piece unless one is on its way."""
        self._holders = holders
        if commit != self.commit:
            # The pieces lack a mean.
            self.restart(commit)
        if self._fetch is not None or self.is_complete:
            return
        offer = DonorOffer(outer_step=commit.outer_step, state_hash=0, donors=self._choose_donors(holders))
        if self._began is None:
            self._began, self._first_donors = runtime.monotonic(), offer.slots
            self.log_start()
            self._connections.sync_events.on_transfer_started()
        piece = Piece(self._loaded, self._next_start(self._loaded + self._size))
        if piece == _FROZEN_PIECE:
            assert self._last is not None
            offer = DonorOffer(0, self._last[1][FROZEN_HASH], offer.donors)
        self.deadline = min(self.deadline, runtime.monotonic() + self._transfers.timeout_s)
        earlier_bytes = Counter(self._donor_bytes)

        def report(received: int, total: int, donors: Mapping[int, int]) -> None:
            before = earlier_bytes.total()
            expected = before + total + total * (PARTS - piece.stop) // max(1, piece.stop - piece.start)
            self._connections.sync_events.on_transfer_progress(
                before + received, expected, earlier_bytes + Counter(donors)
            )

        self._fetch = _PieceFetch(piece, commit, offer, self._connections.peers, report)

    def log_start(self) -> None:
        """Log that it has begun, if it has. For the controller, a guest's heal begins only in its own slot."""
        events = self._connections.sync_events
        log = events.on_prefetch_started if is_guest(self._connections.settings.slot) else events.on_heal_started
        if self._began is not None:
            log(self._first_donors, self.outer_step)

    def await_copy(self) -> None:
        """Wait briefly until a donor has copied the piece. After the next commit none could."""
        if self._fetch is not None and not self._fetch.backlog and self._fetch.piece != _FROZEN_PIECE:
            self._fetch.has_begun.wait(BEGIN_S)

    def poll(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the piece. Once it has arrived on all ranks, load it and make it current."""
        fetch = self._fetch
        if fetch is None or not self._replica_group.all(bool(runtime.wait([fetch.future], timeout_s).done)):
            return
        self._fetch, fetched = None, fetch.future.result()
        if not self._replica_group.all(fetched is not None):
            self._failures += 1
            return
        assert fetched is not None
        self._donor_bytes.update(by_slot(fetched.donors))
        self._failures, self.deadline, self._arrived_at = 0, math.inf, runtime.monotonic()
        piece, header = fetch.piece, fetched.snapshot.header
        if piece == _FROZEN_PIECE:
            self._frozen, self._lacks_frozen = fetched.snapshot, False
            return
        self._state.load(piece, fetched.snapshot.sections[piece.section])
        if piece.start == 0:
            self._hooks.load_counters(header["extra"])
        for step, gradients in fetch.backlog:
            self._state.load_gradients(gradients)
            self._optimize(step, is_first_piece=piece.start == 0)
        self._loaded, self._last = piece.stop, (fetched.primary, header)
        if piece.stop == PARTS:
            self._frozen, self._lacks_frozen = None, not self._state.frozen.match(header, self._replica_group)
        fitting = self._size * PIECE_GROWTH // (1 + len(fetch.backlog))
        self._size = min(self._largest, max(fitting, min(self._size, self._first_size)))

    def await_piece(self, on_wait: Callable[[], None]) -> None:
        """As ``poll``, until the fetch has ended. For peers that make no step meanwhile."""
        while self.is_fetching:
            on_wait()
            self.poll(_POLL_S)

    def check_overdue(self) -> bool:
        """Return whether the deadline has passed. A piece that has arrived during a long step is in time."""
        if not self._replica_group.any(runtime.monotonic() > self.deadline):
            return False
        self.poll(0.0)
        # One such step may have left no time for another donor.
        is_retry_due = self._fetch is None and self._failures == 1
        return math.isfinite(self.deadline) and not is_retry_due

    def apply(self, step: AveragedStep) -> None:
        """Apply a commit, whose clipped mean the parameters have as their gradients."""
        self.commit = step.commit
        if (fetch := self._fetch) is not None and fetch.piece != _FROZEN_PIECE:
            start, stop = fetch.piece
            is_too_slow = (len(fetch.backlog) + 1) * (stop - start) > _BACKLOG_PIECES * self._largest
            # A single parameter cannot be split.
            if is_too_slow and self._next_start(start + 1) < stop:
                self._size = max(1, min(self._size, stop - start) // PIECE_GROWTH)
                self.cancel()
            else:
                fetch.backlog.append(_MissedStep(step, self._state.copy_gradients(fetch.piece)))
        if self._loaded:
            self._state.drop_gradients(Piece(self._loaded, PARTS))
            settings = self._connections.live.revision.settings
            self._optimize(step, is_first_piece=True)
            if self._connections.live.revision.settings != settings:
                # The piece on its way would get its earlier steps with the new learning rate.
                self.cancel()
        self._state.drop_gradients()

    def restart(self, commit: CommitId) -> None:
        """Discard the pieces, and begin again with those of ``commit``."""
        self.restarts += self._loaded > 0 or self._fetch is not None
        self.cancel()
        self.commit, self._loaded, self._has_notified = commit, 0, False

    def cancel(self) -> None:
        if self._fetch is not None:
            self._fetch.is_cancelled = True
            self._fetch = None

    def load_other_state(self) -> bool:
        """Fetch and load a script's other state, after all pieces. Return False if no holder of the commit sends it."""
        if self._state.other is None:
            return True
        # The peers have to wait for this, however long it takes: after their next step it would begin anew.
        with self._connections.grace.computing(self._hooks.on_wait) as on_progress:
            if (other := self._fetch_other_state(on_progress)) is None:
                return False
            is_equal = other.header["stepped_hash"] == self._state.stepped_hash()
            if not (self._replica_group.all(is_equal) or self._fetch_all_again(on_progress)):
                return False
            self._state.other.load(other.sections[OTHER])
        return True

    def notify_donor(self) -> None:
        """Tell the donor that the state is complete, unless it knows that."""
        assert self._last is not None
        if not self._has_notified:
            self._has_notified, (primary, header) = True, self._last
            self._connections.peers.notify_loaded(primary, header["outer_step"])

    def finish(self) -> Mapping[str, Any]:
        """Tell the donor and the log that the state is complete. Return the header of the last piece."""
        assert self._last is not None
        assert self._began is not None
        primary, header = self._last
        if self._frozen is not None:
            self._state.frozen.load(self._frozen, self._connections.sync_events)
        self.notify_donor()
        self._connections.sync_events.on_heal_finished(
            primary.slot, self._donor_bytes, self.outer_step, self._arrived_at - self._began, header["whole_hash"]
        )
        return header

    def _fetch_other_state(self, on_progress: Callable[[], None]) -> Snapshot | None:
        # The holders may differ in it, so all must come from one.
        for holder in self._holders:
            offer = DonorOffer(outer_step=self.outer_step, state_hash=0, donors=(holder,))
            fetch = self._fetch = _PieceFetch(_OTHER_PIECE, self.commit, offer, self._connections.peers, _unreported)
            try:
                while not self._replica_group.all(bool(runtime.wait([fetch.future], _POLL_S).done)):
                    on_progress()
            finally:
                self.cancel()
            if self._replica_group.all((fetched := fetch.future.result()) is not None):
                assert fetched is not None
                return fetched.snapshot
        return None

    def _fetch_all_again(self, on_progress: Callable[[], None]) -> bool:
        """Return whether the holders have sent all pieces of the present commit."""
        self._connections.sync_events.note_once("fetched again", 0, _FETCHED_AGAIN)
        frozen = self._frozen
        self.restart(self.commit)
        while self._loaded < PARTS and self._failures <= len(self._holders):
            self.follow(self.commit, self._holders)
            self.await_piece(on_progress)
        self._frozen, self._lacks_frozen = frozen, False
        return self.is_complete

    def _optimize(self, step: AveragedStep, *, is_first_piece: bool) -> None:
        """Step the parameters that have gradients. Buffers, revision and data positions belong to the first piece."""
        if is_first_piece:
            self._state.take_buffers(step.buffers)
        self._hooks.optimize(step.outer_step, step.tallies, moves_buffers=is_first_piece)
        if is_first_piece:
            self._connections.take_changes(step.known_changes, step.outer_step, step.participants)
            self._hooks.advance_data(step.outer_step, step.progress)
        self._state.drop_gradients()

    def _next_start(self, start: int) -> int:
        """Return where the next parameter of any rank begins, so that no piece is empty."""
        return min(self._replica_group.gather_int(self._state.next_start(min(start, PARTS))))

    def _choose_donors(self, holders: Sequence[Member]) -> tuple[Member, ...]:
        """The slots after this one come first, which spreads joiners. After a failure each is tried by itself."""
        slot = own_slot(self._connections.settings.slot)
        ordered = sorted(holders, key=lambda holder: (holder.slot <= slot, holder.slot))
        return (ordered[self._failures % len(ordered)],) if self._failures else tuple(ordered[: self._transfers.donors])


def _unreported(received: int, total: int, donors: Mapping[int, int]) -> None:
    """Stands for ``Progress``: the log has seen the transfer end."""
