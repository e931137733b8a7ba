"""Every view tells how much of each source a run has read, and what it has learned of it."""

import io
import json
import unicodedata
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from elastic_train.config import load_config
from elastic_train.events import Record, read_all
from elastic_train.observe import data_use, headline
from elastic_train.observe.history import RunHistory
from elastic_train.observe.live import LiveView
from elastic_train.observe.report.page import differences
from elastic_train.observe.report.reported_run import Run
from elastic_train.run_state import lineage
from elastic_train.run_state.learning import CURVE_CELLS, Subject
from elastic_train.run_state.state import RunState
from tests.support import walkthrough
from tests.support.scraped_run import scrape
from tests.support.views import (
    CLOCK,
    HOSTILE,
    folder_of,
    on_console,
    on_dashboard,
    on_live_view,
    on_report,
    served,
    written_to,
)
from tests.support.walkthrough import data_read, event, mixed_events, validated

STARTED = event(0.0, "run_started", replicas=1, held_out_key="holdout 0.01")
TABLE = """\
source  tokens  share       epochs  held-out loss
web        560  70.0%            -  8.0000 -> 5.0000
code       240  30.0%  2.04 of 2.3  9.0000 -> 4.0000
"""
MIXTURE = '[[training.sources]]\ndataset = "a/web"\nweight = {}\n[[training.sources]]\ndataset = "a/code"\n'


def resumed(folder: Path, log: list[Record], outer_step: int) -> list[Record]:
    """The first events of a run that goes on from `log`, as a reader gets them."""
    earlier, _ = lineage.history_until(RunState.of(log), outer_step)
    went_on = event(0.0, "run_resumed", outer_step=outer_step, inner_step=20 * outer_step, **earlier.as_fields())
    return read_all(folder_of(folder, [STARTED, went_on]) / "events.jsonl")


def losses(log: list[Record]) -> dict[str, str]:
    return {row["source"]: row["held-out loss"] for row in data_use.rows(RunState.of(log))}


@pytest.mark.parametrize("is_over", [False, True])
def test_all_views_show_a_mixture(tmp_path: Path, is_over: bool) -> None:
    log = mixed_events() if is_over else mixed_events()[:-1]
    folder = folder_of(tmp_path, log)
    pipe, terminal = on_live_view(log)

    assert (TABLE in terminal) != is_over, "at the end the summary has it"
    assert TABLE in on_console(folder)
    assert "; by source: web 5.0000, code 4.0000; " in pipe
    assert 'data-label="epochs">2.04 of 2.3</td>' in on_report(folder)
    assert json.loads(served(folder, "/api/history")[0])["sentences"]["sources"][1]["share"] == "30.0%"
    figures = {"tokens": 240, "epochs": 2.04, "planned_epochs": 2.3, "held_out_loss": 4.0, "held_out_first_loss": 9.0}
    web, code = on_dashboard(folder)["sources"]
    assert code == figures | {"name": "code", "share": 0.3, "held_out_step": 60, "held_out_first_step": 0}
    assert Run.read(folder, CLOCK).figures.sources == [web, code]
    scraped = scrape(folder)
    assert {name: scraped[f"source_{name},code"] for name in figures} == figures
    assert "source_planned_epochs,web" not in scraped


def test_all_views_show_the_epochs_of_one_dataset(tmp_path: Path) -> None:
    log = [STARTED, data_read(1.0, 1, texts=(100, 0.4213, 2.3))]
    folder = folder_of(tmp_path, log)
    for text in (on_live_view(log)[1], on_console(folder), on_report(folder), *served(folder, "/api/history")):
        assert "0.42 of 2.3 epochs" in text
    assert data_use.rows(RunState.of(log)) == []


@pytest.mark.parametrize(
    ("epochs", "planned", "expected"),
    [
        (0.0, 10.0, "0 of 10 epochs"),
        (0.000312, 0.05, "0.00031 of 0.05 epochs"),
        (1.004, 1200.0, "1 of 1,200 epochs"),
        (2.0, None, "2 epochs"),
        (0.0, None, ""),
    ],
)
def test_epochs_are_formatted_with_significant_digits(epochs: float, planned: float | None, expected: str) -> None:
    assert data_use.epochs(RunState.of([data_read(1.0, 1, texts=(1, epochs, planned))])) == expected


def test_a_log_without_sources_shows_none(tmp_path: Path) -> None:
    folder = walkthrough.write(tmp_path)
    assert on_dashboard(folder)["sources"] == []
    assert not any(word in on_console(folder) + on_report(folder) for word in ("epoch", "Sources"))


def test_second_epoch_is_announced_once_and_data_read_is_silent(tmp_path: Path) -> None:
    log = [*mixed_events()[:-1], event(13.9, "data_repeats", 0, source="web")]
    feed = RunHistory.of(folder_of(tmp_path, log)).event_messages
    expected = [f"{name} begins its second epoch: its data repeats from here on" for name in ("code", "web")]
    assert [message.text for message in feed if message.event.startswith("data_")] == expected
    assert [on_live_view(log)[0].count(text) for text in expected] == [1, 1]


def test_a_late_count_is_ignored_but_a_restore_goes_back() -> None:
    run_state, seen = RunState(), []
    counts = {k: data_read(1.0, k, texts=(100 * k, 0.0, None)) for k in (2, 3, 4)}
    for record in (counts[4], counts[3], event(2.0, "run_restored", outer_step=1), counts[2]):
        run_state.apply(record)
        seen.append([source.tokens for source in run_state.learning.sources])
    assert seen == [[400], [400], [], [200]]


