"""Held-out data for an evaluation: one pass, always the same, with the same number of batches on every rank.

torchtitan's validator reopens its data each time, and ranks with different batch counts deadlock. Here the data stays
open, and before each batch the ranks agree to continue, finish or abort. A rank that has run out of data continues with
padding batches, which the loss ignores.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Iterator
from typing import Any

from elastic_train.data.loader import Batch, ElasticDataLoader, count_labels
from elastic_train.data.position import PositionTable, ShardPosition
from elastic_train.diloco.replica_group import ReplicaGroup

logger = logging.getLogger(__name__)

_HOLDOUT_PARTS = 32
"""A reader draws from its parts in turn, so even a few batches see many documents. The number is fixed, so that the
sequences do not depend on the number of ranks."""


class EvaluationAborted(Exception):
    """An evaluation ends on all ranks without a result; the message says why."""


class HeldOutData:
    """Replaces the data loader config of torchtitan's validator."""

    def __init__(
        self,
        config: ElasticDataLoader.Config,
        replica_group: ReplicaGroup,
        abort_reason: Callable[[], str] = lambda: "",
        *,
        microbatches: int = 1,
    ) -> None:
        """
        Args:
            abort_reason: why the evaluation must end at once, in words; empty if it may go on. Each rank has its own.
            microbatches: batches that the validator draws per step. It drops an incomplete step.
        """
        self._config = config
        self._replica_group = replica_group
        self._abort_reason = abort_reason
        self._microbatches = microbatches
        self._loader: ElasticDataLoader | None = None
        self.tokens = 0
        """Labels that the loss counts in the batches of the last evaluation, on this rank."""

    def build(self, **settings: Any) -> Iterator[Batch]:
        """Yield this rank's batches from the start. All ranks must draw each batch together.

        Raises:
            EvaluationAborted: when one is drawn, on all ranks.
        """
        batches: Iterator[Batch] | None = None
        drawn = self.tokens = 0
        while True:
            batch, problem = None, self._abort_reason()
            try:
                if not problem:
                    batches = self._restart(settings) if batches is None else batches
                    batch = next(batches, None)
            except Exception as error:
                logger.exception("the held-out data cannot be read")
                problem = f"its data cannot be read: {error}"
                # Its streams have ended with the error.
                self._loader = None
            if self._replica_group.any(bool(problem)):
                raise EvaluationAborted(next(filter(None, self._replica_group.gather_texts(problem))))
            if not self._replica_group.any(batch is not None) and drawn % self._microbatches == 0:
                if not drawn:
                    raise EvaluationAborted("its data has no token that counts in the loss")
                return
            assert self._loader is not None
            inputs, labels = batch or self._loader.empty_batch()
            drawn += 1
            self.tokens += count_labels([(inputs, labels)])
            yield inputs, labels

    def _restart(self, settings: dict[str, Any]) -> Iterator[Batch]:
        """Read the data once, in at least one part for each reader."""
        parts = max(settings["dp_world_size"], _HOLDOUT_PARTS if self._config.held_out else 1)
        if self._loader is None:
            # The seed of the training data must not choose what is evaluated.
            sources = tuple(dataclasses.replace(source, shards=parts, seed=None) for source in self._config.sources)
            config = dataclasses.replace(self._config, sources=sources, infinite=False)
            self._loader = config.build(**settings)
        # The second epoch comes in a fixed order of its own, so that the first steps see all kinds of documents.
        start = dict.fromkeys(range(parts), ShardPosition(epoch=1))
        self._loader.restore(PositionTable.start(parts).replace(start))
        return iter(self._loader)
