"""Runs in which one thing happens far more often than in training, and what that costs each process in memory."""

from __future__ import annotations

import json
import keyword
import math
import os
import random
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from elastic_train.replica.health.process_watch import kill_process
from scripts.benchmarks import memory_probe
from scripts.testbed.launched_run import LaunchedRun, process_of_rank

_HOSTS = 2
SHARED = ("controller", "lighthouse")
"""The roles whose one process serves all hosts."""
STRUCK = "struck_"
"""Precedes the role of a process on the host where the faults happen."""
FIGURES = ("allocated", "resident", "mappings", "threads", "descriptors")

_LIGHT = (
    *("--scheduler.kind", "process", "--training.steps", "100000000"),
    *("--training.local_batch_size", "1", "--training.seq_len", "16", "--model.dim", "32", "--model.n_layers", "1"),
    *("--recovery.forgive_after_s", "0.001", "--recovery.restarts_in_place", "1000"),
    *("--recovery.reallocations", "1000", "--recovery.backoff_initial_s", "0.001", "--recovery.backoff_max_s", "0.001"),
)
_SOON = ("--recovery.host_timeout_s", "4", "--recovery.isolation_timeout_s", "9")
"""A lost host is replaced only after its isolation timeout."""
_SAVING = (
    *("--checkpoint.enable", "true", "--checkpoint.interval", "4", "--checkpoint.keep_latest_k", "2"),
    *("--validation.holdout", "0.1", "--validation.freq", "4", "--validation.steps", "1"),
)
_WAIT_S = 300.0
_SAMPLE_S = 0.5
_WARM_UP = 1 / 3
"""The share of the time that is not measured: caches fill in it."""
_STUDENT = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23)
"""Student's t for 95 %, from one degree of freedom on."""
_BLOCKS = len(_STUDENT) + 2
_FEWEST = 4

Sample = dict[str, Any]
"""A process's ``FIGURES`` at one ``count``, and what its loops have ``slept``."""


class Slope(NamedTuple):
    """Growth for each repetition, and half of its confidence interval of 95 %."""

    mean: float
    error: float


@dataclass(frozen=True, kw_only=True)
class Load:
    """What a run does often."""

    flags: tuple[str, ...]
    count: Callable[[LaunchedRun], float]
    """How often it has happened, on all hosts together."""
    hosts: int = _HOSTS
    fault: Callable[[LaunchedRun], None] | None = None
    """Lets it happen once more to replica 1, and waits for the recovery."""
    is_of_run: bool = False
    """Whether each repetition concerns every process, on whichever host it happens."""
    loops: Mapping[str, int] = field(default_factory=dict)
    """Those to hasten most, with the hosts that one of them serves. Then time is counted, by the slowest loop."""
    roles: tuple[str, ...] = ()
    """Those that take part in it; empty: all."""


def _pace(sync_every: int, step_s: float, gc_freq: int = 1) -> tuple[str, ...]:
    # A rank is measured after a garbage collection.
    pace = {"diloco.sync_every": sync_every, "debug.min_step_s": step_s, "training.gc_freq": gc_freq}
    return tuple(word for key, value in pace.items() for word in (f"--{key}", str(value)))


def _count(run: LaunchedRun, name: str) -> int:
    return sum(event["event"] == name for event in run.events())


def _steps(run: LaunchedRun) -> int:
    with (run.run_dir / "metrics.jsonl").open("rb") as lines:
        return sum(1 for _ in lines)


def _kill_and_await_recovery(run: LaunchedRun, kill: Callable[[], object]) -> None:
    """Wait until replica 1 is back after ``kill`` was called, with its standby."""
    began = time.time()
    kill()
    for name in ("joined", "sync_committed", "standby_ready"):
        run.wait_for_event(name, _WAIT_S, lambda event: event["replica"] == 1 and event["t"] > began)


def _kill_rank(run: LaunchedRun) -> None:
    rank = process_of_rank(run.events(), 1, 0)
    assert rank is not None, "it has trained"
    _kill_and_await_recovery(run, lambda: kill_process(rank))


def _kill_host(run: LaunchedRun) -> None:
    _kill_and_await_recovery(
        run, lambda: run.command("inject", "--replica", "1", "--rank", "0", "--kind", "host").check_returncode()
    )


