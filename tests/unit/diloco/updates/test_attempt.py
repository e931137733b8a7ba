"""How an attempt comes to its candidate: all members in threads, over real groups, each with parameters of its own."""

import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Literal

import pytest
import torch
from torch import nn

from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.quorum import Quorum, QuorumFailed, QuorumNumbering
from elastic_train.diloco.common.reduce import ErrorFeedback, Reducer
from elastic_train.diloco.common.reports import MemberReport, MemberStatus
from elastic_train.diloco.compress import make_codec
from elastic_train.diloco.engine import IncompatibleReplica
from elastic_train.diloco.updates.attempt import AttemptRunner, BackgroundAttempt, NonFiniteMean
from elastic_train.diloco.updates.contribution import Contribution
from elastic_train.diloco.updates.interval_length import EmptyInterval
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment, flatten
from elastic_train.exchange.communicator import ExchangeError
from elastic_train.lighthouse.members import Member as Incarnation
from tests.support.peer_groups import CPU, Members, members
from tests.support.reports import NEWEST, REPORT
from tests.support.sync_fakes import FakeRequest

TIMEOUT_S = 30.0
SIZES = (11, 7)
BUCKET_BYTES = 16
TOKENS = (10, 30, 5)
OUTER = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.01)


class Member:
    """One replica of one rank, which has trained since the anchor that all have."""

    def __init__(
        self,
        rank: int,
        peer_group: PeerGroup,
        *,
        report: dict[str, Any],
        weighting: str = "tokens",
        compression: Literal["none", "bf16", "int8", "int4"] = "none",
        outer: OuterOptimizer = OUTER,
        sizes: Sequence[int] = SIZES,
    ) -> None:
        common, own = torch.Generator().manual_seed(7), torch.Generator().manual_seed(100 + rank)
        self.rank, self.peer_group = rank, peer_group
        self.parameters = [nn.Parameter(torch.randn(size, generator=common)) for size in sizes]
        modules = [nn.ParameterList([parameter]) for parameter in self.parameters]
        self.fragments: list[FlatFragment] = flatten(modules, device=CPU, pin_memory=False)
        for fragment in self.fragments:
            fragment.committed.momentum.copy_(torch.randn(fragment.numel, generator=common))
        for parameter in self.parameters:
            parameter.data += torch.randn(parameter.shape, generator=own)
        self.report = replace(REPORT, slot=rank, weight_tokens=TOKENS[rank], **report)
        self.progress = torch.full((2, 4), 10**rank, dtype=torch.int64)
        self.points: list[str] = []
        self.quorums: list[tuple[int, list[int]]] = []
        self.refuses = False
        self.on_fault_point: Callable[[str], None] = self.points.append
        self.numbering = QuorumNumbering()
        incarnations = tuple(Incarnation(slot, 0) for slot in range(peer_group.world))
        self.quorum = Quorum(key=0xAB, number=3, members=incarnations, rank=rank)
        self.quorum_request = FakeRequest(self.quorum)
        self.gave_up = False
        self._abort, peer_group.abort = peer_group.abort, self._give_up  # type: ignore[method-assign]
        self.feedback = ErrorFeedback() if compression != "none" else None
        self.runner = AttemptRunner(
            request=self.quorum_request,
            numbering=self.numbering,
            peer_group=peer_group,
            reducer=Reducer(peer_group, make_codec(compression)),
            outer=lambda: outer,
            fragments=self.fragments,
            weighting=weighting,
            bucket_bytes=BUCKET_BYTES,
            on_fault_point=self._pass,
            on_quorum=self._on_quorum,
        )

    def _give_up(self) -> None:
        self.gave_up = True
        self._abort()

    def _pass(self, point: str) -> None:
        self.on_fault_point(point)

    def _on_quorum(self, number: int, reports: Sequence[MemberReport]) -> None:
        if self.refuses:
            raise EmptyInterval
        self.quorums.append((number, [report.slot for report in reports]))

    @property
    def fragment(self) -> int:
        """Which one this member brings."""
        return self.report.outer_step % len(self.fragments)

    def run(self, *, stored: bool = False) -> AttemptResult:
        fragment, kept = self.fragments[self.fragment], None
        if stored:
            kept = torch.empty(fragment.numel)
            fragment.write_pseudo_gradient(kept)
            # The inner steps beside the sync are no part of it.
            self.parameters[self.fragment].data += 9.0
        contribution = Contribution(
            fragment=self.fragment, report=self.report, trained_tokens=0, progress=self.progress, stored=kept
        )
        return self.runner.run(contribution, self.feedback)

    def state_hashes(self) -> list[int]:
        """What no attempt may touch: the outer state, and the parameters."""
        parameters = [hash(tuple(parameter.tolist())) for parameter in self.parameters]
        return [fragment.committed.hash() for fragment in self.fragments] + parameters

    def candidates(self) -> list[int]:
        return [fragment.candidate.hash() for fragment in self.fragments]


