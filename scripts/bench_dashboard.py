"""Measure the dashboard's update time for a long run, in this machine's Chromium.

The script opens the page on a synthetic log and keeps appending to it. An update lasts from the server's message to the
drawn canvases. Its wall time grows with the machine's load. The CPU time of the page's thread, browser work included,
does not.
"""

from __future__ import annotations

import json
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import click
from playwright.sync_api import CDPSession, Page

from scripts.screenshot import dashboard
from scripts.testbed.chromium import chromium
from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main
from scripts.testbed.long_log import LongLog

_TIMEOUT_MS = 300_000
_POLL_MS = 250

_COUNT = click.IntRange(min=1)


@click.command(context_settings=CONTEXT)
@click.option("--replicas", default=64, show_default=True, type=_COUNT, metavar="N")
@click.option(
    "--events", default=100_000, show_default=True, type=_COUNT, metavar="N", help="Events in the initial log."
)
@click.option(
    "--updates",
    default=20,
    show_default=True,
    type=_COUNT,
    metavar="N",
    help="Number of updates, one outer step each.",
)
@JSON
def bench(replicas: int, events: int, updates: int, as_json: bool) -> int:
    """Measure the page of the dashboard with a long run."""
    with tempfile.TemporaryDirectory() as folder:
        measured = measure(Path(folder), replicas, events, updates)
    for name, value in measured.items():
        click.echo(f"{name}: {value}")
    if as_json:
        click.echo(json.dumps(measured))
    return PASSED


def measure(run_dir: Path, replicas: int, events: int, updates: int) -> dict[str, Any]:
    """Return browser times in milliseconds and server times in seconds."""
    before = max(1, events // replicas)
    log = LongLog(replicas=replicas, intervals=before + updates, start=time.time())
    log.extend(run_dir, range(1, before + 1))
    began = time.monotonic()
    with dashboard(run_dir) as address, chromium() as browser:
        served_s = time.monotonic() - began
        page = browser.new_page(viewport={"width": 1440, "height": 900}, bypass_csp=True)
        page.set_default_timeout(_TIMEOUT_MS)
        page.goto(address)
        _wait_for_updates(page, 1)
        first_ms = _updates(page)[0]
        page.evaluate("performance.clearMeasures('update')")
        session = page.context.new_cdp_session(page)
        session.send("Performance.enable", {"timeDomain": "threadTicks"})
        cpu_s = _cpu_s(session)
        for number in range(updates):
            log.interval(before + number + 1)
            log.write(run_dir)
            _wait_for_updates(page, number + 1)
        durations_ms = _updates(page)
        cpu_s = _cpu_s(session) - cpu_s
    return {
        "replicas": replicas,
        "events": events,
        "update_median_ms": round(statistics.median(durations_ms), 1),
        "update_worst_ms": round(max(durations_ms), 1),
        "update_cpu_ms": round(1000 * cpu_s / len(durations_ms), 1),
        "first_ms": round(first_ms, 1),
        "ready_s": round(served_s, 1),
    }


def _wait_for_updates(page: Page, count: int) -> None:
    # Not in each frame, as it would by default: that makes the page draw all the time.
    page.wait_for_function(f"performance.getEntriesByName('update').length >= {count}", polling=_POLL_MS)


def _cpu_s(session: CDPSession) -> float:
    """Return the CPU time of the page's thread."""
    metrics = session.send("Performance.getMetrics")["metrics"]
    return float(next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration"))


def _updates(page: Page) -> list[float]:
    durations_ms = page.evaluate("performance.getEntriesByName('update').map((entry) => entry.duration)")
    assert isinstance(durations_ms, list)
    return durations_ms


if __name__ == "__main__":
    main(bench)
