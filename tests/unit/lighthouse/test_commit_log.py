"""The four rules of the commit log by example. ``test_commit_log_histories.py`` tries them in random orders."""

import pytest

from elastic_train.lighthouse import commit_log
from elastic_train.lighthouse.commit_log import CommitLog
from elastic_train.lighthouse.members import CommitId, CommitOutcome, Epoch, Holding, Member, Verdict, Vote, guest_slot

UNDECIDED, COMMITTED, ABORTED, MISMATCH, STALE = CommitOutcome
START, FIRST, RIVAL, SECOND = CommitId(0), CommitId(1, 11), CommitId(1, 12), CommitId(2, 13)


def restarted(replicas):
    return CommitLog(1, [Member(slot, 0) for slot in range(replicas)], lambda epoch: None)


def holding(*commits):
    """Return a log whose replicas have reported these commits, by slot."""
    log = restarted(len(commits))
    for slot, commit in enumerate(commits):
        report(log, slot, commit)
    return log


def report(log, slot, commit, epoch=None):
    log.report(Holding(Member(slot, 0), epoch or log.epoch, commit))


def vote(log, slot, commit=FIRST, parent=START, *, of=2, state_hash=7, gives_up=False, epoch=None):
    return log.vote(Vote(Member(slot, 0), epoch or log.epoch, commit, parent, of, state_hash, gives_up))


def confirm(log, slot, commit, epoch=None):
    return log.confirm(Holding(Member(slot, 0), epoch or log.epoch, commit))


def kill(log, *slots):
    log.remove_dead(lambda slot, incarnation: slot in slots)


def outcomes(*answers):
    """None stands for an answer that has not come."""
    return [answer.result().outcome if answer.done() else None for answer in answers]


def holders(log):
    return sorted(member.slot for member in log.holders)


# -- rule 1: what commits ----------------------------------------------------------------------------------------------


def test_an_attempt_commits_with_the_vote_of_its_last_participant():
    log = holding(START, START, START)
    first = vote(log, 0)
    assert (outcomes(first), log.head) == ([None], START)
    assert outcomes(first, vote(log, 2)) == [COMMITTED] * 2
    assert (log.head, holders(log)) == (FIRST, [0, 2])


def test_a_repeated_vote_counts_once_and_gets_the_same_answer():
    log = holding(START, START)
    answers = [vote(log, 0), vote(log, 0)]
    assert outcomes(*answers) == [None] * 2
    assert outcomes(vote(log, 1), *answers, vote(log, 0)) == [COMMITTED] * 4


def test_a_member_without_a_candidate_gets_the_outcome_but_neither_counts_nor_holds():
    log = holding(START, START, START)
    answers = [vote(log, 2, state_hash=None), vote(log, 0)]
    assert outcomes(*answers) == [None] * 2
    assert outcomes(vote(log, 1), *answers, vote(log, 2, state_hash=None)) == [COMMITTED] * 4
    assert holders(log) == [0, 1]


def test_of_two_attempts_on_one_parent_only_the_first_complete_one_commits():
    log = holding(START, START, START)
    waiting = vote(log, 0, RIVAL)
    assert outcomes(vote(log, 2, of=1), waiting, vote(log, 1, RIVAL)) == [COMMITTED, STALE, STALE]
    assert log.head == FIRST


def test_a_parent_with_the_outer_step_of_the_head_but_another_quorum_is_stale():
    assert outcomes(vote(holding(FIRST), 0, SECOND, RIVAL, of=1)) == [STALE]


def test_an_attempt_that_was_given_up_never_commits():
    log = holding(START, START, START)
    answers = [vote(log, 0, of=3), vote(log, 1, of=3, gives_up=True), vote(log, 2, of=3), vote(log, 1, of=3)]
    assert (outcomes(*answers), log.head) == ([ABORTED] * 4, START)
    assert outcomes(vote(log, 0, RIVAL, of=1)) == [COMMITTED]


def test_a_replica_that_gives_up_too_late_learns_of_the_commit_also_after_later_ones():
    log = holding(START, START)
    vote(log, 0)
    vote(log, 1)
    assert outcomes(vote(log, 0, gives_up=True)) == [COMMITTED]
    vote(log, 1, SECOND, FIRST, of=1)
    assert outcomes(vote(log, 0, gives_up=True)) == [COMMITTED]
    assert holders(log) == [1]


@pytest.mark.parametrize(("hashes", "common"), [([5, 6, 6], 6), ([6, 5], 6), ([5, 6], 5), ([4, 6, 5, 5, 6], 6)])
def test_a_mismatch_names_the_most_frequent_hash_and_the_lowest_slot_breaks_a_tie(hashes, common):
    log = holding(*[START] * len(hashes))
    answers = [vote(log, slot, of=len(hashes), state_hash=hashes[slot]) for slot in reversed(range(len(hashes)))]
    answers.append(vote(log, 0, of=len(hashes), state_hash=hashes[0], gives_up=True))
    assert {answer.result(0) for answer in answers} == {Verdict(MISMATCH, common)}
    assert log.head == START


def test_the_vote_of_a_replica_that_has_died_since_counts_but_it_holds_nothing():
    log = holding(START, START)
    vote(log, 0)
    kill(log, 0)
    assert (outcomes(vote(log, 1)), holders(log)) == ([COMMITTED], [1])