class World:
    """All members of one quorum."""

    def __init__(self, joined: Members, reports: dict[int, dict[str, Any]] | None = None, **settings: Any) -> None:
        self._joined = joined
        self.members = [
            Member(rank, peer_group, report=(reports or {}).get(rank, {}), **settings)
            for rank, peer_group in enumerate(joined.peer_groups)
        ]

    def run(self, **how: Any) -> list[AttemptResult]:
        return self._joined.each(lambda rank: self.members[rank].run(**how))

    def oracle(self, weights: Sequence[float], fragment: int = NEWEST % 2) -> tuple[torch.Tensor, torch.Tensor]:
        """Anchor and momentum of the candidate, in float64."""
        state = self.members[0].fragments[fragment].committed
        anchor, momentum = state.anchor.double(), state.momentum.double()
        outer = self.members[0].runner._outer()
        g = outer.weight_decay * anchor
        for member, weight in zip(self.members, weights, strict=True):
            if weight:
                g = g + weight * (anchor - member.parameters[fragment].detach().double())
        after = outer.momentum * momentum + g
        return anchor - outer.lr * (g + outer.momentum * after if outer.nesterov else after), after


@pytest.fixture(scope="module")
def pair() -> Iterator[Members]:
    """Two members, for attempts that leave their group whole."""
    with members(2) as joined:
        yield joined


@pytest.fixture(scope="module")
def three() -> Iterator[Members]:
    """The same of three."""
    with members(3) as joined:
        yield joined


def by_tokens(*ranks: int) -> list[float]:
    total = sum(TOKENS[rank] for rank in ranks)
    return [TOKENS[rank] / total if rank in ranks else 0.0 for rank in range(3)]


def check_candidate(
    member: Member,
    expected: tuple[torch.Tensor, torch.Tensor],
    fragment: int = NEWEST % 2,
    *,
    rtol: float = 1e-5,
    atol: float = 1e-6,
) -> None:
    candidate = member.fragments[fragment].candidate
    torch.testing.assert_close(candidate.anchor.double(), expected[0], rtol=rtol, atol=atol)
    torch.testing.assert_close(candidate.momentum.double(), expected[1], rtol=rtol, atol=atol)


# -- the candidate -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("weighting", ["tokens", "uniform"])
@pytest.mark.parametrize("stored", [False, True])
def test_all_members_compute_the_weighted_step(size: int, weighting: str, stored: bool) -> None:
    with members(size) as joined:
        world = World(joined, weighting=weighting)
        total = sum(TOKENS[:size])
        shares = [TOKENS[rank] / total if weighting == "tokens" else 1 / size for rank in range(size)]
        expected = world.oracle(shares)

        attempts = world.run(stored=stored)
        assert not any(member.gave_up for member in world.members)

    for member, attempt in zip(world.members, attempts, strict=True):
        assert attempt.error is None
        assert attempt.complete
        assert attempt.status is MemberStatus.OK
        check_candidate(member, expected)
        assert attempt.candidate_hash == member.fragments[0].candidate.hash()
        assert [report.slot for report in attempt.participants] == list(range(size))
        assert attempt.quorum == member.quorum
        assert attempt.progress is not None
        assert attempt.progress.tolist() == [[sum(10**rank for rank in range(size))] * 4] * 2
        assert member.points == ["reduce"]
    assert len({attempt.candidate_hash for attempt in attempts}) == 1


