from __future__ import annotations

import random
import threading
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.common.in_doubt import (
    Ask,
    AttemptLog,
    AttemptReply,
    AttemptState,
    IllegalAttemptState,
    Resolution,
    resolve,
)
from tests.support.clocks import ManualClock

ATTEMPT = "17.3"
HASH = -(2**63)
OTHER_HASH = 2**63 - 1
A, B, C = 0, 1, 2

DOUBT = AttemptReply(state=AttemptState.DOUBT)
ABORTED = AttemptReply(state=AttemptState.ABORTED)
NOVOTE = AttemptReply(state=AttemptState.NOVOTE)
OPEN = AttemptReply(state=AttemptState.OPEN)
UNKNOWN = AttemptReply(state=AttemptState.UNKNOWN)
COMMITTED = AttemptReply(state=AttemptState.COMMITTED, candidate=HASH)


def voted_yes() -> AttemptLog:
    attempt_log = AttemptLog()
    attempt_log.open(ATTEMPT)
    return attempt_log


def resolve_with_manual_clock(
    attempt_log: AttemptLog,
    peers: Collection[int],
    ask: Ask,
    is_dead: Callable[[int], bool] = lambda slot: False,
    timeout_s: float = 1.0,
) -> Resolution:
    """resolve() with time that only its waits move."""
    clock = ManualClock()
    return resolve(
        ATTEMPT,
        HASH,
        peers,
        attempt_log,
        ask=ask,
        is_dead=is_dead,
        timeout_s=timeout_s,
        monotonic=clock.monotonic,
        wait=clock.advance,
    )


class Script:
    """Peers that say what they are told to, the last of it for ever; records each query with its dead slots."""

    def __init__(self, **answers: list[AttemptReply | None]) -> None:
        self._answers = {int(slot.removeprefix("r")): says for slot, says in answers.items()}
        self.asked: list[tuple[int, frozenset[int]]] = []

    def __call__(self, slot: int, attempt: str, dead: frozenset[int]) -> AttemptReply | None:
        assert attempt == ATTEMPT
        self.asked.append((slot, dead))
        says = self._answers[slot]
        return says.pop(0) if len(says) > 1 else says[0]


# ---- a reply counts only under the deaths that were known ----


def test_a_reply_of_doubt_stops_counting_once_a_death_is_known() -> None:
    """A commits; C hears "doubt" from B; B hears "committed" from A and commits; A dies. C must not add up the old
    doubt and the death."""
    attempt_log_a, attempt_log_b, attempt_log_c = voted_yes(), voted_yes(), voted_yes()
    attempt_log_a.record_committed(ATTEMPT, HASH)
    attempt_log_b.record_doubt(ATTEMPT)
    dead: set[int] = set()
    asked: list[tuple[int, frozenset[int], AttemptState | None]] = []

    def ask(slot: int, attempt: str, known_dead: frozenset[int]) -> AttemptReply | None:
        reply = attempt_log_b.answer(attempt, known_dead) if slot == B else None
        asked.append((slot, known_dead, reply.state if reply else None))
        if slot == B and not dead:
            assert attempt_log_b.accept(attempt, A, attempt_log_a.answer(attempt, ()).candidate)
            dead.add(A)
        return reply

    assert resolve_with_manual_clock(attempt_log_c, {A, B}, ask, dead.__contains__) is Resolution.COMMIT
    assert asked == [
        (A, frozenset(), None),
        (B, frozenset(), AttemptState.DOUBT),
        (B, frozenset({A}), AttemptState.COMMITTED),
    ]
    assert attempt_log_c.answer(ATTEMPT, ()) == COMMITTED


def test_an_answer_that_was_under_way_when_the_promise_was_given_does_not_count() -> None:
    """The other order: A's "committed" reaches B only after B has told C "doubt" with A dead, and C has aborted."""
    attempt_log_a, attempt_log_b, attempt_log_c = voted_yes(), voted_yes(), voted_yes()
    attempt_log_a.record_committed(ATTEMPT, HASH)
    dead: set[int] = set()
    of_c: list[Resolution] = []

    def c_asks(slot: int, attempt: str, known_dead: frozenset[int]) -> AttemptReply | None:
        assert slot == B
        return attempt_log_b.answer(attempt, known_dead)

    def b_asks(slot: int, attempt: str, known_dead: frozenset[int]) -> AttemptReply | None:
        if slot == C:
            return attempt_log_c.answer(attempt, known_dead)
        reply = attempt_log_a.answer(attempt, known_dead)
        dead.add(A)
        of_c.append(resolve_with_manual_clock(attempt_log_c, {A, B}, c_asks, dead.__contains__))
        return reply

    assert resolve_with_manual_clock(attempt_log_b, {A, C}, b_asks, dead.__contains__) is Resolution.ABORT
    assert of_c == [Resolution.ABORT]


