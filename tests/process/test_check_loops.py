"""A few seeds of the judge: generated scripts under ``launch``, through faults, against plain PyTorch."""

import json
import sys

import pytest

from scripts.testbed.launched_run import ROOT
from scripts.testbed.process_tree import MarkedProcess

pytestmark = pytest.mark.slow

END_S = 280


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    command = [sys.executable, "-m", "scripts.check_loops", "--json", "--jobs", "2"]
    return lambda *flags: MarkedProcess([*command, *flags], tmp_path / "console")


def test_generated_scripts_end_as_in_plain_pytorch(start):
    with start("--first_seed", "20", "--count", "5") as check:
        assert check.wait(END_S) == 0, check.tail(100)

        summary = json.loads(check.tail(1))
        assert summary["agreed"] == 5
        assert all(summary["faults"].values())
        assert not check.end()


@pytest.mark.extended
def test_a_stopped_check_sums_up_its_seeds_and_leaves_no_process(start):
    with start("--count", "100") as check:
        check.wait_until(lambda: "[1/100]" in check.tail(100), END_S)
        check.process.terminate()

        assert check.wait(END_S) == 130, check.tail()
        summary = json.loads(check.tail(1))
        assert 0 < summary["seeds"] < 100
        assert not summary["passed"]
        assert not check.end()
