"""What to do about a failed replica, or about the loss of all: a pure function of what failed before and the config.

``slot`` and ``restore`` carry the decision out. Apart from them, the escalation can be tested over whole histories
without a process, a clock or a random number of its own.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import ClassVar

from elastic_train.config import RecoveryConfig
from elastic_train.event_types import MAY_FOLLOW_THE_DATA

# A process on the same host would fail again.
NEEDS_ANOTHER_HOST = frozenset({"host_lost", "device_error", "outlier", "unhealthy"})
# These do not depend on the program, so repeating them at one step proves no defect.
_NOT_THE_PROGRAM = frozenset({"host_lost", "preempted", "unhealthy"})
_DEADLY = 2
"""Deaths at one data record, of any replicas, after which it is skipped."""
# 2**64 times any initial delay exceeds every limit, and a larger exponent would overflow a float.
_LARGEST_EXPONENT = 64
_NUMBER = re.compile(r"\d+(\.\d+)?")


@dataclass(frozen=True, kw_only=True)
class Failure:
    """One incarnation's end."""

    slot: int
    incarnation: int
    cause: str
    """One of elastic_train.event_types.CAUSES."""
    step: int
    """The inner step at which it failed."""
    error: str
    """Identifies the error: the exception's type and first line, or the signal's name."""
    t: float
    """When, in unix seconds."""
    healthy_s: float
    """How long the incarnation had been RUNNING."""
    host: str = ""
    """Where it failed; empty: that is not known."""
    record: str = ""
    """The data record that it was reading; empty: none, or the failure was injected."""

    @property
    def suspect(self) -> str:
        """The data record that may have caused it; empty: none."""
        return self.record if self.cause in MAY_FOLLOW_THE_DATA else ""


@dataclass(frozen=True)
class RestartInPlace:
    """Start the processes again where they were."""

    level: ClassVar[str] = "restart_in_place"
    delay_s: float


@dataclass(frozen=True)
class Reallocate:
    """Release the hosts and allocate others."""

    level: ClassVar[str] = "reallocate"
    delay_s: float
    exclude_host: bool


@dataclass(frozen=True)
class Retire:
    """Give the replica up; the others go on."""

    cause: str


@dataclass(frozen=True, kw_only=True)
class RunFailure:
    """The run cannot continue from its replicas' state."""

    cause: str
    """One of elastic_train.event_types.CAUSES."""
    reason: str
    """One line for the user."""
    outer_step: int | None
    """Outer step of the newest usable checkpoint; None if there is none."""
    no_checkpoint_reason: str
    """Why there is none, and what to do about it; one line."""
    healthy_s: float
    """How long the replicas had trained in this run attempt."""


@dataclass(frozen=True)
class RequestRestore:
    """Only a restore can help: too few replicas remain without this one, or none holds the state."""

    level: ClassVar[str] = "restore"
    cause: str
    reason: str
    """One line for the user."""
    is_of_one_replica: bool = False
    """Whether one replica has kept failing, while others live."""


@dataclass(frozen=True)
class RestoreAll:
    """Restart all replicas from the last checkpoint."""

    delay_s: float


@dataclass(frozen=True)
class Stop:
    """End the run."""

    cause: str
    reason: str
    """One line for the user."""


Decision = RestartInPlace | Reallocate | Retire | RequestRestore | Stop
"""A decision about one replica."""


def is_deadly(record: str, failures: Iterable[Failure]) -> bool:
    """Return whether incarnations that start from now on should skip a data record.

    Args:
        failures: all of the run so far, of all replicas.
    """
    return bool(record) and sum(failure.suspect == record for failure in failures) >= _DEADLY


def decide(
    failure: Failure,
    history: Sequence[Failure],
    *,
    elsewhere: Iterable[Failure] = (),
    other_hosts: bool = False,
    live: int,
    min_replicas: int,
    recovery: RecoveryConfig,
    jitter: float,
) -> Decision:
    """Return the lowest level of escalation that may still help.

    `history` holds this slot's earlier failures, oldest first, and `elsewhere` those of the other slots. `other_hosts`
    is whether the scheduler has any. `live` counts the other replicas that have not ended. `jitter` is in [0, 1), and
    is an argument so that the decision can be replayed.
    """
    if failure.cause == "config_error":
        return Stop(failure.cause, f"the configuration is wrong, no restart can help: {failure.error}")

    failures = [*history, failure]
    repeats = _same_errors(failures)
    # Try another host once. If the error repeats, that did not help, or there was no other host.
    suspects_host = (
        other_hosts
        and len(repeats) == recovery.same_error_limit
        and _are_on_one_host([*repeats, *(other for other in elsewhere if _is_same(other, failure))])
    )
    spent = _budget_spent([earlier for earlier in failures if earlier.cause != "preempted"], recovery.forgive_after_s)
    attempts = _budget_spent(failures, recovery.forgive_after_s)
    # The backoff spaces restarts out, which the time that the replica has trained since the last one does too.
    delay_s = max(0.0, backoff_s(attempts, recovery, jitter) - failure.healthy_s)

    if failure.cause == "preempted":
        return Reallocate(delay_s, exclude_host=False)
    if len(repeats) >= recovery.same_error_limit and not suspects_host:
        repeated = f"failed {len(repeats)} times in a row at step {failure.step}"
        return _give_up(failure, repeated, live, min_replicas)
    if spent > recovery.restarts_in_place + recovery.reallocations:
        return _give_up(failure, "used up its restarts and reallocations", live, min_replicas)
    if spent > recovery.restarts_in_place or suspects_host or failure.cause in NEEDS_ANOTHER_HOST:
        return Reallocate(delay_s, exclude_host=True)
    return RestartInPlace(delay_s)


