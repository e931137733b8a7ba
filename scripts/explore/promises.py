"""Checks the promises of ``docs/design.md`` on the weights of every state that a rank gets."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from elastic_train.data.skips import DataSkip
from elastic_train.diloco.engine import Sync, SyncKind
from elastic_train.diloco.revision import LiveConfig, Revision
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.stage import Stage
from elastic_train.replica.training_state import moments
from scripts.explore.kernel import KERNEL
from scripts.explore.ranks import Rank
from scripts.explore.schedule import Settings
from scripts.explore.stand_ins.model import (
    FIRST_WEIGHT,
    FROZEN,
    HALF,
    MOMENTUM,
    PATTERNS,
    Batches,
    Sample,
    frozen_of,
    heard_of,
    live_rows_of,
    matrices_of,
    rows_of,
)

_ROUNDING = 1e-4
_ITERATION_ERROR = 0.05


class Broken(Exception):
    """A promise does not hold."""

    def __init__(self, promise: str, text: str) -> None:
        super().__init__(text)
        self.promise = promise


class _Averaged(NamedTuple):
    """When a sample's gradient entered the model, and with how many others."""

    outer_step: int
    batch: int


@dataclass(eq=False, kw_only=True)
class State:
    """A model with its data positions."""

    number: int
    shard: int
    """The rank with compression, and else 0. An attempt that fails on one rank costs only its error feedback."""
    stage: Stage
    outer_step: int
    counted: tuple[int, ...]
    """The samples that the positions count, by shard."""
    skips: tuple[DataSkip, ...]
    rows: np.ndarray
    matrices: np.ndarray
    parent: State | None
    averaged: Mapping[Sample, _Averaged]

    def __str__(self) -> str:
        return f"outer step {self.outer_step} (model {self.number})"

    def samples(self, since: Sequence[int] = ()) -> list[Sample]:
        """Return those that the positions count, after the first ``since`` of each shard."""
        samples = []
        for shard, count in enumerate(self.counted):
            numbers = list(range(count))
            for skip in self.skips:
                numbers[skip.at[shard] :] = [
                    number + math.ceil(skip.samples[0] / len(self.counted)) for number in numbers[skip.at[shard] :]
                ]
            samples += [Sample(shard, number) for number in numbers[since[shard] if since else 0 :]]
        return samples

    def descends_from(self, other: State) -> bool:
        state: State | None = self
        while state is not None and state.outer_step > other.outer_step:
            state = state.parent
        return state is other


@dataclass(eq=False)
class Replica:
    """One incarnation."""

    ranks: dict[int, Rank] = field(default_factory=dict)
    states: dict[int, State] = field(default_factory=dict)
    """By rank."""
    revision: tuple[State, Revision] | None = None
    """That rank 0 has with its state."""
    voting: set[int] = field(default_factory=set)
    """The ranks that have come to a vote since they got their state."""
    struck_until: float = -1.0
    """Until when a fault may cost it its state: for good after a kill, and after a long pause until that is noticed."""
    is_given_up: bool = False
    """Whether the controller counts its host as lost. What it commits after that may be lost with it."""
    commit: Sync | None = None
    """The last in which it took part."""
    lost: tuple[State, float] | None = None
    """The last state that it has lost, and when."""
    has_dropped: bool = False
    """Whether it has given its state up to make room for a peer's, and has none yet."""
    is_damaged: bool = False
    """Whether a fault has damaged its last commit, and no heal has replaced that."""
    must_leave: bool = False
    """Whether the controller has logged its drain."""
    was_behind: bool = False
    """Whether it lacks a commit of a peer that has ended. From its drain on: whether it did, or seemed to."""
    caught_up_at: float | None = None
    """When it last ceased to be behind, or the peers from which it has joined did."""
    has_failed: bool = False
    """Whether the controller has logged its failure."""
    held_up_since: float = -1.0
    held_up_until: float = -math.inf
    """The last time for which faults have paused or slowed a part of it, with hardly a break."""
    is_written_off: bool = False
    """Whether its lease has run out during a pause, or its run has ended. It ends itself as soon as it finds out."""

    def __str__(self) -> str:
        return f"replica {self.ranks[min(self.ranks)]}".partition("/")[0]

    @property
    def run_attempt(self) -> tuple[object, int]:
        incarnation = next(iter(self.ranks.values())).incarnation
        return incarnation.run_dir, incarnation.restores

    @property
    def is_struck(self) -> bool:
        return self.is_damaged or KERNEL.now <= self.struck_until

    def awaits(self, state: State, peer: Replica) -> bool:
        """Return whether it has voted for that state of a peer, and has not taken it yet."""
        commit, held, slot = peer.commit, self.held, next(iter(self.ranks.values())).incarnation.slot
        if commit is None or held is None or not self.voting or self.run_attempt != peer.run_attempt:
            return False
        return commit.outer_step == state.outer_step == held.outer_step + 1 and slot in commit.participants

    def strike(self, until: float = math.inf) -> None:
        self.struck_until = max(self.struck_until, until)

    @property
    def held(self) -> State | None:
        """The state that it could serve or write."""
        size = next(iter(self.ranks.values())).incarnation.config.orchestrator.procs_per_replica
        if len(self.states) < size or not all(rank.process.is_alive for rank in self.ranks.values()):
            return None
        return max(self.states.values(), key=lambda state: state.outer_step)

    @property
    def is_in_the_run(self) -> bool:
        return not self.is_written_off and not any(rank.process.is_orphan for rank in self.ranks.values())


