"""The report as it is written: a page that needs nothing else, and pictures that show something."""

import json
import math
from html.parser import HTMLParser
from pathlib import Path

import pytest
from matplotlib.figure import Figure
from matplotlib.image import imread

from elastic_train.config import EnvironmentProblem
from elastic_train.events import Record
from elastic_train.observe.palette import INKS
from elastic_train.observe.report import pictures
from elastic_train.observe.report.page import Written, as_dict, report, write
from elastic_train.observe.report.reported_run import Run, with_distinct_labels
from elastic_train.observe.report.style import render_picture
from elastic_train.storage.line_file import LineFile
from tests.support import walkthrough
from tests.support.clocks import ManualClock
from tests.support.walkthrough import START

NAME = "<b>one</b> & $two_$"


class Page(HTMLParser):
    """What a browser would make of the page: its text, and whatever it points to."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.text, self.targets, self.tags = "", list[str](), set[str]()
        self.source = path.read_text()
        self.feed(self.source)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.targets += [value or "" for name, value in attrs if name in ("href", "src", "xlink:href", "srcset")]

    def handle_data(self, data: str) -> None:
        self.text += data


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Written:
    """The report of the small run beside one that nothing has struck yet, both under names that HTML must not read."""
    folder = tmp_path_factory.mktemp("runs")
    struck, calm = folder / "<i>struck<i>", folder / "calm"
    walkthrough.write(struck)
    walkthrough.write(calm, upto=7.5)
    events = LineFile(struck / "events.jsonl")
    events.append({**walkthrough.events()[0], "name": NAME, "t": START + 14.0})
    events.close()
    return write([struck, calm], ManualClock(START + 100))


@pytest.fixture(scope="module")
def page(written: Written) -> Page:
    return Page(written.page)


def test_report_page_is_self_contained(page: Page) -> None:
    assert {"svg", "style", "table"} <= page.tags
    assert not page.tags & {"script", "link", "img", "iframe"}
    assert all(target.startswith(("#", "data:")) for target in page.targets)
    assert "http" not in page.source
    assert page.source.count("url(") == page.source.count("url(#")


def test_names_are_text_and_no_markup(page: Page) -> None:
    assert not page.tags & {"b", "i"}
    assert NAME in page.text
    assert page.text.count("<i>struck<i>") >= 3  # the legends of two pictures, and the table


def test_every_colour_of_a_picture_follows_the_page(page: Page) -> None:
    drawings = page.source[page.source.index("<main>") :]
    assert "var(--down)" in drawings
    assert not [name for name, (light, _) in INKS.items() if light in drawings]
    assert len({light for light, _ in INKS.values()}) == len(INKS)


def test_the_run_without_failures_is_the_reference(written: Written, page: Page) -> None:
    fields = as_dict(written)
    assert [run["is_reference"] for run in fields["runs"]] == [False, True]
    assert "calm, without failures" in page.text
    assert fields["runs"][0]["failures"] == 1
    json.dumps(fields, allow_nan=False)


def test_runs_are_told_apart_by_name_and_colour(tmp_path: Path) -> None:
    def run(folder: str, upto: float = 14.0) -> Run:
        return Run.read(walkthrough.write(tmp_path / folder, upto=upto), ManualClock(START))

    calm, struck, again, other = run("calm", 7.5), run("one/run"), run("two/run"), run("calm too", 7.5)
    labels = [(run.name, run.ink) for run in with_distinct_labels([calm, struck, again, other])]
    assert labels == [
        ("calm, without failures", "run"),
        (str(struck.folder), "other-1"),
        (str(again.folder), "other-2"),
        ("calm too", "other-3"),
    ]
    assert [run.ink for run in with_distinct_labels([struck, calm])] == ["run", "reference"]
    assert [run.name for run in with_distinct_labels([calm, other])] == ["calm", "calm too"]
    assert [run.ink for run in with_distinct_labels([calm])] == ["run"]


def test_a_curve_has_a_gap_where_its_replica_was_away(written: Written) -> None:
    def drawn(slot: int) -> list[float | None]:
        curve = pictures.replica_curve(written.runs[0], slot, "loss")
        return [None if math.isnan(loss) else loss for _, loss in curve]

    assert drawn(0) == [8.0, 7.0, None, 5.4, None]
    # It waited 1.5 s of the 14 for the one that was killed.
    assert drawn(1) == [8.1, 7.0, None, 6.0, 5.1, None]


def test_a_resumed_run_goes_on_where_the_other_one_stopped(tmp_path: Path) -> None:
    def write_log(name: str, outer_steps: range, *first: Record) -> Path:
        log = LineFile(tmp_path / name / "events.jsonl")
        for record in (walkthrough.event(0.0, "run_started", replicas=1), *first):
            log.append(record)
        for k in outer_steps:
            log.append(walkthrough.sync(float(k), 0, k, [0], 0.0) | {"loss": 10.0 - k})
        log.close()
        return tmp_path / name

    checkpoint = write_log("first", range(1, 4)) / "checkpoint" / "step-40"
    restored = walkthrough.event(1.0, "run_restored", outer_step=2, inner_step=40, path=str(checkpoint))
    run = Run.read(write_log("second", range(3, 5), restored), ManualClock(START))

    assert [(point.step, point.loss) for point in pictures.earlier_losses(run)] == [(10, 9.0), (30, 8.0)]
    assert [(point.step, point.loss) for point in pictures.interval_losses(run.history)] == [(50, 7.0), (70, 6.0)]
    assert "resumed at step 40" in run.standing
    # This log does not say how many tokens came before it.
    drawn = pictures.learning([run])
    assert drawn is not None
    assert ">step<" in drawn.svg


def test_the_loss_over_time_never_runs_backwards(tmp_path: Path) -> None:
    """Replica 1 has skipped steps, so it logs step 59 before replica 0 logs step 50."""
    log = LineFile(walkthrough.write(tmp_path) / "metrics.jsonl")
    for record in (walkthrough.metrics(12.0, 1, 59, 5.5), walkthrough.metrics(12.5, 0, 50, 5.6, 1)):
        log.append(record)
    log.close()
    by_step, by_time = Figure().subplots(1, 2)
    pictures.draw_losses(by_step, by_time, [Run.read(tmp_path, ManualClock(START))])
    ((times, _),) = [line.get_data() for line in by_time.lines]
    assert len(times) == 6
    assert list(times) == sorted(times)


def test_each_chart_is_written_with_its_colour(written: Written) -> None:
    assert [path.name for path in written.pictures] == [
        "loss.png",
        "participants.png",
        "replicas.png",
        "time.png",
        "recoveries.png",
    ]
    inks = {"loss.png": "run", "participants.png": "failure", "replicas.png": "down", "recoveries.png": "phase-3"}
    for path in written.pictures:
        assert _has_colour(path, INKS[inks.get(path.name, "train")][0])


@pytest.mark.parametrize("moment", [0.0, pytest.param(8.2, marks=pytest.mark.slow)])
def test_a_run_can_be_drawn_from_its_first_event_on(tmp_path: Path, moment: float) -> None:
    assert write([walkthrough.write(tmp_path, upto=moment)], ManualClock(START + 100)).page.is_file()


@pytest.mark.filterwarnings("error")
def test_letters_that_the_font_lacks_are_no_warning() -> None:
    def paint(figure: Figure) -> None:
        figure.suptitle("\N{SLIGHTLY SMILING FACE}")

    render_picture(1.0, paint)


def test_report_refuses_a_missing_or_empty_log(tmp_path: Path) -> None:
    with pytest.raises(EnvironmentProblem, match=r"no events\.jsonl"):
        report([tmp_path])
    (tmp_path / "events.jsonl").touch()
    with pytest.raises(EnvironmentProblem, match="the log is still empty"):
        report([tmp_path])


def _has_colour(path: Path, colour: str) -> bool:
    wanted = [int(colour[index : index + 2], 16) / 255 for index in (1, 3, 5)]
    return bool((abs(imread(path)[:, :, :3] - wanted).max(axis=2) < 0.01).any())
