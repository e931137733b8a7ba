import itertools
import sys
from collections.abc import Callable, Iterator, Sequence

import pytest
import torch

from elastic_train.diloco.common.reduce import ErrorFeedback, Reducer, Residual
from elastic_train.diloco.compress import BLOCK, Bfloat16, make_codec
from elastic_train.exchange.communicator import ExchangeError
from tests.support.allocations import Allocations
from tests.support.peer_groups import Members, members, reduce_in_place, without_kernels

CODECS = ("none", "bf16", "int8", "int4")
LOSSY = ("bf16", "int8", "int4")
SIZES = (1, 2, 5, 127, 128, 129, 383, 385, 1000, 4097)
STEPS = {"none": 2**22, "bf16": 2**7, "int8": 127, "int4": 7}
"""The largest magnitude of a block, divided by this, is the coarsest that its numbers are rounded to."""


@pytest.fixture(scope="module", params=[1, 2, 3], ids="world{}".format)
def joined(request: pytest.FixtureRequest) -> Iterator[Members]:
    with members(request.param) as connected:
        yield connected


@pytest.fixture(scope="module")
def two() -> Iterator[Members]:
    with members(2) as connected:
        yield connected


@pytest.fixture(scope="module")
def three() -> Iterator[Members]:
    with members(3) as connected:
        yield connected


@pytest.fixture(params=["two", "three"])
def peers(request: pytest.FixtureRequest) -> Members:
    connected: Members = request.getfixturevalue(request.param)
    return connected


def some_weights(world: int) -> list[float]:
    return {1: [1.0], 2: [0.3, 0.7], 3: [0.5, 0.1, 0.4]}[world]


def gradients(world: int, numel: int, seed: int = 0) -> list[torch.Tensor]:
    """Unlike in size from member to member and from place to place."""
    numbers = torch.Generator().manual_seed(seed)
    scales = torch.linspace(0.1, 3.0, numel)
    return [10.0**-rank * scales * torch.randn(numel, generator=numbers) for rank in range(world)]


def mean(parts: Sequence[torch.Tensor], weights: Sequence[float]) -> torch.Tensor:
    return sum((w * d.double() for d, w in zip(parts, weights, strict=True) if w), torch.zeros(1).double())


def bound(codec: str, parts: Sequence[torch.Tensor], weights: Sequence[float]) -> float:
    """Largest error of a mean: every contribution is rounded, and with three members their sum once more."""
    half = 0.5 / STEPS[codec]
    largest = sum(w * float(d.abs().max()) for d, w in zip(parts, weights, strict=True) if w)
    first = half * largest
    second = half * (largest + first) if len(parts) > 2 else 0.0
    return first + second + 1e-6 * largest


class Reducers:
    """A reducer for each member, and its feedback if wanted."""

    def __init__(self, joined: Members, codec: str, *, feedback: bool = False) -> None:
        self._joined = joined
        self._reducers = [Reducer(peer_group, make_codec(codec)) for peer_group in joined.peer_groups]
        self.feedback = [ErrorFeedback() for _ in joined.peer_groups] if feedback else None

    def __call__(self, parts: Sequence[torch.Tensor], weights: Sequence[float], *, at: int = 0) -> list[torch.Tensor]:
        """What each member gets."""

        def act(rank: int) -> torch.Tensor:
            bucket = parts[rank].clone()
            feedback = self.feedback[rank] if self.feedback else None
            reduce_in_place(self._reducers[rank], bucket, weights, feedback=feedback, at=at)
            return bucket

        return self._joined.each(act)

    def all_feedback(self, act: Callable[[ErrorFeedback], None]) -> None:
        assert self.feedback is not None
        for feedback in self.feedback:
            act(feedback)

    def commit(self) -> None:
        self.all_feedback(ErrorFeedback.commit)

    def abort(self) -> None:
        self.all_feedback(ErrorFeedback.abort)


def the_same(results: Sequence[torch.Tensor]) -> torch.Tensor:
    """The result that all members have, to the last bit."""
    first = results[0]
    for other in results[1:]:
        assert torch.equal(first.view(torch.int32), other.view(torch.int32))
    return first


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("feedback", [False, True])
def test_mean_is_exact_to_the_codec_and_the_same_everywhere(joined: Members, codec: str, feedback: bool) -> None:
    reduce, weights = Reducers(joined, codec, feedback=feedback), some_weights(joined.world)
    # The buffers shrink and grow again on the way, and must not show what was in them before.
    for seed, numel in enumerate(SIZES + SIZES[::-1]):
        parts = gradients(joined.world, numel, seed)

        result = the_same(reduce(parts, weights, at=10_000 * seed))

        error = (result.double() - mean(parts, weights)).abs().max()
        assert error <= bound(codec, parts, weights)