class _InTransit(NamedTuple):
    """A commit whose last holder has ended, and which other participants will take once they have their answer."""

    state: State
    voters: list[Replica]
    loss: Broken
    """Raised if none of them does."""


class Promises:
    """Each method raises ``Broken``."""

    def __init__(
        self, settings: Settings, batches: Batches, stored_step: Callable[[], int], unnoticed_s: float
    ) -> None:
        """
        Args:
            stored_step: returns the outer step of the newest checkpoint.
            unnoticed_s: how long the controller may not know of a fault.
        """
        self._unnoticed_s = unnoticed_s
        self._settings = settings
        self._batches = batches
        self._stored_step = stored_step
        self._states: dict[tuple[int, int, tuple[int, ...], bytes], State] = {}
        self.replicas: dict[tuple[object, int, int], Replica] = {}
        self.may_shrink = not settings.constant_batch
        """Whether a step with averaged gradients may lack a replica's batch."""
        self.may_drop_states = settings.snapshots == 1
        """Whether a replica may have a reason to give its state up before the next has arrived."""
        self.controller_runs_at = 0.0
        """When the last pause of the controller ends."""
        self._has_lost_updates = False
        self.last_outer_steps: dict[int, int] = {}
        """By the steps of a run, the outer step with which the last schedule of that length ends."""
        self._lost_states: dict[tuple[object, int], State] = {}
        """The latest state with which a replica has ended, by run attempt."""
        self._in_transit: list[_InTransit] = []

    @property
    def count(self) -> int:
        """Of the different states so far."""
        return len(self._states)

    def replica_of(self, rank: Rank) -> Replica:
        incarnation = rank.incarnation
        replica = self.replicas.setdefault((incarnation.run_dir, incarnation.slot, incarnation.number), Replica())
        replica.ranks[rank.number] = rank
        return replica

    def on_vote(self, rank: Rank) -> None:
        self.replica_of(rank).voting.add(rank.number)

    def on_sync(self, rank: Rank, sync: Sync | None) -> State:
        assert rank.loop is not None
        replica, engine, positions = self.replica_of(rank), rank.loop.engine, rank.loop.state.dataloader.committed
        before = replica.states.get(rank.number)
        is_commit = sync is not None and sync.committed
        if sync is not None and sync.kind in (SyncKind.POSTPONED, SyncKind.DEALT) and before is not None:
            return before
        live = rank.loop.context.live
        self.last_outer_steps[live.schedule.steps] = live.schedule.outer_steps
        if sync is not None and sync.progress is not None:
            replica.commit = sync
            if replica.is_given_up:
                replica.strike()
            positions = positions.plus(sync.progress)
        # With averaged gradients a heal may end at the replica's own state, which no other has checked.
        if sync is not None and sync.kind is SyncKind.HEALED and not self._settings.gradient_steps:
            replica.is_damaged &= any(other.in_next_pass for other in replica.ranks.values())
        self._has_lost_updates |= engine.outer_step > 0 if sync is None else self._loses_updates(sync, live)
        frozen = frozen_of(rank.loop.state.model_parts)
        if frozen is not None and not np.array_equal(frozen, FROZEN):
            raise Broken("one_model", f"{replica} has other frozen weights than the run began with")
        rows, counted = rows_of(engine.successor), tuple(row[3] for row in positions.to_list())
        shard = 0 if self._settings.compression == "none" else rank.number
        matrices = matrices_of(engine.successor)
        key = (shard, engine.successor.outer_step, counted, rows[:, FIRST_WEIGHT:].tobytes() + matrices.tobytes())
        is_new = key not in self._states
        if is_new:
            self._states[key] = self._new_state(
                shard, key[1], counted, rank.incarnation, rows, matrices, before if is_commit else None
            )
        if self._states[key].stage.number != rank.incarnation.stage.number:
            raise Broken("stages", f"{replica} has {self._states[key]}, which is of another stage")
        if not replica.states and replica.caught_up_at is None:
            replica.caught_up_at = self._caught_up_with(self._states[key])
        state = replica.states[rank.number] = self._states[key]
        replica.has_dropped = False
        replica.voting.discard(rank.number)
        self._check_in_transit()
        if replica.was_behind and not replica.must_leave:
            replica.was_behind, replica.caught_up_at = False, KERNEL.now
        self._note_if_behind(replica)
        if is_new:
            self._check_samples(state, is_last=state.outer_step == live.schedule.outer_steps)
            self._check_updates(state)
            self._check_gradients(state)
        if is_commit and not self._settings.averages_gradients(state.outer_step) and not abs(rows[0, 0]) < 1:
            self._check_damage(replica, state)
        if replica.is_in_the_run:
            self._check_one_model(replica, state)
        if replica.is_in_the_run and rank.number == 0:
            replica.revision = state, live.revision
            self._check_one_revision(replica)
        return state

    def check_script(self, rank: Rank, steps: int) -> None:
        """Check that a script's own state is of so many steps, whichever replicas have made them."""
        assert rank.loop is not None
        state = rank.loop.state
        if (heard := heard_of(state)) is None:
            return
        is_all = self._settings.gradient_steps == self._settings.steps
        averaged = steps if is_all else min(steps, self._settings.gradient_steps)
        # DiLoCo's replicas differ in the steps that they have made. Their moments show those, unless they were reset.
        expected = np.maximum(next(iter(moments(state.optimizers).values())).numpy(), heard > 0)
        expected[:HALF], expected[rank.incarnation.stage.first_step + 1 : averaged + 1] = 0, 1
        if len(wrong := (heard != expected).nonzero()[0]):
            raise Broken("script_state", f"replica {rank} has a script whose state errs in {wrong} after step {steps}")

    def on_handed_over(self, rank: Rank) -> None:
        """Check that the shared model has all that a removed replica has trained."""
        assert rank.loop is not None
        is_missing = (live_rows_of(rank.loop.state.model_parts) != 0) & (rows_of(rank.loop.engine) == 0)
        # Four bits may round an update to 0.
        if is_missing[:, HALF:].any() and self._settings.compression != "int4":
            raise Broken("each_sample_once", f"replica {rank} was removed, and leaves with steps that the run lacks")

    def on_state_lost(self, replica: Replica, state: State, how: str) -> None:
        """Check that a replica which no fault has struck does not take the run's newest state along."""
        self._has_lost_updates, replica.lost = True, (state, KERNEL.now)
        if state.outer_step >= self._lost_states.get(replica.run_attempt, state).outer_step:
            self._lost_states[replica.run_attempt] = state
        for other in self.replicas.values():
            self._note_if_behind(other)
        if replica.is_struck and not any(rank.process.is_alive for rank in replica.ranks.values()):
            replica.strike()
        replica.voting.clear()
        self._check_in_transit()
        if replica.is_struck or any(self._seems_to_have(other, state, replica) for other in self.replicas.values()):
            return
        if self._stored_step() < state.outer_step:
            loss = Broken("no_commit_is_lost", f"{replica} {how}, and no other and no checkpoint has its {state}")
            voters = [other for other in self.replicas.values() if other.awaits(state, replica)]
            self._in_transit.append(_InTransit(state, voters, loss))
            self._check_in_transit()

    def on_failure_detected(self, replica: Replica, cause: str) -> None:
        replica.has_failed = True
        replica.is_given_up |= cause == "host_lost"
        if replica.is_struck:
            replica.strike()

    def on_drain_started(self, replica: Replica) -> None:
        replica.must_leave = True
        seems_behind = replica.caught_up_at is not None and self._may_be_unnoticed(replica.caught_up_at)
        replica.was_behind |= seems_behind or not replica.states

    def on_state_dropped(self, replica: Replica) -> None:
        replica.has_dropped = True
        if replica.states and not self.may_drop_states:
            raise Broken("no_commit_is_lost", f"{replica} has dropped a sound state before it had another")

    def on_doubt_aborted(self, rank: Rank, outer_step: int) -> None:
        """Check that two survivors of a vote do not disagree."""
        for other in self.replicas.values():
            has_committed = other.commit is not None and other.commit.outer_step == outer_step
            if (
                has_committed
                and rank.incarnation.slot in other.commit.participants
                and other.held
                and other.is_in_the_run
            ):
                raise Broken(
                    "one_model", f"replica {rank} has aborted outer step {outer_step}, which {other} has committed"
                )

    def _check_in_transit(self) -> None:
        """Check that each such commit has arrived or still may, unless a fault has struck one of its voters."""
        commits, self._in_transit = self._in_transit, []
        for commit in commits:
            states = (state for voter in commit.voters for state in voter.states.values())
            if any(state.descends_from(commit.state) for state in states):
                continue
            if any(voter.voting for voter in commit.voters):
                self._in_transit.append(commit)
            elif not any(voter.is_struck for voter in commit.voters):
                raise commit.loss

    def _may_be_unnoticed(self, at: float) -> bool:
        """Return whether the controller may not know yet what happened at that time."""
        return KERNEL.now < max(at, self.controller_runs_at) + self._unnoticed_s

    def _caught_up_with(self, state: State) -> float | None:
        """Return when the holders of a state caught up, if all have just done so: a restore may be under way."""
        times = [other.caught_up_at for other in self.replicas.values() if state in other.states.values()]
        recent = [at for at in times if at is not None and self._may_be_unnoticed(at)]
        return min(recent, default=None) if recent == times else None

    def _note_if_behind(self, replica: Replica) -> None:
        if (lost := self._lost_states.get(replica.run_attempt)) is not None:
            replica.was_behind |= any(
                state.outer_step < lost.outer_step
                or (state is not lost and (state.shard, state.outer_step) == (lost.shard, lost.outer_step))
                for state in replica.states.values()
            )

    def _loses_updates(self, sync: Sync, live: LiveConfig) -> bool:
        """Return whether a replica's local updates are replaced, or miss a fragment's last sync."""
        is_last = sync.committed and sync.outer_step > live.schedule.outer_steps - self._settings.fragments
        is_absent = not {*live.revision.replicas, *live.revision.leaving} <= {*sync.participants}
        return sync.kind is SyncKind.HEALED or (is_last and is_absent)

    def _seems_to_have(self, other: Replica, state: State, loser: Replica) -> bool:
        """Return whether the run may rely on another replica for a state."""
        held = other.held
        if (other.is_struck or other.has_dropped) and other.lost is not None and self._may_be_unnoticed(other.lost[1]):
            held = held or other.lost[0]
        # The end of a ReplicaActor is its replica's failure, after which peers that lack that commit may make it anew.
        missed = int(other.is_in_the_run and not loser.is_in_the_run)
        steps = [rank.loaded_step for rank in other.ranks.values() if rank.process.is_alive]
        return (
            other is not loser and max([-1 if held is None else held.outer_step, *steps]) >= state.outer_step - missed
        )

    def _new_state(
        self,
        shard: int,
        outer_step: int,
        counted: tuple[int, ...],
        incarnation: Incarnation,
        rows: np.ndarray,
        matrices: np.ndarray,
        parent: State | None,
    ) -> State:
        # A joiner that follows averaged gradients may complete a step before any participant does.
        stage, skips = incarnation.stage, incarnation.skips
        parents = self._possible_parents(shard, outer_step, counted, skips)
        parent = parent or next((state for state in parents if state.stage.number == stage.number), None)
        state = State(
            number=len(self._states),
            shard=shard,
            stage=stage,
            outer_step=outer_step,
            counted=counted,
            skips=skips,
            rows=rows,
            matrices=matrices,
            parent=parent,
            averaged={} if parent is None else parent.averaged,
        )
        if parent is not None and self._settings.averages_gradients(outer_step):
            batch = state.samples(since=parent.counted)
            state.averaged = {**parent.averaged, **dict.fromkeys(batch, _Averaged(outer_step, len(batch)))}
        return state

    def _possible_parents(
        self, shard: int, outer_step: int, counted: tuple[int, ...], skips: tuple[DataSkip, ...]
    ) -> Iterator[State]:
        for state in reversed(self._states.values()):
            if state.skips != skips and state.samples() != replace(state, skips=skips).samples():
                # It is of a branch that the run has abandoned.
                continue
            if (state.shard, state.outer_step) == (shard, outer_step - 1) and all(
                map(int.__le__, state.counted, counted)
            ):
                yield state

    def _check_one_model(self, replica: Replica, state: State) -> None:
        for other in self.replicas.values():
            held = other.held if other is not replica and other.is_in_the_run else None
            if held is not None and held.stage.number < state.stage.number:
                continue
            if held is not None and held.shard != state.shard:
                held = other.states[state.shard]
            if held is not None and not (state.descends_from(held) or held.descends_from(state)):
                raise Broken("one_model", f"{replica} has {state}, and {other} lives with {held}")

    def _check_one_revision(self, replica: Replica) -> None:
        assert replica.revision is not None
        state, revision = replica.revision
        for other in self.replicas.values():
            is_peer = other.held and other.is_in_the_run and other.run_attempt == replica.run_attempt
            if is_peer and other.revision and other.revision[0] is state and other.revision[1] != revision:
                raise Broken(
                    "one_model", f"{replica} has {state} with {revision}, and {other} with {other.revision[1]}"
                )

    def _check_samples(self, state: State, *, is_last: bool) -> None:
        """Check that the model has each sample that its positions count, once, and no other."""
        counted = set(state.samples())
        by_row = [Counter([*state.averaged, *self._batches.trained_in(row)]) for row in state.rows]
        for learned in by_row:
            if twice := [sample for sample, times in learned.items() if times > 1]:
                raise Broken("each_sample_once", f"{state} has learned {twice} more than once")
            if uncounted := learned.keys() - counted:
                raise Broken("each_sample_once", f"{state} has learned {sorted(uncounted)}, which it will read again")
        # A fragment gets a sample at its own next sync, unless the replica has lost its local updates by then.
        is_complete = is_last and not self._has_lost_updates
        learned_by = set.intersection if is_complete else set.union
        # Four bits may round an update to 0. Error feedback then sends it with a later one.
        if self._settings.compression == "int4":
            return
        if missing := counted - learned_by(*map(set, by_row)):
            raise Broken("each_sample_once", f"{state} counts {sorted(missing)}, and has not learned them")

    def _check_updates(self, state: State) -> None:
        """Check that no update of DiLoCo is averaged a second time, where the settings let the weights show that."""
        settings = self._settings
        if state.parent is None or settings.outer_momentum or settings.overlap_steps or settings.compression != "none":
            return
        before, after = state.parent.rows[:, HALF:], state.rows[:, HALF:]
        if not (np.abs(after - before)[before != 0] <= _ROUNDING).all():
            raise Broken("each_sample_once", f"{state} has an update again that the state before it had")
        if settings.isotropic_gain:
            means = np.tensordot(after - before, PATTERNS[HALF:], 1)
            for moved, mean in zip(state.matrices - state.parent.matrices, means, strict=True):
                error = np.linalg.norm(moved - settings.isotropic_gain * _isotropic(mean))
                if not error <= _ITERATION_ERROR * np.linalg.norm(moved) + _ROUNDING:
                    raise Broken("each_sample_once", f"{state} has a matrix that its samples do not explain")

    def _check_gradients(self, state: State) -> None:
        """Compare the first half of each row with what SGD with momentum makes of the samples, in closed form."""
        settings, expected = self._settings, np.zeros(HALF)
        steps = state.outer_step if settings.averages_gradients(state.outer_step) else settings.gradient_steps
        for sample, (outer_step, batch) in state.averaged.items():
            if sample not in self._batches.gradient_weights:
                raise Broken("each_sample_once", f"{state} counts {sample}, which no replica has trained")
            moved = (1 - MOMENTUM ** (steps - outer_step + 1)) / (1 - MOMENTUM)
            expected[self._batches.gradient_weights[sample]] = moved / batch
        if not np.abs(state.rows[:, FIRST_WEIGHT:HALF] - expected[FIRST_WEIGHT:]).max() <= _ROUNDING:
            raise Broken("as_without_faults", f"{state} is not what plain SGD makes of its samples")
        readers = settings.replicas * settings.ranks
        by_reader = {sum(state.counted[reader::readers]) for reader in range(readers)}
        is_fixed = settings.averages_gradients(state.outer_step) and not self.may_shrink
        if is_fixed and by_reader != {steps - state.stage.first_step}:
            raise Broken("as_without_faults", f"{state} has other samples than a run without faults: {state.counted}")

    def _check_damage(self, replica: Replica, state: State) -> None:
        # With averaged gradients a lone replica cannot tell damage to its weights, and passes it on to DiLoCo.
        if not self._settings.gradient_steps:
            raise Broken("no_bad_update", f"{replica} has committed a bad update in {state}")


def _isotropic(update: np.ndarray) -> np.ndarray:
    """Return what Muon's iteration makes of the singular values, scaled to be nearest to them."""
    left, singular, right = np.linalg.svd(update.astype(np.float64), full_matrices=False)
    if not singular.any():
        return update
    values = singular / np.linalg.norm(singular)
    for _ in range(5):
        values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
    return np.asarray(left * (values * (values @ singular) / (values @ values)) @ right)
