"""A joiner keeps only pieces of the commit that it follows. An outer step alone does not name that."""

from collections.abc import Iterator

import pytest

from elastic_train.diloco.gradients.model_state import ModelState
from elastic_train.diloco.gradients.piecewise_heal import PiecewiseHeal
from elastic_train.lighthouse.members import CommitId, Member
from tests.support.elastic_world import TIMEOUT_S
from tests.support.gradient_world import gradient_world

DONORS = [Member(0, 0)]


@pytest.fixture
def heal_and_commit() -> Iterator[tuple[PiecewiseHeal, CommitId]]:
    """A heal that has not begun, and the commit of its donors, which stand still."""
    with gradient_world(4) as run:
        run.each(lambda replica: replica.until_step(2))
        run.kill(1)
        joiner = run.restart(1)
        state = ModelState([joiner.model], [joiner.optimizer], joiner.connections.frozen)
        yield PiecewiseHeal(joiner.connections, state, joiner), run.replicas[0].connections.held.commit


def fetch(heal: PiecewiseHeal, commit: CommitId) -> None:
    """Fetch pieces until the state is complete, or one has failed."""
    while True:
        heal.follow(commit, DONORS)
        heal.poll(TIMEOUT_S)
        if heal.is_complete or heal.has_failed:
            return


def test_a_joiner_starts_again_if_its_peers_have_another_commit_of_the_same_step(heal_and_commit) -> None:
    heal, commit = heal_and_commit
    fetch(heal, commit)
    heal.follow(commit, DONORS)
    assert (heal.is_complete, heal.is_fetching) == (True, False)

    heal.follow(other := commit._replace(quorum=commit.quorum + 1), DONORS)

    assert (heal.commit, heal.is_complete, heal.is_fetching) == (other, False, True)
    heal.poll(TIMEOUT_S)


def test_a_piece_of_another_commit_of_the_same_step_is_refused(heal_and_commit) -> None:
    heal, commit = heal_and_commit

    fetch(heal, commit._replace(quorum=commit.quorum + 1))
    assert (heal.is_complete, heal.has_failed) == (False, True)

    fetch(heal, commit)
    assert heal.is_complete
