"""Our own outer sync: no inner step is lost, replicas count by what they trained, and nobody waits for a transfer.

One sync is: announce, quorum, metadata, data (``background``); agreement inside the replica, vote and, if need be, doubt
(``agreement``); outer step and publication (here). Whatever fails before the agreement leaves everything as it was,
and the same contribution is brought to the next quorum. ``docs/diloco.md`` has the algorithm and every failure.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
import xxhash

from elastic_train.config import DilocoConfig
from elastic_train.diloco.attempt import (
    AttemptResult,
    AttemptRunner,
    BackgroundAttempt,
    Contribution,
    LiveMemberMissing,
    NonFiniteMean,
    StoredGradient,
)
from elastic_train.diloco.commit import CommitOutcome, CommitProtocol, CommitResult, CommittedState
from elastic_train.diloco.compress import make_codec
from elastic_train.diloco.consensus import (
    MemberReport,
    MemberStatus,
    float_bits,
    float_of,
    steps_until_sync,
    weighted_mean,
)
from elastic_train.diloco.engine import (
    Diverged,
    Interval,
    NonFinite,
    NoPeerState,
    OuterSync,
    Sync,
    SyncFailed,
    SyncKind,
    SyncListener,
    Trained,
    TrainerHooks,
)
from elastic_train.diloco.healing import Healer
from elastic_train.diloco.in_doubt import AttemptLog
from elastic_train.diloco.outer_state import FlatFragment, OuterOptimizer
from elastic_train.diloco.peers import DonorOffer, EngineSettings, PeerEndpoint, Peers, PeerState
from elastic_train.diloco.publisher import SnapshotPublisher
from elastic_train.diloco.quorum import FAST_POLL_S, SLOW_POLL_S, QuorumRequest, QuorumWaiter
from elastic_train.diloco.reduce import Feedback, PeerGroup, Reducer
from elastic_train.diloco.replica_group import ReplicaBroken, ReplicaGroup
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.exchange.group import Group
from elastic_train.lighthouse.members import Member
from elastic_train.lighthouse.registry_client import RegistryClient, RegistryUnreachable
from elastic_train.peer_ckpt.client import PeerClient
from elastic_train.peer_ckpt.shards import combine, hash_text
from elastic_train.peer_ckpt.shared_memory import SharedMemory

_END_S = 15.0
"""From the end of a process to when its peers know of it, at most."""
_FENCES = 2
"""Heals in place, one after the other, before the replica restarts."""


class ElasticEngine(OuterSync):
    """The outer sync of one rank on torchft's quorum and reconfigurable process group."""

    def __init__(
        self,
        identity: EngineSettings,
        *,
        config: DilocoConfig,
        schedule: OuterSchedule,
        fragments: Sequence[FlatFragment],
        control: ReplicaGroup,
        group: Group,
        make_quorum_request: Callable[[], QuorumRequest],
        hooks: TrainerHooks,
        sync_events: SyncListener,
        memory: SharedMemory | None = None,
    ) -> None:
        """
        Args:
            fragments: of this rank's parameters, in the order in which they sync.
            group: the reconfigurable group that ``make_quorum_request``'s manager configures.
            make_quorum_request: makes the manager; from then on the replica heartbeats, and others wait for it.
            memory: where ``fragments`` lie and copies are made, for the next incarnation to find; None: in ordinary
                memory.
        """
        self._identity = identity
        self._config = config
        self._control = control
        self._make_quorum_request = make_quorum_request
        self._hooks = hooks
        self._sync_events = sync_events
        self._interval = Interval(schedule)
        self._committed_state = CommittedState(fragments, control, quorums_before=identity.quorums_before)
        self._wire = PeerGroup(group, pin_memory=fragments[0].pin_memory, on_operation=hooks.alive)
        self._feedback = [Feedback() if config.compression != "none" else None for _ in fragments]
        directory, attempt_log = RegistryClient(identity.registry, identity.token, tls=identity.tls), AttemptLog()
        self._peers = Peers(
            identity.slot,
            control.rank,
            directory,
            PeerClient(identity.token, channel_device=identity.channel_device, tls=identity.tls),
            transfers=identity.transfers,
            incarnation=identity.incarnation,
            host=identity.host,
        )
        self._peer_endpoint = PeerEndpoint(identity, control, directory, attempt_log, sync_events, memory)
        self._publisher = SnapshotPublisher(
            self._peer_endpoint.server,
            fragments,
            hooks,
            snapshots=identity.snapshots,
            memory=memory,
            on_shown=self._peer_endpoint.holds,
        )
        self._waiter = QuorumWaiter(control, lambda: self._peers.newest(self.outer_step + 1), self._waiting)
        self._healer = Healer(
            control=control,
            peers=self._peers,
            committed_state=self._committed_state,
            interval=self._interval,
            publisher=self._publisher,
            hooks=hooks,
            sync_events=sync_events,
            timeout_s=identity.transfers.timeout_s,
            remains=memory.remains if memory is not None else None,
        )
        self._agreement = CommitProtocol(
            slot=identity.slot,
            control=control,
            wire=self._wire,
            attempt_log=attempt_log,
            peers=self._peers,
            at_point=hooks.at_point,
            alive=hooks.alive,
            doubt_bound_s=max(2 * config.timeout_s, identity.watchdog_s + _END_S),
            combine=combine,
        )
        self._layout_digest = combine([row[0] for row in control.gather([_digest(fragments)])])
        self._seat: QuorumRequest | None = None
        self._runner: AttemptRunner | None = None
        self._pause = threading.Event()
        self._early = False
        """A request for a quorum is pending in mid-interval: the interval ends with the step in which it fires."""
        self._ahead: PeerState | None = None
        self._contribution: Contribution | None = None
        """What is brought to the sync that is under way."""
        self._voted: tuple[int, int, Contribution] | None = None
        """Outer step and hash of the last candidate that this replica voted for, and what it brought."""
        self._background: BackgroundAttempt | None = None
        largest = max(fragment.numel for fragment in fragments)
        self._stored = StoredGradient(self._wire, largest if config.overlap_steps else 0, memory)
        self._join_is_due = False
        self._fences = 0
        self._mismatches = 0

    # -- what the trainer sees -------------------------------------------------------------------------------------

    @property
    def outer_step(self) -> int:
        return self._interval.outer_step

    @property
    def next_step(self) -> int:
        return self._interval.next_step

    @property
    def due(self) -> bool:
        return self._interval.full or self._ahead is not None

    @property
    def steps_to_sync(self) -> int:
        return max(0, self._interval.quota - self._interval.done)

    @property
    def tokens(self) -> int:
        """Trained by this replica in this incarnation."""
        return self._interval.tokens

    def open_membership(self) -> None:
        self._seat = self._make_quorum_request()
        self._runner = AttemptRunner(
            quorum=self._seat,
            count=self._committed_state.count,
            wire=self._wire,
            reducer=Reducer(self._wire, make_codec(self._config.compression)),
            outer=OuterOptimizer(
                lr=self._config.outer_lr,
                momentum=self._config.outer_momentum,
                nesterov=self._config.outer_nesterov,
                weight_decay=self._config.outer_weight_decay,
            ),
            fragments=self._committed_state.fragments,
            weighting=self._config.weighting,
            bucket_bytes=self._config.bucket_mb << 20,
            at_point=self._hooks.at_point,
            guard=self._guard,
            on_quorum=self._enters,
        )

    def enter(self) -> None:
        self._be_found()
        self.settled()

    def join(self) -> Sync:
        # A replica that was late at the cold start is a member already. Its peers must not wait for its transfer.
        self._close_membership()
        self._be_found()
        healed = self._healed(0, None)
        if healed is None:
            raise NoPeerState(f"no peer gave its state within {self._identity.transfers.timeout_s:g} s")
        if self.outer_step < self._interval.schedule.outer_steps:
            self.open_membership()
        return self._coming_back(healed)

    def before_optimizer(self) -> None:
        self._stored.finish()
        self._publisher.finish()

    def step_ended(self, trained: Trained) -> None:
        interval = self._interval
        interval.add(trained)
        if self._early and self._background is None:
            fired, self._ahead = self._waiter.poll(self._place, self.outer_step)
            if fired and self._ahead is None:
                interval.end_after(self._overlap_of(self.outer_step))
                self._take_off()
        elif self._background is None and interval.done == interval.quota - self._overlap_of(self.outer_step):
            self._take_off()

    def leave_out(self, steps: int) -> None:
        self._interval.leave_out(steps, at_least=self._overlap_of(self.outer_step) + 1)

    def sync(self) -> Sync:
        try:
            return self._sync()
        finally:
            self._sync_events.wait_ended()

    def _sync(self) -> Sync:
        # At the end of a run syncs follow each other without an inner step: what the last one left may still be copied.
        self.before_optimizer()
        ahead, self._ahead = self._ahead, None
        if ahead is not None and self._recall() and (caught_up := self._catch_up(DonorOffer.of(ahead))) is not None:
            return self._coming_back(caught_up)
        began, attempt, guarded_s = time.monotonic(), 0, 0.0
        while True:
            arrived = time.monotonic()
            attempted = self._fly(began, anxious=attempt > 0)
            if isinstance(attempted, Sync):
                return attempted
            decided = self._land(attempted)
            match decided.commit_outcome:
                case CommitOutcome.COMMITTED:
                    attempted.wait_s += guarded_s
                    return self._commit(attempted, decided)
                case CommitOutcome.LEFT_OUT:
                    sync = self._after_left_out(attempted, decided)
                case CommitOutcome.MISMATCH:
                    sync = self._after_mismatch(decided)
                case _:
                    sync = self._after_abort(attempted)
            if sync is not None:
                return self._coming_back(sync)
            self._judge_anew()
            guarded, cause = self._why(attempted, decided)
            if guarded:
                if (sync := self._after_guarded(began, attempted.rows)) is not None:
                    return self._coming_back(sync)
                guarded_s += time.monotonic() - arrived
                continue
            attempt += 1
            self._sync_events.retried(self.outer_step + 1, attempt, cause, time.monotonic() - arrived)
            # Syncs fail for everybody at once. If all gave up at once, nobody would be left with the run's state.
            place = attempted.formed.rank if attempted.formed is not None else 0
            if self._control.any(attempt > self._config.max_retries + place):
                raise SyncFailed(f"{attempt} attempts at outer step {self.outer_step + 1} failed, the last: {cause}")

    def settled(self) -> None:
        if self.outer_step == self._interval.schedule.outer_steps:
            # A peer that makes the last sync again must not wait for this replica: it takes the state.
            self._close_membership()
        self._publisher.publish(self._committed_state.header(self.outer_step))
        self._peer_endpoint.show(self.outer_step, self._committed_state.state_hash)

    def anchor_hash(self, gather: Callable[[int], list[int]]) -> str:
        return hash_text(self._committed_state.state_hash)

    def anchor(self) -> dict[str, torch.Tensor]:
        return {str(index): fragment.committed.anchor for index, fragment in enumerate(self._committed_state.fragments)}

    def momentum(self) -> dict[str, torch.Tensor]:
        return {
            str(index): fragment.committed.momentum for index, fragment in enumerate(self._committed_state.fragments)
        }

    def write_anchor(self) -> None:
        for fragment in self._committed_state.fragments:
            fragment.write_parameters()

    def rewind(self) -> None:
        self._stored.finish()
        self._come_down()
        snapshot = self._publisher.newest
        self._contribution = self._voted = None
        self.write_anchor()
        self._hooks.take(snapshot)
        self._interval.settle_all()
        self._interval.begin(self.outer_step)

    def _come_down(self) -> None:
        """Give up an attempt beside the inner steps. Peers that are in it already hear that this replica does not vote,
        instead of waiting for it."""
        if self._background is None or self._recall():
            return
        background, self._background = self._background, None
        attempted = background.wait(self._hooks.alive)
        attempted.complete = False
        self._wire.abort()
        self._land(attempted)

    def leave(self) -> None:
        self._waiter.stop()
        self._close_membership()
        self._peer_endpoint.leave()

    def close(self) -> None:
        self._waiter.stop()
        self._peer_endpoint.close()
        self._close_membership()

    def _close_membership(self) -> None:
        if self._seat is not None:
            self._seat.shutdown()
            self._seat = None

    def _be_found(self) -> None:
        """Register, as soon as there is a registry: it may be away for a while."""
        end = time.monotonic() + self._config.quorum_timeout_s
        while not self._peer_endpoint.register():
            self._hooks.alive()
            if self._control.any(time.monotonic() > end):
                raise RegistryUnreachable("the registry did not answer within diloco.quorum_timeout_s")
            self._pause.wait(FAST_POLL_S)

    # -- one attempt -----------------------------------------------------------------------------------------------

    @property
    def _place(self) -> QuorumRequest:
        assert self._seat is not None, "the engine is a member from open_membership on"
        return self._seat

    def _announce(self) -> None:
        self._place.announce(self.outer_step)
        self._peer_endpoint.at_sync = True

    def _overlap_of(self, outer_step: int) -> int:
        """Inner steps beside the sync of the interval after ``outer_step``: none in the last one, for no later sync
        would take them in."""
        schedule = self._interval.schedule
        return 0 if schedule.start(outer_step + 1) == schedule.steps else self._config.overlap_steps

    def _take_off(self) -> None:
        """Begin an attempt that goes on beside the inner steps, if any are to come."""
        if self._interval.full:
            return
        self._contribution = mine = self._capture(store=True)
        self._announce()
        self._background = BackgroundAttempt(self._place, self._wire, lambda: self._attempt(mine))

    def _capture(self, *, store: bool) -> Contribution:
        """What this replica has to bring now, with one row for all its ranks."""
        interval = self._interval
        fragment = self._committed_state.fragments[interval.fragment]
        stored = self._stored.begin(fragment) if store else None
        ranks = self._control.gather([int(fragment.is_finite()), _bits(interval.loss), _bits(interval.grad_norm)])
        row = MemberReport(
            outer_step=self.outer_step,
            tokens=interval.unsettled,
            weight_tokens=interval.unsettled_of(interval.fragment),
            finite=all(rank[0] for rank in ranks),
            state_hash=self._committed_state.state_hash,
            slot=self._identity.slot,
            incarnation=self._identity.incarnation,
            step_us=round(interval.step_s * 1e6),
            config_digest=self._identity.config_digest,
            layout_digest=self._layout_digest,
            id_base=0,
            loss=_mean([rank[1] for rank in ranks]),
            grad_norm=_mean([rank[2] for rank in ranks]),
            inner_steps=interval.done,
            retired=len(self._peers.retired),
        )
        # Times differ between ranks; rank 0 speaks for all.
        row = MemberReport.from_ints(self._control.broadcast(row.to_ints()).wait())
        return Contribution(
            fragment=interval.fragment,
            row=row,
            trained=interval.tokens,
            progress=self._hooks.progress(),
            stored=stored,
        )

    def _judge_anew(self) -> None:
        """After a failed attempt: what is brought again may not be finite any more."""
        mine = self._contribution
        if mine is None:
            return
        fragment = self._committed_state.fragments[mine.fragment]
        sound = fragment.is_finite() if mine.stored is None else bool(torch.isfinite(mine.stored.sum()))
        self._contribution = replace(mine, row=replace(mine.row, finite=self._control.all(sound)))

    def _attempt(self, mine: Contribution) -> AttemptResult:
        assert self._runner is not None
        self._stored.finish()
        self._publisher.retire_candidate_of(self._committed_state.fragments[mine.fragment])
        return self._runner.run(mine, self._feedback[mine.fragment])

    def _fly(self, began: float, *, anxious: bool) -> AttemptResult | Sync:
        """An attempt up to its candidate; or what became of this replica while it waited for the quorum."""
        arrived, early, self._early = time.monotonic(), self._early, False
        if self._contribution is None:
            self._contribution = self._capture(store=False)
        if self._background is None:
            self._announce()
        if (caught_up := self._wait_for_quorum(began, anxious=anxious)) is not None:
            return self._coming_back(caught_up)
        self._hooks.alive()
        there_at = time.monotonic()
        background, self._background = self._background, None
        if background is not None:
            attempted = background.wait(self._hooks.alive)
        elif self._place.wait(self._config.timeout_s):
            attempted = self._attempt(self._contribution)
        else:
            raise ReplicaBroken("a quorum came for rank 0 of this replica, and not for this rank")
        attempted.wait_s, attempted.there_at = 0.0 if early else there_at - arrived, there_at
        return attempted

    def _wait_for_quorum(self, began: float, *, anxious: bool) -> Sync | None:
        """None: it is there. Else this replica has caught up with a peer that was ahead meanwhile."""
        self._waiter.start(FAST_POLL_S if anxious else SLOW_POLL_S)
        end = began + self._config.quorum_timeout_s
        try:
            while True:
                self._hooks.at_point("quorum")
                ahead = self._waiter.wait(self._place, self.outer_step, end)
                if ahead is None:
                    return None
                if self._recall():
                    if (caught_up := self._catch_up(DonorOffer.of(ahead))) is not None:
                        return caught_up
                    self._contribution = self._capture(store=False)
                    # What it has found is not to be had any more.
                    self._waiter.start(FAST_POLL_S)
        finally:
            self._waiter.stop()

    def _recall(self) -> bool:
        """Take back an attempt that still waits for its quorum, on all ranks or on none; its request stays."""
        background, mine = self._background, self._contribution
        recalled = background is None or background.cancel()
        if self._control.all(recalled):
            self._background = self._contribution = None
            return True
        if background is not None and recalled:
            assert mine is not None
            self._background = BackgroundAttempt(self._place, self._wire, lambda: self._attempt(mine))
        return False

    def _waiting(self) -> None:
        self._sync_events.waits("the quorum", self._why_waiting)
        self._hooks.waiting()

    def _why_waiting(self) -> str:
        slots = " ".join(map(str, self._peers.still_training(self._absent(()))))
        if not slots:
            return "a replica or the Lighthouse does not answer, or fewer than lighthouse.min_replicas have asked"
        return f"{f'replicas {slots} have' if ' ' in slots else f'replica {slots} has'} not reached the sync"

    def _absent(self, rows: Sequence[MemberReport]) -> list[Member]:
        """Return the members of the last commit that have no row; before the first commit, all replicas without one."""
        present = {row.slot for row in rows}
        return [
            member for member in self._committed_state.members or self._peers.registered() if member[0] not in present
        ]

    def _guard(self, rows: list[MemberReport]) -> None:
        """No commit without a member of the last one that lives on here or further on: two would go their own ways."""
        if self._control.rank != 0:
            return
        for slot, incarnation in self._absent(rows):
            if self._peers.is_dead(slot, incarnation):
                continue
            there = self._peers.lives_on_at(slot, incarnation, self.outer_step)
            if there is not None:
                raise LiveMemberMissing(f"replica {slot} is not in this quorum and lives on at outer step {there}")

    def _enters(self, number: int, rows: Sequence[MemberReport]) -> None:
        """An attempt knows its quorum; called before any data, in the thread that flies it."""
        self._sync_events.wait_ended()
        self._sync_events.quorum(number, [row.slot for row in rows])
        if self._join_is_due:
            self._join_is_due = False
            self._sync_events.joined(self.outer_step, self.next_step - 1)

    def _land(self, attempted: AttemptResult) -> CommitResult:
        mine = self._contribution
        assert mine is not None
        part = self._committed_state.rank_hash_with(mine.fragment, attempted.candidate)
        decided = self._agreement.run(attempted, part)
        if decided.doubt is not None:
            self._sync_events.doubt(self.outer_step + 1, decided.doubt, decided.doubt_s)
        if decided.voted:
            self._voted = (self.outer_step + 1, decided.candidate, mine)
        if (
            decided.commit_outcome is not CommitOutcome.COMMITTED
            and (feedback := self._feedback[mine.fragment]) is not None
        ):
            feedback.abort()
        self._place.rebuild_group(broken=not (decided.unbroken and decided.commit_outcome is CommitOutcome.COMMITTED))
        return decided

    def _commit(self, attempted: AttemptResult, decided: CommitResult) -> Sync:
        """The candidate becomes the anchor, and the parameters become it."""
        mine, interval = self._contribution, self._interval
        assert mine is not None
        self._contribution = self._voted = None
        self._peer_endpoint.at_sync = False
        counted = attempted.counted
        outer_step = self.outer_step + 1
        self._committed_state.commit(
            outer_step,
            mine.fragment,
            part=attempted.candidate,
            state_hash=decided.candidate,
            members=[(row.slot, row.incarnation) for row in counted],
        )
        retired = self._retire(min(row.retired for row in counted))
        kept = self._config.merge_alpha if mine.stored is not None else 0.0
        self._committed_state.fragments[mine.fragment].write_parameters(kept)
        if (feedback := self._feedback[mine.fragment]) is not None:
            feedback.commit()
        self._fences = self._mismatches = 0
        interval.settle(mine.fragment, mine.trained)
        interval.begin(outer_step, self._next_quota(counted))
        tokens = [row.tokens for row in counted]
        return Sync(
            kind=SyncKind.COMMITTED,
            outer_step=outer_step,
            participants=tuple(sorted(row.slot for row in counted)),
            progress=attempted.progress,
            retired=retired,
            tokens=mine.row.tokens,
            all_tokens=sum(tokens),
            wait_s=attempted.wait_s,
            reduce_s=time.monotonic() - attempted.there_at,
            bytes=sum(row[0] for row in self._control.gather([self._wire.take_bytes()])),
            loss=weighted_mean([row.loss for row in counted], tokens),
            grad_norm=weighted_mean([row.grad_norm for row in counted], tokens),
        )

    def _retire(self, known: int) -> tuple[int, ...]:
        """Slots that are given up from this commit on: of the list of the retired, as many as all members know."""
        new = range(len(self._committed_state.retired), known)
        speaks = self._control.rank == 0
        slots = [self._control.broadcast([self._peers.retired[i] if speaks else 0]).wait()[0] for i in new]
        self._committed_state.retired += tuple(slots)
        return tuple(slots)

    def _next_quota(self, counted: Sequence[MemberReport]) -> int | None:
        """Inner steps until the next sync, if they are not the same for all."""
        length = self._interval.schedule.quota(self.outer_step + 1)
        if self._config.interval == "steps" or length == 0:
            return None
        shares = steps_until_sync([row.step_us / 1e6 for row in counted], length)
        mine = next(i for i, row in enumerate(counted) if row.slot == self._identity.slot)
        return max(shares[mine], self._overlap_of(self.outer_step + 1) + 1)

    def _why(self, attempted: AttemptResult, decided: CommitResult) -> tuple[bool, str]:
        """Whether the guard stopped an attempt that failed, the same on all ranks; and what stopped it, in words."""
        guarded = self._control.broadcast([int(isinstance(attempted.error, LiveMemberMissing))]).wait()[0]
        if attempted.error is not None:
            return bool(guarded), str(attempted.error)
        return bool(guarded), decided.why

    # -- a state from a peer ---------------------------------------------------------------------------------------

    def _after_left_out(self, attempted: AttemptResult, decided: CommitResult) -> Sync | None:
        """The others average without this replica, and it needs the state of one of them."""
        counted = [row.slot for row in attempted.counted]
        match attempted.standing:
            case MemberStatus.BEHIND:
                # If the vote passed, the others are about to publish what came of it, and what they had is gone.
                next_one = attempted.newest + int(decided.unbroken)
                offer = self._healer.look(next_one, counted) or self._healer.look(attempted.newest, counted)
                return self._catch_up(offer) if offer is not None else None
            case MemberStatus.NON_FINITE:
                if not counted:
                    raise NonFinite(
                        f"no replica's parameters are finite at step {self.next_step - 1}: the training has diverged; "
                        "lower optimizer.lr or lengthen lr_scheduler.warmup_steps"
                    )
                return self._fence("non_finite", NonFinite, attempted.newest, counted)
            case _:
                return self._fence("diverged", Diverged, attempted.newest, counted)

    def _after_guarded(self, began: float, rows: Sequence[MemberReport]) -> Sync | None:
        """Wait while a member that the quorum lacked still trains: the guard would stop each request before that.

        Returns:
            None: it is worth asking again. Else this replica has caught up with a peer that was ahead.
        """
        while (offer := self._healer.look(self.outer_step + 1, None)) is None:
            self._waiting()
            if self._control.any(time.monotonic() > began + self._config.quorum_timeout_s):
                raise SyncFailed("a member of the last sync did not reach this one within diloco.quorum_timeout_s")
            if not self._control.any(self._control.rank == 0 and bool(self._peers.still_training(self._absent(rows)))):
                return None
        return self._catch_up(offer)

    def _after_abort(self, attempted: AttemptResult) -> Sync | None:
        """What was averaged may not be finite because an anchor that somebody subtracts from is not."""
        if not self._control.any(isinstance(attempted.error, NonFiniteMean)) or self._control.all(
            self._committed_state.is_sound()
        ):
            return None
        return self._fence("diverged", Diverged, self.outer_step, None)

    def _after_mismatch(self, decided: CommitResult) -> Sync | None:
        """The same data gave different candidates: the memory of one of them is not what was agreed on."""
        if not self._control.all(self._committed_state.is_sound()):
            return self._fence("diverged", Diverged, self.outer_step, None)
        self._mismatches += 1
        if self._mismatches > 1 and decided.in_minority:
            raise Diverged(f"the candidate for outer step {self.outer_step + 1} differs from that of most replicas")
        return None

    def _fence(self, cause: str, error: type[Exception], at_least: int, among: Sequence[int] | None) -> Sync:
        """This replica's state is unfit: it takes a peer's, in place."""
        self._sync_events.fenced(cause, self.outer_step)
        self._fences += 1
        healed = self._healed(at_least, among) if self._fences <= _FENCES else None
        if healed is None:
            text = f"this replica's state is {cause.replace('_', '-')} and no peer's state mended it"
            self._sync_events.heal_failed(cause, text)
            raise error(text)
        return healed

    def _healed(self, at_least: int, among: Sequence[int] | None) -> Sync | None:
        """After the whole state of the newest peer was taken over; None if none gave it in time."""
        healed = self._healer.heal_from_any(at_least, among)
        if healed is not None:
            self._contribution = self._voted = None
            self._join_is_due = True
            for feedback in self._feedback:
                if feedback is not None:
                    feedback.reset()
        return healed

    def _catch_up(self, offer: DonorOffer) -> Sync | None:
        """After the outer state of those that are ahead was taken over; None if it could not be had."""
        caught_up = self._healer.catch_up(offer, self._voted)
        if caught_up is not None:
            self._contribution = self._voted = None
        return caught_up

    def _coming_back(self, sync: Sync) -> Sync:
        """With a peer's state in place, ask for a quorum at once and go on training: the interval ends with the step
        in which it comes."""
        if self.outer_step < self._interval.schedule.outer_steps:
            # Those whose state it is may have formed groups without this replica.
            self._place.rebuild_group(broken=True)
            self._announce()
            self._early = True
            self._waiter.start(SLOW_POLL_S)
        return sync


def _digest(fragments: Sequence[FlatFragment]) -> int:
    """Of names, shapes and order of what a rank exchanges; signed 64 bit."""
    text = repr([fragment.layout for fragment in fragments])
    return int.from_bytes(xxhash.xxh3_64(text.encode()).digest(), "big", signed=True)


def _bits(value: float | None) -> int:
    """As ranks tell each other a value that there may not be."""
    return float_bits(math.nan if value is None else value)


def _mean(bits: Sequence[int]) -> float:
    """The mean over the ranks that have a finite value (see ``_bits``); NaN if none has."""
    known = [value for value in map(float_of, bits) if math.isfinite(value)]
    return math.fsum(known) / len(known) if known else math.nan
