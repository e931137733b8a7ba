"""Resolves an attempt that is in doubt: this replica voted yes and did not see the vote pass.

If a peer dies during the vote, one survivor may see it pass while another does not. If the second simply aborted, their
anchors would differ. So it queries the other voters and decides from their replies.

Asking each voter once is not enough, because a reply can become stale:

1. Replica 0 sees the vote pass, and commits. Replicas 1 and 2 are in doubt.
2. Replica 2 asks replica 1, which replies "doubt".
3. Replica 1 asks replica 0, which replies "committed" and then dies. Replica 1 commits.
4. Replica 2 counts one doubt and one death, and would abort the attempt that replica 1 has committed.

So after each death that it learns of, replica 2 asks again, and its query lists the members known to be dead. Either
replica 1 has committed by then, and says so. Or it promises to ignore a "committed" of those members that is still on
its way, and so its "doubt" stays true.

Thus two survivors cannot disagree. A member aborts after all others, given the same set of dead members, have replied
that they had not committed. None of them can then be the first to commit. Its vote is over, and no member outside that
set has committed.

This needs three conditions. A member counts as dead only when all its processes have ended. Each attempt has a unique
name. Only participants are queried: a member that abstained must never reply "novote".
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from elastic_train import runtime

PAUSE_S = 0.02
"""Seconds between two rounds of queries."""

_INT64 = 2**63


class AttemptState(StrEnum):
    """The state of an attempt on one member."""

    UNKNOWN = "unknown"
    """The attempt has not begun here, or has left the log."""
    OPEN = "open"
    """Not decided: the vote can still pass here."""
    NOVOTE = "novote"
    """This member has not voted yes and never will, so no member can commit."""
    DOUBT = "doubt"
    """Voted yes; the vote is over and was not seen to pass."""
    ABORTED = "aborted"
    COMMITTED = "committed"


_TRANSITIONS: dict[AttemptState, frozenset[AttemptState]] = {
    AttemptState.OPEN: frozenset(
        {AttemptState.NOVOTE, AttemptState.DOUBT, AttemptState.ABORTED, AttemptState.COMMITTED}
    ),
    AttemptState.DOUBT: frozenset({AttemptState.ABORTED, AttemptState.COMMITTED}),
    AttemptState.NOVOTE: frozenset(),
    AttemptState.ABORTED: frozenset(),
    AttemptState.COMMITTED: frozenset(),
}


class IllegalAttemptState(RuntimeError):
    """A change of an attempt's state could contradict an earlier reply to a peer."""


@dataclass(frozen=True, kw_only=True)
class AttemptReply:
    """One member's reply about one attempt."""

    state: AttemptState
    candidate: int = 0
    """Hash of the state committed, a signed 64-bit integer; 0 unless committed."""

    def as_mapping(self) -> dict[str, str | int]:
        """Return the reply as JSON values."""
        return {"word": self.state.value, "candidate": self.candidate}

    @classmethod
    def from_mapping(cls, values: Mapping[str, object]) -> AttemptReply:
        """Parse a peer's reply.

        Raises:
            ValueError: the reply is malformed.
        """
        state, candidate = values.get("word"), values.get("candidate")
        if not isinstance(state, str) or type(candidate) is not int or not -_INT64 <= candidate < _INT64:
            raise ValueError(f"invalid reply about an attempt: {dict(values)}")
        return cls(state=AttemptState(state), candidate=candidate)


_UNKNOWN = AttemptReply(state=AttemptState.UNKNOWN)


class Resolution(StrEnum):
    """The outcome of an attempt that was in doubt."""

    COMMIT = "commit"
    ABORT = "abort"
    TIMED_OUT = "timed out"
    """Timed out. The replica must restart and heal; it must neither commit nor continue."""


@dataclass(kw_only=True)
class _Entry:
    reply: AttemptReply = field(default_factory=lambda: AttemptReply(state=AttemptState.OPEN))
    ignored: set[int] = field(default_factory=set)


