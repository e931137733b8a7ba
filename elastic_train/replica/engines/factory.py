"""Chooses the engine of a config. No other code outside an engine's folder names its classes."""

from __future__ import annotations

from elastic_train.config import DilocoConfig
from elastic_train.config.engines import ELASTIC, GRADIENTS, GRADIENTS_FIRST, TORCHFT, EngineTraits
from elastic_train.replica.engines.builder import EngineBuilder
from elastic_train.replica.engines.elastic.builder import ElasticBuilder
from elastic_train.replica.engines.torchft.builder import TorchftBuilder

BUILDERS: dict[EngineTraits, type[EngineBuilder]] = {
    **dict.fromkeys((ELASTIC, GRADIENTS, GRADIENTS_FIRST), ElasticBuilder),
    TORCHFT: TorchftBuilder,
}


def make_engine_builder(config: DilocoConfig) -> EngineBuilder:
    """Return a builder of the engine that the config selects."""
    return BUILDERS[config.traits]()