# ---- what each answer is worth ----


def test_an_attempt_in_doubt_commits_if_a_peer_committed_its_candidate() -> None:
    attempt_log = voted_yes()

    assert resolve_with_manual_clock(attempt_log, {1, 2}, Script(r1=[None], r2=[OPEN, COMMITTED])) is Resolution.COMMIT
    assert attempt_log.answer(ATTEMPT, ()) == COMMITTED


@pytest.mark.parametrize("first", [DOUBT, ABORTED])
def test_an_attempt_aborts_if_all_peers_are_in_doubt_or_aborted(first: AttemptReply) -> None:
    attempt_log = voted_yes()
    script = Script(r1=[first], r2=[None, OPEN, DOUBT])

    assert resolve_with_manual_clock(attempt_log, {1, 2}, script) is Resolution.ABORT
    assert attempt_log.answer(ATTEMPT, ()) == ABORTED
    assert [slot for slot, _ in script.asked] == [1, 2, 2, 2], "an answer that still counts is not asked for again"


def test_an_attempt_aborts_at_once_if_a_peer_never_voted_yes() -> None:
    attempt_log = voted_yes()
    script = Script(r1=[NOVOTE], r2=[None])

    assert resolve_with_manual_clock(attempt_log, {1, 2}, script) is Resolution.ABORT
    assert script.asked == [(1, frozenset())]
    assert attempt_log.answer(ATTEMPT, ()) == ABORTED


def test_an_attempt_aborts_if_all_peers_are_dead() -> None:
    script = Script()

    assert resolve_with_manual_clock(voted_yes(), {1, 2}, script, lambda slot: True) is Resolution.ABORT
    assert script.asked == []


@pytest.mark.parametrize(
    "says", [None, OPEN, UNKNOWN, AttemptReply(state=AttemptState.COMMITTED, candidate=OTHER_HASH)]
)
def test_inconclusive_replies_leave_an_attempt_in_doubt_until_the_timeout(says: AttemptReply | None) -> None:
    attempt_log = voted_yes()
    script = Script(r1=[DOUBT], r2=[says])

    assert resolve_with_manual_clock(attempt_log, {1, 2}, script, timeout_s=1.0) is Resolution.TIMED_OUT
    assert len(script.asked) > 10
    assert attempt_log.answer(ATTEMPT, ()) == DOUBT


def test_a_peer_is_asked_at_least_once_however_short_the_bound() -> None:
    assert resolve_with_manual_clock(voted_yes(), {1}, Script(r1=[COMMITTED]), timeout_s=0.0) is Resolution.COMMIT


def test_each_newly_known_death_asks_every_member_again() -> None:
    script = Script(r1=[DOUBT], r2=[None], r3=[None], r4=[DOUBT])
    dead: set[int] = set()

    def is_dead(slot: int) -> bool:
        # 2 is found dead in the first round, 3 once every other peer has answered under that.
        if (4, frozenset({2})) in script.asked:
            dead.add(3)
        return slot in dead | {2}

    assert resolve_with_manual_clock(voted_yes(), {1, 2, 3, 4}, script, is_dead) is Resolution.ABORT
    assert [dead for slot, dead in script.asked if slot == 1] == [
        frozenset(),
        frozenset({2}),
        frozenset({2, 3}),
    ]
    assert (4, frozenset({2, 3})) in script.asked


def test_a_member_that_a_peer_reported_dead_is_ignored_although_it_answers() -> None:
    attempt_log = voted_yes()
    attempt_log.answer(ATTEMPT, {1})

    assert resolve_with_manual_clock(attempt_log, {1}, Script(r1=[COMMITTED])) is Resolution.TIMED_OUT
    assert resolve_with_manual_clock(attempt_log, {1}, Script(r1=[COMMITTED]), lambda slot: True) is Resolution.ABORT


