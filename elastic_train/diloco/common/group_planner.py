"""Predicts the members of the next quorum, and connects their group while training goes on.

Replicas report their stage to the registry. The *planner*, the lowest slot that is a member, posts a plan for each
likely quorum, with a store of its own. Every rank connects to the plans that name it, and closes a group when its plan
goes. Closing the store ends a set-up that still waits, and leaves no key behind.

Nothing here decides which group a sync uses. Its members do that (``quorum``), so a wrong prediction, a
stale report or two planners at once can cost time, but cannot split a quorum.

The set-up stays inside the sync for the first sync, for a retry, after a death just before the sync, and for a quorum
that lacks a replica which is late or silent.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from torch.distributed import TCPStore

from elastic_train import runtime
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.exchange.prepared_groups import PreparedGroups, PreparedState
from elastic_train.exchange.store import open_store
from elastic_train.lighthouse.members import GroupPlan, JoinStage, Member, Readiness, replica_name
from elastic_train.lighthouse.registry_client import RegistryClient

logger = logging.getLogger(__name__)

Members = tuple[Member, ...]
"""In the order of a group's ranks."""

_UNPLANNED_S = 1.0
"""How long a joiner waits for a plan to be posted."""
_DEBOUNCE_S = 0.1
"""The delay of a plan that no joiner waits for. Replicas often die together, and each would cause another plan."""
_FIRST_PAUSE_S = 2.0
_LONGEST_PAUSE_S = 300.0
"""The wait between a group's failure and the next plan for its members."""
_POLL_S = 0.005


class LikelyQuorums(NamedTuple):
    """The members that the next quorum may have."""

    survivors: Members
    """What is left of the last quorum."""
    announced: Members
    """All replicas that may request the next quorum."""
    with_joiners: Members
    """Those and the next joiners."""


class _Backoff(NamedTuple):
    """When a group may be planned."""

    until: float
    """The earliest time, on the monotonic clock."""
    next_pause_s: float
    """The wait after its next failure."""


def planner_of(readiness_by_slot: Mapping[int, Readiness]) -> int | None:
    return min(
        (slot for slot, readiness in readiness_by_slot.items() if readiness.stage is JoinStage.MEMBER), default=None
    )


def likely_quorums(readiness_by_slot: Mapping[int, Readiness], last: Collection[Member]) -> LikelyQuorums:
    """Predict the quorum that follows the ``last``.

    Joiners that have their state do not share a group with those that still build, which may take minutes.
    """
    announced = _from_stage(readiness_by_slot, JoinStage.ANNOUNCED)
    waiting = _from_stage(readiness_by_slot, JoinStage.WAITING)
    with_joiners = waiting if waiting != announced else _from_stage(readiness_by_slot, JoinStage.BUILDING)
    return LikelyQuorums(_in_order(set(announced).intersection(last)), announced, with_joiners)


def _from_stage(readiness_by_slot: Mapping[int, Readiness], stage: JoinStage) -> Members:
    return _in_order(
        Member(slot, readiness.incarnation) for slot, readiness in readiness_by_slot.items() if readiness.stage >= stage
    )


def _in_order(members: Iterable[Member]) -> Members:
    """The Lighthouse sorts ids as text."""
    return tuple(sorted(members, key=lambda member: f"{replica_name(member.slot)}:"))


