"""Which commits are compared with each other."""

from elastic_train.run_state.commit_hashes import CommitHashes
from tests.support.walkthrough import event, sync

OTHER = {"anchor_hash": "other"}


def test_a_late_commit_from_before_a_restore_is_not_compared() -> None:
    hashes = CommitHashes()
    for record in (
        sync(1.0, 0, 2, [0], 0.0) | OTHER,
        *(event(2.0, "restart_scheduled", slot, 1, level="restore") for slot in (0, 1)),
        event(3.0, "run_restored", outer_step=1),
        sync(1.0, 1, 2, [1], 0.0) | OTHER,
        sync(4.0, 0, 2, [0], 0.0, incarnation=1),
    ):
        assert hashes.apply(record) is None
    assert hashes.apply(sync(4.0, 1, 2, [1], 0.0, incarnation=1) | OTHER) is not None


def test_only_the_latest_commits_are_kept() -> None:
    hashes = CommitHashes(max_commits=20)
    for step in range(1, 101):
        hashes.apply(sync(1.0, 0, step, [0], 0.0))
    assert [step for step in range(1, 101) if hashes.agree({0}, step)] == list(range(81, 101))