@pytest.mark.parametrize("codec", CODECS)
def test_a_lone_member_keeps_every_bit_and_sends_nothing(codec: str) -> None:
    with members(1) as alone:
        reduce = Reducers(alone, codec, feedback=True)
        parts = gradients(1, 1000)

        assert torch.equal(reduce(parts, [1.0])[0], parts[0])
        assert alone.peer_groups[0].take_bytes() == 0


@pytest.mark.parametrize("codec", LOSSY)
def test_compression_sends_the_expected_share_of_the_bytes(codec: str) -> None:
    for world in (2, 3):
        with members(world) as joined:
            parts, weights = gradients(world, 30 * BLOCK), some_weights(world)
            plain = the_same(Reducers(joined, "none")(parts, weights))
            plain_bytes = joined.peer_groups[0].take_bytes()
            small = the_same(Reducers(joined, codec)(parts, weights))
            small_bytes = joined.peer_groups[0].take_bytes()

            share = {"bf16": 1 / 2, "int8": 1 / 4 + 1 / 128, "int4": 1 / 8 + 1 / 128}[codec]
            assert not torch.equal(plain, small)
            assert small_bytes == pytest.approx(share * plain_bytes, rel=1e-3)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("poison", [float("nan"), float("inf")])
def test_non_finite_data_with_weight_zero_stays_out_of_the_mean(joined: Members, codec: str, poison: float) -> None:
    world = joined.world
    for out in range(world):
        reduce = Reducers(joined, codec, feedback=True)
        parts = gradients(world, 1000)
        ill = list(parts)
        ill[out] = torch.full((1000,), poison)
        weights = [0.0 if rank == out else 1.0 / max(world - 1, 1) for rank in range(world)]

        result = the_same(reduce(ill, weights))
        reduce.commit()

        assert (result.double() - mean(parts, weights)).abs().max() <= bound(codec, parts, weights)
        # And nothing of it stays behind for the time when the member counts again.
        again = the_same(reduce(parts, some_weights(world)))
        assert (again.double() - mean(parts, some_weights(world))).abs().max() <= 2.5 * bound(
            codec, parts, some_weights(world)
        )


def test_data_with_weight_zero_is_not_encoded(two: Members) -> None:
    class Garbage(Bfloat16):
        def encode(self, values: torch.Tensor, out: torch.Tensor) -> None:
            super().encode(torch.full_like(values, float("nan")), out)

    codecs, bucket = (Bfloat16(), Garbage()), [torch.ones(5), torch.ones(5)]
    two.each(lambda rank: reduce_in_place(Reducer(two.peer_groups[rank], codecs[rank]), bucket[rank], [1.0, 0.0]))

    assert torch.equal(the_same(bucket), torch.ones(5))


@pytest.mark.parametrize("codec", LOSSY)
def test_a_member_with_weight_zero_keeps_its_error_feedback(peers: Members, codec: str) -> None:
    reduce, parts, world = Reducers(peers, codec, feedback=True), gradients(peers.world, 1000), peers.world
    assert reduce.feedback is not None

    def left(rank: int, feedback: list[ErrorFeedback]) -> torch.Tensor:
        values = torch.zeros(1000)
        if (errors := feedback[rank].sent.committed(0)) is not None:
            values += errors
        return values

    reduce(parts, some_weights(world))
    reduce.commit()
    before = [left(rank, reduce.feedback) for rank in range(world)]
    reduce(parts, [0.0] + [1.0 / (world - 1)] * (world - 1))
    reduce.commit()

    assert before[0].abs().max() > 0
    assert torch.equal(left(0, reduce.feedback), before[0])
    assert not torch.equal(left(1, reduce.feedback), before[1])


