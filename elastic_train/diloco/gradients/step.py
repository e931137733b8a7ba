"""One attempt at a step on one rank: its passes, the sum of the gradients, the totals, and the vote.

Until the registry commits it, nothing changes but the rank's own gradients, and those outlast a failed attempt.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace

import torch

from elastic_train.device import read_scalars
from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.recent_syncs import WINDOW
from elastic_train.diloco.common.reduce import Reducer
from elastic_train.diloco.common.reports import OUTLIER_RATIO, MemberReport
from elastic_train.diloco.compress import make_codec
from elastic_train.diloco.engine import Passes
from elastic_train.diloco.gradients.hooks import BufferChanges, PassResult, StepHooks
from elastic_train.diloco.gradients.mean import GradientMean
from elastic_train.diloco.gradients.model_state import ModelState
from elastic_train.diloco.gradients.shares import MicroBatch, Share, divides_slots
from elastic_train.diloco.gradients.standing_quorum import StandingQuorum
from elastic_train.diloco.int_record import IntRecord, float_bits
from elastic_train.exchange.communicator import ExchangeError
from elastic_train.lighthouse.members import CommitId, CommitOutcome
from elastic_train.tensors.hashes import combine

logger = logging.getLogger(__name__)

_CLIP_EPSILON = 1e-6
"""As in torch's ``clip_grad_norm_``."""
_ABSURD_RATIO = 1e19
"""Gradients that are so far above the usual ones are never applied: a flipped bit of an exponent makes them."""


class Objection(RuntimeError):
    """The members got a sum that they must not apply before a quorum has compared their states."""


@dataclass(frozen=True, kw_only=True)
class _Totals(IntRecord):
    """What a rank, or a whole replica, adds to a step beside its gradients."""

    is_complete: bool
    squares: float
    """Of the summed gradients."""
    labels: int
    loss: float
    state_hash: int
    """0 in a step that compares no states."""
    is_outlier: bool = False
    wants_quorum: bool
    is_draining: bool
    needs_whole_slots: bool = False
    """As ``BufferChanges.are_by_passes``."""
    buffer_words: int = 0
    """The size of the changed buffers that it sends, in int64."""

    @classmethod
    def of_replica(cls, ranks: Sequence[_Totals]) -> _Totals:
        return cls(
            is_complete=all(rank.is_complete for rank in ranks),
            squares=sum(rank.squares for rank in ranks),
            labels=sum(rank.labels for rank in ranks),
            loss=sum(rank.loss for rank in ranks),
            state_hash=combine(rank.state_hash for rank in ranks),
            wants_quorum=any(rank.wants_quorum for rank in ranks),
            is_draining=any(rank.is_draining for rank in ranks),
            needs_whole_slots=any(rank.needs_whole_slots for rank in ranks),
            buffer_words=ranks[0].buffer_words,
        )


@dataclass(frozen=True, kw_only=True)
class AveragedStep:
    """A step over all participants, the same on every member."""

    commit: CommitId
    """That it leads to."""
    labels: int
    loss: float
    max_loss: float
    """Of the participant with the highest."""
    norm: float
    """Of the summed gradients."""
    progress: torch.Tensor
    tallies: torch.Tensor
    buffers: torch.Tensor | None = None
    """For ``LeadingBuffers.take``."""
    ends_quorum: bool
    has_leaver: bool
    """Whether a member is drained."""
    known_changes: int
    """As ``StandingQuorum.known_changes``."""
    participants: Sequence[MemberReport]

    @property
    def outer_step(self) -> int:
        return self.commit.outer_step


@dataclass(frozen=True, kw_only=True)
class StepOutcome:
    """How an attempt ended."""

    step: AveragedStep | None
    """None unless it has committed."""
    error: Exception | None
    """On this rank."""
    reason: str
    """Why it has not committed."""

    @property
    def cause(self) -> str:
        return str(self.error or self.reason)


