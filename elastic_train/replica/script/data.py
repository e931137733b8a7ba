"""What a script's data adds to its steps and to its state."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any

from elastic_train.config import ConfigError

if TYPE_CHECKING:
    from elastic_train.data.loader import Batch


class ScriptData:
    """The data of one rank."""

    def __init__(self, batch_size: int, accumulate: int, samples: int) -> None:
        self.passes, self.rows, self.divisible_rows, self.samples = accumulate, batch_size, batch_size, samples

    def group(self, batches: Iterable[Batch]) -> list[list[Batch]]:
        """As ``StepParts.read``."""
        return [[batch] for batch in islice(batches, self.passes)]

    def state_dict(self) -> dict[str, Any]:
        return {"samples": self.samples}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state["samples"] != self.samples:
            raise ConfigError(
                f"the script's dataset has {self.samples:,} samples here, and had {state['samples']:,} in the run so "
                "far: give every replica and every resume the same data"
            )
