"""The runs of ``bench_quality``: what each method's flags are, and a file that keeps their results."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from elastic_train.config import digest, load_config
from elastic_train.config.derived import tokens_of_step
from elastic_train.events import read_all
from elastic_train.run_state.state import RunState
from scripts.testbed.launched_run import LaunchedRun, config_path

DATA_PARALLEL, ALONE, AVERAGING, TORCHFT, OURS = "data_parallel", "alone", "averaging", "torchft", "ours"
_PLAIN = {"diloco.outer_lr": "1", "diloco.outer_momentum": "0"}
METHODS: Mapping[str, Mapping[str, str]] = {
    DATA_PARALLEL: _PLAIN,
    ALONE: _PLAIN,
    AVERAGING: _PLAIN,
    TORCHFT: {"diloco.engine": "torchft", "diloco.outer_lr": "0.7", "diloco.outer_momentum": "0.9"},
    OURS: {},
}
"""The flags of each method."""

CONFIG = "llama3_tiny.toml"
_SEQUENCES = 4
"""In one step of one replica."""
_WHOLE = 1_000_000
"""More batches than the held-out documents have."""
_RUN_S = 24 * 3600


class TrialFailed(RuntimeError):
    """A run did not train all its tokens, so its loss cannot be compared."""


class TrialDiverged(TrialFailed):
    """A run's updates were excluded from the average, or its loss is not finite. Another try would end the same."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One run."""

    method: str
    flavor: str
    replicas: int
    interval: int
    steps: int
    rate: float
    """The inner optimizer's peak learning rate."""
    seed: int
    overrides: tuple[tuple[str, str], ...] = ()
    """Further config keys, and their values."""

    def canonical(self) -> Trial:
        """Return the trial without the settings that its method ignores, so that cells of the grid share it."""
        if self.method not in (DATA_PARALLEL, ALONE):
            return self
        return replace(self, interval=self.steps, replicas=1 if self.method == ALONE else self.replicas)

    def flags(self) -> dict[str, str]:
        """Return its values by key. Data parallel training is one process with the sequences of all replicas."""
        processes = 1 if self.method == DATA_PARALLEL else self.replicas
        values = {
            "model.flavor": self.flavor,
            "orchestrator.replicas": processes,
            "training.local_batch_size": _SEQUENCES * self.replicas // processes,
            "training.steps": self.steps,
            "diloco.sync_every": self.interval,
            "optimizer.lr": self.rate,
            "lr_scheduler.warmup_steps": 30,
            "debug.seed": self.seed,
            "debug.min_step_s": 0,
            "metrics.log_freq": 100,
            "recovery.standby": "false",
            "validation.holdout": 0.05,
            "validation.steps": _WHOLE,
            # A replica that evaluates on the way skips steps.
            "validation.freq": self.steps + 1,
        }
        return {key: str(value) for key, value in values.items()} | dict(METHODS[self.method]) | dict(self.overrides)


class Results:
    """The held-out losses of trials, one line of JSON each. A trial whose config is in the file is not run again."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._known = {record["config"]: record for record in read_all(file)} if file.exists() else {}

    def loss(self, trial: Trial, *, run: bool) -> float | None:
        """Return the held-out loss at the trial's end; None if it is not known and is not to be ``run``.

        Raises:
            TrialDiverged: this is kept as a result.
            TrialFailed: for any other reason. The message has the end of its console.
        """
        trial = trial.canonical()
        config = load_config(config_path(CONFIG), trial.flags(), {}).config
        key, outer = digest(config), config.diloco
        if run and key not in self._known:
            tokens = tokens_of_step(config) * config.orchestrator.replicas * trial.steps
            record = {
                **asdict(trial),
                "outer": [outer.outer_lr, outer.outer_momentum, outer.outer_warmup],
                **_train(trial, tokens),
                "config": key,
            }
            with self._file.open("a", encoding="utf-8") as file:
                file.write(json.dumps(record) + "\n")
            self._known[key] = record
        if key not in self._known:
            return None
        if (loss := self._known[key]["loss"]) is None:
            raise TrialDiverged(f"{trial} diverged")
        return float(loss)


def _train(trial: Trial, tokens: int) -> dict[str, Any]:
    flags = [word for key, text in trial.flags().items() for word in (f"--{key}", text)]
    with tempfile.TemporaryDirectory() as folder:
        flags += ["--job.dump_folder", folder]
        with LaunchedRun(CONFIG, Path(folder) / "run", flags) as run:
            code, events = run.wait(_RUN_S), run.events()
            state = RunState.of(events)
            last = [event for event in events if event["event"] == "validated" and event["inner_step"] == trial.steps]
            is_fenced = any(fence.cause in ("outlier", "non_finite") for fence in state.learning.fences)
            if is_fenced or (last and last[-1].get("loss") is None):
                return {"loss": None}
            if code or not last or state.tokens_in_model != tokens:
                raise TrialFailed(f"{trial} trained {state.tokens_in_model} of {tokens} tokens:\n{run.tail()}")
    return {"loss": round(last[-1]["loss"], 4), "tokens": tokens, "held_out_tokens": last[-1]["tokens"]}
