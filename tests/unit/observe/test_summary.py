"""The end of a run in sentences that a person understands."""

from pathlib import Path

import pytest

from elastic_train.observe import messages
from elastic_train.observe.summary import summary_lines
from elastic_train.process_setup import rank_log_path
from elastic_train.run_state.state import RunState
from tests.support.walkthrough import START, event, events, metrics, metrics_records, states, sync

NO_EVALUATION = "no held-out loss: it needs validation.holdout above 0, data to spare, and validation.enable not false"


def test_summary_of_the_walkthrough_has_the_expected_lines() -> None:
    run_state = RunState.of(events())
    for record in metrics_records():
        run_state.apply_metrics(record)
    assert summary_lines(run_state) == [
        "run tiny succeeded: 60 of 60 steps, 14.0 s",
        NO_EVALUATION,
        "training loss 8.1000 -> 5.2500",
        "trained on 800 of 900 tokens (88 %)",
        "100 tokens/s, learning rate 0.001, gradient norm 1.25",
        "per device: tps 1,234",
        f"started {messages.date_and_time(START)}; training began after 5.00 s",
        "since then 64.1% of the replicas' time went into training "
        "(waiting 19.6%, syncing 3.0%, fetching state 2.2%, down 11.1%)",
        "1 failure:",
        "  replica 0 rank 0 failed at step 25: killed by SIGKILL (injected)",
        "    it trained again after 3.80 s, with the state from replica 1; the others waited up to 1.50 s at a sync",
        "log: outputs/tiny/events.jsonl",
        "for charts: elastic-train report outputs/tiny",
        "last state: outputs/tiny/last (step 60)",
        "to use the model: elastic-train export outputs/tiny --out outputs/tiny/export",
    ]


@pytest.mark.parametrize(
    ("evaluated", "step_tokens", "is_explained"), [(1, 11, True), (1, 10, False), (0, 11, False), (2, 11, False)]
)
def test_tokens_that_evaluations_cost_are_explained(evaluated, step_tokens, is_explained):
    log = [
        event(0.0, "run_started", replicas=2, steps=40, tokens=40 * step_tokens, step_tokens=step_tokens),
        *(sync(outer_step, replica, outer_step, [0, 1], 0.0) for outer_step in (1, 2) for replica in (0, 1)),
        event(3.0, "validated", 0, outer_step=evaluated, inner_step=20 * evaluated, loss=5.0),
    ]
    (line,) = [line for line in summary_lines(RunState.of(log)) if "trained on" in line]
    assert ("a replica skips steps while it evaluates" in line) == is_explained
    fenced = event(0.5, "fenced", 0, cause="outlier", outer_step=0)
    assert "skips steps" not in "".join(summary_lines(RunState.of([log[0], fenced, *log[1:]])))


def test_an_exception_names_the_log_with_its_traceback():
    log = [
        event(0.0, "run_started", replicas=2, run_dir="/run"),
        event(1.0, "failure_detected", 1, rank=3, cause="exception", error="ValueError: mine", traceback="..."),
    ]
    assert f"    traceback: {rank_log_path(Path('/run'), 1, 3)}" in summary_lines(RunState.of(log))


def test_only_the_checkpoint_that_is_sure_to_stay_gets_a_command():
    log = [event(0.0, "run_started", replicas=2)] + [
        event(step, "loss_spiked", 0, outer_step=step, inner_step=step, loss=7.0, checkpoint=checkpoint)
        for step, checkpoint in [(15, "/run/step-10"), (35, "/run/step-30"), (55, "")]
    ]
    first, second, _ = [line for line in summary_lines(RunState.of(log)) if "spiked" in line]
    assert first.endswith("/run/step-10, which checkpoint.keep_latest_k may have removed")
    assert second.endswith("elastic-train run --resume /run/step-30")


