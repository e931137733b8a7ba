"""A replica that was asked to leave, and did so in order, has not failed. Programs still find it among the failures."""

import json
import re
from pathlib import Path

import pytest

from elastic_train.events import Record
from elastic_train.observe.report import pictures
from elastic_train.observe.report.reported_run import Run
from elastic_train.observe.summary import summary_lines
from elastic_train.run_state import lineage
from elastic_train.run_state.state import RunState
from tests.support import walkthrough
from tests.support.scraped_run import scrape
from tests.support.views import CLOCK, folder_of, on_console, on_dashboard, on_live_view, on_report, served
from tests.support.walkthrough import START, event

# As every release has logged them.
ASKED, SIGTERM = "it was asked to leave, from outside", "a process of it was told to end, by SIGTERM"


def drained(error: str = ASKED, upto: float = 99.0) -> list[Record]:
    """The walkthrough, in which replica 0 is drained instead of killed. It is away from second 8.2 to second 11."""
    instead = {
        "fault_injected": [event(8.0, "replica_left", 0, inner_step=20, outer_step=1)],
        "failure_detected": [event(8.2, "failure_detected", 0, cause="preempted", error=error, step=20, detect_s=0.0)],
        "restart_scheduled": [
            event(8.2, "restart_scheduled", 0, 1, level="reallocate", delay_s=0.0),
            event(8.2, "allocation_lost", 0, cause="preempted", hosts=["node-0"]),
        ],
    }
    log = [record for logged in walkthrough.events() for record in instead.get(logged["event"], [logged])]
    return [record for record in log if record["t"] <= START + upto]


@pytest.mark.parametrize("upto", [8.2, 10.0, 99.0])
@pytest.mark.parametrize("error", [ASKED, SIGTERM])
def test_no_view_calls_a_drain_a_failure(tmp_path: Path, error: str, upto: float) -> None:
    log = drained(error, upto)
    folder = folder_of(tmp_path, log)
    history = json.loads(served(folder, "/api/history")[0])
    feed = " ".join(message["text"] for message in history["happenings"])

    for text in (*on_live_view(log), on_console(folder), feed, history["next_quorum"]["text"]):
        assert not re.search(r"fail|lost|\bdown\b", text.replace(str(tmp_path), ""))
    assert "1 drain" in on_console(folder)
    assert "replica 0 was drained at step 20" in on_console(folder)
    assert "replica 0 has left at step 20" in feed
    assert [replica["condition"]["ink"] for replica in history["run"]["replicas"]].count("down") == 0
    assert re.findall(r"<th>(Failures|Drains)<.*>(\d)</td>", on_report(folder)) == [("Failures", "0"), ("Drains", "1")]
    assert pictures.failed_at(Run.read(folder, CLOCK)) == []


def test_the_restart_after_a_drain_is_apart_in_lanes_and_is_downtime_for_programs(tmp_path: Path) -> None:
    folder = folder_of(tmp_path, drained())
    status, history = on_dashboard(folder), json.loads(served(folder, "/api/history")[0])
    replica, lane, figures = status["replicas"][0], history["lanes"]["0"], Run.read(folder, CLOCK).figures

    assert "drained 10.4%)" in on_console(folder)
    assert [lane["pieces"][index] for index in lane["drained"]] == [[4, 11.0]]
    assert (replica["drained_s"], replica["seconds"]["down"]) == pytest.approx((2.8, 6.8))
    assert status["shares"]["down"] == pytest.approx(2.8 / 27)
    assert (history["failures"], history["drains"], figures.failures, figures.drains) == (1, 1, 1, 1)
    assert scrape(folder)["failures_total,preempted"] == 1


def test_a_replica_that_dies_on_its_way_out_has_failed(tmp_path: Path) -> None:
    shown = on_console(folder_of(tmp_path, drained(f"{SIGTERM}; killed by SIGKILL")))
    assert "1 failure:\n  replica 0 failed at step 20: its host is being reclaimed" in shown


def test_a_failure_in_the_restart_after_a_drain_is_downtime() -> None:
    run_state = RunState.of([*drained(upto=9.0), event(9.0, "failure_detected", 0, 1, cause="hang")])
    spent = run_state.activities(0, START + 12)
    assert (spent["drain"], spent["down"]) == pytest.approx((0.8, 3.0))
    assert "1 failure, 1 drain:" in summary_lines(run_state)


def test_a_second_drain_in_the_restart_is_no_failure_either(tmp_path: Path) -> None:
    log = [*drained(upto=9.0), event(9.0, "failure_detected", 0, 1, cause="preempted", error=ASKED)]
    folder = folder_of(tmp_path, log)
    assert "it stopped again before its first step" in on_console(folder)
    assert "fail" not in on_console(folder).replace(str(tmp_path), "")
    assert on_dashboard(folder)["recoveries"][0]["t_failed_again"] == START + 9.0


def test_a_drain_stays_one_over_a_resume() -> None:
    earlier, _ = lineage.history_until(RunState.of(drained()), 3)
    resumed = RunState.of([event(0.0, "run_resumed", outer_step=3, **earlier.as_fields())])
    assert "before the run was resumed: 1 drain" in summary_lines(resumed)