class AttemptLog:
    """The states of a replica's last attempts, and its promises. One per replica, on rank 0.

    The engine's thread writes; ``answer`` is called by the threads of a server.
    """

    def __init__(self, *, keep: int = 16) -> None:
        """
        Args:
            keep: how many attempts to keep. A peer that queries an older one gets "unknown", and eventually restarts.

        Raises:
            ValueError: ``keep`` < 1.
        """
        if keep < 1:
            raise ValueError(f"an attempt log must keep at least one attempt, not {keep}")
        self._keep = keep
        self._lock = runtime.Lock()
        self._entries: dict[str, _Entry] = {}

    def open(self, attempt: str) -> None:
        """Open an attempt before sending anything in it, so that a yes voter finds it open on every member.

        Its name must be unique, and the same on all members.

        Raises:
            IllegalAttemptState: the attempt is known already.
        """
        with self._lock:
            if attempt in self._entries:
                raise IllegalAttemptState(
                    f"attempt {attempt} was opened before: it is {self._entries[attempt].reply.state}"
                )
            self._entries[attempt] = _Entry()
            while len(self._entries) > self._keep:
                del self._entries[next(iter(self._entries))]

    def record_novote(self, attempt: str) -> None:
        """Record that this replica will never vote yes. Like the next methods, it may raise IllegalAttemptState."""
        self._record(attempt, AttemptReply(state=AttemptState.NOVOTE))

    def record_doubt(self, attempt: str) -> None:
        """Record that the vote is over on every rank, and that no rank saw its result."""
        self._record(attempt, AttemptReply(state=AttemptState.DOUBT))

    def record_aborted(self, attempt: str) -> None:
        """Record that the vote was refused, or that the attempt was resolved as aborted."""
        self._record(attempt, AttemptReply(state=AttemptState.ABORTED))

    def record_committed(self, attempt: str, candidate: int) -> None:
        """Record that a rank saw the vote pass for ``candidate``."""
        self._record(attempt, AttemptReply(state=AttemptState.COMMITTED, candidate=candidate))

    def accept(self, attempt: str, member: int, candidate: int) -> bool:
        """Commit an attempt in doubt, because ``member`` has committed ``candidate``.

        Returns:
            False, without committing, if this replica has promised to ignore that member.
        """
        with self._lock:
            if member in self._entry(attempt).ignored:
                return False
            self._write(attempt, AttemptReply(state=AttemptState.COMMITTED, candidate=candidate))
            return True

    def answer(self, attempt: str, dead: Collection[int]) -> AttemptReply:
        """Reply to a peer's query, and promise to ignore the slots ``dead`` for this attempt."""
        with self._lock:
            entry = self._entries.get(attempt)
            if entry is None:
                return _UNKNOWN
            entry.ignored.update(dead)
            return entry.reply

    def _record(self, attempt: str, reply: AttemptReply) -> None:
        with self._lock:
            self._write(attempt, reply)

    def _write(self, attempt: str, reply: AttemptReply) -> None:
        entry = self._entry(attempt)
        if reply == entry.reply:
            return
        if reply.state not in _TRANSITIONS[entry.reply.state]:
            raise IllegalAttemptState(f"attempt {attempt} is {entry.reply.state} and cannot become {reply.state}")
        entry.reply = reply

    def _entry(self, attempt: str) -> _Entry:
        if attempt not in self._entries:
            raise IllegalAttemptState(f"attempt {attempt} was never opened, or is forgotten")
        return self._entries[attempt]


Ask = Callable[[int, str, frozenset[int]], AttemptReply | None]
"""Queries a slot about an attempt, passing the slots known to be dead. None means no reply, which proves nothing. It
must query the incarnation that voted, and return quickly.
"""


def resolve(
    attempt: str,
    candidate: int,
    peers: Collection[int],
    attempt_log: AttemptLog,
    *,
    ask: Ask,
    is_dead: Callable[[int], bool],
    timeout_s: float,
    monotonic: Callable[[], float],
    wait: Callable[[float], None],
) -> Resolution:
    """Resolve an attempt in doubt on rank 0, for all ranks. Record the outcome in ``attempt_log``.

    Commit if a peer that is not ignored has committed exactly ``candidate``. Abort if a peer never voted yes. Also
    abort if every live peer replied "doubt" or "aborted" under the current set of dead members. A newly detected
    death invalidates the earlier replies, so all peers are queried again.

    Args:
        attempt: opened in ``attempt_log``; the vote is over on every rank of this replica.
        candidate: the hash that this replica voted yes for, a signed 64-bit integer.
        peers: slots of the other members whose yes the vote needed.
        is_dead: whether all processes of the incarnation that voted have certainly ended.
        timeout_s: seconds after which no further round of queries begins.
        wait: sleeps for about the given seconds.

    Raises:
        IllegalAttemptState: the log has another outcome for the attempt.
    """
    attempt_log.record_doubt(attempt)
    deadline = monotonic() + timeout_s
    dead: frozenset[int] = frozenset()
    answered_under: dict[int, frozenset[int]] = {}
    while True:
        before = dead
        for peer in sorted(peers):
            if peer in dead or answered_under.get(peer) == dead:
                continue
            if is_dead(peer):
                dead |= {peer}
                continue
            reply = ask(peer, attempt, dead)
            if reply is None:
                continue
            if reply == AttemptReply(state=AttemptState.COMMITTED, candidate=candidate) and attempt_log.accept(
                attempt, peer, candidate
            ):
                return Resolution.COMMIT
            if reply.state is AttemptState.NOVOTE:
                attempt_log.record_aborted(attempt)
                return Resolution.ABORT
            if reply.state in (AttemptState.DOUBT, AttemptState.ABORTED):
                answered_under[peer] = dead
        if all(peer in dead or answered_under.get(peer) == dead for peer in peers):
            attempt_log.record_aborted(attempt)
            return Resolution.ABORT
        if monotonic() >= deadline:
            return Resolution.TIMED_OUT
        if dead == before:
            wait(PAUSE_S)
