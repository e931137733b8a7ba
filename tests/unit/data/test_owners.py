"""Each shard has one reader, and changes hands only when that reader has nothing of it left to commit."""

import json
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_train.data.owners import ShardOwners, uneven_notes

SLOTS = range(6)


def readers_of(slots, ranks):
    return [slot * ranks + rank for slot in slots for rank in range(ranks)]


def settled_at(owners, slots):
    """The owners after a commit that has all samples of all living replicas."""
    return owners.handed_over(slots, leaving=(), settled=slots)


def subsets(slots, **sizes):
    return st.sets(st.sampled_from(sorted(slots)), **sizes) if slots else st.just(set())


@given(st.lists(st.integers(0, 64), min_size=1, max_size=3), st.integers(1, 4), st.integers(1, 8))
def test_readers_begin_with_the_strides_of_every_release(shards, ranks, replicas):
    owners, readers = ShardOwners.dealt(shards, ranks, range(replicas)), replicas * ranks

    assert owners.readers == tuple(tuple(shard % readers for shard in range(count)) for count in shards)
    for source, count in enumerate(shards):
        assert all(owners.read_by(reader, source) == list(range(reader, count, readers)) for reader in range(readers))
    assert settled_at(owners, range(replicas)) is owners


def test_a_replica_that_a_small_source_has_no_room_for_keeps_no_shard_of_another_unread():
    owners = settled_at(ShardOwners.dealt([64, 3], 1, [0, 3]), range(4))

    assert [owners.has_data(slot) for slot in range(4)] == [True, True, False, True]
    assert sorted(shard for slot in (0, 1, 3) for shard in owners.read_by(slot, 0)) == list(range(64))
    assert settled_at(owners, [0, 1, 2]).has_data(2)
    # As after a restore, which deals anew.
    assert ShardOwners.dealt([64, 3], 1, [0, 1]).with_quota(range(4)) == (0, 1, 2)


class Run:
    """What the replicas have read since their last commit, kept apart from what ``ShardOwners`` believes."""

    def __init__(self, shards, ranks, slots):
        self.shards, self.ranks, self.slots, self.leaving = shards, ranks, set(slots), set()
        self.owners = ShardOwners.dealt(shards, ranks, sorted(slots))
        self.views = dict.fromkeys(slots, self.owners)
        """By living replica, the owners of its last commit. A late one reads on by those."""
        self.uncommitted = {slot: set() for slot in slots}

    def read(self, slot):
        for reader in readers_of([slot], self.ranks):
            for source in range(len(self.shards)):
                self.uncommitted[slot] |= {
                    (source, shard, reader) for shard in self.views[slot].read_by(reader, source)
                }

    def change(self, slots, ended):
        """``ended`` replicas have lost what they had read. Those of them among ``slots`` start again."""
        self.slots, self.leaving = set(slots), self.views.keys() - slots - ended
        for slot in ended:
            del self.views[slot], self.uncommitted[slot]
        for slot in self.slots - self.views.keys():
            self.views[slot], self.uncommitted[slot] = self.owners, set()

    def commit(self, participants, overlapping=frozenset(), caught_up=frozenset()):
        for slot in participants:
            self.views[slot], self.uncommitted[slot] = self.owners, set()
        for slot in overlapping:
            self.read(slot)
        self.owners = self.owners.handed_over(
            sorted(self.slots), leaving=self.leaving, settled=participants - overlapping, reading=overlapping
        )
        self.views |= dict.fromkeys(participants | caught_up, self.owners)

    def check(self):
        living = readers_of(self.views, self.ranks)
        for source, count in enumerate(self.shards):
            owned = [shard for reader in living for shard in self.owners.owned_by(reader, source)]
            assert sorted(owned) == list(range(count))
        for source, shard, reader in set().union(*self.uncommitted.values()):
            assert self.owners.readers[source][shard] == reader