@pytest.mark.parametrize("codec", CODECS)
def test_the_mean_is_zero_if_all_weights_are(joined: Members, codec: str) -> None:
    reduce = Reducers(joined, codec, feedback=True)
    world = joined.world
    reduce(gradients(world, 300), some_weights(world))
    reduce.commit()

    result = the_same(reduce([torch.full((300,), float("nan"))] * world, [0.0] * world))

    assert torch.equal(result, torch.zeros(300))


@pytest.mark.parametrize("codec", LOSSY)
def test_error_feedback_compensates_compression_errors(peers: Members, codec: str) -> None:
    rounds, numel, weights = 10, 1000, some_weights(peers.world)
    parts = gradients(peers.world, numel)
    errors = {}
    for feedback in (False, True):
        reduce = Reducers(peers, codec, feedback=feedback)
        total = torch.zeros(numel).double()
        for _ in range(rounds):
            # Two buckets, so that what belongs to one must not go to the other.
            total[:700] += the_same(reduce([d[:700] for d in parts], weights, at=0))
            total[700:] += the_same(reduce([d[700:] for d in parts], weights, at=700))
            if feedback:
                reduce.commit()
        errors[feedback] = (total - rounds * mean(parts, weights)).abs()

    assert errors[True].max() <= 1.5 * bound(codec, parts, weights)
    assert errors[True].mean() <= 0.25 * errors[False].mean()


@pytest.mark.parametrize("codec", LOSSY)
def test_only_a_committed_sync_changes_the_error_feedback(peers: Members, codec: str) -> None:
    reduce, weights = Reducers(peers, codec, feedback=True), some_weights(peers.world)
    parts = gradients(peers.world, 1000)
    first = the_same(reduce(parts, weights))
    reduce.abort()

    assert torch.equal(the_same(reduce(parts, weights)), first)
    reduce.commit()
    second = the_same(reduce(parts, weights))
    reduce.abort()
    assert not torch.equal(second, first)
    assert torch.equal(the_same(reduce(parts, weights)), second)
    reduce.abort()
    reduce.all_feedback(ErrorFeedback.reset)
    assert torch.equal(the_same(reduce(parts, weights)), first)


def test_an_interrupted_attempt_leaves_the_error_feedback_unchanged(two: Members) -> None:
    reduce, weights = Reducers(two, "int4", feedback=True), some_weights(2)
    parts = gradients(2, 600)

    def both_buckets() -> list[torch.Tensor]:
        return [the_same(reduce([d[span] for d in parts], weights, at=span.start)) for span in halves]

    halves = (slice(0, 301), slice(301, 600))
    both_buckets()
    reduce.commit()
    expected = both_buckets()
    reduce.abort()
    the_same(reduce([d[halves[0]] for d in parts], weights, at=0))
    reduce.abort()

    assert all(map(torch.equal, both_buckets(), expected))


def test_errors_of_sums_are_discarded_when_the_members_change(three: Members) -> None:
    reduce, weights = Reducers(three, "int4", feedback=True), some_weights(3)
    parts = gradients(3, 1000)

    def after(change: Callable[[ErrorFeedback], None]) -> torch.Tensor:
        reduce.all_feedback(ErrorFeedback.reset)
        reduce(parts, weights)
        reduce.commit()
        reduce.all_feedback(change)
        result = the_same(reduce(parts, weights))
        reduce.abort()
        return result

    def without_sums(feedback: ErrorFeedback) -> None:
        feedback.summed.reset()

    stayed = after(lambda feedback: None)
    assert torch.equal(after(ErrorFeedback.discard_sums), after(without_sums))
    assert not torch.equal(after(ErrorFeedback.discard_sums), stayed)
    assert torch.equal(after(lambda feedback: feedback.set_members(*_rank_and_world(reduce, feedback, three))), stayed)
    # Elsewhere in between, and back at its place: others were there.
    assert torch.equal(after(lambda feedback: feedback.set_members(7, 9)), after(without_sums))


def _rank_and_world(reduce: Reducers, feedback: ErrorFeedback, joined: Members) -> tuple[int, int]:
    assert reduce.feedback is not None
    return next(rank for rank, own in enumerate(reduce.feedback) if own is feedback), joined.world


