"""A real run of many replicas that hardly compute, and the processor time of its processes."""

from __future__ import annotations

import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from elastic_train.events import Record
from elastic_train.replica.health.process_watch import kill_process
from scripts.testbed.launched_run import LaunchedRun, process_of_rank

_LIGHT = {
    "training.steps": "100000",
    "diloco.sync_every": "5",
    "debug.min_step_s": "1",
    "recovery.standby": "false",
    "training.local_batch_size": "1",
    "training.seq_len": "16",
    "model.dim": "32",
}
_RESERVE_BYTES = 2e9
"""The run is ended if less memory is free."""
_POLL_S = 0.2


class RunFailed(RuntimeError):
    """The run ended, ran out of time, or filled the memory."""


def measure_run(
    replicas: int, *, syncs: int, kills: int, limit_s: float, run_dir: Path, flags: tuple[str, ...] = ()
) -> dict[str, Any]:
    """Return the figures of a run. If it fails, return those so far and an ``error``."""
    light = [word for name, value in _LIGHT.items() for word in (f"--{name}", value)]
    figures: dict[str, Any] = {"replicas": replicas}
    with LaunchedRun("llama3_tiny.toml", run_dir, ["--orchestrator.replicas", str(replicas), *light, *flags]) as run:
        try:
            _Watch(run, replicas, limit_s).measure(figures, syncs, kills)
        except RunFailed as error:
            figures["error"] = str(error)
        names = Counter(event["event"] for event in run.events())
    return figures | {
        "retries": names["sync_retried"],
        "failures": names["failure_detected"],
        "lighthouse_losses": names["lighthouse_lost"],
    }


class _Watch:
    """Follows one run until its time is up."""

    def __init__(self, run: LaunchedRun, replicas: int, limit_s: float) -> None:
        self._run = run
        self._replicas = replicas
        self._began = time.time()
        self._limit_s = limit_s

    def measure(self, figures: dict[str, Any], syncs: int, kills: int) -> None:
        first = self._wait_for_commit_of_all(after=0)
        figures["start_s"] = first["t"] - self._began
        before = self._cpu_s()
        last = self._wait_for_commit_of_all(after=first["outer_step"] + syncs - 1)
        used, count = self._cpu_s(), last["outer_step"] - first["outer_step"]
        used.subtract(before)
        for role, seconds in {"cpu": used.total(), **used}.items():
            figures[f"{role}_ms"] = 1000 * seconds / count / self._replicas
        figures["interval_s"] = (last["t"] - first["t"]) / count
        for kill in range(kills):
            slot, killed_at = (1 + kill) % self._replicas, time.time()
            victim = process_of_rank(self._run.events(), slot, 0)
            assert victim is not None, "it has committed"
            kill_process(victim)
            last = self._wait_for_commit_of_all(after=last["outer_step"], with_new=slot, since=killed_at)
            figures["return_s"] = max(figures.get("return_s", 0.0), last["t"] - killed_at)

    def _wait_for_commit_of_all(self, *, after: int, with_new: int | None = None, since: float = 0.0) -> Record:
        """Wait until all replicas have logged one commit after that outer step, and return the last of these events.

        Args:
            with_new: a slot whose event must be of processes that started after the time ``since``.
        """
        while True:
            logged: Counter[int] = Counter()
            is_new = with_new is None
            for event in self._run.events():
                if event["event"] == "procs_started" and event["replica"] == with_new and event["t"] > since:
                    is_new = True
                elif event["event"] == "sync_committed" and event["outer_step"] > after and is_new:
                    logged[event["outer_step"]] += 1
                    if logged[event["outer_step"]] == self._replicas:
                        return event
            if self._run.process.poll() is not None:
                raise RunFailed(f"the run ended:\n{self._run.tail()}")
            if time.time() - self._began > self._limit_s:
                raise RunFailed(f"no commit of all replicas after outer step {after} within {self._limit_s:g} s")
            if psutil.virtual_memory().available < _RESERVE_BYTES:
                raise RunFailed("the memory is full")
            time.sleep(_POLL_S)

    def _cpu_s(self) -> Counter[str]:
        """Return the processor time so far, by the role of the processes."""
        roles = {self._run.process.pid: "controller"}
        for event in self._run.events():
            if event["event"] == "procs_started":
                roles |= dict.fromkeys(event["pids"], "ranks")
            elif event["event"] == "lighthouse_started":
                roles[event["pid"]] = "lighthouse"
        used: dict[str, Any] = Counter()
        for process in self._run.processes():
            with suppress(psutil.NoSuchProcess):
                used[roles.get(process.pid, "actors")] += sum(process.cpu_times()[:2])
        return Counter(used)
