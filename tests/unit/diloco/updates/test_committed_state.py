"""What a rank proves of the state that the replicas have agreed on."""

import json
from typing import Any

import pytest
import torch
from torch import nn

from elastic_train.diloco.common.quorum import Quorum
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.committed_state import CommittedState, contradicts
from elastic_train.diloco.updates.outer_state import flatten
from elastic_train.diloco.updates.snapshot_publisher import OUTER
from elastic_train.lighthouse.members import CommitId, Member
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import combine
from elastic_train.tensors.shards import StateMismatch
from tests.support.healing import commit_at
from tests.support.replica_groups import Alone, on_each_rank, together

MEMBERS = [Member(0, 3), Member(2, 0)]


def committed_state_of(*sizes: int, replica_group: ReplicaGroup | None = None, first: float = 0.0) -> CommittedState:
    """Of fragments of those sizes, whose numbers count up."""
    modules = [nn.ParameterList([nn.Parameter(torch.arange(float(size)) + first)]) for size in sizes]
    return CommittedState(flatten(modules, device=torch.device("cpu"), pin_memory=False), replica_group or Alone())


def commit(committed_state: CommittedState, outer_step: int, fragment: int, value: float) -> int:
    """An outer step whose candidate is ``value`` throughout; the hash of it."""
    candidate = committed_state.fragments[fragment].candidate
    candidate.anchor.fill_(value)
    candidate.momentum.fill_(-value)
    candidate_hash = candidate.hash()
    state_hash = combine([committed_state.rank_hash_with(fragment, candidate_hash)])
    committed_state.commit(
        commit_at(outer_step), fragment, candidate_hash=candidate_hash, state_hash=state_hash, members=MEMBERS
    )
    return state_hash


def shown(committed_state: CommittedState, outer_step: int, **header: Any) -> Snapshot:
    """What a peer gets of it."""
    outer: dict[str, torch.Tensor] = {}
    for index, fragment in enumerate(committed_state.fragments):
        outer[f"{index}.anchor"] = fragment.committed.anchor.clone()
        outer[f"{index}.momentum"] = fragment.committed.momentum.clone()
    return Snapshot({**committed_state.header(commit_at(outer_step)), **header}, {OUTER: outer})


def test_all_replicas_begin_with_the_same_hash() -> None:
    state, other = committed_state_of(3, 2), committed_state_of(3, 2)

    assert state.state_hash == other.state_hash == combine([state.rank_hash])
    assert state.rank_hash == combine([fragment.committed.hash() for fragment in state.fragments])
    assert committed_state_of(3, 2, first=1.0).state_hash != state.state_hash
    assert state.is_sound()
    assert (state.history, state.members) == ({}, [])


def test_the_state_hash_combines_the_ranks_hashes_in_order() -> None:
    replica_groups = together(2)

    ranks = on_each_rank(2, lambda rank: committed_state_of(3, replica_group=replica_groups[rank], first=float(rank)))

    assert ranks[0].rank_hash != ranks[1].rank_hash
    assert [committed_state.state_hash for committed_state in ranks] == [
        combine([committed_state.rank_hash for committed_state in ranks])
    ] * 2


def test_a_candidate_changes_nothing_until_it_is_committed() -> None:
    committed_state = committed_state_of(3, 2)
    before = committed_state.rank_hash, committed_state.state_hash

    committed_state.fragments[1].candidate.anchor.fill_(7.0)
    foreseen = committed_state.rank_hash_with(1, committed_state.fragments[1].candidate.hash())

    assert (committed_state.rank_hash, committed_state.state_hash) == before
    assert committed_state.is_sound()
    assert foreseen != committed_state.rank_hash
    assert committed_state.rank_hash_with(1, committed_state.fragments[1].committed.hash()) == committed_state.rank_hash


@pytest.mark.parametrize("fragment", [0, 1])
def test_a_commit_gives_the_predicted_rank_hash(fragment: int) -> None:
    committed_state = committed_state_of(3, 2)
    other = committed_state.fragments[1 - fragment].committed
    committed_state.fragments[fragment].candidate.anchor.fill_(5.0)
    foreseen = committed_state.rank_hash_with(fragment, committed_state.fragments[fragment].candidate.hash())

    committed_state.commit(
        commit_at(4),
        fragment,
        candidate_hash=committed_state.fragments[fragment].candidate.hash(),
        state_hash=-9,
        members=MEMBERS,
    )

    assert committed_state.rank_hash == foreseen
    assert set(committed_state.fragments[fragment].committed.anchor.tolist()) == {5.0}
    assert committed_state.fragments[1 - fragment].committed is other
    history = {0: commit_at(4), 2: commit_at(4)}
    assert (committed_state.state_hash, committed_state.history, committed_state.members) == (-9, history, MEMBERS)
    assert committed_state.is_sound()


def test_the_last_commit_of_each_slot_is_remembered_however_old() -> None:
    committed_state = committed_state_of(3, 2)
    committed_state.commit(commit_at(1), 0, candidate_hash=0, state_hash=-9, members=[Member(5, 0)])

    hashes = {step: commit(committed_state, step, step % 2, float(step)) for step in range(2, 13)}

    assert committed_state.history == {0: commit_at(12), 2: commit_at(12), 5: commit_at(1)}
    assert len(set(hashes.values())) == 11


