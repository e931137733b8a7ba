"""Takes a launched script through its kills, resizes and resumes, and counts those that the run's log confirms.

A script has few steps, and would end before a killed replica is back. So it waits at a gate. While processes start,
the gate stays shut. While the run needs steps, as to heal a replica, it lets one pass at ever longer intervals.
"""

from __future__ import annotations

import json
import math
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

from elastic_train.config import EnvironmentProblem
from elastic_train.events import Record, read_records
from elastic_train.orchestrator.control_socket import send_request
from elastic_train.replica.health.process_watch import kill_process
from scripts.check_loops.beside.gate import Gate
from scripts.check_loops.recipe import Recipe
from scripts.check_loops.sources import SCRIPT
from scripts.check_loops.warm import COMMAND_LINE, Program, WarmServer
from scripts.testbed.command_line import INTERRUPTED
from scripts.testbed.launched_run import process_of_rank

OUT = "launched"
"""The folder for the script's results."""

_POLL_S = 0.02
_FIRST_INTERVAL_S, _GROWTH = 0.15, 1.6
_LONGEST_INTERVAL_S = 20.0
"""A run that has not recovered by then, after ten steps, is stuck. It must not reach its end and pass for sound."""
_START_S = 6.0
"""After so long the gate lets a step pass although a replica still starts, as that may wait for the next stage."""
_LEAVE_S = 2.0
_TIMEOUT_S = 240.0
_STEPS_BETWEEN = 2


class Stopped(Exception):
    """The whole check was stopped."""


@dataclass
class Outcome:
    """How the launches of a seed went."""

    exit_code: int | None = None
    """Of the last one; None: it has not ended in time."""
    console: list[str] = field(default_factory=list)
    """Its last lines."""
    events: list[Record] = field(default_factory=list)
    """Of all."""
    played: list[str] = field(default_factory=list)
    """The faults that the run went through, up to its recovery."""
    kills: int = 0

    def named(self, *names: str) -> list[Record]:
        return [event for event in self.events if event["event"] in names]

    def counts(self) -> dict[str, int]:
        played = Counter(fault.split()[0] for fault in self.played)
        heals = len(self.named("heal_finished"))
        return {"kills": self.kills, "heals": heals, "resizes": played["scale"], "resumes": played["resume"]}


def play(recipe: Recipe, folder: Path, server: WarmServer, stop: threading.Event) -> Outcome:
    """Launch the folder's script, and return when its run has ended.

    Raises:
        Stopped: ``stop`` was set.
    """
    with ExitStack() as programs:
        return _Player(recipe, folder, server, stop, programs).play()