def decide_restore(
    failure: RunFailure, history: Sequence[RunFailure], *, recovery: RecoveryConfig, jitter: float
) -> RestoreAll | Stop:
    """Decide whether to restore all replicas from a checkpoint, or to stop.

    `history` holds the earlier failures that led to a restore, oldest first; `jitter` as in `decide`.
    """
    if failure.outer_step is None:
        return Stop(failure.cause, f"{failure.reason}; {failure.no_checkpoint_reason}")
    failures = [*history, failure]
    # As for a replica, an orderly drain proves no defect.
    counting = [earlier for earlier in failures if earlier.cause != "preempted"]
    if failure.cause != "preempted" and _restores_spent(counting, recovery.forgive_after_s) > recovery.restores:
        used = f"the run went back to a checkpoint {'once' if len(history) == 1 else f'{len(history)} times'} before"
        return Stop(failure.cause, f"{failure.reason}; {used} (recovery.restores = {recovery.restores})")
    return RestoreAll(backoff_s(_restores_spent(failures, recovery.forgive_after_s), recovery, jitter))


def _restores_spent(failures: Sequence[RunFailure], forgive_after_s: float) -> int:
    """Return how many run failures still count.

    Healthy time forgives one only if there is a newer checkpoint. Otherwise the run could loop for ever.
    """
    spent, last = 0, -1
    for failure in failures:
        assert failure.outer_step is not None, "there was something to restore"
        forgiven = int(failure.healthy_s / forgive_after_s) if failure.outer_step > last else 0
        spent, last = max(0, spent - forgiven) + 1, failure.outer_step
    return spent


def _budget_spent(failures: Sequence[Failure], forgive_after_s: float) -> int:
    """Return how many failures still count. Each `forgive_after_s` of healthy time forgives an earlier one."""
    spent = 0
    for failure, counts in zip(failures, _counting(failures), strict=True):
        spent = max(0, spent - int(failure.healthy_s / forgive_after_s)) + counts
    return spent


def _counting(failures: Sequence[Failure]) -> list[bool]:
    """Return which failures of a slot count against it: all but the second at a data record.

    That one makes the record deadly, and skipping it is the answer. If this does not help, the next ones count again.
    """
    deaths: Counter[str] = Counter()
    counting = []
    for failure in failures:
        deaths[failure.suspect] += 1
        counting.append(not failure.suspect or deaths[failure.suspect] != _DEADLY)
    return counting


def backoff_s(attempts: int, recovery: RecoveryConfig, jitter: float = 0.0) -> float:
    """Return the backoff: none for a first failure, then doubling up to the maximum, with jitter."""
    if attempts <= 1:
        return 0.0
    doubled: float = recovery.backoff_initial_s * 2.0 ** min(attempts - 2, _LARGEST_EXPONENT)
    return min(recovery.backoff_max_s, doubled) * (1.0 + recovery.backoff_jitter * jitter)


def _same_errors(failures: Sequence[Failure]) -> list[Failure]:
    """Return the last failures in a row with the same error at the same step; none if the last one does not count."""
    last, counting = failures[-1], _counting(failures)
    if last.cause in _NOT_THE_PROGRAM or not counting[-1]:
        return []
    relevant = [
        earlier
        for earlier, counts in zip(failures, counting, strict=True)
        if counts and earlier.cause not in _NOT_THE_PROGRAM
    ]
    return list(takewhile(lambda failure: _is_same(failure, last), reversed(relevant)))


def _is_same(failure: Failure, other: Failure) -> bool:
    """Return whether both have the same error at the same step."""
    return (failure.step, _signature(failure)) == (other.step, _signature(other))


def _are_on_one_host(failures: Sequence[Failure]) -> bool:
    """Return whether no two of them are known to come from different hosts."""
    return len({failure.host for failure in failures} - {""}) <= 1


def _signature(failure: Failure) -> str:
    """Return the error without its numbers. Seconds, addresses and counts differ between repeats."""
    return _NUMBER.sub("#", failure.error)


def _give_up(failure: Failure, reason: str, live: int, min_replicas: int) -> Decision:
    if live >= min_replicas:
        return Retire(failure.cause)
    return RequestRestore(
        failure.cause,
        f"replica {failure.slot} {reason} ({failure.error}), and without it only {live} of at least "
        f"{min_replicas} replicas would be left",
        is_of_one_replica=live > 0,
    )
