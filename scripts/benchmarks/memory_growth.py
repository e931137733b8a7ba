"""Runs in which one thing happens far more often than in training, and what that costs each process in memory."""

from __future__ import annotations

import os
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from elastic_train.orchestrator.monarch_env import POLL, SETTINGS
from elastic_train.replica.health.process_watch import kill_process
from scripts.testbed.launched_run import LaunchedRun, process_of_rank

HOSTS = 2
SHARED = ("controller", "lighthouse")
"""The roles whose one process serves all hosts."""

_LIGHT = (
    *("--scheduler.kind", "process", "--orchestrator.replicas", str(HOSTS), "--training.steps", "100000000"),
    *("--training.local_batch_size", "1", "--training.seq_len", "16", "--model.dim", "32"),
    *("--recovery.forgive_after_s", "0.001", "--recovery.restarts_in_place", "1000"),
    *("--recovery.reallocations", "1000", "--recovery.backoff_initial_s", "0.001", "--recovery.backoff_max_s", "0.001"),
)
_SOON = ("--recovery.host_timeout_s", "6", "--recovery.isolation_timeout_s", "13")
"""A lost host is replaced only after its isolation timeout."""
_WAIT_S = 300.0
_SAMPLE_S = 1.0
_SPEEDUP = 50
# Python imports it at the start of each process. Timeouts stay as they are, so nothing fails of the haste.
_HASTE = """
import asyncio, os, sys

_sleep, _beats = asyncio.sleep, os.open({beats!r}, os.O_WRONLY | os.O_APPEND)

def sleep(delay, result=None):
    if sys._getframe(1).f_code.co_qualname == "HostMonitor._silent":
        os.write(_beats, b"." * round(10 * delay))
    return _sleep(delay / {speedup}, result)

asyncio.sleep = sleep
"""


@dataclass(frozen=True, kw_only=True)
class Load:
    """What a run does often."""

    flags: tuple[str, ...]
    count: Callable[[LaunchedRun], float]
    """How often it has happened, on all hosts together."""
    fault: Callable[[LaunchedRun], None] | None = None
    """Lets it happen once more, and waits for the recovery."""
    has_haste: bool = False


def _pace(sync_every: int, step_s: float) -> tuple[str, ...]:
    return ("--diloco.sync_every", str(sync_every), "--debug.min_step_s", str(step_s))


def _count(run: LaunchedRun, name: str) -> int:
    return sum(event["event"] == name for event in run.events())


def _beats(run_dir: Path) -> Path:
    return run_dir.with_name(f"{run_dir.name}.site") / "beats"


def _steps(run: LaunchedRun) -> int:
    return HOSTS * max((record["step"] for record in run.metrics()[-HOSTS:]), default=0)


def _recovers(run: LaunchedRun, victim: Callable[[], None]) -> None:
    """Wait until replica 1 is back after ``victim`` was called, with its standby."""
    began = time.time()
    victim()
    for name in ("joined", "standby_ready"):
        run.wait_for_event(name, _WAIT_S, lambda event: event["replica"] == 1 and event["t"] > began)


def _kill_rank(run: LaunchedRun) -> None:
    rank = process_of_rank(run.events(), 1, 0)
    assert rank is not None, "it has trained"
    _recovers(run, lambda: kill_process(rank))


def _kill_host(run: LaunchedRun) -> None:
    _recovers(run, lambda: run.command("inject", "--replica", "1", "--rank", "0", "--kind", "host").check_returncode())


LOADS = {
    "seconds": Load(flags=_pace(25, 10), count=lambda run: _beats(run.run_dir).stat().st_size / 10, has_haste=True),
    "steps": Load(flags=_pace(1_000_000, 0), count=_steps),
    "syncs": Load(flags=_pace(1, 0), count=lambda run: _count(run, "sync_committed")),
    "restarts": Load(flags=_pace(2, 0.2), count=lambda run: _count(run, "failure_detected"), fault=_kill_rank),
    "new_hosts": Load(
        flags=(*_pace(2, 1), *_SOON), count=lambda run: _count(run, "failure_detected"), fault=_kill_host
    ),
}


