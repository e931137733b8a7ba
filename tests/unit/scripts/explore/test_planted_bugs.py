import pytest

from elastic_train.lighthouse.grace_window import GraceWindow
from scripts.explore import planted_bugs
from scripts.explore.planted_bugs import BUGS, Change, planted
from scripts.explore.schedule import draw
from scripts.explore.world import simulator
from tests.support.explorer import SEEDS_OF_CI

CAUGHT_BY = {
    "any_parent_commits": ("one_model", 1361),
    "one_vote_commits": ("one_model", 19),
    "different_candidates_pass": ("one_model", 19),
    "any_copy_is_confirmed": ("one_model", 852),
    "the_oldest_report_wins": ("one_model", 1810),
    "one_report_ends_an_epoch": ("one_model", 137),
    "a_lost_head_stays": ("progress", 767),
    "a_restart_forgets_the_replicas": ("one_model", 137),
    "silence_means_a_commit": ("as_without_faults", 1945),
    "old_answers_count": ("one_model", 109),
    "incomplete_replica_votes_yes": ("no_crash", 188),
    "overlap_skips_the_outer_step": ("each_sample_once", 43),
    "matrices_get_the_plain_mean": ("each_sample_once", 22),
    "the_window_needs_a_majority": ("progress", 4),
    "the_window_ends_no_attempt": ("progress", 715),
    "no_replica_sits_out": ("progress", 1101),
    "bad_update_takes_part": ("no_bad_update", 15),
    "behind_takes_part": ("progress", 1780),
    "behind_drops_its_state": ("no_commit_is_lost", 0),
    "outlier_drops_its_state": ("no_commit_is_lost", 33),
    "lone_nan_takes_the_commit_along": ("no_commit_is_lost", 200),
    "snapshot_keeps_a_nan": ("progress", 979),
    "catch_up_carries_a_counted_update": ("each_sample_once", 1286),
    "catch_up_drops_local_updates": ("each_sample_once", 1229),
    "catch_up_carries_one_fragment": ("each_sample_once", 65),
    "joiner_skips_missed_steps": ("as_without_faults", 45),
    "joiner_lacks_the_moments": ("as_without_faults", 35),
    "lighthouse_wait_ignores_drains": ("progress", 1531),
    "commit_wait_ignores_drains": ("waits_end", 571),
    "heal_trusts_its_frozen_weights": ("one_model", 116),
    "joiner_keeps_its_script_state": ("script_state", 96),
    "joiner_trusts_its_own_steps": ("no_commit_is_lost", 549),
    "snapshot_keeps_no_script_state": ("progress", 944),
    "no_script_concludes": ("script_state", 8),
    "a_stage_s_checkpoint_is_pruned": ("stages", 74),
    "a_stage_loads_the_one_before": ("stages", 21),
    "a_second_loop_ends_the_script": ("script_state", 21),
    "overlap_is_thrown_away": ("each_sample_once", 4),
    "heal_keeps_the_read_position": ("each_sample_once", 661),
    "left_out_data_counts": ("each_sample_once", 15),
    "dead_replicas_batch_is_dropped": ("as_without_faults", 0),
    "one_slot_reports": ("reports", 661),
    "absent_replica_gives_shards_up": ("each_sample_once", 92),
    "overlapping_replica_gives_shards_up": ("each_sample_once", 119),
    "removed_replica_counts_as_dead": ("each_sample_once", 110),
    "joiner_lacks_the_revision": ("one_model", 2),
    "joiner_lacks_the_owners": ("each_sample_once", 56),
    "removed_replica_drops_its_steps": ("each_sample_once", 851),
    "open_requests_never_end": ("requests", 2),
    "a_failure_stops_the_run": ("progress", 0),
    "a_failure_restores_all": ("progress", 0),
    "a_failure_retires": ("progress", 0),
    "lost_run_is_not_restored": ("progress", 0),
    "lost_host_is_dead_at_once": ("one_model", 81),
    "loss_is_judged_before_its_cause": ("reports", 672),
    "drained_replica_does_not_write": ("no_commit_is_lost", 132),
    "interrupt_does_not_write": ("no_commit_is_lost", 49),
    "orphans_are_not_spared": ("no_commit_is_lost", 9),
    "orphans_do_not_write": ("no_commit_is_lost", 9),
    "a_pause_counts": ("pause", 38),
    "a_lost_start_is_waited_for": ("pause", 778),
    "a_paused_controller_ends_the_lease": ("pause", 118),
    "the_last_suspended_job_is_given_up": ("pause", 78),
    "a_loss_is_positive": ("no_crash", 47),
    "noise_about_zero_is_a_spike": ("reports", 56),
    "a_living_controller_loses_its_lock": ("one_controller", 23),
    "a_replaced_controller_trains_on": ("one_controller", 134),
    "auto_resume_ignores_orphans": ("auto_resume", 1303),
    "a_finished_run_goes_on": ("auto_resume", 3),
    "going_back_takes_the_newest": ("goes_back", 7),
    "abandoned_checkpoints_stay": ("goes_back", 7),
    "a_joiner_forgets_the_skips": ("each_sample_once", 167),
}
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
    window = GraceWindow(1.0, min_replicas=1)
    window.record(0, 0, waited_s=1.0, now=0.0)

    with planted("the_window_needs_a_majority"):
        assert window.late({0, 1}, {0, 1}, now=0.0) == set()

    assert window.late({0, 1}, {0, 1}, now=0.0) == {1}


def test_a_bug_whose_code_is_gone_cannot_be_planted(monkeypatch):
    change = Change("lighthouse.grace_window.GraceWindow.late", "no such", "")
    monkeypatch.setattr(planted_bugs, "BUGS", {"stale": (change,)})

    with pytest.raises(LookupError, match="'no such' 0 times"), planted("stale"):
        pass