@pytest.mark.parametrize(
    ("own", "later", "expected"),
    [
        pytest.param("", "3c", False, id="before the first commit"),
        pytest.param("2b 2b", "2b 4d", False, id="left behind"),
        pytest.param("2b 2b", "3c 4d", False, id="a commit that it has missed"),
        pytest.param("2b 2b", "2b 2b 3c", False, id="a joiner went on"),
        pytest.param("2b 1a", "1a 4d", True, id="its own commit is missing"),
        pytest.param("2b 2b", "2x 4d", True, id="another quorum"),
        pytest.param("2b 2b 1a", "3c 3c 2x", True, id="a third slot made another commit"),
        pytest.param("2b", "3c 1x", True, id="an earlier commit that it never had"),
    ],
)
def test_a_history_contradicts_a_later_one_that_does_not_descend_from_it(own: str, later: str, expected: bool) -> None:
    """Each slot has an outer step and a letter for its quorum."""
    history, later_history = (
        {slot: CommitId(int(step), ord(letter)) for slot, (step, letter) in enumerate(text.split())}
        for text in (own, later)
    )
    outer_step = max((commit.outer_step for commit in history.values()), default=0)

    assert contradicts(history, outer_step, later_history) is expected


@pytest.mark.parametrize("kind", ["anchor", "momentum"])
@pytest.mark.parametrize("fragment", [0, 1])
@pytest.mark.parametrize("bit", [0, 30])
def test_a_flipped_bit_in_the_committed_state_is_detected(kind: str, fragment: int, bit: int) -> None:
    committed_state = committed_state_of(3, 2)
    for step in range(1, 4):
        commit(committed_state, step, step % 2, float(step))
    agreed = committed_state.rank_hash

    word = getattr(committed_state.fragments[fragment].committed, kind).view(torch.int32)
    word[1] ^= 1 << bit

    assert not committed_state.is_sound()
    # What was agreed on is what it was.
    assert committed_state.rank_hash == agreed
    word[1] ^= 1 << bit
    assert committed_state.is_sound()


def test_a_candidate_that_is_being_computed_is_no_damage() -> None:
    committed_state = committed_state_of(3)

    committed_state.fragments[0].candidate.momentum.fill_(torch.nan)

    assert committed_state.is_sound()


def test_an_adopted_state_brings_its_hashes_history_and_members() -> None:
    donor, joiner = committed_state_of(3, 2), committed_state_of(3, 2, first=50.0)
    donor.numbering.record(Quorum(key=1, number=6, members=tuple(MEMBERS), rank=0))
    donor.numbering.agree([40])
    for step in range(1, 4):
        commit(donor, step, step % 2, float(step))

    joiner.stage(shown(donor, 3))
    joiner.adopt(shown(donor, 3).header, carried=())

    assert (joiner.rank_hash, joiner.state_hash) == (donor.rank_hash, donor.state_hash)
    assert joiner.is_sound()
    assert (joiner.history, joiner.members) == (donor.history, MEMBERS)
    assert joiner.numbering.to_list() == donor.numbering.to_list() == [40, 6, hash(tuple(MEMBERS))]
    assert json.loads(json.dumps(joiner.header(commit_at(3)))) == json.loads(json.dumps(donor.header(commit_at(3))))
    # And both go on alike.
    assert [commit(committed_state, 4, 0, 4.5) for committed_state in (donor, joiner)] == [donor.state_hash] * 2
    assert joiner.history == donor.history


def test_the_header_names_the_state_and_its_outer_step() -> None:
    committed_state = committed_state_of(3)
    state_hash = commit(committed_state, 1, 0, 2.0)

    assert json.loads(json.dumps(committed_state.header(commit_at(1)))) == {
        "outer_step": 1,
        "commit": [1, 1001],
        "rank_hash": committed_state.rank_hash,
        "state_hash": state_hash,
        "history": {"0": [1, 1001], "2": [1, 1001]},
        "members": [[0, 3], [2, 0]],
        "quorum_count": [0, 0, 0],
        "recent": [],
    }


@pytest.mark.parametrize("carried", [set(), {0}, {1}, {0, 1}])
def test_adopting_a_state_keeps_local_updates_of_carried_fragments(carried: set[int]) -> None:
    parameters = [nn.Parameter(torch.arange(float(size))) for size in (3, 2)]
    modules = [nn.ParameterList([parameter]) for parameter in parameters]
    committed_state = CommittedState(flatten(modules, device=torch.device("cpu"), pin_memory=False), Alone())
    donor = committed_state_of(3, 2, first=8.0)
    for parameter in parameters:
        parameter.data += 0.5

    committed_state.stage(shown(donor, 3))
    committed_state.adopt(shown(donor, 3).header, carried=carried)

    for index, (parameter, fragment) in enumerate(zip(parameters, donor.fragments, strict=True)):
        assert torch.equal(parameter.detach(), fragment.committed.anchor + 0.5 * (index in carried))
    assert committed_state.is_sound()
    assert committed_state.rank_hash == donor.rank_hash


def test_a_staged_snapshot_has_the_rank_hash_of_its_header() -> None:
    committed_state = committed_state_of(3, 2)
    commit(committed_state, 1, 1, 2.0)

    snapshot = shown(committed_state, 1)

    assert committed_state.stage(snapshot) == snapshot.header["rank_hash"]
    with pytest.raises(KeyError):
        committed_state_of(*[fragment.numel for fragment in committed_state.fragments] * 2).stage(snapshot)


@pytest.mark.parametrize("sizes", [(4, 2), (3, 1)])
def test_a_state_of_other_sizes_is_refused(sizes: tuple[int, int]) -> None:
    committed_state = committed_state_of(3, 2)
    before = [fragment.committed.hash() for fragment in committed_state.fragments], committed_state.header(commit_at(0))

    with pytest.raises(StateMismatch):
        committed_state.stage(shown(committed_state_of(*sizes), 3))

    assert (
        [fragment.committed.hash() for fragment in committed_state.fragments],
        committed_state.header(commit_at(0)),
    ) == before
