"""The checker's allowances must not excuse more than they are meant to."""

from types import SimpleNamespace

import pytest

from elastic_train.replica.stage import Stage
from scripts.explore.kernel import KERNEL
from scripts.explore.promises import Broken, Promises, State
from scripts.explore.schedule import Settings

UNNOTICED_S = 1.0


def state_at(outer_step):
    empty = {"counted": (), "rows": None, "matrices": None, "parent": None, "averaged": {}, "skips": ()}
    return State(number=outer_step, shard=0, outer_step=outer_step, stage=Stage(), **empty)


def add_replica(promises, slot, state, restores=0):
    config = SimpleNamespace(orchestrator=SimpleNamespace(procs_per_replica=1))
    incarnation = SimpleNamespace(run_dir="run", slot=slot, number=0, restores=restores, config=config)
    process = SimpleNamespace(is_alive=True, is_orphan=False)
    replica = promises.replica_of(SimpleNamespace(number=0, incarnation=incarnation, process=process, loaded_step=-1))
    replica.states[0] = state
    return replica


@pytest.fixture
def promises(monkeypatch):
    monkeypatch.setattr(KERNEL, "now", 10.0)
    return Promises(Settings(), None, lambda: 0, UNNOTICED_S)


def end_the_only_holder(promises, participants, restores):
    """Replica 0 ends with outer step 2, while replica 1 awaits the answer to a vote on that step."""
    holder, voter = add_replica(promises, 0, state_at(2)), add_replica(promises, 1, state_at(1), restores)
    holder.commit = SimpleNamespace(outer_step=2, participants=participants)
    voter.voting.add(0)
    promises.on_state_lost(holder, holder.states.pop(0), "has ended")
    return voter


def test_a_commit_is_lost_only_once_its_last_voter_has_ended_without_it(promises):
    voter = end_the_only_holder(promises, (0, 1), restores=0)
    with pytest.raises(Broken, match="no other and no checkpoint has its outer step 2"):
        promises.on_state_lost(voter, voter.states.pop(0), "has ended")


@pytest.mark.parametrize(("participants", "restores"), [((0,), 0), ((0, 1), 1)], ids=["quorum", "run attempt"])
def test_a_vote_in_another_quorum_or_run_attempt_does_not_keep_a_commit(promises, participants, restores):
    with pytest.raises(Broken, match="no other and no checkpoint has its outer step 2"):
        end_the_only_holder(promises, participants, restores)


@pytest.mark.parametrize(("times", "expected"), [((9.5, 9.75), 9.5), ((9.5, 8.0), None), ((9.5, None), None)])
def test_a_joiner_counts_as_just_caught_up_only_if_all_holders_of_its_state_do(promises, times, expected):
    state = state_at(2)
    for slot, caught_up_at in enumerate(times):
        add_replica(promises, slot, state).caught_up_at = caught_up_at
    assert promises._caught_up_with(state) == expected
