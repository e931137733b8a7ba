"""The engine for averaged gradients: every step is an outer step, and every replica makes the same optimizer step.

The trainer's inner step only runs the passes (``run_passes``). The sync that follows gets the sum, votes, and steps the
optimizer (``step``). That repeats in one group for as long as nothing changes. Otherwise the next sync meets a quorum
(``standing_quorum``), and the replica trains whatever it lacks of its new share. ``docs/design.md`` has the design.

Members compare the hashes of their states every ``diloco.sync_every`` steps, at each quorum, and before a periodic
checkpoint, an evaluation or a drain. A mean that is not finite or far above the last ones leads to a quorum first. If
the states are equal there, a large mean is applied, as in ordinary training. A replica whose sound weights give
gradients that are not finite computes them again, and fails the second time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple

import torch

from elastic_train import runtime
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.heals import HealsInPlace, report_own_heal
from elastic_train.diloco.common.peer_endpoint import NO_STATE
from elastic_train.diloco.common.reports import MemberReport, MemberStatus
from elastic_train.diloco.engine import (
    Diverged,
    NonFinite,
    NonFiniteUpdate,
    NoPeerState,
    OuterSync,
    Passes,
    Sync,
    SyncFailed,
    SyncKind,
)
from elastic_train.diloco.frozen import NO_SOUND_COPY
from elastic_train.diloco.gradients.commit_sums import CommitSums
from elastic_train.diloco.gradients.donor import PieceDonor
from elastic_train.diloco.gradients.guest import Guest
from elastic_train.diloco.gradients.hooks import StepHooks
from elastic_train.diloco.gradients.model_state import WHOLE, ModelState
from elastic_train.diloco.gradients.piecewise_heal import BEGIN_S, PiecewiseHeal
from elastic_train.diloco.gradients.shares import BatchShape
from elastic_train.diloco.gradients.standing_quorum import QuorumOpener, StandingQuorum, StoppedPeer
from elastic_train.diloco.gradients.step import AveragedStep, Objection, StepOutcome, StepRunner
from elastic_train.diloco.int_record import float_bits, float_of
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.diloco.updates.engine import ElasticEngine
from elastic_train.lighthouse.members import CommitId, Member, is_guest, own_slot
from elastic_train.tensors.hashes import combine, hash_text
from elastic_train.tensors.shards import export_tensors

_POLL_S = 0.01
_RETRY_S = 0.2
_ADVICE = "lower optimizer.lr or lengthen lr_scheduler.warmup_steps"


class _KeptState(NamedTuple):
    """A host copy of a sound state that is behind, while a peer's pieces overwrite it."""

    report: MemberReport
    header: Mapping[str, Any]
    tensors: Mapping[str, torch.Tensor]