def test_a_restore_takes_back_the_losses_of_sources() -> None:
    log = [validated(1.0, k, web=8.0 - k, code=9.0 - k) for k in range(3)]
    assert losses([*log, event(2.0, "run_restored", outer_step=1)])["web"] == "8.0000 -> 7.0000"
    assert losses([*log, event(2.0, "run_restored", outer_step=0)])["web"] == "8.0000 at the start"


def test_the_same_mixture_goes_on_over_a_resume(tmp_path: Path) -> None:
    log = [STARTED, *(validated(1.0, k, web=8.0 - k, code=9.0 - k) for k in range(4))]
    log = resumed(tmp_path, log, 2)
    assert losses(log) == {"web": "8.0000 -> 6.0000", "code": "9.0000 -> 7.0000"}
    log.append(validated(1.0, 3, code=3.0, web=4.0))
    assert losses(log) == {"web": "8.0000 -> 4.0000", "code": "9.0000 -> 3.0000"}
    assert headline.held_out(RunState.of(log)) == "held-out loss fell from 8.5000 at the start to 3.5000 at step 60"


@pytest.mark.parametrize(("tokens", "web"), [(32, "8.0000 -> 5.0000"), (64, "6.0000 -> 5.0000 since step 20")])
def test_an_added_source_ends_the_overall_trend(tmp_path: Path, tokens: int, web: str) -> None:
    alone = event(1.0, "validated", 0, outer_step=0, inner_step=0, loss=8.0, tokens=tokens)
    log = resumed(tmp_path, [STARTED, alone, data_read(1.0, 1, web=(100, 0.1, 1.0))], 1)
    log += [validated(1.0, 1, web=6.0, code=9.0), validated(2.0, 2, web=5.0, code=4.0)]

    assert losses(log) == {"web": web, "code": "9.0000 -> 4.0000 since step 20"}
    assert headline.held_out(RunState.of(log)) == (
        "held-out loss is 4.5000 at step 40, and was 8.0000 at the start; "
        "the two were measured on different held-out data"
    )
    assert "4.5000 at step 40, on other data than before; by source" in on_live_view(log)[0]


def test_one_dataset_that_was_renamed_before_a_resume_is_no_mixture(tmp_path: Path) -> None:
    alone = event(1.0, "validated", 0, outer_step=0, inner_step=0, loss=8.0)
    log = resumed(tmp_path, [STARTED, alone, data_read(1.0, 1, old=(100, 0.1, 1.0))], 1)
    run_state = RunState.of([*log, data_read(1.0, 1, new=(100, 0.1, 2.0))])
    assert data_use.lines(run_state) == ["0.1 of 2 epochs of the data are read"]


def test_a_long_curve_keeps_where_each_source_began_and_no_more(tmp_path: Path) -> None:
    last = 5 * CURVE_CELLS
    log = [STARTED, *(validated(1.0, k, web=8.0, books=8.0) for k in range(501))]
    log += [validated(1.0, k, web=7.0, code=k / 1000) for k in range(501, last + 1)]
    log = resumed(tmp_path / "third", resumed(tmp_path / "second", log, last), last)

    assert losses(log) == {"web": "8.0000 -> 7.0000", "code": "0.5010 -> 1.0000 since step 10020"}
    assert [point["outer_step"] for point in log[1]["evaluations"] if "sources" in point] == [0, 501, last]


def test_many_sources_leave_the_live_view_within_the_screen() -> None:
    view = LiveView(console=Console(file=io.StringIO(), height=30, width=80), clock=CLOCK)
    view.on_event(event(0.0, "run_started", replicas=40, steps=10))
    view.on_event(data_read(1.0, 1, **{f"part-{k}": (10, 0.5, 1.0) for k in range(50)}))
    for _ in range(10):
        view.on_event(event(1.0, "note", text="a note"))
    view.console.file = screen = io.StringIO()
    view.console.print(view.render())
    assert "part-3 " in screen.getvalue()
    assert "and 46 more" in screen.getvalue()
    assert len(written_to(view.console).splitlines()) <= 30


def test_source_name_is_escaped_in_every_view(tmp_path: Path) -> None:
    log = mixed_events(f"<b>[red]{HOSTILE}")
    folder = folder_of(tmp_path, log)
    for text in (*on_live_view(log), on_console(folder), on_report(folder)):
        assert "[red]abc?2J" in text
        assert {letter for letter in text if unicodedata.category(letter).startswith("C")} == {"\n"}
    assert "<b>" not in on_report(folder)
    assert 'source_tokens{source="<b>[red]a' in served(folder, "/metrics")[0]


@pytest.mark.parametrize(
    "sources", ["web", [1], [{}], [{"name": 1}], [{"name": "a", "tokens": "1"}], [{"name": "a", "epochs": -1}]]
)
def test_a_damaged_count_is_skipped(tmp_path: Path, sources: Any) -> None:
    log = [*mixed_events(), data_read(14.0, 4) | {"sources": sources}]
    assert TABLE in on_console(folder_of(tmp_path, log))


def test_a_stored_mixture_is_named_and_compared_by_its_keys(tmp_path: Path) -> None:
    for weight in (2, 3):
        (folder_of(tmp_path / str(weight), [STARTED]) / "config.toml").write_text(MIXTURE.format(weight))
    config = load_config(tmp_path / "2" / "config.toml", {}, {}).config
    assert Subject.of_config(config).data == "a mixture of a/web, a/code"
    assert "data: a mixture of a/web, a/code" in on_console(tmp_path / "2")
    (row,) = differences([Run.read(tmp_path / name, CLOCK) for name in "23"])
    assert (row.name, row.values) == ("training.sources[0].weight", ["2", "3"])
