import pytest

from elastic_train.diloco import quorum_guard
from scripts.explore import planted_bugs
from scripts.explore.planted_bugs import BUGS, Change, planted
from scripts.explore.schedule import draw
from scripts.explore.world import simulator
from tests.support.explorer import SEEDS_OF_CI

CAUGHT_BY = {}
"""The promise that each bug breaks, and a seed that shows it. The seed only saves time: the others follow it."""


def first_catch(bug, promise, likely_seed):
    """Return a seed of CI's that breaks the promise with the bug, and its violations without the bug."""
    with simulator() as playing:
        with planted(bug):
            for seed in sorted(SEEDS_OF_CI, key=lambda seed: seed != likely_seed):
                if any(violation.promise == promise for violation in playing.play(draw(seed)).violations):
                    break
            else:
                return None, []
        return seed, list(playing.play(draw(seed)).violations)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("bug", BUGS)
def test_the_seeds_of_ci_catch_a_planted_bug(bug, in_own_process):
    seed, without_the_bug = in_own_process(first_catch, bug, *CAUGHT_BY[bug])

    assert seed is not None, "add a chain of faults that shows it to scripts/explore/schedule.py"
    assert without_the_bug == []


def test_a_bug_is_there_only_within_its_block():
    with planted("half_is_a_majority"):
        assert quorum_guard.is_majority(1, 2)

    assert not quorum_guard.is_majority(1, 2)


def test_a_bug_whose_code_is_gone_cannot_be_planted(monkeypatch):
    monkeypatch.setattr(planted_bugs, "BUGS", {"stale": (Change("diloco.quorum_guard.is_majority", "no such", ""),)})

    with pytest.raises(LookupError, match="'no such' 0 times"), planted("stale"):
        pass
