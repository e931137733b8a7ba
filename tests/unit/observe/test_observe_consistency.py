"""Dashboard, report and console tell of one log in the same words, colours and figures, whatever the log holds."""

import io
import json
import re
import unicodedata
from pathlib import Path

import pytest
from rich.console import Console

from elastic_train import observe
from elastic_train.events import Record
from elastic_train.observe import messages, palette, vocabulary
from elastic_train.observe.history import RunHistory
from elastic_train.observe.live import LiveView, step_line
from elastic_train.observe.terminal import printable
from elastic_train.run_state.state import RunState
from elastic_train.run_state.timeline import BUCKETS, PART_OF
from tests.support import walkthrough
from tests.support.views import CLOCK, HOSTILE, folder_of, on_console, on_dashboard, on_report, served, written_to
from tests.support.walkthrough import START, event, states

PACKAGE = Path(observe.__file__).parent
PAGES = [*(PACKAGE / "dashboard" / "static").glob("*.*[sl]"), PACKAGE / "report" / "page.html"]


def test_all_views_agree_on_loss_throughput_and_efficiency(tmp_path: Path) -> None:
    log = [e | {"loss": 9.0 - e["outer_step"]} if e["event"] == "sync_committed" else e for e in walkthrough.events()]
    folder = folder_of(tmp_path, log, walkthrough.metrics_records())
    console, report, dashboard = on_console(folder), on_report(folder), on_dashboard(folder)

    # 800 tokens from second 5 to second 13. The last single step has a loss of 5.25.
    assert (dashboard["first_interval_loss"], dashboard["interval_loss"], dashboard["tokens_per_s"]) == (8, 6, 100)
    assert f"{dashboard['shares']['train']:.1%}" == "64.1%"
    assert all(text in console for text in ("loss 8.0000 -> 6.0000", "100 tokens/s", "64.1% of"))
    assert re.findall("<strong>(.*?)</strong>", report)[:4] == ["6.0000", "100", "1,234", "64.1%"]
    # This log is older than tflops and mfu.
    assert (dashboard["tps"], dashboard["tflops"], dashboard["mfu"]) == (pytest.approx(1234.5), None, None)
    assert not re.search("MFU|mfu |tflops", console + report)


def test_all_views_agree_on_the_speed_of_a_device(tmp_path: Path) -> None:
    def record(after: float, step: int, tps: float, incarnation: int = 0) -> Record:
        return walkthrough.metrics(after, 0, step, 5.0, incarnation) | {
            "tps": tps,
            "tflops": tps / 20,
            "mfu": tps / 200,
        }

    # Equal tokens at 2,000, 6,000 and 6,000 a second are 3,600 a second. The first record of each start has the start.
    records = [
        record(5, 10, 1),
        record(6, 20, 2000),
        record(7, 30, 6000),
        record(11, 40, 1, 1),
        record(12, 50, 6000, 1),
    ]
    folder = folder_of(tmp_path, walkthrough.events(), records)
    console, report, dashboard = on_console(folder), on_report(folder), on_dashboard(folder)
    scraped, history = served(folder, "/metrics", "/api/history")

    assert [dashboard[name] for name in ("tps", "tflops", "mfu")] == pytest.approx([3600, 180, 18])
    assert [dashboard["replicas"][0][name] for name in ("tps", "tflops", "mfu")] == [6000, 300, 30]
    assert "per device: tps 3,600, tflops 180.00, mfu 18.00%" in console
    assert re.search(r"mfu +tps.*\n.* 30\.00% +6,000", console)
    assert re.findall("<strong>(.*?)</strong>", report)[2:4] == ["3,600", "18.00%"]
    assert 'elastic_train_replica_mfu{replica="0"} 30.0\n' in scraped
    assert float(re.findall(r"\nelastic_train_tflops (.*)", scraped)[0]) == pytest.approx(180)
    assert json.loads(history)["mfu"]["rows"][-1][1] == 30
    assert step_line(records[-1], RunState()).endswith("tps: 6,000  tflops: 300.00  mfu: 30.00%")


def test_the_rate_of_a_replica_is_that_of_all_its_ranks() -> None:
    run_state = RunState.of([event(0.0, "run_started", replicas=1, procs_per_replica=4)])
    run_state.apply_metrics(walkthrough.metrics(1.0, 0, 1, 2.0) | {"tps": 10.0, "memory_bytes": 2_500_000_000})
    assert (run_state.replicas[0].tps, run_state.replicas[0].tokens_per_s) == (10, 40)
    assert messages.training_figures(run_state).endswith("memory 2.5 GB")


def test_replica_that_is_down_at_the_end_is_not_shown_as_finished(tmp_path: Path) -> None:
    log = [record for record in walkthrough.events() if record.get("replica") != 0 or record["t"] <= START + 8.5]
    folder = folder_of(tmp_path, [*log[:-1], *states(13.9, 0, 1, "STARTING", "SUCCEEDED"), log[-1]])

    down, *others = on_dashboard(folder)["replicas"]
    assert (down["state"], down["condition"]) == ("SUCCEEDED", {"word": "down at the end", "ink": "down"})
    assert (down["starting_s"], down["seconds"]["down"]) == pytest.approx((4.0, 10.0))
    assert [replica["condition"]["word"] for replica in others] == ["finished", "finished"]
    assert "0  down at the end" in on_console(folder)
    assert 'var(--down)"></span>down at the end' in on_report(folder)


