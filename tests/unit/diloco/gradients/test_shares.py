"""Every micro-batch of a step is trained exactly once, and survivors keep what they have."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.gradients.shares import BatchShape, MicroBatch, deal, divides_slots


@st.composite
def steps(draw):
    shape = BatchShape(replicas=draw(st.integers(1, 20)), passes=draw(st.integers(1, 8)), pass_tokens=1)
    wanted = shape.of_slots(range(shape.replicas))
    participants = draw(st.sets(st.integers(0, shape.replicas - 1), min_size=1))
    held = {slot: draw(st.frozensets(st.sampled_from(sorted(wanted)), max_size=6)) for slot in sorted(participants)}
    return shape, wanted, participants, held


@given(steps())
def test_each_micro_batch_is_in_one_share_whatever_is_held(step):
    shape, wanted, participants, held = step

    shares = deal(wanted, participants, held)

    assert shares.keys() == participants
    assert sorted(micro_batch for share in shares.values() for micro_batch in share) == sorted(wanted)
    for slot, share in held.items():
        assert shape.from_ints(shape.to_ints(share, shape.replicas)) == share
        if all(share.isdisjoint(other) for peer, other in held.items() if peer != slot):
            assert share <= shares[slot]


@given(steps())
def test_survivors_train_their_own_and_differ_by_one_at_most(step):
    shape, wanted, participants, _ = step

    shares = deal(wanted, participants, {})

    assert all(shape.of_slots([slot]) <= share for slot, share in shares.items())
    assert max(map(len, shares.values())) - min(map(len, shares.values())) <= 1


@given(steps())
def test_whole_slots_stay_together_whatever_is_held(step):
    shape, wanted, participants, held = step
    last = max(participants)

    shares = deal(wanted, participants, held, whole_slots=True)

    assert sorted(micro_batch for share in shares.values() for micro_batch in share) == sorted(wanted)
    assert not divides_slots(shares)
    assert shape.of_slots([0]) <= deal(wanted, participants, {last: shape.of_slots([0])}, whole_slots=True)[last]


def test_a_replica_that_returns_in_a_step_leaves_its_batch_with_the_peer_that_has_trained_it():
    shape = BatchShape(replicas=2, passes=2, pass_tokens=1)
    taken_over = shape.of_slots([0]) | {MicroBatch(1, 0)}

    shares = deal(shape.of_slots([0, 1]), [0, 1], {0: taken_over, 1: shape.of_slots([1])})

    assert shares == {0: taken_over, 1: {MicroBatch(1, 1)}}


def test_a_spared_participant_trains_only_its_own():
    shape = BatchShape(replicas=3, passes=2, pass_tokens=1)

    shares = deal(shape.of_slots(range(3)), [0, 2], {}, spared=0)

    assert shares == {0: shape.of_slots([0]), 2: shape.of_slots([1, 2])}


@pytest.mark.parametrize(
    ("replicas", "rows", "passes"),
    [(1, 8, 1), (2, 8, 1), (3, 8, 4), (3, 6, 3), (4, 8, 2), (6, 8, 8), (6, 6, 3), (8, 8, 4), (8, 2, 2), (8, 1, 1)],
)
def test_a_batch_is_split_only_if_more_replicas_then_train_it_sooner(replicas, rows, passes):
    shape = BatchShape(replicas=2, passes=1, pass_tokens=24)
    assert shape.split_for(replicas, rows) == BatchShape(replicas=2, passes=passes, pass_tokens=24 // passes)


@given(st.integers(1, 6), st.integers(1, 4), st.integers(1, 12), st.integers(1, 24))
def test_more_replicas_share_the_same_batch_equally_in_whole_sequences(first, passes, rows, replicas):
    whole, seq_len = BatchShape(replicas=first, passes=passes, pass_tokens=5 * rows), 5

    shape = whole.split_for(replicas, rows)
    wanted = shape.of_slots(range(first))
    shares = deal(wanted, range(replicas), {})

    assert (shape.tokens, shape.pass_tokens % seq_len, shape.passes % passes) == (whole.tokens, 0, 0)
    assert sorted(micro_batch for share in shares.values() for micro_batch in share) == sorted(wanted)
    longest = max(map(len, shares.values()))
    assert longest == -(-len(wanted) // replicas)
    assert longest * shape.pass_tokens <= -(-first * passes // replicas) * whole.pass_tokens


def test_a_new_replica_takes_only_what_no_peer_has_trained():
    shape = BatchShape(replicas=1, passes=4, pass_tokens=1)
    trained = frozenset(MicroBatch(0, number) for number in range(3))

    assert deal(shape.of_slots([0]), [0, 5], {0: trained}) == {0: trained, 5: {MicroBatch(0, 3)}}


def test_the_micro_batches_of_a_slot_beyond_the_first_survive_their_encoding():
    shape = BatchShape(replicas=2, passes=8, pass_tokens=1)
    assert shape.from_ints(shape.to_ints(shape.of_slots([1, 20]), 21)) == shape.of_slots([1, 20])