@given(
    st.lists(st.integers(1, 30), min_size=1, max_size=2), st.integers(1, 2), subsets(SLOTS, min_size=1), st.randoms()
)
def test_no_shard_moves_with_uncommitted_reads_and_the_shares_become_equal(shards, ranks, first_slots, random):
    def some(slots):
        return {slot for slot in sorted(slots) if random.random() < 0.5}

    run = Run(shards, ranks, first_slots)
    for _ in range(random.randint(1, 8)):
        for slot in run.views:
            run.read(slot)
        if random.random() < 0.5:
            run.change(some(SLOTS) or {0}, ended=some(some(run.views)))
        participants = some(run.views) or {min(run.views)}
        run.commit(participants, overlapping=some(participants), caught_up=some(run.views))
        run.check()

    # Replicas that always read during their syncs need a second commit.
    overlapping = some(run.views)
    for _ in range(2 if overlapping else 1):
        run.commit(set(run.views), overlapping)
        run.check()
    assert set(run.owners.slots) <= run.slots
    assert len(run.owners.slots) >= min(len(run.slots), min(shards) // ranks)
    readers = readers_of(run.owners.slots, ranks)
    for source, count in enumerate(shards):
        sizes = [len(run.owners.read_by(reader, source)) for reader in readers]
        assert (sum(sizes), max(sizes) - min(sizes) <= 1) == (count, True)


def test_a_late_replica_keeps_its_shards_but_reads_only_its_quota():
    owners = ShardOwners.dealt([12], 1, (0, 1)).handed_over((0, 1, 2), leaving=(), settled=[0])

    assert [owners.owned_by(reader, 0) for reader in range(3)] == [[0, 2, 4, 6], [1, 3, 5, 7, 9, 11], [8, 10]]
    assert owners.read_by(1, 0) == [1, 3, 5, 7]
    assert settled_at(owners, (0, 1, 2)).owned_by(2, 0) == [8, 9, 10, 11]


def test_a_leaving_replica_reads_no_more_and_keeps_its_shards_until_it_is_settled_or_has_ended():
    owners = ShardOwners.dealt([4], 1, (0, 1)).handed_over([0], leaving=[1], settled=[0])

    assert (owners.readers, owners.has_data(1)) == (((0, 1, 0, 1),), False)
    assert owners.handed_over([0], leaving=[1], settled=[1]).readers == ((0,) * 4,)
    assert owners.handed_over([0], leaving=(), settled=()).readers == ((0,) * 4,)


def test_few_free_shards_go_to_as_many_new_readers_as_possible():
    owners = ShardOwners.dealt([12], 1, (0, 1, 2)).handed_over(range(6), leaving=(), settled=[0, 1])

    assert [len(owners.read_by(reader, 0)) for reader in (3, 4, 5)] == [2, 1, 1]


@pytest.mark.parametrize(("shards", "with_data"), [([8, 8], [0, 1]), ([8, 3], [0]), ([1], [])])
def test_a_replica_has_data_only_if_each_rank_has_some_of_each_source(shards, with_data):
    owners = ShardOwners.dealt(shards, 2, (0, 1))
    assert [slot for slot in range(3) if owners.has_data(slot)] == with_data


@given(st.integers(1, 4), st.integers(2, 8), st.integers(32, 64), st.data())
def test_only_the_shards_of_a_vacated_slot_move_when_the_shares_are_equal(ranks, replicas, each, data):
    before = ShardOwners.dealt([each * ranks * replicas], ranks, range(replicas))
    gone = data.draw(st.integers(0, replicas - 1))

    after = settled_at(before, [slot for slot in range(replicas) if slot != gone])

    moved = [was != now for was, now in zip(before.readers[0], after.readers[0], strict=True)]
    assert moved == [reader // ranks == gone for reader in before.readers[0]]


def test_the_shards_of_a_vacated_slot_are_spread_over_the_others():
    owners = settled_at(ShardOwners.dealt([1024], 2, range(8)), [0, 1, 2, 4, 5, 6, 7])
    assert Counter(Counter(owners.readers[0]).values()) == {73: 12, 74: 2}


def test_owners_are_the_same_on_every_machine_and_after_a_way_through_json():
    first = ShardOwners.dealt([12], 2, range(3))
    owners = settled_at(first, (0, 2))

    assert owners.readers == ((0, 1, 0, 1, 4, 5, 0, 1, 4, 5, 4, 5),)
    assert first.from_json(json.loads(json.dumps(owners.to_json()))) == owners


@pytest.mark.parametrize(("shards", "readers", "unread"), [(64, 8, None), (64, 3, None), (8, 3, "8%"), (64, 48, "17%")])
def test_a_note_says_if_unequal_shares_leave_much_of_an_epoch_unread(shards, readers, unread):
    assert [f"while {unread} of the first" in note for note in uneven_notes(shards, readers)] == [True] * bool(unread)