def test_spike_command_names_the_config_for_another_runs_checkpoint():
    for checkpoint, words in [
        ("/my run/step-9", "--resume '/my run/step-9'"),
        ("/earlier/step-9", "'/my run/config.toml' --resume /earlier/step-9"),
        ("/a", "'/my run/config.toml' --resume /a"),
    ]:
        log = [
            event(0.0, "run_started", replicas=2, run_dir="/my run"),
            event(1.0, "loss_spiked", 0, outer_step=3, inner_step=15, checkpoint=checkpoint),
        ]
        (line,) = [line for line in summary_lines(RunState.of(log)) if "spiked" in line]
        assert line.endswith(f"elastic-train run {words}")


def test_a_run_without_failures_says_so() -> None:
    log = [event(0.0, "run_started", replicas=1), event(2.0, "run_finished", status="succeeded")]
    assert "nothing failed" in summary_lines(RunState.of(log))


def restored(outer_step, after=3.0):
    return event(after, "run_restored", outer_step=outer_step, inner_step=20 * outer_step, path="p")


def saved(outer_step, after):
    return event(after, "checkpoint_saved", 0, outer_step=outer_step, inner_step=20 * outer_step, path="p")


SYNCS_LOST = event(4.0, "syncs_lost", outer_step=1, inner_step=20, lost_with=0)
THREE_SYNCS = [event(0.0, "run_started", replicas=2), *(sync(k / 2, 0, k, [0], 0.0) for k in (1, 2, 3))]


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        ([*THREE_SYNCS, restored(2)], ["to step 40"]),
        ([*THREE_SYNCS, SYNCS_LOST], ["to step 20"]),
        ([*THREE_SYNCS, restored(2), SYNCS_LOST], ["2 times, last to step 20"]),
        ([*THREE_SYNCS, restored(3)], []),
        ([THREE_SYNCS[0], restored(2)], []),
        ([*THREE_SYNCS, saved(3, 2.0), SYNCS_LOST, restored(3, 6.0)], []),
        ([*THREE_SYNCS, saved(2, 2.0), SYNCS_LOST, restored(2, 6.0)], ["to step 40"]),
        ([*THREE_SYNCS, SYNCS_LOST, saved(3, 5.0), restored(3, 6.0)], ["to step 20"]),
    ],
    ids=[
        "a restore",
        "a late replica goes on",
        "both",
        "a restore of the last sync",
        "a resume",
        "a restore brings them back",
        "it brings some back",
        "it has the new ones",
    ],
)
def test_the_summary_says_if_syncs_were_lost(log, expected) -> None:
    lines = [line for line in summary_lines(RunState.of(log)) if "went back" in line]
    assert lines == [f"the run went back {words}, as the syncs after it were lost" for words in expected]


def test_steps_from_before_a_restore_do_not_count_though_they_are_read_after_it() -> None:
    run_state = RunState.of([*THREE_SYNCS, event(2.9, "replica_ready", 0, 1), restored(2)])
    # The clock of the new step's host is behind the controller's.
    for record in (metrics(0.1, 0, 1, 8.0), metrics(2.0, 0, 65, 5.0), metrics(2.5, 0, 41, 6.0, incarnation=1)):
        run_state.apply_metrics(record)
    assert (run_state.inner_step, run_state.first_loss, run_state.last_loss) == (41, 8.0, 6.0)


def test_the_summary_counts_the_catch_ups_of_late_replicas_but_not_of_joiners() -> None:
    log = [
        *THREE_SYNCS,
        event(2.0, "caught_up", 1, outer_step=3),
        event(3.0, "failure_detected", 1, cause="signal"),
        event(4.0, "caught_up", 1, 1, outer_step=4),
        event(5.0, "first_step", 1, 1, inner_step=81),
        event(6.0, "joined", 1, 1, inner_step=100),
        event(7.0, "caught_up", 1, 1, outer_step=6),
    ]
    assert "replica 1 was left out of syncs and caught up, 2 times" in summary_lines(RunState.of(log))