@pytest.mark.parametrize("outer_step", [NEWEST, NEWEST + 1])
def test_the_fragment_whose_turn_it_is_becomes_a_candidate(pair: Members, outer_step: int) -> None:
    world = World(pair, {rank: {"outer_step": outer_step} for rank in range(2)})
    expected = world.oracle([0.25, 0.75], outer_step % 2)
    before = [member.state_hashes() for member in world.members]

    world.run()

    for member in world.members:
        check_candidate(member, expected, outer_step % 2)
        assert not member.fragments[1 - outer_step % 2].candidate.anchor.any()
    assert [member.state_hashes() for member in world.members] == before


@pytest.mark.parametrize("nesterov", [False, True])
def test_the_outer_step_is_that_of_torch(pair: Members, nesterov: bool) -> None:
    world = World(pair, outer=OuterOptimizer(lr=0.5, momentum=0.8, nesterov=nesterov, weight_decay=0.1))
    fragment = world.members[0].fragments[0]
    parameter = nn.Parameter(fragment.committed.anchor.clone())
    sgd = torch.optim.SGD([parameter], lr=0.5, momentum=0.8, nesterov=nesterov, weight_decay=0.1)
    sgd.state[parameter]["momentum_buffer"] = fragment.committed.momentum.clone()
    deltas = [member.fragments[0].committed.anchor - member.parameters[0].detach() for member in world.members]
    parameter.grad = 0.25 * deltas[0] + 0.75 * deltas[1]

    world.run()
    sgd.step()

    torch.testing.assert_close(world.members[1].fragments[0].candidate.anchor, parameter.detach())


@pytest.mark.parametrize(("compression", "atol"), [("bf16", 0.05), ("int8", 0.1), ("int4", 1.5)])
def test_a_compressed_candidate_is_equal_on_all_members_and_near_the_exact_one(
    three: Members, compression: Literal["bf16", "int8", "int4"], atol: float
) -> None:
    world = World(three, compression=compression)
    expected = world.oracle(by_tokens(0, 1, 2))

    attempts = world.run()

    assert len({attempt.candidate_hash for attempt in attempts}) == 1
    for member in world.members:
        check_candidate(member, expected, rtol=0.0, atol=atol)


def test_a_repeated_attempt_gives_the_same_candidate(pair: Members) -> None:
    world = World(pair)

    first, second = world.run(), world.run()

    assert [attempt.candidate_hash for attempt in first] == [attempt.candidate_hash for attempt in second]


def test_a_member_that_has_no_tokens_weighs_nothing_and_gets_the_candidate(three: Members) -> None:
    world = World(three)
    world.members[1].report = replace(world.members[1].report, weight_tokens=0)
    expected = world.oracle(by_tokens(0, 2))

    attempts = world.run()

    assert len({attempt.candidate_hash for attempt in attempts}) == 1
    assert attempts[1].status is MemberStatus.OK
    check_candidate(world.members[1], expected)


def test_a_fragment_without_parameters_is_synced_all_the_same(pair: Members) -> None:
    world = World(pair, sizes=(0, 3))

    attempts = world.run()

    assert all(attempt.complete for attempt in attempts)
    assert len({attempt.candidate_hash for attempt in attempts}) == 1
    assert [member.points for member in world.members] == [["reduce"]] * 2


def test_members_agree_on_a_quorum_number_that_survives_lighthouse_restarts(pair: Members) -> None:
    world = World(pair)
    # One was there before the Lighthouse began to count anew.
    world.members[1].numbering.base = 40

    attempts = world.run()

    assert [member.quorums for member in world.members] == [[(43, [0, 1])]] * 2
    # The ranks of a replica compare the reports before they vote, and may have other bases.
    assert [attempt.reports for attempt in World(pair).run()] == [attempt.reports for attempt in attempts]


# -- members that do not count -----------------------------------------------------------------------------------------


