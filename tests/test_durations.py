"""Every extended test has its turn, and the stored durations follow the tests."""

import json
import os
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.durations import FILE, KINDS, SHARES, deal, stored, turn_of_commit
from tests.support.paths import ROOT
from tests.support.repositories import commit_all, git

TESTS = """
import pytest

def test_always(): pass

def test_failing(): assert False

@pytest.mark.extended
@pytest.mark.parametrize("case", range(40))
def test_rarely(case): pass
"""


@pytest.fixture
def project(tmp_path):
    """Half of its extended tests were timed."""
    (tmp_path / "tests").mkdir()
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = extended")
    (tmp_path / "tests/test_it.py").write_text(TESTS)
    timed = {f"tests/test_it.py::test_rarely[{case}]": 10 + case for case in range(20)}
    (tmp_path / FILE).write_text(json.dumps({kind: {} for kind in KINDS} | {"extended": timed}))
    return tmp_path


def run_pytest(project, code):
    """Run code that calls ``main``, in a process that knows nothing of this session."""
    start = "import pytest, tests.support.durations as plugin\nmain = lambda *words: pytest.main([*words], [plugin])\n"
    variables = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.check_output([sys.executable, "-P", "-c", start + code], cwd=project, env=variables, text=True)


def test_the_shares_together_run_each_extended_test_once_and_the_others_always(project):
    output = run_pytest(project, f"for share in ['none', *range({SHARES})]: main('--co', '-q', f'--share={{share}}')")

    collected = [line.partition("::")[2] for line in output.splitlines() if "::" in line]
    assert sorted(name for name in collected if "rarely" in name) == sorted(f"test_rarely[{n}]" for n in range(40))
    assert collected.count("test_always") == SHARES + 1


@given(st.dictionaries(st.text(), st.integers(2, 600), min_size=1))
def test_shares_differ_by_at_most_the_longest_test(seconds):
    shares = deal(seconds)

    loads = [sum(seconds[test] for test in seconds if shares[test] == share) for share in range(SHARES)]
    assert max(loads) - min(loads) <= max(seconds.values())


def test_each_commit_has_the_next_turn_and_shallow_clones_have_turns_too(tmp_path):
    turns, shallow_turns = [], []
    for number in range(3):
        commit_all(tmp_path / "whole")
        git(tmp_path, "clone", "--depth=1", (tmp_path / "whole").as_uri(), str(number))
        turns.append(turn_of_commit(tmp_path / "whole"))
        shallow_turns.append(turn_of_commit(tmp_path / str(number)))

    assert turns == [1, 2, 3]
    assert len(set(shallow_turns)) == 3


def test_passed_tests_are_timed_anew_and_removed_ones_are_forgotten(project):
    earlier = {f"tests/test_it.py::test_{name}": 99 for name in ("always", "failing", "removed")}
    (project / FILE).write_text(json.dumps(stored(project) | {"slow": earlier}))

    run_pytest(project, "plugin.KEPT_FROM_S = 0; main('--keep_durations')")

    durations = stored(project)
    assert list(durations["quick"]) == ["tests/test_it.py::test_always"]
    assert durations["slow"] == {"tests/test_it.py::test_failing": 99}
    assert len(durations["extended"]) == 40