def _failures(run: LaunchedRun) -> int:
    return _count(run, "failure_detected")


_TRAINING = ("controller", "replica_actor", "rank")
_ALL = (*_TRAINING, "lighthouse")
LOADS = {
    "host_seconds": Load(
        # Few steps and syncs, whose bytes would count as those of 83 million seconds.
        flags=_pace(10, 10),
        count=lambda _: 0,
        loops=dict.fromkeys(
            ("HostMonitor._wait_for_silence", "OrchestrationManager._keep_merging", "WorkerLink._send_heartbeats"), 1
        ),
        roles=("controller", "replica_actor"),
    ),
    "rank_seconds": Load(
        flags=_pace(10, 0.5),
        count=lambda _: 0,
        loops={"RegistryHeartbeat._run": 1, "HeartbeatRelay._send": _HOSTS},
        roles=("lighthouse", "replica_actor", "rank"),
    ),
    "steps": Load(flags=_pace(20, 0, gc_freq=20), count=_steps, roles=_TRAINING),
    # What the controller keeps once for an outer step is multiplied by the month's hosts, less so with more hosts here.
    "syncs": Load(flags=_pace(1, 0, gc_freq=5), count=lambda run: _count(run, "sync_committed"), hosts=8, roles=_ALL),
    "checkpoints": Load(
        flags=(*_pace(2, 0.1), *_SAVING), count=lambda run: _count(run, "checkpoint_saved"), roles=_ALL, is_of_run=True
    ),
    "restarts": Load(flags=_pace(2, 0.1), count=_failures, fault=_kill_rank, is_of_run=True),
    "new_hosts": Load(flags=(*_pace(2, 0.5), *_SOON), count=_failures, fault=_kill_host, is_of_run=True),
}


def measure(load: Load, seconds: float, run_dir: Path, flags: Sequence[str] = ()) -> dict[str, dict[str, Any]]:
    """Return ``growth`` under a load. The samples go to a file beside the run folder.

    Raises:
        TimeoutError: the run does not train or recover.
    """
    samples: dict[tuple[str, int], list[Sample]] = defaultdict(list)
    hosts = ("--orchestrator.replicas", str(load.hosts), "--training.dataloader.virtual_shards", str(load.hosts))
    flags = [*_LIGHT, *hosts, *_write_small_data(run_dir.with_suffix(".jsonl")), *load.flags, *flags]
    with (
        # A Unix socket's path may have about 100 characters.
        tempfile.TemporaryDirectory() as probes,
        LaunchedRun("llama3_tiny.toml", run_dir, flags, prefix=probed(Path(probes))) as run,
    ):
        for slot in range(load.hosts):
            run.wait_for_event("standby_ready", _WAIT_S, lambda event, slot=slot: event["replica"] == slot)  # type: ignore[misc]
        began, taken, is_warm = time.monotonic(), 0, False
        roles = _roles(run, load)
        with ThreadPoolExecutor(len(roles)) as pool:
            while True:
                if run.process.poll() is not None:
                    raise TimeoutError(f"the run ended:\n{run.tail()}")
                count = load.count(run)
                answers = {process: pool.submit(take_sample, process, Path(probes), load.loops) for process in roles}
                for process, answer in answers.items():
                    if (sample := answer.result()) and is_warm:
                        samples[roles[process], process.pid].append(sample | {"count": count})
                taken += is_warm
                if taken >= _FEWEST and time.monotonic() >= began + seconds:
                    break
                if load.fault is None:
                    time.sleep(_SAMPLE_S)
                else:
                    load.fault(run)
                is_warm = time.monotonic() >= began + seconds * _WARM_UP
    run_dir.with_suffix(".json").write_text(json.dumps(list(samples.items())), encoding="utf-8")
    lasting = {key: series for key, series in samples.items() if len(series) == taken}
    return growth(lasting, load)


