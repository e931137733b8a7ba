"""The state machine of a replica.

The caller reports what happened (a trigger), and one table gives the next state. A trigger that the table lacks for the
current state is a bug in the caller. It raises, so that a race shows where it happens.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from types import MappingProxyType
from typing import NamedTuple


class ReplicaState(StrEnum):
    """The state of a replica. The values appear in the event log."""

    PENDING = "PENDING"
    STARTING = "STARTING"
    JOINING = "JOINING"
    HEALING = "HEALING"
    RUNNING = "RUNNING"
    DRAINING = "DRAINING"
    BACKOFF = "BACKOFF"
    SUCCEEDED = "SUCCEEDED"
    STOPPED = "STOPPED"
    FAILED = "FAILED"

    @property
    def is_end(self) -> bool:
        """True for the final states. A replica leaves one if it is lost in the last write, is added again, or goes on
        with its script in another run attempt."""
        return self in END_STATES


END_STATES = frozenset({ReplicaState.SUCCEEDED, ReplicaState.STOPPED, ReplicaState.FAILED})


class Trigger(StrEnum):
    """What happened to a replica."""

    ALLOCATED = "ALLOCATED"
    READY = "READY"
    RELEASED = "RELEASED"
    HEAL_STARTED = "HEAL_STARTED"
    HEAL_FINISHED = "HEAL_FINISHED"
    JOINED = "JOINED"
    FAILED = "FAILED"
    RESTART = "RESTART"
    REALLOCATE = "REALLOCATE"
    RESTORE = "RESTORE"
    FINISHED = "FINISHED"
    PEERS_FINISHED = "PEERS_FINISHED"
    DRAIN = "DRAIN"
    DRAINED = "DRAINED"
    RETIRE = "RETIRE"
    STOP = "STOP"
    ADD = "ADD"


class IllegalTransition(RuntimeError):
    """The trigger is not allowed in the current state."""

    def __init__(self, state: ReplicaState, trigger: Trigger) -> None:
        super().__init__(f"a replica in state {state} cannot take {trigger}")
        self.state = state
        self.trigger = trigger

    def __reduce__(self) -> tuple[type[IllegalTransition], tuple[ReplicaState, Trigger]]:
        return type(self), (self.state, self.trigger)


def _build_table() -> Mapping[tuple[ReplicaState, Trigger], ReplicaState]:
    s, t = ReplicaState, Trigger
    table = {
        (s.PENDING, t.ALLOCATED): s.STARTING,
        (s.STARTING, t.READY): s.JOINING,
        (s.JOINING, t.RELEASED): s.RUNNING,
        (s.JOINING, t.HEAL_STARTED): s.HEALING,
        (s.HEALING, t.HEAL_FINISHED): s.JOINING,
        (s.JOINING, t.JOINED): s.RUNNING,
        (s.HEALING, t.JOINED): s.RUNNING,
        (s.RUNNING, t.HEAL_STARTED): s.HEALING,
        **{(state, t.FINISHED): s.SUCCEEDED for state in (s.JOINING, s.RUNNING, s.DRAINING)},
        (s.RUNNING, t.DRAIN): s.DRAINING,
        (s.JOINING, t.DRAIN): s.DRAINING,
        (s.HEALING, t.DRAIN): s.DRAINING,
        (s.HEALING, t.HEAL_STARTED): s.HEALING,
        **{(s.DRAINING, trigger): s.DRAINING for trigger in (t.HEAL_STARTED, t.HEAL_FINISHED, t.JOINED)},
        (s.DRAINING, t.DRAINED): s.STOPPED,
        (s.SUCCEEDED, t.FAILED): s.BACKOFF,
        (s.SUCCEEDED, t.RESTORE): s.STARTING,
        (s.BACKOFF, t.RESTART): s.STARTING,
        (s.BACKOFF, t.REALLOCATE): s.PENDING,
        (s.BACKOFF, t.RETIRE): s.FAILED,
        **{(state, t.ADD): s.PENDING for state in (s.STOPPED, s.FAILED)},
    }
    for state in s:
        if state.is_end:
            continue
        table[state, t.STOP] = s.STOPPED
        table[state, t.FAILED] = s.BACKOFF
        table[state, t.PEERS_FINISHED] = s.SUCCEEDED
        if state is not s.PENDING:
            table[state, t.RESTORE] = s.STARTING
    return MappingProxyType(table)


TRANSITIONS = _build_table()


class StateTransition(NamedTuple):
    """A replica's states before and after a trigger."""

    old_state: ReplicaState
    new_state: ReplicaState


class ReplicaLifecycle:
    """The state of one replica of the run."""

    def __init__(self, state: ReplicaState = ReplicaState.PENDING) -> None:
        self._state = state

    @property
    def state(self) -> ReplicaState:
        return self._state

    def allows(self, trigger: Trigger) -> bool:
        """Whether `apply(trigger)` would be legal now."""
        return (self._state, trigger) in TRANSITIONS

    def apply(self, trigger: Trigger) -> StateTransition:
        """Take the transition and return (from, to). If there is none, keep the state and raise IllegalTransition."""
        old_state = self._state
        new_state = TRANSITIONS.get((old_state, trigger))
        if new_state is None:
            raise IllegalTransition(old_state, trigger)
        self._state = new_state
        return StateTransition(old_state, new_state)