class GradientEngine(OuterSync):
    """Data parallel training of one rank with the same rank of the other replicas."""

    def __init__(
        self,
        connections: Connections,
        *,
        state: ModelState,
        hooks: StepHooks,
        layout_digest: int,
        losses: Sequence[float] = (),
        build_diloco: Callable[[bool], ElasticEngine] | None = None,
    ) -> None:
        """
        Args:
            layout_digest: of this rank's tensors, as DiLoCo's members report it. A joiner may meet those.
            losses: the ``recent_losses`` of the checkpoint that it starts from.
            build_diloco: builds the engine for the steps after ``schedule.gradient_steps``, from the parameters, or
                with True for a peer's state. None: there are no such steps.
        """
        self._connections = connections
        self._replica_group = connections.replica_group
        self._sync_events = connections.sync_events
        schedule, shape = self._schedule, hooks.batch_shape()
        self._state = state
        self._hooks = hooks
        self._layout_digest = combine(self._replica_group.gather_int(layout_digest))
        self._build_diloco = build_diloco
        self._successor: OuterSync = self
        self._opener = QuorumOpener(connections, hooks, shape)
        self._runner = StepRunner(connections, state, hooks)
        self._commit_sums = CommitSums(connections, hooks, losses)
        self._heals = HealsInPlace(connections.sync_events, schedule.sync_every)
        self._donor = PieceDonor(state, self._make_header, connections.settings.transfers.idle_s, hooks.on_fault_point)
        connections.endpoint.server.make_snapshot = self._donor.make_snapshot

        self._guest: Guest | None = None
        """None unless this is a successor that follows its peers, and has not joined them yet."""

        self._outer_step = schedule.first
        self._pass_s = math.inf
        """Duration of this replica's last forward and backward pass."""
        self._early_s = 0.0
        """How long before its peers it may reach the next sync. That wait makes none of them late."""
        self._peers_due_at = 0.0
        self._quorum: StandingQuorum | None = None
        self._is_due = False
        """The first step trains before its quorum, so that no collective waits for a replica that compiles."""
        self._join_is_due = False
        self._tells_registry = True
        self._has_committed = False
        """As a participant, since the start or the last heal."""
        self._wait_s = 0.0
        """For quorums since the last commit."""
        self._retrained_step = NO_STATE
        """The outer step after which this replica last dropped gradients that were not finite."""

    # -- the trainer's interface -----------------------------------------------------------------------------------

    @property
    def outer_step(self) -> int:
        return self._outer_step

    @property
    def next_step(self) -> int:
        return self._schedule.start(self._outer_step) + 1

    @property
    def due(self) -> bool:
        return self._is_due

    @property
    def steps_to_sync(self) -> int:
        return 1

    @property
    def is_deserted(self) -> bool:
        # No peer counts on this replica, and a new quorum would only give it the shares of those that have left.
        return self._quorum is None

    @property
    def successor(self) -> OuterSync:
        return self._successor

    @property
    def connections(self) -> Connections:
        return self._connections

    def open_membership(self) -> None:
        self._connections.open_membership()

    def enter(self) -> None:
        self.settled()

    def fetch_as_guest(self) -> None:
        steps = (progress.outer_step for progress in self._connections.peers.progress.values())
        if self._replica_group.broadcast_bool(any(map(self._opener.has_changed_to_diloco, steps))):
            return
        self._connections.begin_join()
        self._stop_training()
        self._guest = Guest(self._connections, PiecewiseHeal(self._connections, self._state, self._hooks))
        self._follow_until(lambda guest: guest.heal.is_complete)
        if self._guest is not None:
            self._guest.heal.notify_donor()

    def follow_as_guest(self, is_slot_free: Callable[[], bool]) -> None:
        if self._guest is not None:
            self._guest.is_slot_free = is_slot_free
            self._follow_until(lambda guest: self._quorum is None and guest.poll_slot())

    def join(self) -> Sync:
        guest, self._guest = self._guest, None
        if is_guest(self._slot):
            self._connections.take_own_slot()
        if guest is None:
            self._connections.begin_join()
        else:
            guest.heal.log_start()
        if (healed := self._heal(None if guest is None else guest.heal)) is None:
            timeout_s = self._connections.settings.transfers.timeout_s
            raise NoPeerState(f"no peer delivered a state within {timeout_s:g} s, or the steps with its peers failed")
        return healed

    def run_passes(self, own_passes: Callable[[], Passes[None]]) -> Passes[None]:
        quorum, own = self._quorum, [self._slot] if self._hooks.data_slot() == self._slot else []
        return self._runner.train(self._shape.of_slots(own) if quorum is None else quorum.shares[self._slot], quorum)

    def run_step(self, train_step: Callable[[], None]) -> None:
        """Do nothing: the optimizer needs the mean."""

    def step_ended(self, trained: Trained) -> None:
        self._is_due = True
        if trained.tokens:
            self._pass_s = trained.seconds * self._shape.pass_tokens / trained.tokens
        if (quorum := self._quorum) is not None:
            # Its peers may have more to train, and a joiner waits for its donor's copy of a piece.
            passes = max(map(len, quorum.shares.values())) - trained.tokens // self._shape.pass_tokens
            has_joiner = quorum.members != quorum.participants
            self._early_s = (passes * self._pass_s if passes > 0 else 0.0) + (BEGIN_S if has_joiner else 0.0)

    def leave_out(self, steps: int) -> None:
        """Do nothing: no step can be left out, so the peers wait."""

    def sync(self) -> Sync:
        self._peers_due_at, self._early_s = runtime.monotonic() + self._early_s, 0.0
        # Other participants than before open data first, which takes a time that none can foresee.
        quorum, members = self._quorum, self._opener.members
        opens_data = quorum is not None and bool(members) and quorum.participants != members
        self._connections.grace.expects_peers_at = math.inf if opens_data else self._peers_due_at
        try:
            return self._meet_quorum() if self._quorum is None else self._finish_step(self._quorum)
        finally:
            self._connections.grace.expects_peers_at = math.inf
            self._sync_events.on_wait_ended()

    def settled(self) -> None:
        self._offer_state()
        self._connections.endpoint.set_state(self._connections.held.commit, 0, tells_registry=self._tells_registry)
        if self._outer_step == self._schedule.outer_steps:
            # A peer that has missed the last commit must not wait for this replica. It fetches the state instead.
            self._connections.leave()

    def anchor_hash(self, gather: Callable[[int], list[int]]) -> str:
        return hash_text(combine(gather(self._state.weights_hash())))

    def anchor(self) -> Mapping[str, torch.Tensor]:
        return self._state.weights()

    def momentum(self) -> Mapping[str, torch.Tensor]:
        return {}

    def has_sound_frozen(self) -> bool:
        return self._state.frozen.is_sound()

    def recent_losses(self) -> list[float]:
        return self._commit_sums.losses()

    def write_anchor(self) -> None:
        """Do nothing: the parameters are the anchor."""

    def rewind(self) -> None:
        self._end_quorum(is_intact=False)
        self._runner.abandon()
        self._hooks.rewind(self._outer_step)
        self._offer_state()

    def leave(self) -> None:
        if self._quorum is not None:
            self._end_quorum(is_intact=False)
        self._log_last_commit()
        self._connections.leave()

    def close(self) -> None:
        self._connections.close()
        self._donor.close()
        self._runner.mean.close()

    @property
    def _slot(self) -> int:
        return self._connections.settings.slot

    @property
    def _schedule(self) -> OuterSchedule:
        return self._connections.live.schedule

    @property
    def _shape(self) -> BatchShape:
        return self._hooks.batch_shape()

    # -- a quorum ----------------------------------------------------------------------------------------------------

    def _meet_quorum(self) -> Sync:
        """Get this replica's share of the next step from a new quorum, or heal if that finds its state invalid."""
        began = runtime.monotonic()
        largest = max(map(float_of, self._replica_group.gather_int(float_bits(self._state.largest_weight()))))
        if math.isfinite(largest):
            self._drop_non_finite_gradients()
        make_report = cache(partial(self._make_report, largest))
        self._opener.whole_slots |= self._runner.needs_whole_slots
        met = self._opener.open(self._outer_step, make_report, self._runner.held)
        self._wait_s += runtime.monotonic() - began
        if self._join_is_due:
            self._join_is_due = False
            self._sync_events.on_joined(self._outer_step, self.next_step - 1)
        if isinstance(met, StoppedPeer):
            return self._catch_up(make_report())
        self._quorum = met
        match met.opening.status:
            case MemberStatus.OK:
                pass
            case MemberStatus.BEHIND:
                return self._catch_up(make_report())
            case MemberStatus.DIVERGED:
                cause, error = ("diverged", Diverged) if math.isfinite(largest) else ("non_finite", NonFinite)
                return self._heals.run(cause, error, self._outer_step, self._heal)
            case _ if not self._state.frozen.are_sound(self._replica_group):
                raise Diverged(NO_SOUND_COPY)
            case _:
                raise NonFinite(
                    f"no replica's parameters are finite at step {self.next_step - 1}: the training has diverged; "
                    f"{_ADVICE}"
                )
        self._log_last_commit()
        if not self._runner.held <= met.shares[self._slot]:
            self._runner.discard()
        self._is_due = False
        return Sync(kind=SyncKind.DEALT, outer_step=self._outer_step, may_leave=False)

    def _drop_non_finite_gradients(self) -> None:
        """Train the step again if sound parameters gave such gradients. The hardware may have slipped."""
        if self._replica_group.all(self._state.has_finite_gradients()):
            return
        if self._retrained_step == self._outer_step:
            raise NonFiniteUpdate(
                f"this replica's gradients of step {self.next_step} were not finite twice: if its peers fail alike, "
                f"the training has diverged; {_ADVICE}"
            )
        self._sync_events.note(f"the gradients of step {self.next_step} were not finite, and are computed again")
        self._retrained_step = self._outer_step
        self._runner.discard()

    def _make_report(self, largest: float | None = None) -> MemberReport:
        """Return the report for a quorum, given the largest weight. Without it, that of a joiner."""
        settings = self._connections.settings
        norms = () if largest is None else map(float_of, self._replica_group.gather_int(float_bits(self._state.norm())))
        report = MemberReport(
            outer_step=NO_STATE if largest is None else self._outer_step,
            state_hash=0 if largest is None else combine(self._replica_group.gather_int(self._state.hash())),
            finite=largest is None or math.isfinite(largest),
            largest=largest or 0.0,
            norm=math.hypot(*norms),
            slot=settings.slot,
            incarnation=settings.incarnation,
            config_digest=settings.config_digest,
            layout_digest=self._layout_digest,
            known_changes=self._connections.peers.membership.known_changes,
            data_slot=self._hooks.data_slot(),
            passes=self._shape.passes,
            quorum=self._connections.held.key,
            has_committed=self._has_committed,
        )
        return MemberReport.from_ints(self._replica_group.broadcast(report.to_ints()).wait())

    def _end_quorum(self, *, is_intact: bool) -> None:
        """Leave the standing quorum. Unless all members do so now, abort its group, so that they notice."""
        self._quorum, self._is_due = None, True
        if is_intact:
            self._connections.keep_group()
        else:
            self._connections.peer_group.abort()

    def _wants_quorum(self, quorum: StandingQuorum) -> bool:
        """Return whether this rank knows of a reason for a new quorum."""
        connections = self._connections
        if connections.group.is_worn:
            return True
        if self._replica_group.rank != 0:
            return False
        common = min(report.known_changes for report in quorum.opening.reports)
        return connections.peers.membership.known_changes > common or self._opener.is_awaited_outside(quorum)

    # -- a step --------------------------------------------------------------------------------------------------------

    def _finish_step(self, quorum: StandingQuorum) -> Sync:
        began, schedule, outer_step = runtime.monotonic(), self._schedule, self._outer_step + 1
        self._connections.endpoint.summed_step = outer_step
        # If one replica saves or evaluates after this step, its peers would wait for it in the next all-reduce, which
        # fails after diloco.timeout_s. So the standing quorum ends here, and they wait for the next quorum instead.
        # Changes end it too, since they may bring a checkpoint, or other micro-batches.
        takes_changes = quorum.known_changes > self._connections.live.revision.number
        pauses = self._hooks.interrupts_at(outer_step) or outer_step == schedule.diloco_from or takes_changes
        # A drained replica may write the run's checkpoint, so its state must be compared with its peers' before it
        # leaves. All must hash their states in the same step. So it announces its drain in one step (``has_leaver``),
        # and the next compares and ends the quorum. In a quorum's first step, the reports have just compared them.
        releases = quorum.has_leaver or (not quorum.commits and self._hooks.is_draining())
        is_checked = pauses or releases or schedule.ends_interval(outer_step)
        # A lone replica has no peer to compare with. Its report for a quorum shows damage to the frozen parameters.
        is_damaged = is_checked and len(quorum.shares) == 1 and not self.has_sound_frozen()
        outcome = self._runner.finish(
            quorum,
            compares_states=is_checked and quorum.commits > 0,
            wants_quorum=pauses or releases or is_damaged or self._wants_quorum(quorum),
        )
        if outcome.step is None:
            return self._prepare_retry(outcome, runtime.monotonic() - began)
        step, share = outcome.step, quorum.shares[self._slot]
        sync = Sync(
            kind=SyncKind.COMMITTED,
            outer_step=outer_step,
            participants=tuple(quorum.shares),
            progress=step.progress,
            tokens=len(share) * self._shape.pass_tokens,
            all_tokens=sum(map(len, quorum.shares.values())) * self._shape.pass_tokens,
            wait_s=self._wait_s,
            reduce_s=runtime.monotonic() - began,
            is_logged=False,
            may_leave=step.ends_quorum,
        )
        self._commit_sums.add(sync, step, self._optimize(step), quorum)
        self._connections.take_changes(step.known_changes, outer_step, step.participants)
        self._outer_step, self._wait_s, self._is_due = outer_step, 0.0, False
        self._has_committed, self._early_s = True, math.inf if pauses else 0.0
        self._heals.on_commit(outer_step)
        self._tells_registry = is_checked or not quorum.commits or sync.may_leave
        if self._tells_registry:
            sync = self._commit_sums.take() or sync
        self._count_commit(quorum, step)
        if self._changes_to_diloco(outer_step):
            text = f"the replicas change to DiLoCo after step {self.next_step - 1}"
            self._sync_events.note_once("change to DiLoCo", outer_step, text)
            self._successor = self._build_successor(blank=False)
            self._successor.open_membership()
        return sync

    def _optimize(self, step: AveragedStep) -> float:
        """Step the optimizer with the mean. Return the gradient's norm."""
        grad_norm = self._runner.install(step)
        self._donor.withdraw()
        self._state.take_buffers(step.buffers)
        self._hooks.optimize(step.outer_step, step.tallies)
        self._runner.discard()
        self._hooks.log_step(step.loss, step.max_loss, grad_norm)
        return grad_norm

    def _count_commit(self, quorum: StandingQuorum, step: AveragedStep) -> None:
        if self._guest is None and (not quorum.commits or step.ends_quorum):
            self._connections.group_planner.on_commit(quorum.members, is_intact=True)
        if not quorum.commits:
            self._opener.add_trained(quorum.participants)
        quorum.count_commit(step.has_leaver)
        self._opener.members, self._opener.retries.failures = quorum.participants, 0
        if step.ends_quorum:
            self._end_quorum(is_intact=True)

    def _prepare_retry(self, outcome: StepOutcome, duration_s: float) -> Sync:
        is_objection = self._replica_group.all(isinstance(outcome.error, Objection))
        self._quorum, self._is_due, self._connections.grace.expects_peers_at = None, True, self._peers_due_at
        if not is_objection:
            self._connections.peer_group.abort()
            # The controller knows only logged commits, and the next quorum may be long in coming. After an objection
            # the log must wait for that quorum: the commit's hash would be taken from a state that may be damaged.
            self._log_last_commit()
        opener = self._opener
        opener.retries.count(self._outer_step, opener.members, outcome.cause, None if is_objection else duration_s)
        return self._meet_quorum()

    def _log_last_commit(self) -> None:
        """Log it before the participants change. The controller then knows its holders."""
        if (sync := self._commit_sums.take()) is not None:
            self._hooks.log_commit(sync)

    # -- a state from peers --------------------------------------------------------------------------------------------

    def _catch_up(self, report: MemberReport) -> Sync:
        """Heal in place after missing a step. That is no fault of this replica's host, so it does not count."""
        self._sync_events.on_fenced("behind", self._outer_step)
        self._log_last_commit()
        tensors = self._state.tensors()
        size = sum(tensor.nbytes for tensor in tensors.values())
        if report.finite and self._replica_group.all(self._hooks.has_room_for(size)):
            return self._heal_or_go_on(_KeptState(report, self._make_header(), export_tensors(tensors.items())))
        if (healed := self._heal()) is None:
            self._heals.give_up("heal_failed", NoPeerState, "this replica has missed a step, and no peer sent a state")
        return healed

    def _heal(self, begun: PiecewiseHeal | None = None) -> Sync | None:
        """Drop the state, and follow the peers until this replica has theirs. Return None if that fails."""
        self._stop_training()
        self._connections.drop_state()
        try:
            return self._load_from_peers(None, begun)
        except SyncFailed:
            return None

    def _heal_or_go_on(self, kept: _KeptState) -> Sync:
        """Follow the peers until this replica has their state, or go on with ``kept`` once none is ahead of that.

        After any error the replica has the kept state, so that it can still write it.
        """
        self._stop_training()
        healed = None
        try:
            healed = self._load_from_peers(kept)
        finally:
            if healed is None:
                self._return_to(kept)
        return healed or report_own_heal(self._sync_events, self._slot, self._outer_step, self._state.hash())

    def _stop_training(self) -> None:
        self._donor.withdraw()
        self._has_committed, self._opener.retries.failures = False, 0
        self._runner.discard()
        self._commit_sums.restart(())

    def _load_from_peers(self, kept: _KeptState | None, begun: PiecewiseHeal | None = None) -> Sync | None:
        """Return None if no peer is ahead of the ``kept`` state any more. Raises SyncFailed."""
        heal = begun or PiecewiseHeal(self._connections, self._state, self._hooks)
        try:
            while not self._changes_to_diloco(heal.outer_step):
                if heal.is_complete:
                    if self._connections.committer.confirm(heal.commit):
                        break
                    heal.restart(heal.commit)
                if not self._follow_peers(heal, kept):
                    return None
        finally:
            heal.cancel()
        if not self._changes_to_diloco(heal.outer_step):
            # Only now, as the peers wait for a replica that holds their commit.
            return self._adopt(heal.outer_step, heal.finish()) if heal.load_other_state() else None
        successor, diloco_from = self._build_successor(blank=True), self._schedule.diloco_from
        if (healed := successor.join_from(diloco_from, has_state=kept is not None)) is not None:
            self._successor = successor
        elif self._replica_group.broadcast_bool(self._connections.peers.has_reached(diloco_from)):
            raise SyncFailed("no state of DiLoCo came within peer_ckpt.timeout_s")
        return healed

    def _follow_until(self, is_done: Callable[[Guest], bool]) -> None:
        """Follow the peers as a guest. If that fails, leave them: the successor then heals as any joiner does."""
        guest = self._guest
        assert guest is not None
        stays = False
        try:
            while not (stays or self._changes_to_diloco(guest.heal.outer_step)):
                if not (stays := is_done(guest)):
                    self._follow_peers(guest.heal, None)
        except SyncFailed as error:
            self._sync_events.note(f"the successor of replica {own_slot(self._slot)} fetches its state later: {error}")
        finally:
            if not stays:
                self._guest = None
                guest.heal.cancel()
                self._end_quorum(is_intact=False)
                self._connections.leave()
                self._runner.abandon()

    def _follow_peers(self, heal: PiecewiseHeal, kept: _KeptState | None) -> bool:
        """Follow one attempt, or a peer that has stopped. Return False if ``kept`` takes part in a quorum instead."""
        self._hooks.on_wait()
        if heal.check_overdue():
            raise SyncFailed("no piece of a peer's state came within peer_ckpt.timeout_s")
        began = runtime.monotonic()
        met = self._quorum or self._open_while_healing(heal, kept)
        heal.deadline += runtime.monotonic() - began
        if isinstance(met, StandingQuorum):
            if met.opening.is_participant:
                self._quorum = met
                return False
            if self._guest is not None:
                self._guest.check(met)
            self._follow_step(heal, met)
        elif self._changes_to_diloco(met.commit.outer_step):
            heal.restart(met.commit)
        else:
            self._fetch_from_stopped(heal, met)
        return True

    def _open_while_healing(self, heal: PiecewiseHeal, kept: _KeptState | None) -> StandingQuorum | StoppedPeer:
        if kept is None:
            return self._opener.open_as_joiner(heal.outer_step, self._make_report)
        # It is a participant again in the first quorum that has no later state.
        known = self._replica_group.broadcast_int(self._connections.peers.membership.known_changes)
        return self._opener.open(self._outer_step, lambda: replace(kept.report, known_changes=known), frozenset())

    def _return_to(self, kept: _KeptState) -> None:
        """It makes no collective call, as an error may have brought only this rank here."""
        self._end_quorum(is_intact=False)
        if self._connections.endpoint.server.make_snapshot is None:
            # DiLoCo was to take over.
            self._runner = StepRunner(self._connections, self._state, self._hooks)
            self._connections.endpoint.server.make_snapshot = self._donor.make_snapshot
        self._runner.abandon()
        self._state.load(WHOLE, kept.tensors)
        self._connections.held.return_to(CommitId(kept.report.outer_step, kept.report.quorum))
        self._hooks.load_counters(kept.header["extra"])
        self._opener.members = []
        self._adopt(kept.report.outer_step, kept.header)
        # A replica that leaves now stays a donor.
        self._offer_state()

    def _offer_state(self) -> None:
        commit = self._connections.held.commit
        assert commit is not None, "the replica has a state"
        quorum = self._quorum
        self._donor.offer(commit, with_other=quorum is None or quorum.members != quorum.participants)

    def _follow_step(self, heal: PiecewiseHeal, quorum: StandingQuorum) -> None:
        """Take part in one attempt with zeros, and apply its mean to the pieces that have arrived."""
        if not quorum.participants:
            self._end_quorum(is_intact=False)
            return
        self._quorum = quorum
        heal.follow(quorum.new_attempt().parent, quorum.participants)
        heal.await_copy()
        heal.poll(0.0)
        self._runner.send_held(quorum)
        # The optimizer may run collectives inside the replica.
        overlaps = self._connections.config.overlap_backward
        while overlaps and heal.is_fetching and not self._replica_group.all(self._runner.mean.wait(0.0)):
            self._hooks.on_wait()
            heal.poll(_POLL_S)
        # A needless quorum costs less than another step that the peers train without this replica.
        may_join = self._may_join(self._guest) if self._guest else (heal.is_complete or heal.may_end_in_this_step)
        wants_quorum = may_join or self._wants_quorum(quorum)
        outcome = self._runner.finish(quorum, compares_states=False, wants_quorum=wants_quorum)
        if outcome.step is None:
            self._end_quorum(is_intact=False)
            self._opener.retries.count_as_joiner(outcome.cause)
            return
        self._runner.install(outcome.step)
        heal.apply(outcome.step)
        self._count_commit(quorum, outcome.step)
        if outcome.step.ends_quorum:
            heal.poll(0.0)

    def _may_join(self, guest: Guest) -> bool:
        """Return whether a guest may take its own slot after this step. That may come true until the sum is there."""
        while not (may_join := guest.poll_group()) and not self._replica_group.all(self._runner.mean.wait(_POLL_S)):
            self._hooks.on_wait()
        return may_join

    def _fetch_from_stopped(self, heal: PiecewiseHeal, peer: StoppedPeer) -> None:
        heal.follow(peer.commit, [peer.member])
        is_idle = heal.is_complete
        heal.await_piece(self._hooks.on_wait)
        self._opener.members = []
        if is_idle or heal.has_failed:
            runtime.Event().wait(_RETRY_S)

    def _adopt(self, outer_step: int, header: Mapping[str, Any]) -> Sync:
        self._outer_step, self._is_due, self._join_is_due, self._tells_registry = outer_step, True, True, True
        self._opener.members = self._opener.members or [Member(*member) for member in header["members"]]
        self._opener.add_trained(header["trained"])
        self._commit_sums.restart(header["losses"])
        self._connections.peer_group.take_bytes()
        self._hooks.rewind(outer_step)
        return Sync(kind=SyncKind.HEALED, outer_step=outer_step)

    def _make_header(self) -> Mapping[str, Any]:
        return {
            "members": self._opener.members,
            "trained": list(self._opener.trained.items()),
            "losses": self._commit_sums.losses(),
            "extra": self._hooks.counters(),
            **self._state.frozen.header,
        }

    # -- the change to DiLoCo ------------------------------------------------------------------------------------------

    def _changes_to_diloco(self, outer_step: int) -> bool:
        schedule = self._schedule
        return self._build_diloco is not None and schedule.outer_steps > schedule.diloco_from <= outer_step

    def _build_successor(self, *, blank: bool) -> ElasticEngine:
        """Free this engine's memory, and build DiLoCo's on the same connections."""
        assert self._build_diloco is not None
        self._quorum = None
        self._donor.close()
        self._connections.endpoint.server.make_snapshot = None
        self._runner.mean.close()
        return self._build_diloco(blank)