def test_replica_condition_follows_each_phase_of_a_recovery() -> None:
    run_state, seen = RunState(), list[vocabulary.ReplicaCondition]()
    for record in walkthrough.events():
        run_state.apply(record)
        now = vocabulary.condition(run_state.replicas[0], run_state)
        seen += [] if seen[-1:] == [now] else [now]
    assert ", ".join(word for word, _ in seen) == (
        "starting, waiting, training, down, joining, fetching state, joining, training, finished"
    )
    assert {ink for _, ink in seen} <= palette.TERMINAL.keys() <= palette.INKS.keys()


def test_a_failure_ends_the_first_start() -> None:
    run_state = RunState.of([event(0.0, "run_started", replicas=1), event(3.0, "failure_detected", 0, cause="hang")])
    spent = run_state.activities(0, START + 10)
    assert (spent["start"], spent["down"]) == (3, 7)


def test_a_stop_is_no_downtime() -> None:
    log = [event(0.0, "run_started", replicas=1), *states(2.0, 0, 0, "JOINING", "RUNNING")]
    log += [*states(8.0, 0, 0, "RUNNING", "STOPPED"), event(10.0, "run_finished", status="interrupted")]
    run_state = RunState.of(log)
    assert {name: share for name, share in run_state.shares().items() if share} == {"train": 0.75, "stop": 0.25}
    assert run_state.buckets(0)["down"] == 4


def test_the_pages_have_no_colours_and_no_words_for_activities_of_their_own(tmp_path: Path) -> None:
    sources = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    assert not re.findall(r"#[0-9a-f]{6}\b", sources)
    assert set(re.findall(r"var\(--([a-z0-9-]+)[,)]", sources)) - {"c", "gutter"} <= palette.INKS.keys()
    assert vocabulary.ACTIVITIES["heal"] not in sources
    assert set(vocabulary.ACTIVITIES) == {"start", *BUCKETS, *PART_OF, "stop"}

    folder = walkthrough.write(tmp_path)
    colours, words = served(folder, "/palette.css", "/vocabulary.js")
    assert json.dumps(vocabulary.ACTIVITIES) in words
    for dark in (False, True):
        assert palette.variables(dark=dark) in colours
        assert palette.variables(dark=dark) in on_report(folder)


def test_printable_text_keeps_its_letters() -> None:
    assert printable(HOSTILE) == "abc?2J? ??z"
    assert printable("Größe 训练 [b]") == "Größe 训练 [b]"


@pytest.mark.parametrize("is_over", [False, True])
def test_control_characters_are_never_passed_on(tmp_path: Path, is_over: bool) -> None:
    log = [
        event(0.0, "run_started", replicas=2, name=HOSTILE, run_dir=HOSTILE),
        event(0.1, "allocation_granted", 0, hosts=[HOSTILE]),
        event(1.0, "note", text=HOSTILE),
        event(2.0, "wait_started", 1, what=HOSTILE, reason=HOSTILE),
        event(3.0, "failure_detected", 0, cause="exception", error=f"x{HOSTILE[:-4]}", host=HOSTILE, record=HOSTILE),
        event(4.0, "checkpoint_saved", outer_step=1, path=HOSTILE),
        *([event(5.0, "run_finished", status="failed", cause=HOSTILE)] if is_over else []),
    ]
    folder, console = folder_of(tmp_path, log), Console(file=io.StringIO(), width=200)
    with LiveView(console=console, clock=CLOCK) as view:
        for record in log:
            view.on_event(record)
        view.say(HOSTILE)
        view.show_progress(HOSTILE)
        console.print(view.render())
    for text in (written_to(console), on_console(folder), on_report(folder)):
        assert "abc?2J" in text
        assert {letter for letter in text if unicodedata.category(letter).startswith("C")} == {"\n"}


@pytest.mark.parametrize("after", [8.1, 10.5, 12.0])
def test_a_clock_that_is_set_back_costs_only_the_time_between_two_records(tmp_path: Path, after: float) -> None:
    def set_back(records: list[Record]) -> list[Record]:
        return [record | {"t": record["t"] - 600} if record["t"] > START + after else record for record in records]

    log = set_back(walkthrough.events())
    history = RunHistory.of(folder_of(tmp_path, log, set_back(walkthrough.metrics_records())))
    view = LiveView(console=Console(file=io.StringIO()), verbose=True)
    for record in log:
        view.on_event(record)

    for run_state in (history.run_state, view.run_state):
        assert run_state.wall_s() == pytest.approx(14.0, abs=1.2)
        assert run_state.recoveries[0].recovered_s == pytest.approx(3.8, abs=1.2)
    assert [step.t - START for step in history.steps[1]] == pytest.approx([5.2, 7, 10, 13], abs=1.2)
    assert history.clock_t(history.event_messages[-1].t) == pytest.approx(log[-1]["t"])
    assert written_to(view.console).splitlines()[-1].startswith(messages.time_of_day(log[-1]["t"]))