def test_resolving_a_committed_attempt_raises() -> None:
    attempt_log = voted_yes()
    attempt_log.record_committed(ATTEMPT, HASH)

    with pytest.raises(IllegalAttemptState, match=r"attempt 17\.3 is committed and cannot become doubt"):
        resolve_with_manual_clock(attempt_log, {1}, Script())


# ---- the attempt log ----


def test_an_attempt_log_replies_with_the_last_recorded_state() -> None:
    attempt_log = AttemptLog()
    assert attempt_log.answer("1", ()) == UNKNOWN
    attempt_log.open("1")
    assert attempt_log.answer("1", ()) == OPEN
    attempt_log.record_doubt("1")
    assert attempt_log.answer("1", ()) == DOUBT
    attempt_log.record_committed("1", HASH)
    assert attempt_log.answer("1", ()) == COMMITTED


@pytest.mark.parametrize("last", ["novote", "aborted", "committed"])
@pytest.mark.parametrize("then", ["novote", "doubt", "aborted", "committed", "other"])
def test_a_final_state_of_an_attempt_cannot_change(last: str, then: str) -> None:
    says: dict[str, Callable[[AttemptLog], None]] = {
        "novote": lambda attempt_log: attempt_log.record_novote(ATTEMPT),
        "doubt": lambda attempt_log: attempt_log.record_doubt(ATTEMPT),
        "aborted": lambda attempt_log: attempt_log.record_aborted(ATTEMPT),
        "committed": lambda attempt_log: attempt_log.record_committed(ATTEMPT, HASH),
        "other": lambda attempt_log: attempt_log.record_committed(ATTEMPT, OTHER_HASH),
    }
    attempt_log = voted_yes()
    says[last](attempt_log)
    reply = attempt_log.answer(ATTEMPT, ())

    if then == last:
        says[then](attempt_log)
    else:
        with pytest.raises(IllegalAttemptState, match="cannot become"):
            says[then](attempt_log)
    assert attempt_log.answer(ATTEMPT, ()) == reply


def test_a_member_that_voted_yes_cannot_take_it_back() -> None:
    attempt_log = voted_yes()
    attempt_log.record_doubt(ATTEMPT)

    with pytest.raises(IllegalAttemptState, match="is doubt and cannot become novote"):
        attempt_log.record_novote(ATTEMPT)


def test_a_member_reported_dead_is_ignored_only_in_that_attempt() -> None:
    attempt_log = AttemptLog()
    for attempt in ("1", "2"):
        attempt_log.open(attempt)
        attempt_log.record_doubt(attempt)
    attempt_log.answer("1", {3})
    attempt_log.answer("1", ())

    assert not attempt_log.accept("1", 3, HASH)
    assert attempt_log.answer("1", ()) == DOUBT
    assert attempt_log.accept("2", 3, HASH)
    assert attempt_log.accept("1", 4, HASH)


def test_an_attempt_log_forgets_the_oldest_attempts() -> None:
    attempt_log = AttemptLog(keep=2)
    for attempt in ("1", "2", "3"):
        attempt_log.open(attempt)

    assert [attempt_log.answer(attempt, ()) for attempt in ("1", "2", "3")] == [UNKNOWN, OPEN, OPEN]
    with pytest.raises(IllegalAttemptState, match="attempt 1 was never opened, or is forgotten"):
        attempt_log.record_aborted("1")
    with pytest.raises(ValueError, match="at least one attempt, not 0"):
        AttemptLog(keep=0)


def test_an_attempt_is_opened_once() -> None:
    attempt_log = voted_yes()
    attempt_log.record_novote(ATTEMPT)

    with pytest.raises(IllegalAttemptState, match=r"attempt 17\.3 was opened before: it is novote"):
        attempt_log.open(ATTEMPT)


@given(st.sampled_from(AttemptState), st.integers(-(2**63), 2**63 - 1))
def test_a_reply_survives_a_round_trip(state: AttemptState, candidate: int) -> None:
    reply = AttemptReply(state=state, candidate=candidate)

    assert AttemptReply.from_mapping(reply.as_mapping()) == reply


@pytest.mark.parametrize(
    "values",
    [
        {},
        {"word": "doubt"},
        {"word": "perhaps", "candidate": 0},
        {"word": None, "candidate": 0},
        {"word": "committed", "candidate": "0"},
        {"word": "committed", "candidate": True},
        {"word": "committed", "candidate": 2**63},
    ],
)
def test_a_malformed_reply_is_refused(values: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"invalid reply|is not a valid AttemptState"):
        AttemptReply.from_mapping(values)