class StepRunner:
    """Makes the attempts of one rank. All ranks of a replica call each method together."""

    def __init__(self, connections: Connections, state: ModelState, hooks: StepHooks) -> None:
        self._connections = connections
        self._state = state
        self._hooks = hooks
        self._divisor = hooks.divisor()
        self._clipping = hooks.clipping()
        config = connections.config
        codec = make_codec(config.gradient_compression)
        reducer = Reducer(connections.peer_group, codec, adds_in_order=connections.settings.adds_in_order)
        self.mean = GradientMean(state.parameters, reducer, config.bucket_mb << 20, self._clipping.stage_ranks)
        self._passes: dict[MicroBatch, PassResult] = {}
        self._tallies = hooks.take_tallies().zero_()
        self._recent_norms: deque[float] = deque(maxlen=WINDOW)
        self.needs_whole_slots = False
        """Whether a member's passes have changed its ``LeadingBuffers``. The same on all ranks."""

    @property
    def held(self) -> Share:
        """The micro-batches whose gradients the parameters have."""
        return frozenset(self._passes)

    def discard(self) -> None:
        """Drop the gradients."""
        self._state.drop_gradients()
        self._passes.clear()
        self._tallies.zero_()

    def train(self, share: Share, quorum: StandingQuorum | None) -> Passes[None]:
        """Train what this replica does not hold of its share. With a quorum, start the sum in the last pass."""
        held_slots = {micro_batch.slot for micro_batch in self._passes}
        if self._state.leading is not None and any(slot in held_slots for slot, _ in share - self.held):
            # The passes of a slot change its buffers in turn, and those that it holds may be the later ones.
            self.discard()
        if not (missing := sorted(share - self.held)):
            self.send_held(quorum)
            return
        if not self._passes:
            # A joiner's throw-away step has left some.
            self._state.drop_gradients()
        # An evaluation counts tokens too.
        self._hooks.take_tallies()
        for micro_batch in missing[:-1]:
            self._passes[micro_batch] = yield from self._hooks.train(micro_batch)
        self._start_sum(quorum)
        with self.mean.last_pass(overlaps=self._connections.config.overlap_backward):
            self._passes[missing[-1]] = yield from self._hooks.train(missing[-1])
        self._tallies += self._hooks.take_tallies()

    def send_held(self, quorum: StandingQuorum | None) -> None:
        """Start the sum without a further pass."""
        self._hooks.take_tallies()
        self._start_sum(quorum)
        self.mean.release()

    def finish(self, quorum: StandingQuorum, *, compares_states: bool, wants_quorum: bool) -> StepOutcome:
        """Wait for the sum, exchange the totals, and vote.

        Args:
            compares_states: the same on all participants.
            wants_quorum: on any rank of any member, it makes this step the quorum's last.
        """
        connections, attempt = self._connections, quorum.new_attempt()
        state_hash = self._state.hash() if compares_states else 0
        squares = self._wait_for_sum(attempt)
        losses = [result.loss for result in self._passes.values() if result.loss is not None]
        changes = self._buffer_changes(quorum)
        words = _as_words(changes.packed)
        rank_totals = _Totals(
            is_complete=attempt.error is None,
            squares=squares,
            labels=sum(result.labels for result in self._passes.values()),
            loss=sum(read_scalars(losses)),
            state_hash=state_hash,
            wants_quorum=wants_quorum,
            is_draining=self._hooks.is_draining(),
            needs_whole_slots=changes.are_by_passes,
            buffer_words=0 if words is None else len(words),
        )
        totals = _Totals.of_replica(connections.replica_group.gather_records(rank_totals))
        self.needs_whole_slots |= totals.needs_whole_slots
        step = None
        if totals.is_complete:
            try:
                step = self._exchange_totals(quorum, totals, words)
            except (ExchangeError, Objection) as error:
                attempt.error = error
        if step is None and not isinstance(attempt.error, Objection):
            connections.peer_group.abort()
        if attempt.error is not None:
            logger.info("the attempt at outer step %d failed: %s", quorum.outer_step + 1, attempt.error)
        attempt.complete = step is not None
        # Equal sums have equal norms. A pass over the sum for a hash would cost every step.
        commit_result = connections.committer.vote(attempt, float_bits(squares))
        has_committed = commit_result.outcome is CommitOutcome.COMMITTED
        if has_committed and step is not None and step.buffers is not None:
            # Only rank 0 has got them, and the others have zeros.
            step = replace(step, buffers=connections.replica_group.sum(step.buffers).view(torch.uint8))
        return StepOutcome(step=step if has_committed else None, error=attempt.error, reason=commit_result.reason)

    def install(self, step: AveragedStep) -> float:
        """Make the clipped mean of a committed step the gradients. Return its norm before clipping.

        torch's ``clip_grad_norm_`` would add the ranks' norms by an all-reduce, in an order that depends on the host's
        topology. Replicas on unlike hosts would then scale the same gradients by factors that differ in the last bit,
        and diverge. ``step.norm`` was added in rank order.
        """
        self._recent_norms.append(step.norm)
        per_label = self._per_label(step.labels)
        norm = step.norm * per_label
        self.mean.install(per_label * min(1.0, self._clipping.max_norm / (norm + _CLIP_EPSILON)))
        return norm

    def abandon(self) -> None:
        """End a running sum, and drop the gradients. The caller has aborted the group."""
        self.mean.wait()
        self.discard()

    def _start_sum(self, quorum: StandingQuorum | None) -> None:
        if quorum is not None:
            self.mean.start(quorum.weights, lambda: self._hooks.on_fault_point("reduce"))

    def _buffer_changes(self, quorum: StandingQuorum) -> BufferChanges:
        if self._state.leading is None:
            return BufferChanges(are_by_passes=False)
        first = min(min(share) for share in quorum.shares.values() if share)
        leads = first in self._passes and self._connections.replica_group.rank == 0
        return self._state.leading.changes(first.slot if leads else None)

    def _per_label(self, labels: int) -> float:
        """Return the factor from a sum over the hooks' divisor to a mean over ``labels``."""
        return self._divisor / labels if labels else 1.0

    def _wait_for_sum(self, attempt: AttemptResult) -> float:
        self._connections.peer_group.await_work(self.mean.wait, self._hooks.on_alive)
        try:
            return self.mean.result()
        except Exception as error:
            attempt.error = error
            return 0.0

    def _exchange_totals(self, quorum: StandingQuorum, totals: _Totals, words: torch.Tensor | None) -> AveragedStep:
        """Sum data positions and tallies, and gather the members' totals, in one operation.

        Tallies of floats take one more, and so do changed buffers, of which ``words`` has this rank's.

        Raises:
            Objection: on every member that gets the result.
        """
        connections, peer_group = self._connections, self._connections.peer_group
        # Each slot's data counts once, whichever replicas share its micro-batches.
        slots = [slot for slot, number in self._passes if number == 0]
        progress = connections.replica_group.sum(self._hooks.progress(slots))
        norm, usual = math.sqrt(totals.squares), max(self._recent_norms, default=math.inf)
        # Before the first step of a quorum, the states have just been compared.
        is_outlier = (quorum.commits > 0 and norm > OUTLIER_RATIO * usual) or norm > _ABSURD_RATIO * max(1.0, usual)
        rows = torch.zeros(peer_group.world, len(fields(_Totals)), dtype=torch.int64)
        rows[peer_group.rank] = torch.tensor(replace(totals, is_outlier=is_outlier).to_ints())
        tallies = self._tallies.to("cpu", copy=True)
        parts = [rows, progress] if tallies.is_floating_point() else [rows, progress, tallies]
        message = torch.cat([part.view(-1) for part in parts])
        peer_group.all_reduce(message, metadata=True)
        rows, progress, *summed = (
            flat.view_as(part)
            for flat, part in zip(message.split_with_sizes([p.numel() for p in parts]), parts, strict=True)
        )
        if summed:
            (tallies,) = summed
        else:
            peer_group.all_reduce(tallies, metadata=True)
        members = [_Totals.from_ints(row) for row in rows.tolist()]
        participants = [t for t, member in zip(members, quorum.members, strict=True) if member.slot in quorum.shares]
        if not all(math.isfinite(member.squares) for member in members):
            raise Objection("the mean of the gradients is not finite")
        if len({participant.state_hash for participant in participants}) > 1:
            raise Objection("the replicas' states differ")
        if any(participant.is_outlier for participant in participants):
            raise Objection(f"the mean of the gradients is over {OUTLIER_RATIO:g} times the usual size")
        if any(participant.needs_whole_slots for participant in participants) and divides_slots(quorum.shares):
            raise Objection("a pass has changed buffers, so the batches of a replica must stay together")
        buffers = None
        if size := max(participant.buffer_words for participant in participants):
            buffers = torch.zeros(size, dtype=torch.int64) if words is None else words
            if connections.replica_group.rank == 0:
                peer_group.all_reduce(buffers, metadata=True)
        labels = sum(participant.labels for participant in participants)
        return AveragedStep(
            commit=quorum.new_attempt().commit,
            labels=labels,
            loss=sum(participant.loss for participant in participants) * self._per_label(labels),
            max_loss=max(participant.loss * self._per_label(participant.labels) for participant in participants),
            norm=norm,
            progress=progress,
            tallies=tallies,
            buffers=buffers,
            ends_quorum=any(member.wants_quorum for member in members),
            has_leaver=any(member.is_draining for member in members),
            known_changes=quorum.known_changes,
            participants=quorum.opening.participants if quorum.known_changes else (),
        )


def _as_words(packed: torch.Tensor | None) -> torch.Tensor | None:
    """Return bytes as int64, filled up with zeros. A sum with the zeros of all other members keeps their bits."""
    return None if packed is None else torch.cat([packed, packed.new_zeros(-len(packed) % 8)]).view(torch.int64)