def check_left_out(world: World, left_out: int, status: MemberStatus, **how: bool) -> None:
    """One member does not count: all data goes its way, and that member has nothing of it."""
    others, member = [rank for rank in range(3) if rank != left_out], world.members[left_out]
    expected = world.oracle(by_tokens(*others))
    before = [fragment.committed.hash() for fragment in member.fragments], member.candidates()

    attempts = world.run(**how)

    for attempt in attempts:
        assert attempt.error is None
        assert attempt.complete
        assert attempt.outer_step == NEWEST
        assert [report.slot for report in attempt.participants] == others
        assert attempt.progress is not None
        assert attempt.progress.tolist() == [[sum(10**rank for rank in others)] * 4] * 2
    assert attempts[left_out].status is status
    assert attempts[left_out].candidate_hash == 0
    assert ([fragment.committed.hash() for fragment in member.fragments], member.candidates()) == before
    assert len({attempts[rank].candidate_hash for rank in others}) == 1
    for rank in others:
        # Of what is compressed this is the error that int8 may have.
        check_candidate(world.members[rank], expected, rtol=0.0, atol=1e-5 if member.feedback is None else 0.1)


@pytest.mark.parametrize("compression", ["none", "int8"])
@pytest.mark.parametrize("left_out", [0, 2])
@pytest.mark.parametrize("stored", [False, True])
def test_a_member_that_is_behind_passes_on_zeros_for_the_fragment_of_the_others(
    three: Members, compression: str, left_out: int, stored: bool
) -> None:
    world = World(three, {left_out: {"outer_step": NEWEST - 1, "state_hash": 9}}, compression=compression)
    assert world.members[left_out].fragment != NEWEST % 2

    check_left_out(world, left_out, MemberStatus.BEHIND, stored=stored)


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
@pytest.mark.parametrize("compression", ["none", "int8"])
def test_a_member_that_is_not_finite_weighs_nothing(three: Members, value: float, compression: str) -> None:
    world = World(three, {1: {"finite": False}}, compression=compression)
    world.members[1].parameters[0].data[3] = value

    check_left_out(world, 1, MemberStatus.NON_FINITE)


def test_a_member_that_has_diverged_is_not_in_the_average(three: Members) -> None:
    check_left_out(World(three, {1: {"state_hash": 2}}), 1, MemberStatus.DIVERGED)


def test_the_state_of_a_member_that_has_committed_wins_against_more_copies_of_another(three: Members) -> None:
    attempts = World(three, {2: {"state_hash": 2, "has_committed": True}}).run()

    assert [attempt.status for attempt in attempts] == [MemberStatus.DIVERGED] * 2 + [MemberStatus.OK]


def test_if_no_member_is_finite_there_is_no_candidate(pair: Members) -> None:
    world = World(pair, {rank: {"finite": False} for rank in range(2)})

    attempts = world.run()

    assert [(attempt.complete, attempt.candidate_hash, attempt.participants) for attempt in attempts] == [
        (True, 0, [])
    ] * 2


# -- attempts that fail ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("other", [{"layout_digest": 2}, {"config_digest": 2}])
@pytest.mark.parametrize(("size", "foreign"), [(2, 1), (3, 0), (3, 2)])
def test_a_member_with_another_config_raises_and_its_peers_name_it(
    size: int, foreign: int, other: dict[str, int]
) -> None:
    with members(size) as joined:
        world = World(joined, {foreign: other})
        before = [member.state_hashes() for member in world.members]

        def act(rank: int) -> str:
            try:
                attempt = world.members[rank].run()
            except IncompatibleReplica as error:
                return f"foreign: {error}"
            assert not attempt.complete
            assert attempt.candidate_hash == 0
            return str(attempt.error)

        attempts = joined.each(act)

    message = attempts.pop(foreign)
    assert message.startswith(f"foreign: replica {foreign} has another config or other parameter shapes")
    assert str([rank for rank in range(size) if rank != foreign]) in message
    assert attempts == [f"replicas [{foreign}] run another config or model and are kept out"] * (size - 1)
    assert [member.state_hashes() for member in world.members] == before
    assert [member.points for member in world.members] == [[]] * size


