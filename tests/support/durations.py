"""A pytest plugin that keeps the durations of tests, and uses them to run the extended tests in shares.

CI has no time for all extended tests. They are dealt into shares of about equal duration, and the commit's number
chooses one of them, so that none goes unrun for ever.
"""

import json
import subprocess
import zlib
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import pytest

FILE = "tests/durations.json"
"""Seconds by kind and test, on two fast cores with the Makefile's workers."""
KINDS = ("quick", "slow", "clusters", "extended")
SHARES = 48
KEPT_FROM_S = 2.0
"""Shorter tests are too many to list."""

Durations = dict[str, dict[str, int]]


def stored(root: Path) -> Durations:
    return json.loads((root / FILE).read_text(encoding="utf-8"))


def deal(seconds: Mapping[str, int]) -> dict[str, int]:
    """Return the share of each test. The longest go first, each to the share that is shortest so far."""
    loads, shares = [0] * SHARES, {}
    for test in sorted(seconds, key=lambda test: (-seconds[test], test)):
        shares[test] = loads.index(min(loads))
        loads[shares[test]] += seconds[test]
    return shares


def turn_of_commit(repository: Path) -> int:
    """Return a number that grows by one with each commit. A shallow clone cannot count, and gives the commit's hash."""

    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=repository, text=True).strip()

    if git("rev-parse", "--is-shallow-repository") == "true":
        return int(git("rev-parse", "HEAD"), 16)
    return int(git("rev-list", "--count", "HEAD"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--share",
        default="all",
        choices=["all", "none", "commit", *map(str, range(SHARES))],
        help="the extended tests to run: all, none, this commit's share, or the share with that number",
    )
    parser.addoption("--keep_durations", action="store_true", help=f"write the times of the passed tests to {FILE}")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.share == "commit":
        config.option.share = str(turn_of_commit(config.rootpath) % SHARES)
    if config.option.keep_durations and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Recorder(config.rootpath))


def pytest_report_header(config: pytest.Config) -> list[str]:
    return [f"with the extended tests of SHARE={config.option.share}"] if config.option.share.isdigit() else []


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.share == "all":
        return
    shares = deal(stored(config.rootpath)["extended"])

    def is_left_out(item: pytest.Item) -> bool:
        # A test that was never timed has a share all the same.
        share = shares.get(item.nodeid, zlib.crc32(item.nodeid.encode()) % SHARES)
        return item.get_closest_marker("extended") is not None and str(share) != config.option.share

    config.hook.pytest_deselected(items=[item for item in items if is_left_out(item)])
    items[:] = [item for item in items if not is_left_out(item)]


class _Recorder:
    """Replaces the stored times of the tests that have passed, and drops those of tests that are gone."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._seconds: Counter[str] = Counter()
        self._kinds: dict[str, str] = {}
        self._not_passed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration
        self._kinds[report.nodeid] = next((kind for kind in reversed(KINDS) if kind in report.keywords), "quick")
        if not report.passed:
            self._not_passed.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        passed = self._seconds.keys() - self._not_passed
        durations = {
            kind: {test: seconds for test, seconds in tests.items() if test not in passed and self._exists(test)}
            for kind, tests in stored(self._root).items()
        }
        for test in passed:
            if self._seconds[test] >= KEPT_FROM_S:
                durations[self._kinds[test]][test] = round(self._seconds[test])
        (self._root / FILE).write_text(json.dumps(durations, indent=1, sort_keys=True) + "\n", encoding="utf-8")

    def _exists(self, test: str) -> bool:
        file, *_, function = test.partition("[")[0].split("::")
        return (self._root / file).exists() and f"def {function}(" in (self._root / file).read_text(encoding="utf-8")