def measure(load: Load, seconds: float, run_dir: Path, flags: Sequence[str] = ()) -> dict[str, Any]:
    """Return the ``count`` of the measured repetitions, and by role the ``bytes``, threads and descriptors of each.

    The first third of the time is not measured: caches fill in it.

    Raises:
        TimeoutError: the run does not train or recover.
    """
    prefix = _hurried(run_dir) if load.has_haste else ()
    samples: dict[tuple[str, int], list[tuple[float, ...]]] = defaultdict(list)
    with LaunchedRun("llama3_tiny.toml", run_dir, [*_LIGHT, *load.flags, *flags], prefix=prefix) as run:
        for slot in range(HOSTS):
            run.wait_for_event("standby_ready", _WAIT_S, lambda event, slot=slot: event["replica"] == slot)  # type: ignore[misc]
        began, counts = time.monotonic(), list[float]()
        while len(counts) < 2 or time.monotonic() < began + seconds:
            if load.fault is None:
                time.sleep(_SAMPLE_S)
            else:
                load.fault(run)
            if run.process.poll() is not None:
                raise TimeoutError(f"the run ended:\n{run.tail()}")
            if time.monotonic() >= began + seconds / 3:
                counts.append(load.count(run))
                for process, role in _roles(run).items():
                    with suppress(psutil.NoSuchProcess):
                        sizes = (_private_bytes(process), process.num_threads(), process.num_fds())
                        samples[role, process.pid].append((counts[-1], *sizes))
    lasting = {key: rows for key, rows in samples.items() if len(rows) == len(counts)}
    return {"count": counts[-1] - counts[0], **growth(lasting, sharing=1 if load.fault else HOSTS)}


def growth(samples: Mapping[tuple[str, int], Sequence[Sequence[float]]], sharing: int) -> dict[str, dict[str, float]]:
    """Return the growth of each role's worst process, for each repetition that concerns it.

    Args:
        samples: by role and pid; each is the count, bytes, threads and descriptors.
        sharing: how many hosts share the count.
    """
    found: dict[str, dict[str, float]] = {"bytes": {}, "threads": {}, "descriptors": {}}
    for (role, _), rows in samples.items():
        counts, *columns = zip(*rows, strict=True)
        for slopes, sizes in zip(found.values(), columns, strict=True):
            slope = _slope(counts, sizes) * (1 if role in SHARED else sharing)
            slopes[role] = round(max(slopes.get(role, 0.0), slope), 3)
    return found


def _slope(counts: Sequence[float], sizes: Sequence[float]) -> float:
    """Return Theil and Sen's slope, which a buffer that comes and goes does not bend."""
    points = list(zip(counts, sizes, strict=True))
    slopes = [(b - a) / (later - count) for count, a in points for later, b in points if later > count]
    return statistics.median(slopes) if slopes else 0.0


def _private_bytes(process: psutil.Process) -> int:
    """Return the resident memory without mapped files. A fork's copy of a page changes nothing in it."""
    memory = process.memory_info()
    return int(memory.rss - memory.shared)


def _roles(run: LaunchedRun) -> dict[psutil.Process, str]:
    known = {run.process.pid: "controller"}
    for event in run.events():
        if event["event"] in ("procs_started", "standby_started"):
            known |= dict.fromkeys(event["pids"], "rank" if event["event"] == "procs_started" else "standby")
        elif event["event"] == "lighthouse_started":
            known[event["pid"]] = "lighthouse"
    modules = {"serving_process": "replica_actor", "host_worker": "host_worker"}
    roles = {}
    for process in run.processes():
        with suppress(psutil.NoSuchProcess):
            named = (modules.get(word.rpartition(".")[2]) for word in process.cmdline())
            roles[process] = known.get(process.pid) or next(filter(None, named), "other")
    return roles


def _hurried(run_dir: Path) -> tuple[str, ...]:
    """Return the prefix of a command whose heartbeats, pings, probes and polls come ``_SPEEDUP`` times as often."""
    beats = _beats(run_dir)
    beats.parent.mkdir()
    beats.touch()
    beats.with_name("sitecustomize.py").write_text(_HASTE.format(beats=str(beats), speedup=_SPEEDUP), encoding="utf-8")
    path = os.pathsep.join(filter(None, (str(beats.parent), os.environ.get("PYTHONPATH"))))
    return ("env", f"PYTHONPATH={path}", f"{POLL}={int(SETTINGS[POLL].removesuffix('s')) * 1000 // _SPEEDUP}ms")