@pytest.mark.parametrize("refusing", [{0}, {0, 1}])
def test_an_attempt_that_is_refused_after_the_reports_changes_no_state(refusing: set[int]) -> None:
    with members(2) as joined:
        world = World(joined)
        for rank in refusing:
            world.members[rank].refuses = True
        before = [(member.state_hashes(), member.candidates()) for member in world.members]

        attempts = world.run()
        # So that no peer waits for it.
        assert all(member.gave_up for member in world.members)

    for rank, attempt in enumerate(attempts):
        assert isinstance(attempt.error, EmptyInterval if rank in refusing else ExchangeError)
        assert not attempt.complete
        assert attempt.candidate_hash == 0
        assert attempt.quorum == world.members[rank].quorum
        assert len(attempt.reports) == 2
    assert [(member.state_hashes(), member.candidates()) for member in world.members] == before


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("compression", ["none", "bf16", "int8", "int4"])
@pytest.mark.parametrize("value", [torch.inf, -torch.inf, torch.nan])
def test_a_non_finite_anchor_fails_the_attempt_on_all_members(
    size: int, compression: Literal["none", "bf16", "int8", "int4"], value: float
) -> None:
    with members(size) as joined:
        world = World(joined, compression=compression)
        # A bit flipped in the memory of one of them: its parameters, and what it says, are as they should be.
        world.members[1].fragments[0].committed.anchor[2] = value
        before = [member.state_hashes() for member in world.members]

        attempts = world.run()

    assert [type(attempt.error) for attempt in attempts] == [NonFiniteMean] * size
    assert not any(attempt.complete or attempt.candidate_hash for attempt in attempts)
    assert [member.state_hashes() for member in world.members] == before


def test_a_non_finite_momentum_fails_the_attempt_only_on_its_member() -> None:
    with members(2) as joined:
        world = World(joined)
        world.members[1].fragments[0].committed.momentum[2] = torch.inf

        sound, damaged = world.run()

    assert isinstance(damaged.error, NonFiniteMean)
    assert (sound.error, sound.complete) == (None, True)


@pytest.mark.parametrize("failing", [0, 1])
def test_a_member_that_stops_in_the_middle_of_the_data_stops_the_others(failing: int) -> None:
    def stop(point: str) -> None:
        raise OSError(f"no memory at {point}")

    with members(2) as joined:
        world = World(joined)
        world.members[failing].on_fault_point = stop
        before = [member.state_hashes() for member in world.members]

        attempts = world.run()

    assert isinstance(attempts[failing].error, OSError)
    assert isinstance(attempts[1 - failing].error, ExchangeError)
    assert not any(attempt.complete or attempt.candidate_hash for attempt in attempts)
    assert [member.state_hashes() for member in world.members] == before


def test_a_failed_quorum_request_ends_the_attempt() -> None:
    with members(1) as joined:
        world = World(joined)
        world.members[0].quorum_request._answer = QuorumFailed("the Lighthouse is gone")

        (attempt,) = world.run()

    assert isinstance(attempt.error, QuorumFailed)
    assert (attempt.quorum, attempt.reports, attempt.complete) == (None, [], False)
    assert world.members[0].quorums == []


# -- beside the inner steps --------------------------------------------------------------------------------------------


class CountingGroup(PeerGroup):
    """A peer group whose count of operations the test sets. It counts how often that is read."""

    def __init__(self) -> None:
        self.device = CPU
        self.begun = 0
        self.looks = 0
        self.looked_often = threading.Event()

    @property
    def operations(self) -> int:  # type: ignore[override]
        self.looks += 1
        if self.looks > 5:
            self.looked_often.set()
        return self.begun


def test_a_background_attempt_can_be_cancelled_before_its_quorum() -> None:
    quorum_request, attempts = FakeRequest(), []

    def attempt() -> AttemptResult:
        attempts.append("attempted")
        return AttemptResult()

    background = BackgroundAttempt(quorum_request, CountingGroup(), attempt, CPU)
    assert quorum_request.waits.wait(TIMEOUT_S)

    assert background.cancel()

    # It ended, so a quorum that comes now is another's to take.
    assert not background._thread.is_alive()
    quorum_request.answered.set()
    assert attempts == []


