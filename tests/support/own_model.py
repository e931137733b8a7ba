"""The example with a model, a loss and an optimizer of its own, for runs on other hosts."""

import shutil
from pathlib import Path

import pytest

from elastic_train.events import Record
from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples" / "own_model"
THROUGH_A_KILL = ("--training.steps", "20", "--lighthouse.min_replicas", "2", "--debug.min_step_s", "0")
"""The example's survivor then waits for the killed replica."""


def enter_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make a copy of the example the current folder, and return its config."""
    shutil.copytree(EXAMPLE, mine := tmp_path / "mine")
    monkeypatch.chdir(mine)
    return mine / "recurrent.toml"


def spoil_module(config: Path) -> None:
    """From now on, any process that imports the user's own file fails."""
    config.with_suffix(".py").write_text("raise SystemExit('imported')")


def check_training(events: list[Record]) -> None:
    """The run has succeeded and learned, and replica 1 has returned once."""
    losses = [event["loss"] for event in events if event["event"] == "validated"]
    healed = [(event["replica"], event["incarnation"]) for event in events if event["event"] == "heal_finished"]
    assert (events[-1].get("status"), healed) == ("succeeded", [(1, 1)])
    assert losses[-1] < losses[0] - 0.3
