"""A run that grows, shrinks or moves a replica has no failure in any view, and its figures stay right."""

import json
import os
import re
from pathlib import Path

import pytest

from elastic_train.event_types import IMPORT_WAIT
from elastic_train.events import Record
from elastic_train.observe import invariants, messages, vocabulary
from elastic_train.observe.history import RunHistory, active
from elastic_train.observe.report.page import write
from elastic_train.observe.report.reported_run import Run
from elastic_train.observe.summary import summary_lines
from elastic_train.run_state import log_cache
from elastic_train.run_state.state import RunState
from tests.support import walkthrough
from tests.support.scraped_run import scrape
from tests.support.views import CLOCK, folder_of, name_controller, on_console, on_dashboard, on_live_view, served
from tests.support.walkthrough import START, changed, event, metrics, resized_events, states, sync


@pytest.mark.parametrize("upto", [12.0, 14.0, 32.0, 42.0, 43.0, 99.0])
def test_no_view_shows_a_failure_or_downtime(tmp_path: Path, upto: float) -> None:
    log = resized_events(upto)
    folder = folder_of(tmp_path, log)
    history = json.loads(served(folder, "/api/history")[0])
    feed = " ".join(message["text"] for message in history["happenings"])

    for text in (*on_live_view(log), on_console(folder), feed, history["next_quorum"]["text"]):
        assert not re.search(r"(?<!nothing )fail|lost|\bdown\b|drain|stopped", text.replace(str(tmp_path), ""))
    assert (history["failures"], history["run"]["shares"]["down"]) == (0, 0)
    assert not any(invariants.violations(log).values())


def test_the_time_outside_the_run_counts_nowhere(tmp_path: Path) -> None:
    folder = folder_of(tmp_path, resized_events())
    status, lanes = on_dashboard(folder), json.loads(served(folder, "/api/history")[0])["lanes"]

    assert [sum(replica["seconds"].values()) for replica in status["replicas"]] == pytest.approx([62, 52, 20])
    assert [replica["starting_s"] for replica in status["replicas"]] == pytest.approx([2, 5, 3])
    # Two starts of 4 s with their state, and 13 syncs of 0.1 s.
    assert status["shares"]["train"] == pytest.approx((130 - 8 - 1.3) / 130)
    assert status["efficiency"] == pytest.approx((130 - 8 - 1.3) / 134)
    assert [lanes["2"]["pieces"][index][1] for index in lanes["2"]["absent"]] == [12, 62]
    assert [lanes["1"]["pieces"][index][1] for index in lanes["1"]["added"]] == [45]
    assert (status["steps"], status["tokens_planned"], status["tokens_in_model"]) == (120, 1300, 1300)


def test_the_summary_says_why_a_run_that_grew_lacks_tokens() -> None:
    log = [record for record in resized_events() if (record.get("replica"), record.get("outer_step")) != (2, 2)]
    line = "trained on 1.2 k of 1.3 k tokens (92 %); the plan counts an added replica while it still starts"
    assert line in summary_lines(RunState.of(log))


def test_the_report_follows_the_number_of_replicas(tmp_path: Path) -> None:
    page = write([folder_of(tmp_path, resized_events())], CLOCK).page.read_text()
    run = Run.read(tmp_path, CLOCK)

    assert [(t - START, count) for t, count in active(run.history)] == [(2, 2), (16, 3), (32, 1), (46, 2)]
    assert run.figures.participants_mean == pytest.approx((14 * 2 + 16 * 3 + 14 * 1 + 16 * 2) / 60)
    for text in ("At first 2 replicas", "of up to 3 replicas", "Changed at step 60", "a change", "of each add up"):
        assert text in page


def test_only_the_replicas_that_the_run_has_now_are_counted() -> None:
    lines, _ = on_live_view(resized_events())
    assert re.findall(r"(\d of \d) replicas take part", lines) == ["3 of 3", "1 of 1", "2 of 2"]
    run_state = RunState.of(resized_events(upto=43.0))
    assert vocabulary.taking_part(run_state) == "1 of 2 replicas take part"
    words = [vocabulary.condition(view, run_state).word for view in run_state.replicas.values()]
    assert words == ["training", "starting", "removed"]


def test_nobody_misses_a_replica_that_has_left_before_its_removal_is_logged() -> None:
    met = event(23.0, "quorum_changed", 0, quorum_id=9, participants=[0])
    run_state = RunState.of([*resized_events(upto=22.0), changed(22.0, 2, 40, 1, leaving=[1, 2]), met])
    assert messages.event_message(met, run_state) == "1 of 1 replicas take part"


def test_status_lists_changes_and_requests_until_they_end(tmp_path: Path) -> None:
    name_controller(folder_of(tmp_path, resized_events(upto=40.0)), os.getpid())
    assert "changed at step 60: orchestrator.replicas = 1\n" in on_console(tmp_path)
    assert re.findall("not done yet: (.*)", on_console(tmp_path)) == ["2 replicas", "training.steps = 120"]
    assert [request["number"] for request in on_dashboard(tmp_path)["requests"]] == [3, 4]

    refused = event(41.0, "request_ended", request="scale", number=3, ok=False, text="no room")
    assert re.findall("not done yet: (.*)", on_console(folder_of(tmp_path, [refused]))) == ["training.steps = 120"]
    assert on_live_view([refused])[0].splitlines()[0].endswith("warning: no room")