def test_a_background_attempt_cannot_be_cancelled_after_its_quorum() -> None:
    quorum_request, running, go, end = FakeRequest(), threading.Event(), threading.Event(), AttemptResult()

    def attempt() -> AttemptResult:
        running.set()
        assert go.wait(TIMEOUT_S)
        return end

    background = BackgroundAttempt(quorum_request, CountingGroup(), attempt, CPU)
    quorum_request.answered.set()
    assert running.wait(TIMEOUT_S)

    assert not background.cancel()
    go.set()
    assert background.wait(lambda: None) is end
    assert not background.cancel()


def test_a_background_attempt_takes_the_quorum_that_was_there_before_it() -> None:
    quorum_request, end = FakeRequest(), AttemptResult()
    quorum_request.answered.set()

    assert BackgroundAttempt(quorum_request, CountingGroup(), lambda: end, CPU).wait(lambda: None) is end


def test_each_operation_of_a_background_attempt_is_a_sign_of_life() -> None:
    quorum_request, peer_group, heard = FakeRequest(), CountingGroup(), threading.Semaphore(0)
    signs: list[int] = []

    def alive() -> None:
        signs.append(peer_group.begun)
        heard.release()

    def attempt() -> AttemptResult:
        for number in range(1, 4):
            peer_group.begun = number
            # The next one begins when this one was noticed.
            while signs[-1:] != [number]:
                assert heard.acquire(timeout=TIMEOUT_S)
        return AttemptResult()

    quorum_request.answered.set()
    BackgroundAttempt(quorum_request, peer_group, attempt, CPU).wait(alive)

    assert [number for number in signs if number] == [1, 2, 3]


def test_an_attempt_that_hangs_is_no_sign_of_life() -> None:
    quorum_request, peer_group, signs = FakeRequest(), CountingGroup(), []

    def attempt() -> AttemptResult:
        peer_group.begun = 1
        assert peer_group.looked_often.wait(TIMEOUT_S)
        return AttemptResult()

    background = BackgroundAttempt(quorum_request, peer_group, attempt, CPU)
    quorum_request.answered.set()
    background.wait(lambda: signs.append(peer_group.begun))

    assert peer_group.looks > 5
    # The first look may be from before it hung.
    assert signs in ([1], [0, 1])


@pytest.mark.parametrize("error", [IncompatibleReplica("another model"), SystemExit(3)], ids=["foreign", "exit"])
def test_a_fatal_error_of_a_background_attempt_is_raised_in_the_main_thread(error: BaseException) -> None:
    quorum_request = FakeRequest()

    def attempt() -> AttemptResult:
        raise error

    background = BackgroundAttempt(quorum_request, CountingGroup(), attempt, CPU)
    quorum_request.answered.set()

    with pytest.raises(type(error)) as raised:
        background.wait(lambda: None)
    assert raised.value is error


def test_an_error_in_the_wait_for_the_quorum_is_raised_in_the_main_thread() -> None:
    quorum_request = FakeRequest()
    quorum_request.wait = lambda timeout_s: 1 / 0

    with pytest.raises(ZeroDivisionError):
        BackgroundAttempt(quorum_request, CountingGroup(), AttemptResult, CPU).wait(lambda: None)


def test_a_background_attempt_raises_on_an_incompatible_replica() -> None:
    with members(2) as joined:
        world = World(joined, {1: {"layout_digest": 2}})
        for member in world.members:
            member.quorum_request.answered.set()

        def act(rank: int) -> AttemptResult | None:
            member = world.members[rank]
            try:
                return BackgroundAttempt(member.quorum_request, member.peer_group, member.run, CPU).wait(lambda: None)
            except IncompatibleReplica:
                return None

        home, foreign = joined.each(act)

    assert foreign is None
    assert home is not None
    assert "replicas [1]" in str(home.error)
