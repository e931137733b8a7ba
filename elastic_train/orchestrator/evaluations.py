"""Requests the evaluations of a run's starting weights and of its last state, and repeats those that were lost.

During training the replicas take turns by themselves (``replica.evaluation.turns``). Only the log shows which
evaluations were made, so the controller asks for all others.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple, Protocol

from elastic_train.config import RunConfig
from elastic_train.diloco.revision import LiveConfig
from elastic_train.events import EventLog, Record
from elastic_train.orchestrator import control_events
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.run_attempt import RunAttempt
from elastic_train.replica.evaluation.turns import evaluating_slot
from elastic_train.replica.health.failure import ReplicaFailure

logger = logging.getLogger(__name__)

_POLL_S = 0.2
_ATTEMPTS = 3
"""Replicas that may die in one evaluation. It is probably the cause then, as when it needs too much memory."""

_REMEMBERED = 1024
"""Outer steps. No replica's commit is read that much later than another's."""


class EvaluatingReplica(Protocol):
    """The part of ``ReplicaSlot`` that evaluations need."""

    slot: int

    @property
    def outer_step(self) -> int: ...

    async def evaluate(self) -> ReplicaFailure | None: ...

    async def make_up_evaluation(self, outer_step: int) -> None: ...


class EvaluationRequest(NamedTuple):
    """A slot, and the outer step that it should evaluate."""

    slot: int
    outer_step: int


class _ModelVersion(NamedTuple):
    """The shared model that a training replica has."""

    outer_step: int
    committed: bool
    """False: it got the model from a peer or began with it, and so has no turn to evaluate it."""


class EvaluationLedger:
    """Follows the log, and knows which periodic evaluations were lost and which replica can make them."""

    def __init__(self, live: Callable[[], LiveConfig]) -> None:
        """``live`` returns the run's config and schedule, as far as the log has told of their changes."""
        self.live = live
        self._versions: dict[int, _ModelVersion] = {}
        self._begin(live().revision.replicas, 0)
        self._committed: set[int] = set()
        self._turns: dict[int, int] = {}
        """By outer step, the slot whose evaluation is awaited."""
        self._lost: dict[int, int] = {}
        """By outer step, the slot that has lost its evaluation."""
        self._asked_slot: int | None = None
        self._requests: Counter[int] = Counter()
        """By outer step, how many replicas were asked to make up for it."""
        self.evaluated: set[int] = set()
        self._newest = 0
        """The highest outer step in ``evaluated``."""

    def apply(self, record: Record) -> None:
        """Apply the next event. Those of one replica come in order, those of several in any."""
        match event := control_events.control_event(record):
            case control_events.Validated():
                self.evaluated.add(event.outer_step)
                self._newest = max(self._newest, event.outer_step)
                self._turns.pop(event.outer_step, None)
                self._lost.pop(event.outer_step, None)
            case control_events.SyncCommitted():
                self._commit(event.replica, event.outer_step, event.participants)
            case control_events.HealFinished() | control_events.CaughtUp():
                self._versions[event.replica] = _ModelVersion(event.outer_step, committed=False)
                self._give_up_request(event.replica)
            case (
                control_events.FailureDetected()
                | control_events.Fenced()
                | control_events.ReplicaLeft()
                | control_events.ReplicaFinished()
            ):
                self._versions.pop(event.replica, None)
                self._give_up_request(event.replica)
            case control_events.RunRestored() | control_events.StageBegan():
                self._restore(event.outer_step, event.replicas)

    def _give_up_request(self, slot: int) -> None:
        if slot == self._asked_slot:
            self._asked_slot = None

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to ask for or to report. Unmerged events may make an evaluation seem lost."""
        return not self._missed() and all(step > self._newest for step in self._lost) and self._substitute() is None

    def is_expected_of(self, slot: int) -> bool:
        """Return whether that slot has the turn or a request for an evaluation."""
        is_asked = slot == self._asked_slot and max(self._lost, default=0) > self._newest
        return is_asked or slot in self._turns.values()

    def take_request(self) -> EvaluationRequest | None:
        """Return the next request, and count it as sent; None if there is nothing to ask now."""
        self._take_missed()
        if (slot := self._substitute()) is None:
            return None
        self._asked_slot, outer_step = slot, max(self._lost)
        self._requests[outer_step] += 1
        return EvaluationRequest(slot, outer_step)

    def _substitute(self) -> int | None:
        """Return the slot that should be asked for the newest lost evaluation now, if any."""
        if not self._lost or self._asked_slot is not None:
            return None
        outer_step = max(self._lost)
        holders = {slot: version for slot, version in self._versions.items() if version.outer_step >= outer_step}
        # The evaluation may be what kills replicas. It must never take the run's state with it.
        if len(holders) < 2 or self._requests[outer_step] + 1 >= _ATTEMPTS:
            return None
        # A joiner has asked for a quorum already: its peers would wait for it in the middle of a sync.
        candidates = [(version.outer_step, slot) for slot, version in holders.items() if version.committed]
        return min(candidates)[1] if candidates else None

    def drop_superseded(self) -> dict[int, int]:
        """Give up the lost evaluations that a later one has replaced. Return their slots by outer step."""
        self._take_missed()
        return {
            outer_step: self._lost.pop(outer_step) for outer_step in sorted(self._lost) if outer_step < self._newest
        }

    def _take_missed(self) -> None:
        for outer_step in self._missed():
            self._lost[outer_step] = self._turns.pop(outer_step)
            self._asked_slot = None

    def _missed(self) -> list[int]:
        """Return the outer steps whose evaluator is gone, or has got past them without their commit."""
        return [
            outer_step
            for outer_step, slot in self._turns.items()
            if (version := self._versions.get(slot)) is None
            or (version.outer_step >= outer_step and version != _ModelVersion(outer_step, committed=True))
        ]

    def _commit(self, slot: int, outer_step: int, participants: Sequence[int]) -> None:
        previous = self._versions.get(slot)
        if previous is not None and previous.committed and self._turns.get(previous.outer_step) == slot:
            # It gave its evaluation up, and said why. Another replica would fare no better.
            del self._turns[previous.outer_step]
        self._versions[slot] = _ModelVersion(outer_step, committed=True)
        if outer_step not in self._committed:
            self._committed.add(outer_step)
            self._committed.discard(outer_step - _REMEMBERED)
            live = self.live()
            if (
                turn := evaluating_slot(live.schedule, outer_step, live.config.validation.freq, participants)
            ) is not None:
                self._turns[outer_step] = turn

    def _restore(self, outer_step: int, slots: Iterable[int]) -> None:
        """Forget what came after a checkpoint, as it is trained again."""
        self._begin(slots, outer_step)
        self._committed.clear()
        self._lost = {earlier: slot for earlier, slot in (self._lost | self._turns).items() if earlier <= outer_step}
        self._turns.clear()
        self._requests.clear()
        self._asked_slot = None
        self.evaluated = {earlier for earlier in self.evaluated if earlier <= outer_step}
        self._newest = max(self.evaluated, default=0)

    def _begin(self, slots: Iterable[int], outer_step: int) -> None:
        self._versions = dict.fromkeys(slots, _ModelVersion(outer_step, committed=False))


class Evaluations:
    """Asks replicas for the evaluations that are no one's turn. Does nothing in a run without evaluations."""

    def __init__(self, config: RunConfig, log: EventLog, live: Callable[[], LiveConfig]) -> None:
        self._log = log
        self._enabled = config.validation.enable
        self._ledger = EvaluationLedger(live)
        self._start_lock = asyncio.Lock()
        self._attempts_at_start = _ATTEMPTS
        if self._enabled:
            log.subscribe(self._ledger.apply)

    def is_expected_of(self, slot: int) -> bool:
        """As ``EvaluationLedger.is_expected_of``."""
        return self._ledger.is_expected_of(slot)

    async def evaluate_start(self, replica: EvaluatingReplica, run_attempt: RunAttempt) -> ReplicaFailure | None:
        """Hold a ready replica until the starting weights are evaluated, by it or another. Return its failure, if any.

        The first that is ready evaluates while the others are still being built. If it dies, the next one still has
        these weights. The delay is no longer than a wait for it at the first sync would be.

        Raises:
            ReplicaActorLost: it was evaluating.
        """
        if not self._enabled or run_attempt.checkpoint is not None or run_attempt.barrier.is_open:
            return None
        run_attempt.barrier.mark_blocked(replica.slot)
        try:
            async with self._start_lock:
                return await self._try_start_evaluation(replica) if self._attempts_at_start else None
        finally:
            run_attempt.barrier.mark_unblocked(replica.slot)

    async def _try_start_evaluation(self, replica: EvaluatingReplica) -> ReplicaFailure | None:
        self._attempts_at_start -= 1
        survived = False
        try:
            failure = await replica.evaluate()
            survived = failure is None
            return failure
        finally:
            if survived:
                self._attempts_at_start = 0
            elif not self._attempts_at_start:
                self._report(0, f"{_ATTEMPTS} replicas died in it")

    async def keep_making_up(
        self, replicas: Sequence[EvaluatingReplica], merge_all: Callable[[], Awaitable[None]]
    ) -> None:
        """Have another replica make each periodic evaluation that is lost. Runs until it is cancelled.

        Args:
            replicas: by slot.
            merge_all: merges what all replicas have written into the log.
        """
        while self._enabled:
            await asyncio.sleep(_POLL_S)
            if self._ledger.is_idle:
                continue
            await merge_all()
            self._report_superseded()
            if (request := self._ledger.take_request()) is not None:
                slot, outer_step = request
                try:
                    await replicas[slot].make_up_evaluation(outer_step)
                except (ReplicaActorLost, TimeoutError) as error:
                    logger.warning("replica %d cannot be asked to evaluate: %s", slot, error)

    async def evaluate_end(self, holders: Sequence[EvaluatingReplica], first_outer_step: int = 0) -> None:
        """Have one of the replicas that have stopped training evaluate the newest state, unless that was done.

        Args:
            first_outer_step: the outer step that the run began from.
        """
        newest = max((holder.outer_step for holder in holders), default=0)
        if not self._enabled or newest <= first_outer_step or newest in self._ledger.evaluated:
            return
        for holder in [holder for holder in holders if holder.outer_step == newest][:_ATTEMPTS]:
            try:
                if await holder.evaluate() is None:
                    self._report_superseded()
                    return
            except ReplicaActorLost as error:
                logger.warning("replica %d could not evaluate the last state: %s", holder.slot, error)
        self._report(newest, "every replica that was asked has died")

    def give_up_end(self, outer_step: int) -> None:
        """Say that the last state stays without an evaluation, unless it has one: only a checkpoint holds it."""
        if self._enabled and outer_step not in self._ledger.evaluated:
            self._report(outer_step, "every replica that had it has died")

    def _report_superseded(self) -> None:
        for outer_step, slot in self._ledger.drop_superseded().items():
            self._report(outer_step, f"replica {slot} ended first, and a later step stands in for it")

    def _report(self, outer_step: int, reason: str) -> None:
        self._log.emit(
            "note", text=f"step {self._ledger.live().schedule.start(outer_step)} was not evaluated: {reason}"
        )