class GroupPlanner:
    """Connects one rank's planned groups, until ``close``. Rank 0 reports and plans for its replica."""

    def __init__(
        self,
        prepared: PreparedGroups,
        registry: RegistryClient,
        *,
        member: Member,
        rank: int,
        host: str,
        is_enabled: bool = True,
    ) -> None:
        """
        Args:
            member: this replica's slot and incarnation.
            host: the name under which peers reach this rank.
            is_enabled: False: the replica stays absent, so it makes no plan and is in none.
        """
        self._is_enabled = is_enabled
        self._prepared = prepared
        self._registry = registry
        self._member = member
        self._slot, incarnation = member
        self._rank = rank
        self._host = host
        self._readiness = Readiness(incarnation=incarnation, number=0, stage=JoinStage.ABSENT)
        self._stage = JoinStage.ABSENT
        self._last_quorum: Members = ()
        self._is_intact = False
        self._is_syncing = False
        self._stores: dict[GroupPlan, TCPStore] = {}
        self._store_in_use: TCPStore | None = None
        self._pauses: dict[Members, _Backoff] = {}
        self._is_closed = False
        self._seen_version = 0
        self._lock = runtime.Lock()
        self._changed = runtime.Event()
        self._thread = runtime.Thread(target=self._run, name="next_groups", daemon=True)
        registry.state.listeners.append(self._on_bulletin)
        self._thread.start()

    def enter(self, stage: JoinStage) -> None:
        with self._lock:
            self._stage = stage
        self._changed.set()

    def on_sync_started(self) -> None:
        """Until the commit, plan no group that the sync sets up itself, and withdraw none that a rank may yet offer."""
        with self._lock:
            self._is_syncing = True

    def on_commit(self, members: Iterable[Member], *, is_intact: bool) -> None:
        """Record the quorum of a commit, and whether its group can be used again."""
        with self._lock:
            self._stage, self._is_syncing = JoinStage.MEMBER, False
            self._last_quorum, self._is_intact = _in_order(members), is_intact
        self._changed.set()

    def await_group(self, replica_group: ReplicaGroup, timeout_s: float, on_wait: Callable[[], None]) -> None:
        """Wait until this joiner's group is connected, has failed, or is not planned. Every rank must call this."""
        pause = runtime.Event()
        for _ in self.poll_group(replica_group, timeout_s):
            on_wait()
            pause.wait(_POLL_S)

    def poll_group(self, replica_group: ReplicaGroup, timeout_s: float) -> Iterator[bool]:
        """As ``await_group``, but yield True in place of each wait."""
        self.enter(JoinStage.WAITING)
        began = planned_at = runtime.monotonic()
        while True:
            now, readiness_by_slot = runtime.monotonic(), self._readiness_by_slot()
            with_joiners = likely_quorums(readiness_by_slot, ()).with_joiners
            states = self._prepared.states
            own_states = {
                states.get(self._address_of(plan))
                for plan in _plans_in(readiness_by_slot)
                if plan.members == with_joiners
            } - {None}
            if own_states:
                planned_at = now
            is_expected = planner_of(readiness_by_slot) is not None and now < planned_at + _UNPLANNED_S
            waits = own_states == {PreparedState.CONNECTING} if own_states else is_expected
            if not replica_group.any(waits and now < began + timeout_s):
                return
            yield True

    def renamed(self, member: Member) -> GroupPlanner:
        """Close this planner, and return one for the same rank as another member. The group in use stays."""
        self.close()
        return GroupPlanner(
            self._prepared, self._registry, member=member, rank=self._rank, host=self._host, is_enabled=self._is_enabled
        )

    def close(self) -> None:
        """Close all prepared groups and stores. Idempotent."""
        self._is_closed = True
        self.enter(JoinStage.ABSENT)
        self._thread.join()

    def _on_bulletin(self) -> None:
        # Most news are of progress, and would wake every rank for every replica in every sync.
        if self._registry.state.membership_version != self._seen_version:
            self._changed.set()

    def _readiness_by_slot(self) -> dict[int, Readiness]:
        """Return the replicas' reports. This replica's stage may not have come back from the registry yet."""
        readiness_by_slot, (slot, incarnation) = dict(self._registry.state.readiness), self._member
        plans = readiness_by_slot[slot].plans if slot in readiness_by_slot else ()
        stage = self._stage if self._is_enabled else JoinStage.ABSENT
        return {**readiness_by_slot, slot: Readiness(incarnation=incarnation, number=0, stage=stage, plans=plans)}

    def _address_of(self, plan: GroupPlan) -> str:
        """Return the address of this rank's group."""
        return f"{plan.address}/{self._rank}"

    def _run(self) -> None:
        is_last, now = False, runtime.monotonic()
        while not is_last:
            due = min((pause.until for pause in self._pauses.values() if pause.until > now), default=None)
            self._changed.wait(None if due is None else due - runtime.monotonic())
            self._changed.clear()
            now = runtime.monotonic()
            with self._lock:
                is_last = self._is_closed
                self._seen_version = self._registry.state.membership_version
                readiness_by_slot, last, is_syncing = self._readiness_by_slot(), self._last_quorum, self._is_syncing
                reusable = last if self._is_intact else None
            if self._rank == 0:
                self._plan(readiness_by_slot, last, reusable, is_syncing=is_syncing)
                self._post(readiness_by_slot[self._slot].stage)
            self._follow_plans({} if is_last else readiness_by_slot)
        self._store_in_use = None

    def _plan(
        self, readiness_by_slot: Mapping[int, Readiness], last: Members, reusable: Members | None, *, is_syncing: bool
    ) -> None:
        """Open and close the stores of this replica's plans. ``reusable`` has a group that can be used again."""
        survivors, announced, with_joiners = likely_quorums(readiness_by_slot, last)
        is_planner = planner_of(readiness_by_slot) == self._slot and not self._is_closed
        wanted = {members for members in (survivors, announced, with_joiners) if is_planner and members != reusable}
        states, now = self._prepared.states, runtime.monotonic()
        for plan in list(self._stores):
            state = states.get(self._address_of(plan))
            if state is PreparedState.SPENT and is_syncing and is_planner:
                continue
            if state is PreparedState.SPENT:
                # A library may still use the store of the group that a quorum has taken.
                self._store_in_use = self._stores.pop(plan)
            elif plan.members not in wanted:
                del self._stores[plan]
            elif state is PreparedState.FAILED:
                del self._stores[plan]
                self._pause(plan.members, now)
        self._pauses = {members: pause for members, pause in self._pauses.items() if members in wanted}
        for members in wanted - {plan.members for plan in self._stores}:
            has_joiners = members not in (survivors, announced)
            first = _Backoff(now if has_joiners else now + _DEBOUNCE_S, _FIRST_PAUSE_S)
            due = self._pauses.setdefault(members, first).until
            if due <= now and (has_joiners or not is_syncing):
                self._open(members, now)

    def _open(self, members: Members, now: float) -> None:
        try:
            store = open_store(self._host)
        except (OSError, RuntimeError) as error:
            logger.warning("no group is prepared, since its store cannot be opened: %s", error)
            self._pause(members, now)
            return
        address = f"{self._host}:{store.port}/{runtime.token_hex(8)}"
        self._stores[GroupPlan(address=address, members=members)] = store

    def _pause(self, members: Members, now: float) -> None:
        pause_s = self._pauses[members].next_pause_s
        self._pauses[members] = _Backoff(now + pause_s, min(2 * pause_s, _LONGEST_PAUSE_S))

    def _post(self, stage: JoinStage) -> None:
        plans, last = tuple(self._stores), self._readiness
        if (stage, plans) != (last.stage, last.plans):
            self._readiness = Readiness(incarnation=last.incarnation, number=last.number + 1, stage=stage, plans=plans)
            self._registry.report_readiness(self._slot, self._readiness)

    def _follow_plans(self, readiness_by_slot: Mapping[int, Readiness]) -> None:
        """Hold a group for each plan that names this replica and no dead one."""
        is_dead = self._registry.membership.is_dead
        plans = {
            self._address_of(plan): plan.members
            for plan in _plans_in(readiness_by_slot)
            if self._member in plan.members and not any(is_dead(*member) for member in plan.members)
        }
        addresses = self._prepared.states.keys()
        for address in addresses - plans.keys():
            self._prepared.abandon(address)
        for address in plans.keys() - addresses:
            names = [replica_name(slot) for slot, _ in plans[address]]
            self._prepared.start(address, names, plans[address].index(self._member), self._changed.set)


def _plans_in(readiness_by_slot: Mapping[int, Readiness]) -> list[GroupPlan]:
    return [plan for readiness in readiness_by_slot.values() for plan in readiness.plans]