class _Player:
    def __init__(
        self, recipe: Recipe, folder: Path, server: WarmServer, stop: threading.Event, programs: ExitStack
    ) -> None:
        self._recipe, self._folder, self._server, self._stop, self._programs = recipe, folder, server, stop, programs
        self._outcome = Outcome()
        self._gate, self._last_step = Gate(folder), recipe.first_fault_step - 1
        self._replicas = recipe.replicas
        self._deadline = time.monotonic() + _TIMEOUT_S
        self._launches = 0
        self._run_dir: Path
        self._program: Program
        self._read_bytes = self._seen_events = 0

    def play(self) -> Outcome:
        recipe, outcome = self._recipe, self._outcome
        self._gate.open_to(self._last_step)
        with suppress(TimeoutError):
            self._launch(*self._first_flags())
            for fault in recipe.faults:
                if not self._play_fault(fault):
                    break
                outcome.played.append(fault)
                self._open(_STEPS_BETWEEN)
            self._gate.remove()
            self._wait(lambda: False)
        self._gate.remove()
        outcome.exit_code, outcome.console = self._program.exit_code(), self._program.last_lines()
        return outcome

    def _first_flags(self) -> list[object]:
        recipe = self._recipe
        flags = ["--orchestrator.replicas", recipe.replicas, "--orchestrator.procs_per_replica", recipe.ranks]
        flags += ["--recovery.standby", "false", *(flag for part in recipe.parts for flag in part.flags)]
        flags += ["--training.steps", recipe.lengths[0]] * recipe.has_given_length
        kind, _, replica = recipe.faults[0].partition(" ")
        if kind == "kill":
            place = f"{replica}.{recipe.killed_rank % recipe.ranks}@{recipe.first_fault_step}/{recipe.kill_point}"
            flags += ["--faults.at", json.dumps([f"{place}:kill"])]
        return flags

    def _launch(self, *flags: object) -> None:
        self._launches += 1
        self._run_dir, self._read_bytes = self._folder / f"run_{self._launches}", 0
        command = [COMMAND_LINE, "launch", "--run_dir", self._run_dir, *flags, SCRIPT, self._folder / OUT]
        program = self._server.start(command, self._folder, self._run_dir.with_suffix(".console"))
        self._program = self._programs.enter_context(program)

    def _play_fault(self, fault: str) -> bool:
        """Return whether the fault has happened, and the run has recovered."""
        kind, _, number = fault.partition(" ")
        self._seen_events = len(self._outcome.events)
        if not self._wait(self._is_at_gate):
            return False
        if kind == "resume":
            return self._resume()
        return self._kill(int(number)) if kind == "kill" else self._scale(int(number))

    def _kill(self, replica: int) -> bool:
        # The first fault is in the run's config, which can name a point of the step. A later one comes from outside.
        if self._outcome.played:
            rank = self._recipe.killed_rank % self._recipe.ranks
            if (process := process_of_rank(self._outcome.events, replica, rank)) is None:
                return False
            self._open(1)
            kill_process(process)
        if not self._wait(lambda: self._newest("failure_detected", replica=replica), _FIRST_INTERVAL_S):
            return False
        self._outcome.kills += 1
        self._seen_events = self._outcome.events.index(self._newest("failure_detected", replica=replica))
        return self._await_joiner(replica)

    def _scale(self, replicas: int) -> bool:
        try:
            reply = send_request(self._run_dir, {"op": "scale", "replicas": replicas})
        except EnvironmentProblem:
            return False
        before, self._replicas, self._seen_events = self._replicas, replicas, len(self._outcome.events)
        if not reply["ok"] or (replicas > before and not self._await_joiner(replicas - 1)):
            return False
        is_changed = self._wait(lambda: self._newest("run_changed"), _FIRST_INTERVAL_S)
        # The replicas that leave may need one more step.
        self._open(1)
        return is_changed and self._wait(lambda: self._newest("request_ended", ok=True), _LEAVE_S)

    def _resume(self) -> bool:
        self._program.terminate()
        self._wait(lambda: False, _FIRST_INTERVAL_S)
        if self._program.exit_code() != INTERRUPTED:
            return False
        self._gate.forget_waits()
        self._launch("--resume", self._run_dir, "--faults.at", "[]")
        self._open(1)
        self._wait(self._is_at_gate)
        resumed = self._newest("run_resumed")
        return resumed is not None and 0 < resumed["inner_step"] < sum(self._recipe.lengths)

    def _await_joiner(self, replica: int) -> bool:
        self._wait(lambda: self._newest("replica_ready", replica=replica), _START_S)
        return self._wait(lambda: self._has_trained(replica), _FIRST_INTERVAL_S)

    def _has_trained(self, replica: int) -> bool:
        """Return whether the replica's newest processes have made a step with the others."""
        ready = self._newest("replica_ready", replica=replica)
        return bool(ready and self._newest("sync_committed", replica=replica, incarnation=ready["incarnation"]))

    def _newest(self, name: str, **fields: object) -> Record | None:
        """Return the last such event since the present fault began."""
        events = reversed(self._outcome.events[self._seen_events :])
        return next((event for event in events if event["event"] == name and fields.items() <= event.items()), None)

    def _is_at_gate(self) -> bool:
        return self._gate.is_awaited(self._last_step + 1)

    def _open(self, steps: int) -> None:
        self._last_step += steps
        self._gate.open_to(self._last_step)

    def _wait(self, condition: Callable[[], object], interval_s: float = math.inf) -> bool:
        """Return True once the condition holds, or False if the launch ends before.

        Args:
            interval_s: how long the script waits at the gate, before the first further step may pass.
        """
        waited_s = 0.0
        while True:
            has_ended = self._program.exit_code(_POLL_S) is not None
            self._read_events()
            if condition() or has_ended:
                return bool(condition())
            if self._stop.is_set():
                raise Stopped
            if time.monotonic() > self._deadline:
                raise TimeoutError
            waited_s += _POLL_S * self._is_at_gate()
            if waited_s >= interval_s:
                waited_s, interval_s = 0.0, interval_s * _GROWTH
                if interval_s > _LONGEST_INTERVAL_S:
                    raise TimeoutError
                self._open(1)

    def _read_events(self) -> None:
        while True:
            events, offset = read_records(self._run_dir / "events.jsonl", self._read_bytes)
            if offset == self._read_bytes:
                return
            self._read_bytes = offset
            self._outcome.events += events