def test_a_replica_that_began_from_a_checkpoint_is_no_joiner_when_it_catches_up() -> None:
    failed, caught_up = event(2.0, "failure_detected", 1, cause="signal"), event(7.0, "caught_up", 1, 1, outer_step=6)
    lines = summary_lines(RunState.of([*THREE_SYNCS, failed, restored(3), caught_up]))
    assert "replica 1 was left out of syncs and caught up, once" in lines


def test_a_lost_supervisor_is_named_and_the_steps_of_its_orphans_are_no_recovery() -> None:
    killed = {"cause": "signal", "signal": "SIGKILL", "step": 50}
    orphans_step = event(3.5, "first_step", 1, 1, inner_step=51)
    log = [
        THREE_SYNCS[0],
        event(2.0, "failure_detected", 1, rank=0, error="killed by SIGKILL", **killed),
        event(3.0, "failure_detected", 1, 1, error="its supervising process killed by SIGKILL", **killed),
        orphans_step,
    ]
    run_state = RunState.of(log)
    lines = summary_lines(run_state)
    assert lines[lines.index("2 failures:") + 1 :][:3] == [
        "  replica 1 rank 0 failed at step 50: killed by SIGKILL",
        "    it stopped again before its first step",
        "  replica 1 failed at step 50: its supervising process was killed by SIGKILL",
    ]
    assert messages.event_message(orphans_step, run_state) is None


@pytest.mark.parametrize(("losses", "words"), [(1, "once"), (3, "3 times")])
def test_a_lost_sync_coordinator_is_named_although_no_replica_failed(losses, words) -> None:
    log = [event(0.0, "run_started", replicas=1), *[event(1.0, "lighthouse_lost", cause="signal")] * losses]
    lines = summary_lines(RunState.of([*log, event(2.0, "run_finished", status="succeeded")]))
    assert f"the sync coordinator was lost {words}" in lines
    assert "nothing failed" not in lines


@pytest.mark.parametrize(
    ("resumable", "line"),
    [(True, "last checkpoint: step-40 (step 40)"), (False, "final weights: step-40 (step 40, not resumable)")],
)
@pytest.mark.parametrize("name", ["checkpoint_saved", "checkpoint_found"])
def test_weights_are_not_called_a_checkpoint(resumable: bool, line: str, name: str) -> None:
    saved = event(1.0, name, outer_step=2, inner_step=40, path="step-40", resumable=resumable)
    assert line in summary_lines(RunState.of([saved, event(2.0, "run_finished", status="succeeded")]))


def test_a_run_that_failed_without_a_checkpoint_says_that_its_training_is_not_saved() -> None:
    synced, failed = sync(1.0, 0, 1, [0], 0.0), event(3.0, "run_finished", status="failed")
    saved = event(2.0, "checkpoint_saved", outer_step=1, path="step-20")
    assert summary_lines(RunState.of([synced, failed]))[-1] == "this run saved no checkpoint of its training"
    assert summary_lines(RunState.of([synced, saved, failed]))[-1] == "last checkpoint: step-20 (step 20)"


def test_a_run_that_ended_at_once_has_a_summary() -> None:
    lines = summary_lines(RunState.of([event(0.0, "run_finished", status="failed", cause="config_error")]))
    assert lines == [
        "run failed (the configuration, the script or the installation is wrong): 0 steps, 0.00 s",
        NO_EVALUATION,
        f"started {messages.date_and_time(START)}",
    ]


@pytest.mark.parametrize(
    ("ends", "expected"), [(False, "it is not back yet"), (True, "it was not back when the run ended")]
)
def test_a_replica_on_its_way_back_is_not_given_up(ends: bool, expected: str) -> None:
    log = [
        event(0.0, "run_started", replicas=2),
        *states(1.0, 1, 0, "PENDING", "STARTING", "JOINING", "RUNNING"),
        event(6.0, "failure_detected", 1, cause="hang", error="no step for 5 s"),
        event(10.0, "sync_committed", 0, outer_step=1, inner_step=10, participants=[0], tokens=1),
    ]
    if ends:
        log.append(event(10.0, "run_finished", status="succeeded"))
    assert any(line.endswith(expected) for line in summary_lines(RunState.of(log)))


