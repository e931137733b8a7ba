"""The run's loader on a script's rank. It deals out the config's texts, or the places of the script's own data."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from elastic_train.config.script import reads_own_dataset, with_batch
from elastic_train.data.host_cache.preparation import ensure_tokenizer
from elastic_train.data.loader import Batch, ElasticDataLoader, training_loader
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.script.data import ScriptData

if TYPE_CHECKING:
    from torchtitan.components.tokenizer import BaseTokenizer


class ScriptLoader:
    """Builds it for the batch that the script has asked for."""

    def __init__(self, incarnation: Incarnation, data: ScriptData, group: ReplicaGroup) -> None:
        config = with_batch(incarnation.config, data.divisible_rows, data.passes)
        self._config = training_loader(config, incarnation.data, slot=incarnation.slot)
        if reads_own_dataset(config):
            interleaved = 1 if incarnation.gradients_as_release_0_4 else data.passes
            size = data.samples * data.shape.repeat
            self._config = replace(self._config, ahead=0, pin_memory=False, dataset_size=size, interleaved=interleaved)
        self._settings = {
            "dp_world_size": group.ranks,
            "dp_rank": group.rank,
            "tokenizer": _open_tokenizer(incarnation),
            "seq_len": config.training.seq_len,
            "local_batch_size": config.training.local_batch_size,
        }

    def build(self) -> ElasticDataLoader:
        return self._config.build(**self._settings)

    def first_batch(self) -> Batch:
        """Return the data's first batch, and move no position."""
        with closing(replace(self._config, replica=0, ahead=0).build(**self._settings)) as loader:
            return next(iter(loader))


def _open_tokenizer(incarnation: Incarnation) -> BaseTokenizer | None:
    data = incarnation.data
    if data is None or data.tokenizer is None:
        return None
    from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    return HuggingFaceTokenizer(tokenizer_path=str(ensure_tokenizer(data.tokenizer)))
