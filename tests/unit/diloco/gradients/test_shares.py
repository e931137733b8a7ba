"""Every micro-batch of a step is trained exactly once, and survivors keep what they have."""

from hypothesis import given
from hypothesis import strategies as st

from elastic_train.diloco.gradients.shares import BatchShape, MicroBatch, deal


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
        assert shape.from_ints(shape.to_ints(share)) == share
        if all(share.isdisjoint(other) for peer, other in held.items() if peer != slot):
            assert share <= shares[slot]


@given(steps())
def test_survivors_train_their_own_and_differ_by_one_at_most(step):
    shape, wanted, participants, _ = step

    shares = deal(wanted, participants, {})

    assert all(shape.of_slots([slot]) <= share for slot, share in shares.items())
    assert max(map(len, shares.values())) - min(map(len, shares.values())) <= 1


def test_a_replica_that_returns_in_a_step_leaves_its_batch_with_the_peer_that_has_trained_it():
    shape = BatchShape(replicas=2, passes=2, pass_tokens=1)
    taken_over = shape.of_slots([0]) | {MicroBatch(1, 0)}

    shares = deal(shape.of_slots([0, 1]), [0, 1], {0: taken_over, 1: shape.of_slots([1])})

    assert shares == {0: taken_over, 1: {MicroBatch(1, 1)}}


def test_a_spared_participant_trains_only_its_own():
    shape = BatchShape(replicas=3, passes=2, pass_tokens=1)

    shares = deal(shape.of_slots(range(3)), [0, 2], {}, spared=0)

    assert shares == {0: shape.of_slots([0]), 2: shape.of_slots([1, 2])}
