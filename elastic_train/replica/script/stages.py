"""A script's loops that the run has finished already. ``replica/stage.py`` says what a stage is."""

from __future__ import annotations

from typing import NamedTuple

from elastic_train.replica.checkpoint.content import load_script
from elastic_train.replica.health.heartbeat import Heartbeat, Phase
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep
from elastic_train.storage.store_path import Location


class FinishedStage(NamedTuple):
    """A stage that the run has trained before this process came to it."""

    steps: int
    checkpoint: Location
    heartbeat: Heartbeat

    def load(self, parts: ScriptStep, state: ScriptState) -> None:
        """Leave the script's objects as that stage has left them. All ranks must call this.

        Raises:
            ConfigError: the script has built other objects than those of the checkpoint.
        """
        load_script(self.checkpoint, parts.model, parts.optimizers, state)
        self.heartbeat.record_progress(Phase.SCRIPT)