# ---- a network of members that die, and messages that get lost ----

SEEDS = range(4000)


class Killed(BaseException):
    """Ends the thread of a member that died."""


@dataclass(frozen=True, kw_only=True)
class Failures:
    """What goes wrong in a simulated run."""

    deaths: int = 0
    """At most."""
    death: float = 0.0
    """Chance of one at each step of the run."""
    last_words: float = 0.0
    """Chance that a member that has answered dies while its answer is under way."""
    loss: float = 0.0
    """Chance that a question is lost, and that an answer is."""
    known: float = 1.0
    """Chance that a death is detected by a poll."""
    burst_ends: float = 0.25
    """Chance at each step that another member runs next."""
    novote: float = 0.0
    passes: float = 0.5
    """Chance that a member sees a vote pass that all said yes in."""
    timeout_s: float = 0.5


@dataclass(kw_only=True)
class Member:
    """A member's attempt log, and the thread that runs its part. Only the baton's holder runs."""

    slot: int
    attempt_log: AttemptLog
    baton: threading.Lock = field(default_factory=threading.Lock)
    thread: threading.Thread | None = None
    clock: ManualClock = field(default_factory=ManualClock)
    alive: bool = True
    yes: bool = False
    outcome: Resolution | None = None
    by_doubt: bool = False


class Network:
    """One attempt of a few members, run step by step in an order, with deaths and losses, that a seed decides."""

    def __init__(
        self,
        seed: int,
        failures: Failures,
        *,
        make_attempt_log: type[AttemptLog] = AttemptLog,
        tell_dead: bool = True,
        cache: bool = False,
    ) -> None:
        self._rng = random.Random(seed)
        self._failures = failures
        self._tell_dead = tell_dead
        self._cache = cache
        self._over = threading.Event()
        self._deaths = failures.deaths
        self.members = [
            Member(slot=slot, attempt_log=make_attempt_log()) for slot in range(self._rng.choice([2, 3, 3, 4]))
        ]
        self._refuser = self._rng.choice(self.members) if self._happens(failures.novote) else None

    def run(self) -> None:
        for member in self.members:
            member.baton.acquire()
            member.thread = threading.Thread(target=self._body, args=(member,))
            member.thread.start()
        self._rng.choice(self.members).baton.release()
        assert self._over.wait(60)

    @property
    def survivors(self) -> list[Member]:
        return [member for member in self.members if member.alive]

    def _happens(self, chance: float) -> bool:
        return self._rng.random() < chance

    def _pause(self, member: Member, burst_ends: float | None = None) -> None:
        """Let others run, any number of steps; does not return to a member that died meanwhile.

        Members run in bursts: what is rare needs one of them to stand still while another gets far.
        """
        if self._happens(self._failures.death):
            self._kill(self._rng.choice(self.members))
        if self._happens(self._failures.burst_ends if burst_ends is None else burst_ends):
            self._hand_on()
            member.baton.acquire()
        if not member.alive:
            raise Killed

    def _kill(self, member: Member) -> None:
        if self._deaths:
            self._deaths -= 1
            member.alive = False

    def _hand_on(self) -> None:
        running = [other for other in self.members if other.thread is not None]
        if running:
            self._rng.choice(running).baton.release()
        else:
            self._over.set()

    def _body(self, member: Member) -> None:
        member.baton.acquire()
        try:
            if member.alive:
                member.outcome = self._attempt(member)
                if member.outcome is Resolution.TIMED_OUT:
                    member.alive = False  # It restarts.
        except Killed:
            pass
        finally:
            member.thread = None
            self._hand_on()

    def _attempt(self, member: Member) -> Resolution:
        member.attempt_log.open(ATTEMPT)
        self._pause(member)
        if member is self._refuser:
            member.attempt_log.record_novote(ATTEMPT)
            return Resolution.ABORT
        member.yes = True
        self._pause(member)
        while not all(other.yes for other in self.members) and self._happens(0.9):
            self._pause(member, 1.0)
        if all(other.yes for other in self.members) and self._happens(self._failures.passes):
            member.attempt_log.record_committed(ATTEMPT, HASH)
            return Resolution.COMMIT
        if self._refuser is not None and self._happens(0.3):
            member.attempt_log.record_aborted(ATTEMPT)
            return Resolution.ABORT
        member.by_doubt = True
        heard: dict[int, AttemptReply] = {}

        def ask(slot: int, attempt: str, dead: frozenset[int]) -> AttemptReply | None:
            if self._cache and slot in heard:
                return heard[slot]
            self._pause(member)
            peer = self.members[slot]
            if self._happens(self._failures.loss) or not peer.alive:
                return None
            reply = peer.attempt_log.answer(attempt, dead if self._tell_dead else frozenset())
            if self._happens(self._failures.last_words):
                self._kill(peer)
            for _ in range(self._rng.choice([0, 0, 1, 8])):
                self._pause(member, 1.0)
            if self._happens(self._failures.loss):
                return None
            if reply.state is AttemptState.DOUBT:
                heard[slot] = reply
            return reply

        def is_dead(slot: int) -> bool:
            self._pause(member)
            return not self.members[slot].alive and self._happens(self._failures.known)

        def wait(seconds: float) -> None:
            member.clock.advance(seconds)
            self._pause(member)

        return resolve(
            ATTEMPT,
            HASH,
            [other.slot for other in self.members if other is not member],
            member.attempt_log,
            ask=ask,
            is_dead=is_dead,
            timeout_s=self._failures.timeout_s,
            monotonic=member.clock.monotonic,
            wait=wait,
        )