@pytest.mark.parametrize("end", ["allocation_granted", "replica_removed", "replica_retired", "run_finished"])
def test_status_lists_a_move_until_the_replica_has_its_next_hosts(tmp_path: Path, end: str) -> None:
    asked = event(11.0, "successor_requested", 1, reason="drain")
    name_controller(folder_of(tmp_path, [*resized_events(upto=5.0), asked]), os.getpid())
    assert re.findall("not done yet: (.*)", on_console(tmp_path)) == ["the move of replica 1"]
    assert on_dashboard(tmp_path)["moving"] == [1]
    folder_of(tmp_path, [event(12.0, end, 1, hosts=["b"], cause="signal", status="failed")])
    assert ("not done yet" in on_console(tmp_path), on_dashboard(tmp_path)["moving"]) == (False, [])


def test_a_change_of_a_later_release_is_shown_as_it_was_logged() -> None:
    log = [changed(1, 1, 10, 2, settings={"diloco.new": [1], "optimizer.lr": "auto"})]
    assert messages.changes(RunState.of(log), 1) == ['changed at step 10: diloco.new = [1], optimizer.lr = "auto"']


def test_an_old_change_stays_listed_while_its_value_holds() -> None:
    first = {"optimizer.lr": 3e-4, "training.sources": [{"dataset": "a", "weight": 0.3}, {"dataset": "b"}]}
    log = [changed(k, k, 10 * k, 2, settings=first | {"diloco.sync_every": k}) for k in range(1, 5)]
    assert messages.changes(RunState.of(log), latest=1) == [
        "unlisted changes that no longer hold: 2 (`elastic-train status --json` has all)",
        "changed at step 10: optimizer.lr = 0.0003, the weights a = 0.3, b = 1, diloco.sync_every = 1",
        "changed at step 40: diloco.sync_every = 4",
    ]


def test_a_removed_replica_has_no_figures_that_could_alert(tmp_path: Path) -> None:
    steps = [metrics(31.0, r, 60, None if r == 2 else 5.0) | {"host": "h", "disk_free_bytes": 1} for r in range(3)]
    name_controller(folder_of(tmp_path, resized_events(upto=35.0), steps), os.getpid())
    samples = scrape(tmp_path, after=35.0)

    assert (samples["replicas"], samples["replica_removed,2"], samples["replica_state,2,STOPPED"]) == (1, 1, 1)
    assert [name for name in samples if re.match("replica_(loss|disk_free_bytes|host),", name)] == [
        "replica_loss,0",
        "replica_disk_free_bytes,h,0",
    ]


