"""The data loaders of all readers of a run, made from a config as a run makes them."""

import json
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import datasets
import pytest
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from elastic_train.config import ModelConfig, OrchestratorConfig, RunConfig, TrainingConfig, ValidationConfig
from elastic_train.data.host_cache.preparation import ensure_tokenizer, prepare
from elastic_train.data.loader import Batch, ElasticDataLoader, training_loader
from elastic_train.data.run_data import RunData, pin_data
from elastic_train.data.shards.documents import Documents

END = 0
WORDS = 70_000


def word_tokenizer(folder: Path, words: int = WORDS) -> Path:
    """The word `w7` is the token 7, and so is `w7` with any number of dashes after it. No begin token."""
    from tokenizers import Tokenizer, models, normalizers, pre_tokenizers

    tokenizer = Tokenizer(
        models.WordLevel({"<end>": END, **{f"w{number}": number for number in range(1, words)}}, "<end>")
    )
    tokenizer.normalizer = normalizers.Replace("-", "")
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"eos_token": "<end>", "bos_token": null}')
    return folder


def write_records(path: Path, values: Sequence[Any], column: str = "text") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({column: value}) + "\n" for value in values))
    return path


def config_of(tokenizer: Path, replicas: int = 1, holdout: float = 0.0, **training: Any) -> RunConfig:
    return RunConfig(
        model=ModelConfig(hf_assets_path=str(tokenizer), vocab_size=WORDS),
        training=TrainingConfig(**{"seq_len": 32, "local_batch_size": 1, **training}),
        validation=ValidationConfig(enable=bool(holdout), holdout=holdout),
        orchestrator=OrchestratorConfig(replicas=replicas, procs_per_replica=1),
    )


@cache
def _tokenizer(folder: Path) -> HuggingFaceTokenizer:
    return HuggingFaceTokenizer(tokenizer_path=str(folder))


def settings_of(config: RunConfig, data: RunData) -> dict[str, Any]:
    """What torchtitan passes to the loader of a replica's only rank."""
    assert data.tokenizer is not None
    return {
        "dp_world_size": 1,
        "dp_rank": 0,
        "tokenizer": _tokenizer(ensure_tokenizer(data.tokenizer)),
        "seq_len": config.training.seq_len,
        "local_batch_size": config.training.local_batch_size,
    }


def loaders_of(config: RunConfig, data: RunData | None = None, **changes: Any) -> list[ElasticDataLoader]:
    """One for each replica."""
    data = data or pin_data(config)
    prepare(data, lambda _: None)
    settings = settings_of(config, data)
    return [
        replace(training_loader(config, data, slot=slot), **changes).build(**settings)
        for slot in range(config.orchestrator.replicas)
    ]


def take(loader: ElasticDataLoader, batches: int) -> list[Batch]:
    return [batch for _, batch in zip(range(batches), loader, strict=False)]


def inputs_of(batches: Sequence[Batch]) -> list[int]:
    """The inputs whose labels count."""
    return [token for inputs, labels in batches for token in inputs["input"][labels != IGNORE_INDEX].tolist()]


def commit(loaders: Sequence[ElasticDataLoader]) -> None:
    """What a sync of these readers does to their positions."""
    table = loaders[0].committed.plus(sum(loader.positions().delta(loader.committed) for loader in loaders))
    for loader in loaders:
        loader.commit(table)


def vacate(loader: ElasticDataLoader, gone: Collection[int]) -> None:
    """What a commit does that gives the shards of these replicas to the others."""
    slots = [slot for slot in loader.owners.slots if slot not in gone]
    loader.assign(loader.owners.handed_over(slots, leaving=(), settled=slots))


@contextmanager
def reading(texts: list[str]) -> Iterator[None]:
    """Every loader that is made meanwhile reads these documents."""

    def open_documents(_: object, virtual_shards: int, **__: object) -> Documents:
        return Documents(datasets.Dataset.from_dict({"text": texts}), virtual_shards)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("elastic_train.data.shards.opening.open_documents", open_documents)
        yield
