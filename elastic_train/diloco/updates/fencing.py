"""What a replica does when its own state is bad: it heals in place, and gives up if that happens too often."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.commit import CommitResult
from elastic_train.diloco.common.heals import MAX_HEALS, HealsInPlace
from elastic_train.diloco.common.reports import Excess, MemberStatus
from elastic_train.diloco.engine import (
    Diverged,
    NonFinite,
    NonFiniteUpdate,
    NoPeerState,
    Outlier,
    RepeatedOutlier,
    Sync,
    SyncListener,
)
from elastic_train.diloco.frozen import NO_SOUND_COPY
from elastic_train.diloco.interval import Interval
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.attempt import NonFiniteMean
from elastic_train.diloco.updates.committed_state import CommittedState
from elastic_train.diloco.updates.contribution import ContributionBuilder


class Fencing:
    """DiLoCo's fences of one rank. All ranks of a replica call each method together."""

    def __init__(
        self,
        *,
        replica_group: ReplicaGroup,
        committed_state: CommittedState,
        interval: Interval,
        contribution_builder: ContributionBuilder,
        sync_events: SyncListener,
        heal: Callable[[int, Sequence[int] | None, bool], Sync | None],
    ) -> None:
        """
        Args:
            heal: loads a peer's full state, from an outer step on and optionally from some slots; None if that fails.
                The last argument is whether the replica's last commit is sound, so that it can go back to that.
        """
        self._replica_group = replica_group
        self._committed_state = committed_state
        self._interval = interval
        self._contribution_builder = contribution_builder
        self._sync_events = sync_events
        self._heal = heal
        self._heals = HealsInPlace(sync_events)
        self._mismatches = 0
        self._stale_fences = 0
        """Only a heal that has timed out leads to a second one."""

    def on_commit(self) -> None:
        self._mismatches = 0
        self._heals.on_commit(self._interval.outer_step)

    def handle_left_out(self, attempt: AttemptResult, donors: Sequence[int]) -> Sync:
        """Heal from ``donors``, after the members have found this replica's state or update invalid."""
        match attempt.status:
            case MemberStatus.NON_FINITE | MemberStatus.OUTLIER if donors and not self._is_sound():
                # The pseudo-gradient was measured against a corrupt anchor.
                return self._heal_in_place("diverged", Diverged, attempt.outer_step, donors)
            case MemberStatus.OUTLIER:
                self._contribution_builder.expect_rereading()
                return self._heal_in_place("outlier", Outlier, attempt.outer_step, donors, attempt.excess)
            case MemberStatus.NON_FINITE:
                if not donors:
                    if not self._committed_state.frozen.are_sound(self._replica_group):
                        raise Diverged(NO_SOUND_COPY)
                    error = NonFiniteUpdate if self._is_sound() else NonFinite
                    raise error(
                        f"no replica's parameters are finite at step {self._interval.next_step - 1}: the training has "
                        "diverged; lower optimizer.lr or lengthen lr_scheduler.warmup_steps"
                    )
                return self._heal_in_place("non_finite", NonFinite, attempt.outer_step, donors)
            case _ if self._committed_state.history:
                # The members compare the hashes of commits, which no later damage to memory changes.
                return self.handle_split(attempt.outer_step, donors)
            case _:
                return self._heal_in_place("diverged", Diverged, attempt.outer_step, donors)

    def handle_split(self, outer_step: int, donors: Sequence[int]) -> Sync:
        """Give up a branch that ``donors`` do not have. Their data positions have its samples trained again."""
        return self._heal_in_place("split", Diverged, outer_step, donors)

    def handle_stale_reads(self, outer_step: int, donors: Sequence[int]) -> Sync:
        """Drop local updates that do not fit the state of ``donors``. That is no fault of this replica's host."""
        self._sync_events.on_fenced("behind", self._interval.outer_step)
        self._stale_fences += 1
        if self._stale_fences > MAX_HEALS or (healed := self._heal(outer_step, donors, True)) is None:
            self._heals.give_up("heal_failed", NoPeerState, "this replica has missed a sync, and no peer sent a state")
        return healed

    def handle_lone_outlier(self, excess: Excess) -> Sync | None:
        """Fence an outlier that has no participant to heal from. Return None if it must train its interval again."""
        if (healed := self._heal_if_corrupt()) is not None:
            return healed
        outer_step = self._interval.outer_step
        self._sync_events.on_fenced("outlier", outer_step, excess)
        if self._contribution_builder.repeated_outer_step == outer_step:
            self._heals.give_up(
                "outlier",
                RepeatedOutlier,
                f"this replica's update is {excess.ratio:.3g} times the usual size although it trained the interval "
                "twice, and no peer has a good state: check its host's memory, then resume from a checkpoint",
            )
        self._contribution_builder.repeated_outer_step = outer_step
        return None

    def handle_abort(self, attempt: AttemptResult) -> Sync | None:
        """Heal if the mean was not finite and this replica's anchor is corrupt, which may be the cause."""
        return self._heal_if_corrupt() if self._replica_group.any(isinstance(attempt.error, NonFiniteMean)) else None

    def handle_mismatch(self, commit_result: CommitResult) -> Sync | None:
        """Handle different candidates from the same data: one replica's outer state is corrupt."""
        if (healed := self._heal_if_corrupt()) is not None:
            return healed
        self._mismatches += 1
        if self._mismatches > 1 and commit_result.is_in_minority:
            step = self._interval.outer_step + 1
            raise Diverged(f"the result of sync {step} differs from that of most replicas")
        return None

    def _is_sound(self) -> bool:
        """Return whether anchor, momentum and frozen parameters still have the committed hashes, on all ranks."""
        return self._replica_group.all(self._committed_state.is_sound())

    def _heal_if_corrupt(self) -> Sync | None:
        return None if self._is_sound() else self._heal_in_place("diverged", Diverged, self._interval.outer_step, None)

    def _heal_in_place(
        self,
        cause: str,
        error: type[Exception],
        at_least: int,
        among: Sequence[int] | None,
        excess: Excess | None = None,
    ) -> Sync:
        """Replace this replica's invalid state with a peer's, without a restart."""
        heal = partial(self._heal, at_least, among, cause != "diverged")
        return self._heals.run(cause, error, self._interval.outer_step, heal, excess)