@pytest.mark.parametrize("codec", LOSSY)
def test_a_sync_of_a_lone_member_preserves_its_error_feedback(two: Members, codec: str) -> None:
    reduce, parts, weights = Reducers(two, codec, feedback=True), gradients(2, 1000), some_weights(2)
    the_same(reduce(parts, weights))
    reduce.commit()
    expected = the_same(reduce(parts, weights))
    reduce.abort()

    with members(1) as alone:
        single = Reducers(alone, codec)
        single.feedback = reduce.feedback
        assert torch.equal(single(parts, [1.0])[0], parts[0])
        reduce.commit()

    assert torch.equal(the_same(reduce(parts, weights)), expected)


@pytest.mark.parametrize("codec", CODECS)
def test_nothing_large_is_allocated_after_the_first_syncs(joined: Members, codec: str) -> None:
    numel, weights = 10_007, some_weights(joined.world)
    parts = gradients(joined.world, numel)

    def act(rank: int) -> int:
        reducer, feedback = Reducer(joined.peer_groups[rank], make_codec(codec)), ErrorFeedback()
        bucket = parts[rank].clone()
        for _ in range(3):
            reduce_in_place(reducer, bucket, weights, feedback=feedback)
            feedback.commit()
        allocations = Allocations()
        with allocations:
            for decide in (
                ErrorFeedback.commit,
                ErrorFeedback.abort,
                ErrorFeedback.commit,
                ErrorFeedback.reset,
                ErrorFeedback.commit,
            ):
                reduce_in_place(reducer, bucket, weights, feedback=feedback)
                decide(feedback)
        return allocations.largest

    assert max(joined.each(act)) < numel / 8


@pytest.mark.parametrize("codec", CODECS)
def test_a_peer_that_aborts_raises_an_exchange_error(codec: str) -> None:
    with members(3) as joined:

        def act(rank: int) -> None:
            if rank == 1:
                joined.peer_groups[rank].abort()
                return
            reducer = Reducer(joined.peer_groups[rank], make_codec(codec))
            with pytest.raises(ExchangeError):
                reduce_in_place(reducer, torch.ones(1000), [0.2, 0.2, 0.6])
            joined.peer_groups[rank].abort()

        joined.each(act)


def test_a_codec_that_extends_ours_is_not_bypassed_by_a_kernel(peers: Members) -> None:
    class Signs(Bfloat16):
        def encode(self, values: torch.Tensor, out: torch.Tensor) -> None:
            super().encode(values.sign(), out)

    buckets, weights = [torch.full((300,), 7.0) for _ in peers.peer_groups], some_weights(peers.world)
    peers.each(lambda rank: reduce_in_place(Reducer(peers.peer_groups[rank], Signs()), buckets[rank], weights))

    assert torch.equal(the_same(buckets), torch.ones(300))


def test_weights_must_be_those_of_the_members(two: Members) -> None:
    with pytest.raises(ValueError, match="3 weights for 2 members"):
        Reducer(two.peer_groups[0], None).bucket(slice(0, 1), [1.0, 0.0, 0.0])


@pytest.mark.parametrize("ends", list(itertools.product(["commit", "abort", "reset"], repeat=4)), ids="-".join)
def test_residual_keeps_only_committed_errors(ends: tuple[str, ...]) -> None:
    residual, expected = Residual(), {0: 0.0, 8: 0.0}
    for number, end in enumerate(ends, start=1):
        held = {0: float(number)} if number % 2 else {0: float(number), 8: -float(number)}
        for at, value in held.items():
            residual.reserve(at, lambda: torch.empty(4)).fill_(value + 100)
            residual.reserve(at, lambda: torch.empty(4)).fill_(value)
        getattr(residual, end)()
        expected = {"commit": expected | held, "abort": expected, "reset": {0: 0.0, 8: 0.0}}[end]

        for at, value in expected.items():
            values = torch.ones(4)
            if (errors := residual.committed(at)) is not None:
                values += errors
            assert values.tolist() == [1 + value] * 4


@pytest.mark.parametrize("codec", LOSSY)
def test_kernels_and_a_codecs_own_methods_give_the_same_mean(peers: Members, codec: str, monkeypatch) -> None:
    def second_mean() -> torch.Tensor:
        reduce = Reducers(peers, codec, feedback=True)
        reduce(gradients(peers.world, 4097), some_weights(peers.world))
        reduce.commit()
        return the_same(reduce(gradients(peers.world, 4097, seed=1), some_weights(peers.world)))

    fused = second_mean()
    monkeypatch.setattr(sys.modules[__name__], "make_codec", without_kernels)

    assert torch.equal(second_mean(), fused)
