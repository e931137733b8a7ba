"""Run a training under a fault plan and judge the result."""

from __future__ import annotations

import json
import math
import os
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from elastic_train.config import ConfigError, RunConfig, load_config
from elastic_train.machine_limits import usable_cores
from scripts.faults.check_run import Strike, judge
from scripts.faults.fault_plan import FaultPlan
from scripts.faults.lives import Lives, missing_from_storage
from scripts.faults.outages import STALL
from scripts.faults.run_storage import run_storage
from scripts.testbed.launched_run import WITHOUT_HOLDOUT, config_path

# Timeout for a stuck run, far above the normal duration.
_START_S = 180.0
_PER_FAULT_S = 60.0
_PER_STEP_S = 2.0
_SLOWER_THAN_LEAST = 3.0

_POLL_S = 0.05
_TIMEOUTS_IN_A_STALL = 3
_FASTEST_STEP_S = 0.05
"""Assumed without ``debug.min_step_s``."""


@dataclass(frozen=True, kw_only=True)
class Target:
    """A config file, extra flags, and the resulting config."""

    config: str
    flags: tuple[str, ...]
    resolved: RunConfig

    @property
    def replicas(self) -> int:
        return self.resolved.orchestrator.replicas

    @property
    def ranks(self) -> int:
        """Processes of each replica."""
        return self.resolved.orchestrator.procs_per_replica

    @property
    def has_hosts(self) -> bool:
        """Whether replicas have hosts that may be lost without the controller's."""
        return self.resolved.scheduler.kind != "local"

    @property
    def note(self) -> str:
        """The conditions to print beside every measured figure."""
        shape = f"{self.replicas} replicas x {self.ranks} processes on {usable_cores()} cores"
        pause_s = self.resolved.debug.min_step_s
        return f"{shape}; debug.min_step_s = {pause_s:g} stands for an accelerator" if pause_s else shape


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """How a run under a plan ended."""

    exit_code: int | None
    """None: it did not end in time."""
    wall_s: float
    strikes: tuple[Strike, ...]
    unfinished: tuple[str, ...]
    """Faults whose replica was still on its way back when its peers finished."""
    reasons: tuple[str, ...]
    """Why it failed, one sentence each; empty if it passed."""


def make_target(config: str, flags: Sequence[str]) -> Target:
    """Load and validate the config, as the run will.

    Raises:
        ConfigError: the config or a flag is wrong.
    """
    names, values = flags[::2], flags[1::2]
    if len(names) != len(values) or not all(name.startswith("--") for name in names):
        raise ConfigError(f"write further flags as --section.key VALUE, not as {' '.join(flags)}")
    pairs = [WITHOUT_HOLDOUT, *zip(names, values, strict=True)]
    overrides = {name[2:].replace("-", "_"): value for name, value in pairs}
    return Target(
        config=config,
        flags=(*WITHOUT_HOLDOUT, *flags),
        resolved=load_config(config_path(config), overrides, os.environ).config,
    )


def stall_steps(target: Target) -> int:
    """Return the most inner steps that the target trains during a stall."""
    return math.ceil(_stall_s(target) / (target.resolved.debug.min_step_s or _FASTEST_STEP_S))


def run_under(plan: FaultPlan, target: Target, run_dir: Path, *, seed: int) -> Outcome:
    """Run the target to its end while the plan strikes it. Nothing is left running afterwards.

    The runs that resume it after a kill of the controller have their folders beside ``run_dir``.
    """

    def flags_of(life: int) -> list[str]:
        faults = json.dumps([str(fault) for fault in plan.of_life(life).faults])
        return [*target.flags, "--training.steps", str(plan.steps), "--debug.seed", str(seed), "--faults.at", faults]

    began = time.monotonic()
    reasons: list[str] = []
    with (
        run_storage(run_dir.parent, stalls=any(outage.kind == STALL for outage in plan.outages)) as storage,
        Lives(target.config, storage, run_dir.name, flags_of(0)) as lives,
    ):
        outages, deadline = deque(plan.outages), began + _bound_s(plan, target)
        while lives.poll() and time.monotonic() < deadline:
            if outages and not storage.is_stalled and lives.present.step() >= outages[0].step:
                if outages[0].kind == STALL:
                    storage.stall(_stall_s(target))
                    outages.popleft()
                elif lives.why_not_kill() is None:
                    lives.kill_and_resume(flags_of(len(lives.all)))
                    outages.popleft()
            time.sleep(_POLL_S)
        exit_code, wall_s = lives.present.run.process.poll(), time.monotonic() - began
        leaks = lives.end()
    logs, run_dirs = lives.logs(), [life.run.run_dir for life in lives.all]
    if exit_code is None:
        reasons.append(f"it had not ended after {wall_s:.0f} s")
    else:
        reasons += [f"exit code {exit_code}: {lives.present.run.tail(1)}"] if exit_code else []
        missing = missing_from_storage(logs, run_dirs, target.resolved.checkpoint.folder)
        reasons += [f"last_commit: {text}" for text in missing]
    reasons += [f"left behind: {process}" for process in leaks]
    verdict = judge(plan, *logs, kills=lives.kills, stalls=storage.stalls)
    return Outcome(
        exit_code=exit_code,
        wall_s=round(wall_s, 1),
        strikes=verdict.strikes,
        unfinished=verdict.unfinished,
        reasons=(*reasons, *verdict.reasons),
    )


def _stall_s(target: Target) -> float:
    """Long enough that a host whose answers waited for the disk would count as lost."""
    return target.resolved.recovery.host_timeout_s * _TIMEOUTS_IN_A_STALL


def _bound_s(plan: FaultPlan, target: Target) -> float:
    step_s = max(_PER_STEP_S, _SLOWER_THAN_LEAST * target.resolved.debug.min_step_s)
    outages_s = len(plan.outages) * (_START_S + _stall_s(target))
    return _START_S + _PER_FAULT_S * len(plan.faults) + outages_s + step_s * plan.steps
