"""Measure the first run: from a fresh clone to its end, and from the command to the first step."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click

from elastic_train.events import read_all
from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main
from scripts.testbed.launched_run import ROOT, LaunchedRun, config_path

_CONFIG = config_path("llama3_debug.toml")
"""By its bare name, a launched run would evaluate nothing."""
_WAIT_S = 300.0
_BARE_IMPORT = "import gc, os; gc.disable(); import torchtitan.trainer; os._exit(0)"
"""Without garbage collection, as in the fork server, and without Python's cleanup."""


@click.command(context_settings=CONTEXT)
@click.option("--starts", default=5, show_default=True, type=click.IntRange(min=1), help="Starts in this environment.")
@click.option("--clone/--no_clone", default=True, show_default=True, help="Also measure `make run` in a fresh clone.")
@JSON
def bench_start(starts: int, clone: bool, as_json: bool) -> int:
    """Measure the example llama3_debug as it is. Nothing else should use the machine meanwhile.

    \b
    start_s        from `elastic-train run` to the end of the first step, the median; starts_s has each
    import_s       to import torchtitan's trainer and nothing else, in turn with the starts: the median
    make_run_s     `make run` in a fresh clone of the last commit, with pip's cache as it is and an empty cache of data
    install_s      the part of that before the run's first event, with the preparation of its data
    torch          the version that it has installed
    lines          that the run has printed
    installed_gb   the size of its environment
    """
    turns = [(round(_measure_start_s(), 2), round(_measure_import_s(), 2)) for _ in range(starts)]
    starts_s, imports_s = zip(*turns, strict=True)
    figures = {
        "start_s": statistics.median(starts_s),
        "starts_s": starts_s,
        "import_s": statistics.median(imports_s),
        **(_measure_clone() if clone else {}),
    }
    click.echo(json.dumps(figures, indent=None if as_json else 2))
    return PASSED


def _measure_start_s() -> float:
    with tempfile.TemporaryDirectory() as folder:
        began = time.time()
        with LaunchedRun(str(_CONFIG), Path(folder) / "run", ()) as run:
            return run.wait_for_event("first_step", _WAIT_S)["t"] - began


def _measure_import_s() -> float:
    began = time.monotonic()
    subprocess.run([sys.executable, "-P", "-c", _BARE_IMPORT], capture_output=True, check=True)
    return time.monotonic() - began


def _measure_clone() -> dict[str, float | str]:
    with tempfile.TemporaryDirectory() as folder:
        clone = Path(folder, "clone")
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        environment = {**os.environ, "ELASTIC_TRAIN_CACHE": f"{folder}/cache", "PYTHONPATH": ""}
        began = time.time()
        made = subprocess.run(["make", "run"], cwd=clone, env=environment, capture_output=True, text=True, check=False)
        ended = time.time()
        if made.returncode:
            raise click.ClickException(f"`make run` failed:\n{made.stdout[-1000:]}{made.stderr[-1000:]}")
        events = read_all(clone / "outputs" / "latest" / "events.jsonl")
        return {
            "make_run_s": round(ended - began, 1),
            "install_s": round(events[0]["t"] - began, 1),
            "torch": (clone / ".venv" / "torch-pin.txt").read_text().strip().removeprefix("torch=="),
            "lines": len(made.stdout.partition("elastic-train run")[2].splitlines()[1:]),
            "installed_gb": round(sum(file.lstat().st_size for file in (clone / ".venv").rglob("*")) / 1e9, 1),
        }


if __name__ == "__main__":
    main(bench_start)
