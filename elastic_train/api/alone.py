"""Stands for the training loop in a script that ``launch`` has not started."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from elastic_train.diloco.engine import Passes
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.replica.incarnation import TrainResult
from elastic_train.replica.script.step import ScriptStep
from elastic_train.replica.steps import Pass

if TYPE_CHECKING:
    from elastic_train.data.loader import Batch


class LoopAlone:
    """Hands out the batches that replicas would get, if all together had as many in a step."""

    def __init__(self, parts: ScriptStep, rank: int) -> None:
        self._parts = parts
        self._rank = rank
        self.step = 0

    def run(self, steps: int) -> Passes[TrainResult]:
        parts, data = self._parts, self._parts.data
        for self.step in range(1, steps + 1):
            divisor, results = parts.begin_step(()), []
            for number in range(parts.passes):

                def upcoming(ahead: int, number: int = number) -> list[Batch]:
                    return [self._batch(self.step + later, number) for later in range(1, ahead + 1)]

                batches, places = [self._batch(self.step, number)], data.divisible_rows * data.shape.ranks
                results.append((yield Pass(MicroBatch(0, number), batches, divisor, places, upcoming)))
            parts.finish_step(results)
            yield None
        return TrainResult.FINISHED

    def _batch(self, step: int, number: int) -> Batch:
        data = self._parts.data
        first = (step - 1) * data.step_places + number * data.shape.ranks + self._rank
        places = torch.arange(first, step * data.step_places, data.shape.batches)
        return {"input": places}, places
