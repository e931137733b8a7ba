"""Runs one seed's script under ``launch`` and in plain PyTorch, and gives the verdict."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from scripts.check_loops.comparison import Comparison, compare
from scripts.check_loops.faults import OUT, Outcome, play
from scripts.check_loops.recipe import Recipe
from scripts.check_loops.sources import PLAIN, write_sources
from scripts.check_loops.warm import Servers, WarmServer

_FIRST_DISTURBANCES, _MORE_DISTURBANCES = range(1, 3), range(3, 17)
"""A number of bfloat16 moves by a whole digit or not at all, so two repetitions may show nothing of its rounding."""
_PLAIN_S = 120.0


class PlainLoopFailed(Exception):
    """The parts of a seed do not make a working script."""


@dataclass
class Trial:
    """What has come of a seed."""

    recipe: Recipe
    verdict: Literal["agreed", "refused", "failed"]
    reasons: list[str]
    """The refusal's message, or all that is wrong."""
    outcome: Outcome = field(default_factory=Outcome)
    comparison: Comparison = field(default_factory=Comparison)
    duration_s: float = 0.0

    @property
    def missed_faults(self) -> tuple[str, ...]:
        """Those that the script's steps did not last for."""
        return self.recipe.faults[len(self.outcome.played) :]


def try_seed(recipe: Recipe, folder: Path, servers: Servers, stop: threading.Event) -> Trial:
    """Run a seed in a new folder."""
    began = time.monotonic()
    (folder / OUT).mkdir(parents=True)
    write_sources(recipe, folder)
    try:
        expected, *disturbed = run_plain_loops(folder, servers.plain)
    except PlainLoopFailed as error:
        return Trial(recipe, "failed", ["the plain loop has failed", *error.args])
    outcome = play(recipe, folder, servers.commands, stop)
    comparison = compare(folder / OUT, expected, disturbed) if outcome.exit_code == 0 else Comparison()
    if comparison.differences:
        disturbed += [_run_plain_loop(folder, servers.plain, number) for number in _MORE_DISTURBANCES]
        comparison = compare(folder / OUT, expected, disturbed)
    if refusal := refusal_of(outcome):
        verdict, reasons = "refused", [refusal]
    else:
        reasons = [*troubles_of(outcome), *comparison.differences]
        verdict = "failed" if reasons else "agreed"
    return Trial(recipe, verdict, reasons, outcome, comparison, time.monotonic() - began)


def run_plain_loops(folder: Path, server: WarmServer) -> list[Path]:
    """Return the folder with the plain loop's results, and then those of its disturbed repetitions."""
    return [_run_plain_loop(folder, server, number) for number in (None, *_FIRST_DISTURBANCES)]


def _run_plain_loop(folder: Path, server: WarmServer, disturbance: int | None) -> Path:
    arguments = ["plain"] if disturbance is None else [f"disturbed_{disturbance}", str(disturbance)]
    (out := folder / arguments[0]).mkdir()
    with server.start([folder / PLAIN, *arguments], folder, out.with_suffix(".console")) as program:
        if program.exit_code(_PLAIN_S) != 0:
            raise PlainLoopFailed(*program.last_lines())
    return out


def refusal_of(outcome: Outcome) -> str:
    """Return the message by which a run has refused its script. One that comes after the first step is a failure."""
    refusals = [event for event in outcome.named("failure_detected") if event["cause"] == "config_error"]
    has_trained = any(event["inner_step"] > 1 for event in outcome.named("sync_committed"))
    is_early = refusals and not has_trained and (refusals[0].get("step") or 0) <= 1
    return refusals[0]["error"] if is_early and outcome.exit_code not in (0, None) else ""


def troubles_of(outcome: Outcome) -> list[str]:
    """Return what went wrong in the runs. A crash from which they have recovered counts too."""
    failures = outcome.named("failure_detected")
    killed = [event for event in failures if event.get("signal") == "SIGKILL"][: outcome.kills]
    troubles = [
        f"replica {event['replica']} failed at step {event.get('step')} ({event['cause']}): {event.get('error')}"
        for event in failures
        if event not in killed
    ]
    troubles += [
        f"the log has {event['event']} ({event.get('cause')})"
        for event in outcome.named("fenced", "run_split")
        if event.get("cause") != "behind"
    ]
    if outcome.exit_code != 0:
        ending = "is stuck" if outcome.exit_code is None else f"has ended with code {outcome.exit_code}"
        troubles += [f"the run {ending}", *outcome.console]
    return list(dict.fromkeys(troubles))
