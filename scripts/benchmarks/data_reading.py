"""The reading part of ``bench_data``: one rank's loader beside torchtitan's, in a process of its own for each case."""

from __future__ import annotations

import json
import re
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import numpy as np
import torch
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader

from elastic_train.config import ModelConfig, OrchestratorConfig, RunConfig, TrainingConfig
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.host_cache.preparation import ensure_tokenizer, prepare
from elastic_train.data.host_cache.stored_texts import open_parts
from elastic_train.data.loader import training_loader
from elastic_train.data.run_data import pin_data
from elastic_train.data.tokenization.encoder import Encoder

_SEQ_LEN, _BATCH = 2048, 8
_STEP_S = 0.5
_ROUNDS = 5
_SHORT_CHARS = 200
_TURN_CHARS = 400
_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}:\n{{ message.content }}{{ eos_token }}\n{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


def _texts(chars: int | None = None) -> list[str]:
    """Return the documents of the embedded corpus, or their parts of that length."""
    documents: list[str] = open_parts([ensure_corpus().documents])["text"].to_pylist()
    if chars is None:
        return documents
    return [text[start : start + chars] for text in documents for start in range(0, len(text), chars)]


def _write_records(folder: Path, records: list[dict[str, Any]], copies: int) -> None:
    lines = "".join(json.dumps(record) + "\n" for record in records)
    with (folder / "train.jsonl").open("w") as file:
        file.writelines(lines for _ in range(copies))


def _write_long(folder: Path, copies: int, encoder: Encoder) -> None:
    _write_records(folder, [{"text": text} for text in _texts()], copies)


def _write_short(folder: Path, copies: int, encoder: Encoder) -> None:
    _write_records(folder, [{"text": text} for text in _texts(_SHORT_CHARS)], copies)


def _write_conversations(folder: Path, copies: int, encoder: Encoder) -> None:
    turns = [
        {"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(_texts(_TURN_CHARS))
    ]
    _write_records(folder, [{"messages": turns[start : start + 4]} for start in range(0, len(turns) - 3, 4)], copies)


def _write_tokens(folder: Path, copies: int, encoder: Encoder) -> None:
    ids = np.concatenate([np.array(encoder.encode(text, add_bos=True, add_eos=True), "<u4") for text in _texts()])
    with (folder / "train.bin").open("wb") as file:
        for _ in range(copies):
            ids.tofile(file)


KINDS: dict[str, Callable[[Path, int, Encoder], None]] = {
    "long documents": _write_long,
    "short documents": _write_short,
    "conversations": _write_conversations,
    "token files": _write_tokens,
}


def measure(kind: str, folder: Path, copies: int, tokenizer: Path, steps: int) -> dict[str, Any]:
    """Write that many copies of the embedded corpus as data of a kind, and read it.

    Args:
        steps: batches in each round of a measurement.
    """
    assets, data_folder = folder / "tokenizer", folder / "data"
    shutil.copytree(tokenizer, assets, ignore=shutil.ignore_patterns("*.safetensors"))
    if not (assets / "chat_template.jinja").exists():
        (assets / "chat_template.jinja").write_text(_TEMPLATE)
    data_folder.mkdir()
    KINDS[kind](data_folder, copies, Encoder.load(assets))
    config = RunConfig(
        model=ModelConfig(hf_assets_path=str(assets)),
        training=TrainingConfig(dataset=str(data_folder), seq_len=_SEQ_LEN, local_batch_size=_BATCH),
        orchestrator=OrchestratorConfig(replicas=8, procs_per_replica=1),
    )
    data = pin_data(config)
    prepare(data, lambda _: None)
    assert data.tokenizer is not None
    settings = {
        "dp_world_size": 1,
        "dp_rank": 0,
        "tokenizer": HuggingFaceTokenizer(tokenizer_path=str(ensure_tokenizer(data.tokenizer))),
        "seq_len": _SEQ_LEN,
        "local_batch_size": _BATCH,
    }
    before = _own_memory()
    loader = training_loader(config, data, slot=0).build(**settings)
    loaders = {"ours": iter(loader)}
    _tokens_per_s(loaders["ours"], _ROUNDS * steps)
    memory = {"memory_bytes": _own_memory(), "loader_bytes": _own_memory() - before}
    if kind.endswith("documents"):
        titan_config = HuggingFaceTextDataLoader.Config(dataset="c4_test", dataset_path=str(data_folder))
        loaders["torchtitan"] = iter(titan_config.build(**settings, snapshot_every_n_steps=None))
    rounds = [{name: _tokens_per_s(batches, steps) for name, batches in loaders.items()} for _ in range(_ROUNDS)]
    figures = {
        "bytes": sum(file.size for file in data.training[0].files),
        **memory,
        **{
            name: {
                "tokens_per_s": round(statistics.median(rates[name] for rates in rounds)),
                "waiting_pct": _waiting_pct(batches, steps),
            }
            for name, batches in loaders.items()
        },
    }
    # A thread that still reads ahead would abort the interpreter's end.
    loader.close()
    return figures


def _tokens_per_s(batches: Iterator[Any], steps: int) -> float:
    # Use up what was read ahead during another loader's round.
    list(islice(batches, 5))
    began = time.perf_counter()
    tokens = sum(int(labels.numel()) for _, labels in islice(batches, steps))
    return tokens / (time.perf_counter() - began)


def _waiting_pct(batches: Iterator[Any], steps: int) -> float:
    """Return the percent of the time that steps wait for their batches."""
    waited = 0.0
    for _ in range(steps):
        _step()
        began = time.perf_counter()
        next(batches)
        waited += time.perf_counter() - began
    return round(100 * waited / (waited + steps * _STEP_S), 2)


def _step() -> None:
    """Launch small operations from Python for the time of a step, as for an accelerator. They compete for the GIL."""
    tensor, end = torch.zeros(64), time.perf_counter() + _STEP_S
    while time.perf_counter() < end:
        tensor.add_(1)


def _own_memory() -> int:
    """Return the resident bytes that are no pages of files, which the system takes back when it needs them."""
    match = re.search(r"RssAnon:\s+(\d+)", Path("/proc/self/status").read_text())
    assert match is not None
    return 1024 * int(match[1])


if __name__ == "__main__":
    _, name, where, count, of_tokenizer, length = sys.argv
    print(
        json.dumps(measure(name, Path(where), int(count), Path(of_tokenizer or ensure_corpus().tokenizer), int(length)))
    )
