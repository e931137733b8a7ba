"""Measure what a long log costs: time and peak memory of its readers, and the growth of the controller's state.

For each length, the script writes a synthetic log, and reads it without saved states, as after an upgrade. Then the run
goes on for as long as it may between two renewals, and each reader is measured in a process of its own. 30 days of 32
replicas take 2 GB of disk and about 20 minutes.
"""

from __future__ import annotations

import json
import multiprocessing
import tempfile
import time
import tracemalloc
import urllib.request
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any

import click

from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main
from scripts.testbed.long_log import INTERVAL_S, SYNC_EVERY, LongLog

_DAY_S = 86_400
_FAILURES_AN_HOUR = 3
_UPDATES = 20

Figures = dict[str, Any]


@click.command(context_settings=CONTEXT)
@click.option("--replicas", default=32, show_default=True, type=click.IntRange(min=1), metavar="N")
@click.option(
    "--days",
    default=(1.0, 30.0),
    show_default=True,
    multiple=True,
    type=click.FloatRange(min=0.05),
    help="Length of a log; may be given several times.",
)
@click.option("--keep", type=click.Path(path_type=Path, file_okay=False), help="Leave the run folders in this one.")
@JSON
def bench(replicas: int, days: tuple[float, ...], keep: Path | None, as_json: bool) -> int:
    """Measure resume, status, dashboard and report with long logs."""
    with tempfile.TemporaryDirectory() as folder:
        measured = [measure((keep or Path(folder)) / f"{length:g}-days", replicas, length) for length in days]
    for name in measured[0]:
        click.echo(f"{name:28}" + "".join(f"{figures[name]:>12}" for figures in measured))
    if as_json:
        click.echo(json.dumps({"logs": measured}))
    return PASSED


def measure(run_dir: Path, replicas: int, days: float) -> Figures:
    """Return seconds and megabytes for a log of that length, which is written to a new folder."""
    from elastic_train.observe.cache_keeper import RECORDS

    run_dir.mkdir(parents=True)
    intervals = round(days * _DAY_S / INTERVAL_S)
    fails = _FAILURES_AN_HOUR * INTERVAL_S / 3600 / replicas
    log = LongLog(replicas=replicas, intervals=intervals + _UPDATES, start=time.time() - days * _DAY_S, fails=fails)
    # A replica logs three records in an interval.
    renewed = max(1, intervals - RECORDS // (3 * replicas))
    log.extend(run_dir, range(1, renewed + 1))
    figures: Figures = {"days": days, "replicas": replicas}
    figures |= _measure_in_subprocess("first_status", _show_status, run_dir) | _measure_in_subprocess(
        "first_dashboard", _read_history, run_dir
    )
    log.extend(run_dir, range(renewed + 1, intervals + 1))
    figures["log_mb"] = _mb(sum(path.stat().st_size for path in run_dir.glob("*.jsonl")))
    saved = {path: path.read_bytes() for path in run_dir.glob("cache/*")}
    figures["cache_mb"] = _mb(sum(map(len, saved.values())))
    readers: dict[str, Callable[..., Figures | None]] = {
        "resume": _resume,
        "status": _show_status,
        "dashboard": _measure_dashboard,
        "report": _write_report,
        "renewal": _renew_cache,
    }
    for name, reader in readers.items():
        figures |= _measure_in_subprocess(name, reader, run_dir, log)
        # A reader renews them, and the next would have less to read.
        for path, content in saved.items():
            path.write_bytes(content)
    return (
        figures
        | _measure_in_subprocess("", _measure_state, run_dir)
        | _measure_in_subprocess("", _measure_updates, run_dir, log)
    )


def _measure_in_subprocess(name: str, work: Callable[..., Figures | None], *arguments: object) -> Figures:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_measure_call, name, work, *arguments).result()


def _measure_call(name: str, work: Callable[..., Figures | None], *arguments: object) -> Figures:
    """Return the figures of `work`, or else what it took, with its imports."""
    began = time.monotonic()
    with redirect_stdout(StringIO()):
        figures = work(*arguments) or {}
    cost = {"s": round(time.monotonic() - began, 2), "mb": _peak_mb("self")}
    return {f"{name}_{unit}": value for unit, value in (cost | figures).items()} if name else figures


def _peak_mb(process: int | str) -> float:
    lines = Path(f"/proc/{process}/status").read_text(encoding="utf-8").splitlines()
    return _mb(1024 * next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")))


def _mb(size: int) -> float:
    return round(size / 1e6, 1)


def _show_status(run_dir: Path, *_: object) -> None:
    from elastic_train.observe import status

    status.show(run_dir)


def _read_history(run_dir: Path) -> None:
    from elastic_train.observe.history import RunHistory

    RunHistory.of(run_dir)


def _resume(run_dir: Path, log: LongLog) -> Figures:
    """Measure what the log adds to a resume: the controller has imported torch anyway."""
    from elastic_train.config import RunConfig
    from elastic_train.orchestrator.run_start import beginning
    from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
    from elastic_train.replica.checkpoint.storage import Checkpoint

    outer_step = log.intervals - _UPDATES
    info = CheckpointInfo(step=outer_step * SYNC_EVERY, outer_step=outer_step, state_hash="", full=True, origin={})
    began, before_mb = time.monotonic(), _peak_mb("self")
    assert beginning(RunConfig(), Checkpoint(path=run_dir / "checkpoint" / "step", info=info)).tokens_before
    return {"s": round(time.monotonic() - began, 2), "mb": round(_peak_mb("self") - before_mb, 1)}


def _measure_dashboard(run_dir: Path, _: LongLog) -> Figures:
    """Measure from the start of the server until it has answered with all that a page gets, and with its metrics."""
    import psutil

    from scripts.screenshot import dashboard

    began = time.monotonic()
    with dashboard(run_dir) as address:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for route in ("api/history", "metrics"):
            with opener.open(address.partition("#")[0] + route) as response:
                response.read()
        (server,) = psutil.Process().children()
        return {"s": round(time.monotonic() - began, 2), "mb": _peak_mb(server.pid)}


def _write_report(run_dir: Path, _: LongLog) -> None:
    from elastic_train.observe.report import page

    page.report([run_dir])


def _renew_cache(run_dir: Path, _: LongLog) -> None:
    from elastic_train.observe.cache_keeper import renew

    renew(run_dir)


def _measure_state(run_dir: Path) -> Figures:
    """Return the size of what is kept from the log. The controller has two run states, the dashboard a history."""
    from elastic_train.observe.history import RunHistory
    from elastic_train.observe.status import read_run_state

    figures = {}
    for name, read in (("run_state_mb", read_run_state), ("history_mb", RunHistory.of)):
        tracemalloc.start()
        state = read(run_dir)
        figures[name] = _mb(tracemalloc.get_traced_memory()[0])
        tracemalloc.stop()
        del state
    return figures


def _measure_updates(run_dir: Path, log: LongLog) -> Figures:
    """Return the processor time of the dashboard's server for one more outer step."""
    from elastic_train.clock import SystemClock
    from elastic_train.observe.dashboard.page_state import PageState

    page_state, spent_s = PageState(run_dir, SystemClock()), 0.0
    page_state.read()
    page_state.take_changes()
    for number in range(log.intervals - _UPDATES + 1, log.intervals + 1):
        log.extend(run_dir, range(number, number + 1))
        began = time.process_time()
        page_state.read()
        page_state.take_changes()
        spent_s += time.process_time() - began
    return {"dashboard_commit_ms": round(1000 * spent_s / _UPDATES, 1)}


if __name__ == "__main__":
    main(bench)
