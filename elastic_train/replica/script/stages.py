"""A script's stages: each ``join`` is one."""

from __future__ import annotations

from typing import NamedTuple

from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep
from elastic_train.storage.store_path import Location


class FinishedStage(NamedTuple):
    """A stage that the run has trained before this process came to it."""

    steps: int
    checkpoint: Location

    def load(self, parts: ScriptStep, state: ScriptState) -> None:
        """Leave the script's objects as that stage has left them. All ranks must call this."""
        raise NotImplementedError