def growth(samples: Mapping[tuple[str, int], Sequence[Sample]], load: Load) -> dict[str, dict[str, Any]]:
    """Return by role the ``count`` of repetitions that concerned a process, and the worst ``Slope`` of each figure.

    Args:
        samples: by role and pid.
    """
    by_role: dict[str, dict[str, Any]] = {}
    for (role, _), series in samples.items():
        sharing = 1 if load.is_of_run or role in SHARED else load.hosts
        counts = _seconds(series, role, load) if load.loops else [sample["count"] / sharing for sample in series]
        if len(set(counts)) < _FEWEST:
            continue
        of_role = by_role.setdefault(role, {"count": round(counts[-1] - counts[0])})
        for figure in filter(series[0].__contains__, FIGURES):
            slope = fit(counts, [sample[figure] for sample in series])
            of_role[figure] = max(slope, of_role.get(figure, slope), key=sum)
    return by_role


def fit(counts: Sequence[float], sizes: Sequence[float]) -> Slope:
    """Fit a line through the lowest point of each block of samples: a buffer in use only adds, and a leak lifts all."""
    points = list(zip(sizes, counts, strict=True))
    blocks = min(_BLOCKS, len(points))
    borders = [len(points) * block // blocks for block in range(blocks + 1)]
    floors, floor_counts = zip(*(min(points[start:stop]) for start, stop in pairwise(borders)), strict=True)
    slope, offset = statistics.linear_regression(floor_counts, floors)
    scatter = sum((floor - offset - slope * count) ** 2 for floor, count in zip(floors, floor_counts, strict=True)) / (
        blocks - 2
    )
    error = _STUDENT[blocks - 3] * math.sqrt(scatter / blocks / statistics.pvariance(floor_counts))
    return Slope(round(slope, 4), round(error, 4))


def _seconds(series: Sequence[Sample], role: str, load: Load) -> list[float]:
    """Return the seconds by the slowest of a process's steady loops; for a shared one, those of all hosts together."""
    weights = load.loops if role in SHARED else dict.fromkeys(series[-1]["slept"], 1)
    loops = ([weight * sample["slept"].get(name, 0.0) for sample in series] for name, weight in weights.items())
    steady = (loop for loop in loops if sum(a < b for a, b in pairwise(loop)) > len(loop) / 2)
    return min(steady, key=lambda loop: loop[-1] - loop[0], default=[])


def take_sample(process: psutil.Process, probes: Path, loops: Collection[str] = ()) -> Sample:
    """Return what a process holds now; nothing if it has ended."""
    with suppress(psutil.NoSuchProcess, OSError):
        if (probed := memory_probe.ask(probes, process.pid, loops)) is not None:
            memory = process.memory_info()
            return probed | {
                # Without mapped files. A fork's copy of a page changes nothing in it.
                "resident": memory.rss - memory.shared,
                "mappings": Path(f"/proc/{process.pid}/maps").read_bytes().count(b"\n"),
                "threads": process.num_threads(),
                "descriptors": process.num_fds(),
            }
    return {}


def _roles(run: LaunchedRun, load: Load) -> dict[psutil.Process, str]:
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
            if role := known.get(process.pid) or next(filter(None, named), ""):
                roles[process] = role
    if load.fault and (rank := process_of_rank(run.events(), 1, 0)) is not None:
        with suppress(psutil.NoSuchProcess):
            worker = next(
                relative for relative in psutil.Process(rank.pid).parents() if roles.get(relative) == "host_worker"
            )
            roles |= {
                relative: STRUCK + roles[relative]
                for relative in (worker, *worker.children(recursive=True))
                if relative in roles
            }
    return {process: role for process, role in roles.items() if role in load.roles or not load.roles}


def _write_small_data(path: Path) -> tuple[str, ...]:
    """Write a few texts of few words, and return the flags. Real ones take hours to fill a reader's bounded caches."""
    draw = random.Random(0)
    texts = (" ".join(draw.choices(keyword.kwlist, k=40)) for _ in range(60))
    path.write_text("".join(f"{json.dumps({'text': text})}\n" for text in texts), encoding="utf-8")
    return ("--training.dataset", str(path))


def probed(folder: Path) -> tuple[str, ...]:
    """Return the prefix of a command whose processes answer ``memory_probe.ask`` in that folder."""
    (folder / "sitecustomize.py").symlink_to(memory_probe.__file__)
    path = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
    variables = {"PYTHONPATH": path, memory_probe.FOLDER: folder, **memory_probe.ENVIRONMENT}
    return ("env", *(f"{name}={value}" for name, value in variables.items()))
