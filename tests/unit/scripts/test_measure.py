"""The pages quote what the benchmarks have stored, and nothing else."""

import dataclasses
import json
import shutil

import click
import pytest
from click.testing import CliRunner

from elastic_train.tools.planning.traffic import MEASURED
from scripts.measure import __main__ as command
from scripts.measure import benchmarks
from scripts.measure.tables import with_figures

BENCHMARK = """
import json, pathlib, sys
pathlib.Path("drawn.png").write_text("picture")
print("a table")
print(json.dumps({"arguments": sys.argv[1:], "run_dir": "/somewhere"}))
"""


@pytest.fixture
def copy(tmp_path, monkeypatch):
    """The command works on a copy of the results and the pages."""
    (tmp_path / "images").mkdir()
    monkeypatch.setattr(command, "RESULTS", shutil.copy(command.RESULTS, tmp_path / "measurements.json"))
    monkeypatch.setattr(command, "PAGES", [shutil.copy(page, tmp_path / page.name) for page in command.PAGES])
    return tmp_path


def measure(*arguments):
    result = CliRunner().invoke(command.measure, arguments, standalone_mode=False, catch_exceptions=False)
    return result.return_value, result.output


def stored():
    return json.loads(command.RESULTS.read_text())


def test_a_new_result_makes_the_pages_stale_until_it_is_quoted(copy):
    assert measure("--check") == (0, "")
    results = stored()
    results["recovery"]["figures"]["median_s"] = 77.7
    command.RESULTS.write_text(json.dumps(results))
    code, output = measure("--check")
    assert (code, "README.md is out of date" in output) == (1, True)
    assert measure("--quote") == (0, "")
    assert "trains again after 77.7 s" in (copy / "README.md").read_text()
    assert measure("--check") == (0, "")


def test_a_result_of_other_flags_does_not_count(copy, monkeypatch):
    monkeypatch.setitem(benchmarks.COMMANDS, "sync", "bench_sync --rounds 1")
    assert measure("--check") == (1, "sync has no result of its present command\n")


def test_a_benchmark_that_fails_keeps_its_result_and_fails_the_command(copy, monkeypatch):
    before = stored()
    monkeypatch.setitem(benchmarks.COMMANDS, "start", "bench_start --no_such_flag")
    code, output = measure("start")
    assert (code, "start ended with exit code 2" in output, stored()) == (1, True, before)


def test_only_a_named_folder_is_kept_for_the_next_time(copy, monkeypatch):
    folders = []
    monkeypatch.setattr(command, "run_benchmark", lambda name, folder, _: folders.append(folder) or stored()[name])
    assert measure("sync", "--folder", str(copy / "runs" / "kept"))[0] == measure("sync")[0] == 0
    assert [folder.exists() for folder in folders] == [True, False]
    assert folders[0] == copy / "runs" / "kept"


def test_a_result_has_its_command_and_hardware_but_no_path(tmp_path, monkeypatch):
    # The current folder comes first in the benchmark's module path.
    for name, text in (("__init__.py", ""), ("small.py", BENCHMARK)):
        (tmp_path / "scripts").mkdir(exist_ok=True)
        (tmp_path / "scripts" / name).write_text(text)
    (images := tmp_path / "images").mkdir()
    monkeypatch.setitem(benchmarks.COMMANDS, "small", "small --size 1 -- --training.steps 2")
    result = benchmarks.run_benchmark("small", tmp_path, images)
    assert result["figures"] == {"arguments": ["--size", "1", "--json", "--", "--training.steps", "2"]}
    assert result["command"] == "python -m scripts.small --size 1 -- --training.steps 2"
    assert " cores (" in result["hardware"]
    assert [file.name for file in images.iterdir()] == ["drawn.png"]


def test_the_picture_of_a_failed_benchmark_is_never_published(tmp_path, monkeypatch):
    (tmp_path / "scripts").mkdir()
    (tmp_path / "scripts" / "__init__.py").touch()
    (tmp_path / "scripts" / "small.py").write_text(f"{BENCHMARK}sys.exit(1)")
    (images := tmp_path / "images").mkdir()
    monkeypatch.setitem(benchmarks.COMMANDS, "small", "small")
    with pytest.raises(click.ClickException, match="a table"):
        benchmarks.run_benchmark("small", tmp_path, images)
    assert not list(tmp_path.rglob("*.png"))


def test_the_dry_run_estimates_with_the_published_rates():
    assert dataclasses.asdict(MEASURED) == stored()["sync"]["figures"]["rates"]


def test_only_the_text_between_the_marks_changes_and_names_each_machine():
    result = {"hardware": "2 cores", "software": "torch 2", "date": "2026-01-02", "figures": {}}
    page = "before\n<!-- measured: conditions -->\nold\n<!-- end -->\nafter\n"
    assert with_figures(page, {"a": result | {"hardware": "4 cores"}, "b": result, "c": result}) == page.replace(
        "old", "\nMeasured on 2026-01-02: 2 cores, torch 2. For `a`: 4 cores, torch 2.\n"
    )