def failures_of(seed: int) -> Failures:
    """Other failure rates for each seed, from none to high."""
    rng = random.Random(f"weather {seed}")
    return Failures(
        deaths=rng.choice([0, 1, 1, 1, 2, 3]),
        death=rng.choice([0.0, 0.02, 0.1]),
        last_words=rng.choice([0.0, 0.2, 0.5]),
        loss=rng.choice([0.0, 0.1, 0.4]),
        known=rng.choice([0.5, 0.8, 1.0]),
        burst_ends=rng.choice([0.05, 0.15, 0.5]),
        novote=rng.choice([0.0, 0.0, 0.3]),
        passes=rng.choice([0.2, 0.3, 0.5]),
    )


def ends_apart(network: Network) -> bool:
    """Whether, once it has run, one survivor committed and another aborted."""
    network.run()
    return {Resolution.COMMIT, Resolution.ABORT} <= {member.outcome for member in network.survivors}


def test_survivors_never_disagree_on_an_attempt() -> None:
    ends: Counter[tuple[Resolution | None, bool]] = Counter()
    for seed in SEEDS:
        network = Network(seed, failures_of(seed))

        assert not ends_apart(network), f"seed {seed}"
        if any(member.outcome is Resolution.COMMIT for member in network.members):
            assert all(member.yes for member in network.members), f"seed {seed}"
        for member in network.survivors:
            state = member.attempt_log.answer(ATTEMPT, ()).state
            assert (state is AttemptState.COMMITTED) == (member.outcome is Resolution.COMMIT), f"seed {seed}"
        ends.update((member.outcome, member.by_doubt) for member in network.survivors)

    # All of it happened often: the runs are not all calm, and not all hopeless.
    assert ends[Resolution.COMMIT, True] > 300
    assert ends[Resolution.ABORT, True] > 300
    assert ends[Resolution.COMMIT, False] > 300


def test_a_lossless_network_resolves_every_doubt() -> None:
    for seed in range(500):
        network = Network(seed, Failures(deaths=2, death=0.05, novote=0.05, timeout_s=60.0))

        assert not ends_apart(network), f"seed {seed}"
        assert Resolution.TIMED_OUT not in {member.outcome for member in network.members}, f"seed {seed}"


class Credulous(AttemptLog):
    """Gives its promises and does not keep them."""

    def accept(self, attempt: str, member: int, candidate: int) -> bool:
        self.record_committed(attempt, candidate)
        return True


def test_simulation_diverges_if_members_accept_replies_from_dead_members() -> None:
    assert any(ends_apart(Network(seed, failures_of(seed), make_attempt_log=Credulous)) for seed in SEEDS)


def test_simulation_diverges_if_queries_omit_dead_members() -> None:
    assert any(ends_apart(Network(seed, failures_of(seed), tell_dead=False)) for seed in SEEDS)


def test_simulation_diverges_if_stale_replies_count() -> None:
    assert any(ends_apart(Network(seed, failures_of(seed), cache=True)) for seed in SEEDS)