def test_a_replica_that_healed_at_the_last_commit_is_not_called_absent() -> None:
    log = [
        event(0.0, "run_started", replicas=2),
        event(6.0, "failure_detected", 1, cause="signal", signal="SIGKILL"),
        event(8.0, "heal_finished", 1, incarnation=1, donors=[0], outer_step=1),
        event(10.0, "run_finished", status="succeeded"),
    ]

    assert "    it had the state again, but the run ended before its first step" in summary_lines(RunState.of(log))


def test_failure_message_names_the_stack_trace_folder() -> None:
    log = [
        event(0.0, "run_started", replicas=2, run_dir="/runs/a"),
        event(6.0, "failure_detected", 1, cause="hang", error="no step for 5 s", stacks="stacks/replica_1.0"),
        event(7.0, "failure_detected", 0, cause="signal", signal="SIGKILL"),
    ]

    lines = [line.strip() for line in summary_lines(RunState.of(log)) if "stack traces" in line]

    assert lines == ["stack traces: /runs/a/stacks/replica_1.0"]
    run_state, sentences = RunState(), []
    for record in log:
        run_state.apply(record)
        sentences.append(messages.event_message(record, run_state))
    assert sentences[1:] == [
        "replica 1 failed: no progress: no step for 5 s; stack traces: stacks/replica_1.0",
        "replica 0 failed: killed by SIGKILL",
    ]


def test_a_replica_that_was_given_up_is_named() -> None:
    log = [
        event(0.0, "run_started", replicas=2),
        *states(1.0, 1, 0, "PENDING", "STARTING", "JOINING", "RUNNING"),
        event(6.0, "failure_detected", 1, cause="hang", error="no step for 5 s"),
        event(6.0, "replica_retired", 1, cause="hang"),
        event(10.0, "run_finished", status="succeeded"),
    ]
    lines = summary_lines(RunState.of(log))
    assert "  replica 1 failed: no progress: no step for 5 s" in lines
    assert "    it did not come back" in lines
    assert "replica 1 was given up: no progress" in lines


def test_summary_reports_a_failure_during_recovery() -> None:
    log = [
        event(0.0, "run_started", replicas=1),
        event(2.0, "failure_detected", 0, 0, cause="signal", signal="SIGKILL"),
        event(3.0, "failure_detected", 0, 1, cause="signal", signal="SIGSEGV"),
        event(7.0, "first_step", 0, 2, inner_step=21),
        event(8.0, "run_finished", status="succeeded"),
    ]
    lines = summary_lines(RunState.of(log))
    assert "    it stopped again before its first step" in lines
    assert "    it trained again after 4.00 s" in lines


def test_summary_lists_the_last_ten_failures_and_counts_all() -> None:
    log = [event(0.0, "run_started", replicas=1)]
    for n in range(25):
        log.append(event(10.0 * n, "failure_detected", 0, n, cause="signal", signal="SIGKILL", step=n))
        log.append(event(10.0 * n + 1 + n % 2, "first_step", 0, n + 1, inner_step=n))
    lines = summary_lines(RunState.of(log))
    assert "25 failures:" in lines
    assert sum("killed by SIGKILL" in line for line in lines) == 10
    assert any("at step 24:" in line for line in lines)
    assert "  until a replica trained again: median 1.00 s, worst 2.00 s" in lines


@pytest.mark.parametrize(
    ("standby", "how"), [(False, "has processes again"), (True, "switches to its spare processes")]
)
def test_restart_message_says_whether_a_standby_was_used(standby: bool, how: str) -> None:
    started = event(2.5, "procs_started", 0, 1, pids=[2], standby=standby)
    log = [event(0.0, "run_started", replicas=1), event(2.0, "failure_detected", 0, 0, cause="hang"), started]
    assert messages.event_message(started, RunState.of(log)) == f"replica 0 {how}, 0.50 s after its failure"
