"""Run a training under a fault plan and judge the result."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from elastic_train.config import ConfigError, RunConfig, load_config
from elastic_train.events import read_all
from elastic_train.machine_limits import usable_cores
from scripts.faults.check_run import Strike, judge
from scripts.faults.fault_plan import FaultPlan
from scripts.testbed.launched_run import WITHOUT_HOLDOUT, LaunchedRun, config_path

# Timeout for a stuck run, far above the normal duration.
_START_S = 180.0
_PER_FAULT_S = 60.0
_PER_STEP_S = 2.0
_SLOWER_THAN_LEAST = 3.0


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


def run_under(plan: FaultPlan, target: Target, run_dir: Path, *, seed: int) -> Outcome:
    """Run the target to its end while the plan strikes it. Nothing is left running afterwards."""
    faults = json.dumps([str(fault) for fault in plan.faults])
    ours = ("--training.steps", str(plan.steps), "--debug.seed", str(seed), "--faults.at", faults)
    began = time.monotonic()
    exit_code: int | None = None
    reasons: list[str] = []
    with LaunchedRun(target.config, run_dir, [*target.flags, *ours]) as run:
        try:
            exit_code = run.wait(_bound_s(plan, target))
        except TimeoutError:
            reasons.append(f"it had not ended after {time.monotonic() - began:.0f} s")
        wall_s = time.monotonic() - began
        leaks = run.end()
    if exit_code:
        reasons.append(f"exit code {exit_code}: {run.tail(1)}")
    reasons += [f"left behind: {process}" for process in leaks]
    verdict = judge(plan, read_all(run_dir / "events.jsonl"))
    if verdict.saved and not Path(verdict.saved).is_dir():
        reasons.append(f"the last state is not where the log says: {verdict.saved}")
    return Outcome(
        exit_code=exit_code,
        wall_s=round(wall_s, 1),
        strikes=verdict.strikes,
        unfinished=verdict.unfinished,
        reasons=(*reasons, *verdict.reasons),
    )


def _bound_s(plan: FaultPlan, target: Target) -> float:
    step_s = max(_PER_STEP_S, _SLOWER_THAN_LEAST * target.resolved.debug.min_step_s)
    return _START_S + _PER_FAULT_S * len(plan.faults) + step_s * plan.steps
