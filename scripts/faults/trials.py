"""Run fault trials in sequence, record them for resuming, and summarize them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from elastic_train.events import Record, read_all
from elastic_train.storage.line_file import LineFile


@dataclass(frozen=True, kw_only=True)
class Trial:
    """The result of one trial."""

    kind: str
    seed: int
    fault: str
    """Description of the fault."""
    wall_s: float
    counts: Mapping[str, int]
    """Counters of this kind of trial, summed in the summary."""
    reasons: tuple[str, ...]
    """Why it failed; empty if it passed."""

    @property
    def name(self) -> str:
        return f"{self.kind} {self.seed}"


class Trials:
    """Finished trials, one per line, in a file from which a later call resumes."""

    def __init__(self, path: Path) -> None:
        self._trials = {(trial.kind, trial.seed): trial for trial in map(_from_record, read_all(path))}
        self._file = LineFile(path)

    def get(self, kind: str, seed: int) -> Trial | None:
        return self._trials.get((kind, seed))

    def add(self, trial: Trial) -> None:
        """Append a trial to the file."""
        self._trials[trial.kind, trial.seed] = trial
        self._file.append(dataclasses.asdict(trial))

    def close(self) -> None:
        self._file.close()


def repeat(
    kinds: Sequence[str],
    seeds: Sequence[int],
    path: Path,
    *,
    make: Callable[[str, int], Trial],
    on_trial: Callable[[Trial], None],
) -> tuple[list[Trial], bool]:
    """All trials, those that ``path`` holds from earlier calls among them, and whether Ctrl-C ended it early.

    Args:
        make: makes the trial of a kind and a seed.
        on_trial: called with each trial.
    """
    trials, finished = Trials(path), []
    try:
        for seed in seeds:
            for kind in kinds:
                trial = trials.get(kind, seed)
                if trial is None:
                    trial = make(kind, seed)
                    trials.add(trial)
                finished.append(trial)
                on_trial(trial)
    except KeyboardInterrupt:
        return finished, True
    finally:
        trials.close()
    return finished, False


def sum_up(trials: Sequence[Trial]) -> dict[str, Any]:
    """Return a JSON summary, with the figures of each kind under ``troubles``."""
    by_kind: dict[str, list[Trial]] = {}
    for trial in trials:
        by_kind.setdefault(trial.kind, []).append(trial)
    return {
        "runs": len(trials),
        "passed": sum(not trial.reasons for trial in trials),
        "failed": {trial.name: [trial.fault, *trial.reasons] for trial in trials if trial.reasons},
        "troubles": {
            kind: {
                "runs": len(of_kind),
                "passed": sum(not trial.reasons for trial in of_kind),
                **{name: sum(trial.counts[name] for trial in of_kind) for name in of_kind[0].counts},
            }
            for kind, of_kind in by_kind.items()
        },
    }


def _from_record(record: Record) -> Trial:
    return Trial(**{**record, "reasons": tuple(record["reasons"])})