def test_the_next_sync_and_the_metrics_follow_a_new_interval(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("[diloco]\nsync_every = 20\n[checkpoint]\nenable = true\ninterval = 10\n")
    folder_of(tmp_path, [*resized_events(upto=22.0), changed(22.0, 2, 40, 3, settings={"diloco.sync_every": 50})])
    samples = scrape(tmp_path)
    assert on_dashboard(tmp_path)["next_quorum"]["at_step"] == 90
    assert (samples["sync_interval_steps"], samples["checkpoint_interval_steps"]) == (50, 50)


def test_the_time_left_follows_the_pace_after_a_change() -> None:
    log = [*resized_events(upto=32.0), sync(72.0, 0, 4, [0], 0.0)]
    assert RunState.of(log).time_left_s() == pytest.approx(40)


@pytest.mark.parametrize("end", ["replica_retired", "replica_removed"])
def test_a_replica_that_returns_begins_anew(end: str) -> None:
    log = [record for record in walkthrough.events() if record["t"] <= START + 8.2]
    log += [event(9.0, end, 0, cause="host_lost"), event(100.0, "replica_added", 0, reason="hosts")]
    run_state = RunState.of(log)
    assert (run_state.retired, vocabulary.condition(run_state.replicas[0], run_state).word) == ({}, "starting")

    for name in ("first_step", "caught_up"):
        run_state.apply(event(105.0, name, 0, 1, inner_step=41, outer_step=2))
    assert (run_state.recoveries[0].recovered_s, run_state.catch_ups) == (None, {})
    assert "    it was removed or given up before it was back" in summary_lines(run_state)


def test_a_replica_that_is_added_too_late_was_not_down() -> None:
    run_state = RunState.of([*resized_events(upto=13.0), *states(14.0, 2, 0, "STARTING", "SUCCEEDED")])
    assert vocabulary.condition(run_state.replicas[2], run_state).word == "added too late"
    assert run_state.shares(START + 20)["down"] == 0


def test_the_early_events_of_a_successor_keep_their_times(tmp_path: Path) -> None:
    left = {"cause": "preempted", "error": "it was asked to leave, from outside"}
    log = [
        *resized_events(upto=2.0),
        event(5.0, "successor_started", 1, hosts=["node-9"]),
        event(300.0, "failure_detected", 1, **left),
        event(300.0, "restart_scheduled", 1, 1, level="reallocate"),
        event(6.0, "procs_started", 1, 1, pids=[7]),
        event(50.0, "replica_ready", 1, 1),
        event(301.0, "first_step", 1, 1, inner_step=41),
    ]
    history = RunHistory.of(folder_of(tmp_path, log))

    assert (history.run_state.wall_s(), history.clock_shifts) == (301, [])
    assert list(history.run_state.recoveries[0].phases().values()) == [0, 0, 0, 1]
    assert "replica 1 has processes again, 4 min 54 s before it left" in [m.text for m in history.event_messages]


def test_the_messages_tell_a_successor_from_its_predecessor(tmp_path: Path) -> None:
    log = [
        *resized_events(upto=2.0),
        event(5.0, "successor_started", 1, hosts=["node-9"]),
        event(300.0, "failure_detected", 1, cause="preempted", error="it was asked to leave, from outside"),
        event(300.0, "restart_scheduled", 1, 1, level="reallocate"),
        event(6.0, "wait_started", 1, 1, what=IMPORT_WAIT),
        event(301.0, "heal_finished", 1, 1, source="peers", donors=[0, 1], outer_step=4),
        event(302.0, "wait_started", 1, 1, what=IMPORT_WAIT),
    ]
    texts = [message.text for message in RunHistory.of(folder_of(tmp_path, log)).event_messages]

    assert [text for text in texts if "successor of" in text] == [f"the successor of replica 1 waits for {IMPORT_WAIT}"]
    assert "replica 1 has its state from its predecessor and replica 0" in texts
    assert messages.origin(1, "peers", [1]) == "its predecessor"


def test_a_successor_is_recognized_after_a_crash_of_its_predecessor(tmp_path: Path) -> None:
    log = [
        *resized_events(upto=2.0),
        event(5.0, "successor_started", 1, hosts=["node-9"]),
        event(300.0, "failure_detected", 1, cause="signal", signal="SIGKILL"),
        event(300.0, "restart_scheduled", 1, 1, level="reallocate"),
        event(6.0, "procs_started", 1, 1, pids=[7]),
        event(7.0, "donor_selected", 1, 1, donors=[1], outer_step=0),
    ]
    *_, started, selected = RunHistory.of(folder_of(tmp_path, log)).event_messages

    assert started.text == "replica 1 has processes again, 4 min 54 s before its failure"
    assert re.fullmatch("the successor of replica 1 gets the state.* from its predecessor", selected.text)


@pytest.mark.parametrize("has_trained", [True, False])
def test_a_replica_that_goes_back_to_its_own_sync_has_no_predecessor(tmp_path: Path, has_trained: bool) -> None:
    log = [
        *resized_events(upto=2.0),
        event(3.0, "failure_detected", 1, cause="signal", signal="SIGKILL"),
        event(4.0, "donor_selected", 1, 1, donors=[0], outer_step=1),
        event(4.5, "heal_finished", 1, 1, source="peers", donors=[0], outer_step=1),
        event(4.6, "joined", 1, 1, inner_step=10, outer_step=1),
        *[event(5.0, "first_step", 1, 1, inner_step=11)] * has_trained,
        event(9.0, "donor_selected", 1, 1, donors=[1], outer_step=2),
        event(9.0, "heal_finished", 1, 1, source="memory", donors=[1], outer_step=2),
    ]
    texts = [message.text for message in RunHistory.of(folder_of(tmp_path, log)).event_messages]

    assert texts[-1] == "replica 1 got no state from a peer, and goes on from its own last sync"
    assert [text for text in texts if "predecessor" in text] == []
    assert RunState.of(log).recovery(1, 1).donors == (0,)


def test_a_saved_state_has_the_changes(tmp_path: Path) -> None:
    log_cache.save(tmp_path, RunState.of(resized_events(upto=40.0)), log_cache.Bookmark())
    run_state, _ = log_cache.load(tmp_path, RunState) or (RunState(), None)
    assert (run_state.slots, run_state.tokens_planned_until(80), len(run_state.changes.requests)) == ([0], 900, 2)


def test_a_request_must_end_once() -> None:
    log = resized_events()
    ended = next(record for record in log if record["event"] == "request_ended")
    without: list[Record] = [record for record in log if record is not ended]
    assert invariants.violations(without)["requests"] == ["request 1 (scale) never ended"]
    assert invariants.violations([*log, ended])["requests"] == ["request 1 ended twice, or was never made"]


def test_a_removed_replica_holds_no_commit_that_a_restore_must_keep() -> None:
    killed = event(40.0, "failure_detected", 0, cause="signal", signal="SIGKILL")
    log = [*resized_events(upto=32.0), killed, event(41.0, "run_restored", outer_step=1, inner_step=20)]
    assert invariants.violations(log)["last_commit"] == []
