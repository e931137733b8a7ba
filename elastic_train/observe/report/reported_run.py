"""One of the runs that a report is about, read from its folder."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from elastic_train.clock import Clock
from elastic_train.config import EnvironmentProblem
from elastic_train.observe import messages, vocabulary
from elastic_train.observe.history import RunHistory
from elastic_train.observe.report.figures import Figures, figures_of
from elastic_train.observe.status import controller_line, find_run, is_abandoned, live_time
from elastic_train.observe.terminal import printable
from elastic_train.run_state import lineage
from elastic_train.run_state.controller import Controller, read_controller
from elastic_train.run_state.state import RunState


@dataclass(frozen=True, kw_only=True)
class Run:
    """A run with its history, its figures, and its name and colour in the report."""

    folder: Path
    name: str
    ink: str
    history: RunHistory
    figures: Figures
    settings: dict[str, Any]
    """Its config.toml, by section; empty if it cannot be read."""
    standing: str
    """Its status in a sentence or two."""
    now: float | None
    """The current time if the run is live."""
    is_abandoned: bool = False
    """Whether its controller is gone although its log has no end."""
    is_reference: bool = False
    """Whether it is the run without failures that the others are compared with."""

    @classmethod
    def read(cls, path: Path, clock: Clock) -> Self:
        """Read the run in the folder `path`. Raise EnvironmentProblem if there is none or its log is empty."""
        folder = find_run(path)
        history = RunHistory.of(folder)
        if history.run_state.started_t is None:
            raise EnvironmentProblem(f"{folder}: the log is still empty; try again in a moment")
        lineage.complete(history.run_state)
        controller = read_controller(folder)
        now = live_time(history.run_state, controller, clock)
        return cls(
            folder=folder,
            name=printable(folder.name),
            ink="run",
            history=history,
            figures=figures_of(history, now),
            settings=lineage.stored_settings(folder),
            standing=_standing(history.run_state, controller, now),
            now=now,
            is_abandoned=is_abandoned(history.run_state, controller),
        )

    @property
    def is_calm(self) -> bool:
        """Whether the run had no failure, injected fault or incident."""
        run_state = self.history.run_state
        return not (run_state.recoveries or run_state.faults or run_state.has_incidents)

    @property
    def start(self) -> float:
        """Unix seconds of its first event."""
        return self.history.run_state.started_t or 0.0

    @property
    def end(self) -> float:
        """Unix seconds of its end, or the latest time at which it is known to have run."""
        return self.start + self.figures.wall_s


def with_distinct_labels(runs: Sequence[Run]) -> list[Run]:
    """Give each run a distinct name and colour. The first without failures is the reference for those with some.

    The report is about the first run, so that one has the main colour even if it is the reference.
    """
    names = [run.name for run in runs]
    all_calm = all(run.is_calm for run in runs)
    calm = next((index for index, run in enumerate(runs) if run.is_calm and not all_calm), None)
    labelled, others = [], 0
    for index, run in enumerate(runs):
        name = run.name if names.count(run.name) == 1 else printable(str(run.folder))
        if index in (0, calm):
            ink = "reference" if index else "run"
        else:
            ink = f"other-{others % 3 + 1}"
            others += 1
        name += ", without failures" if index == calm else ""
        labelled.append(replace(run, name=name, ink=ink, is_reference=index == calm))
    return labelled


def _standing(run_state: RunState, controller: Controller | None, now: float | None) -> str:
    steps = f"{run_state.inner_step}{'' if run_state.steps is None else f' of {run_state.steps}'} steps"
    status = vocabulary.run_condition(run_state, is_abandoned=is_abandoned(run_state, controller))
    if run_state.first_step:
        steps += f" (resumed at step {run_state.first_step})"
    text = f"{status}, {steps}, {messages.seconds(run_state.wall_s(now))}"
    if run_state.cause:
        text += f": {messages.cause(run_state.cause)}"
    return text if run_state.ended_t is not None else f"{text}; {controller_line(controller)}"
