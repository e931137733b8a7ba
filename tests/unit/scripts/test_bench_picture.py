from pathlib import Path

import pytest

from elastic_train.observe.report.reported_run import Run
from scripts.bench_picture import RunRecord, _draw, _figures
from tests.support import walkthrough
from tests.support.clocks import ManualClock
from tests.support.walkthrough import START


@pytest.fixture
def struck(tmp_path: Path) -> RunRecord:
    run_dir = walkthrough.write(tmp_path / "struck")
    return RunRecord(exit_code=0, run=Run.read(run_dir, ManualClock(START)), broken=())


@pytest.fixture
def calm(tmp_path: Path) -> RunRecord:
    run_dir = walkthrough.write(tmp_path / "calm", upto=7.0)
    return RunRecord(exit_code=1, run=Run.read(run_dir, ManualClock(START)), broken=("I1",))


def test_a_run_is_judged_beside_the_one_without_faults(struck: RunRecord, calm: RunRecord) -> None:
    figures = _figures(calm, struck)
    assert (figures["active_least"], figures["active_share"]) == (2, {"2": 0.4471, "3": 0.5529})
    assert (figures["tokens_a_minute"], figures["tokens_a_minute_calm"]) == (5647, 9000)
    assert figures["efficiency"] == pytest.approx(5647 / 9000, abs=1e-4)
    assert figures["failed"] == ["exit code 1", "I1"]


def test_the_picture_of_both_runs_is_written(struck: RunRecord, calm: RunRecord, tmp_path: Path) -> None:
    _draw(calm.run, struck.run, tmp_path / "new" / "picture.png")
    assert (tmp_path / "new" / "picture.png").read_bytes().startswith(b"\x89PNG")