# -- rule 2: what a replica may take -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("commit", "outcome", "slots"),
    [
        (FIRST, COMMITTED, [0, 1]),
        (START, COMMITTED, [0]),
        (RIVAL, STALE, [0]),
        (SECOND, STALE, [0]),
        (None, STALE, [0]),
    ],
    ids=["the head", "an earlier one", "a rival", "a later one", "none"],
)
def test_only_a_copy_of_a_commit_of_the_log_is_confirmed(commit, outcome, slots):
    log = holding(START, None)
    vote(log, 0, of=1)
    assert (outcomes(confirm(log, 1, commit)), holders(log), log.head) == ([outcome], slots, FIRST)


def test_if_no_replica_has_a_state_the_first_copy_becomes_the_head():
    log = holding(None, None)
    assert log.head is None
    assert outcomes(confirm(log, 0, RIVAL), confirm(log, 1, FIRST)) == [COMMITTED, STALE]
    assert (log.head, holders(log)) == (RIVAL, [0])


def test_a_replica_that_starts_late_does_not_set_the_head_back():
    log = holding(FIRST)
    report(log, 1, START)
    assert (log.head, holders(log)) == (FIRST, [0])


@pytest.mark.parametrize(("number", "slots"), [(0, [0, 1]), (1, [1])], ids=["sent again", "new"])
def test_only_a_new_report_of_an_earlier_commit_makes_a_replica_no_holder(number, slots):
    log = holding(START, START)
    vote(log, 0)
    vote(log, 1)
    log.report(Holding(Member(0, 0), log.epoch, START, number))
    assert holders(log) == slots


def test_the_log_forgets_its_oldest_commits(monkeypatch):
    monkeypatch.setattr(commit_log, "_KEPT_COMMITS", 2)
    log = holding(START)
    vote(log, 0, of=1)
    vote(log, 0, SECOND, FIRST, of=1)
    assert [log.admits(commit) for commit in (START, FIRST, SECOND)] == [False, True, True]


# -- rule 3: a new epoch -----------------------------------------------------------------------------------------------


def test_a_restarted_log_confirms_nothing_until_every_replica_has_reported():
    log = restarted(3)
    report(log, 0, START)
    report(log, 1, None)
    early = [vote(log, 0, RIVAL, of=1), confirm(log, 1, START)]
    assert (outcomes(*early), log.head, log.admits(START)) == ([None] * 2, None, False)

    report(log, 2, FIRST)

    assert (outcomes(*early), log.head, holders(log)) == ([UNDECIDED] * 2, FIRST, [2])
    assert outcomes(vote(log, 0, RIVAL, of=1), confirm(log, 1, START)) == [STALE, COMMITTED]


def test_a_voter_learns_of_a_commit_from_before_the_restart_and_holds_it():
    log = holding(START, FIRST)
    assert (outcomes(vote(log, 0)), holders(log)) == ([COMMITTED], [0, 1])


@pytest.mark.parametrize("has_reported", [False, True])
def test_a_dead_replica_is_not_waited_for_and_its_commit_does_not_count(has_reported):
    log = restarted(2)
    if has_reported:
        report(log, 1, FIRST)
    kill(log, 1)
    report(log, 0, START)
    assert (log.head, holders(log)) == (START, [0])


def test_the_death_of_the_last_silent_replica_ends_the_wait():
    log = restarted(2)
    report(log, 0, START)
    waiting = vote(log, 0, of=1)
    kill(log, 1)
    assert (outcomes(waiting), log.head) == ([UNDECIDED], START)


@pytest.mark.parametrize("lose", [kill, lambda log, slot: report(log, slot, None)], ids=["dies", "drops its state"])
def test_the_others_go_on_from_their_own_commit_once_no_replica_holds_the_head(lose):
    epochs = []
    log = CommitLog(3, [], epochs.append)
    for slot, commit in enumerate([FIRST, FIRST, START]):
        report(log, slot, commit)
    waiting = vote(log, 2, SECOND, FIRST, state_hash=None)
    lose(log, 0)
    assert (epochs, log.head) == ([Epoch(3, 1)], FIRST)

    lose(log, 1)

    assert (epochs, log.head, outcomes(waiting)) == ([Epoch(3, 1), Epoch(3, 2)], None, [UNDECIDED])
    for slot, _ in sorted(log.unreported):
        report(log, slot, START if slot == 2 else None)
    assert outcomes(confirm(log, 3, FIRST), vote(log, 2, RIVAL, of=1)) == [STALE, COMMITTED]


# -- rule 4: earlier epochs. The replica's side is in ``diloco/common/test_commit.py`` ---------------------------------


def test_a_report_for_an_earlier_epoch_does_not_end_the_wait():
    log = restarted(1)
    report(log, 0, START, Epoch(0, 1))
    assert (log.head, log.unreported) == (None, {Member(0, 0)})


def test_a_question_of_an_earlier_epoch_must_be_asked_again():
    log, earlier = holding(START, None), Epoch(0, 1)
    assert outcomes(vote(log, 0, of=1, epoch=earlier), confirm(log, 1, START, earlier)) == [UNDECIDED] * 2
    assert (log.head, holders(log)) == (START, [0])


def test_an_epoch_does_not_wait_for_a_guest():
    log = holding(FIRST, START)
    report(log, guest_slot(2), None)
    vote(log, guest_slot(2), SECOND, FIRST, state_hash=None)
    kill(log, 0)
    report(log, 1, START)
    assert (log.head, holders(log)) == (START, [1])


def test_a_guest_reports_for_its_own_slot_if_a_restarted_log_waits_for_that():
    log = restarted(2)
    report(log, 0, FIRST)
    # It does not speak for its predecessor, which may have a later commit.
    log.report(Holding(Member(guest_slot(1), 1), log.epoch, None))
    assert log.head is None
    report(log, guest_slot(1), None)
    assert (log.head, holders(log)) == (FIRST, [0])
