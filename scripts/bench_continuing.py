"""Measure which settings suit a run that continues a trained model: the held-out loss on new and on old text."""

from __future__ import annotations

import json
import math
import statistics
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from itertools import product
from pathlib import Path
from typing import Any

import click
import torch
from rich.table import Table

from elastic_train.config import RunConfig, load_config
from elastic_train.config.keys import value_of
from elastic_train.config.outer_settings import OPEN_KEYS
from elastic_train.events import read_all
from scripts.benchmarks.comparisons import OVERRIDES
from scripts.benchmarks.continued_training import (
    Learner,
    Text,
    TooLittleText,
    documents_in,
    embedded_documents,
    tokenized,
)
from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main, show_table

DATA_PARALLEL, FROM_RANDOM = "data_parallel", "from_random"
METHODS: Mapping[str, Mapping[str, Any]] = {
    DATA_PARALLEL: {"diloco.outer_lr": 1, "diloco.outer_momentum": 0, "diloco.outer_warmup": 0},
    FROM_RANDOM: {},
    "averaging": {"diloco.outer_lr": 1, "diloco.outer_momentum": 0, "diloco.outer_warmup": 0},
    "mild": {"diloco.outer_lr": 1, "diloco.outer_momentum": 0.3, "diloco.outer_warmup": 0},
    "published": {"diloco.outer_lr": 0.7, "diloco.outer_momentum": 0.9, "diloco.outer_warmup": 0},
}
"""Where each method differs from the settings that are chosen for a run from random weights."""

_TINY = "tiny"
_PRETRAINING = {"steps": 2000, "replicas": 4, "interval": 2000, "rate": 1.2e-2}
"""Within one epoch of the embedded corpus, at the best rate of ``bench_quality``."""
_CELL = ("steps", "replicas", "interval", "method", "rate")


def _list_of(kind: click.ParamType) -> Callable[[click.Context, click.Parameter, str], list[Any]]:
    return lambda context, option, text: [kind.convert(word, option, context) for word in text.split(",")]


_COUNT = click.IntRange(min=1)
_COUNTS = {"show_default": True, "callback": _list_of(_COUNT), "metavar": "N,..."}


@click.command(context_settings=CONTEXT)
@click.option(
    "--data",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="A folder of text files: the new text. [default: Python's language reference]",
)
@click.option("--model", default=_TINY, show_default=True, help="Or a folder, or a name on the Hugging Face hub.")
@click.option("--replicas", default="2,4", **_COUNTS)
@click.option("--intervals", default="4,30", **_COUNTS)
@click.option("--steps", default="120", **_COUNTS)
@click.option("--seeds", default="1,2", **_COUNTS)
@click.option(
    "--methods",
    default=",".join(METHODS),
    show_default=True,
    callback=_list_of(click.Choice(list(METHODS))),
    metavar="A,...",
)
@click.option(
    "--rates",
    default="3e-3,6e-3,1.2e-2",
    show_default=True,
    callback=_list_of(click.FloatRange(min=0)),
    metavar="X,...",
    help="Inner learning rates.",
)
@click.option("--seq_len", default=64, show_default=True, type=_COUNT)
@click.option("--sequences", default=4, show_default=True, type=_COUNT, help="Of one replica in one step.")
@click.option("--held_out", default=16_384, show_default=True, type=_COUNT, help="Tokens of each text to evaluate.")
@click.option(
    "--results",
    default="outputs/bench_continuing.jsonl",
    show_default=True,
    type=click.Path(path_type=Path, dir_okay=False),
    help="Keeps each run's result, so that an interrupted benchmark goes on. The tiny model is kept beside it. Take "
    "another file after a change of the code or the text.",
)
@OVERRIDES
@JSON
def bench_continuing(
    data: Path | None,
    model: str,
    replicas: list[int],
    intervals: list[int],
    steps: list[int],
    seeds: list[int],
    methods: list[str],
    rates: list[float],
    seq_len: int,
    sequences: int,
    held_out: int,
    results: Path,
    overrides: tuple[tuple[str, str], ...],
    as_json: bool,
) -> int:
    """Continue a model on --data for each combination of steps, replicas, interval, method, rate and seed. Print its
    loss on held-out documents of that text (new) and of the embedded corpus (old). The model `tiny` is first trained
    on the embedded corpus.

    This starts no run: the replicas take turns in one process, with transformers' model and the package's outer
    optimizer. They use AdamW, a warm-up of a tenth of the steps, and a linear decay. A seed chooses the sequences.
    Of the keys for --set, those of AdamW, diloco.outer_*, lr_scheduler.warmup_steps and training.max_norm count.

    \b
    data_parallel  one process with the sequences of all replicas
    from_random    the outer settings and beta2 that a run from random weights chooses
    averaging      the mean of the replicas' parameters, with that beta2
    mild           outer rate 1 and momentum 0.3 without a warm-up, with that beta2
    published      outer rate 0.7 and momentum 0.9 without a warm-up, with that beta2

    With --json the last line has `before`, the two losses of the model as it came, and rows: steps, replicas,
    interval, method, rate, the new losses by seed, and the means `new` and `old`. A loss that is not finite is null.
    """
    results.parent.mkdir(parents=True, exist_ok=True)
    bench = Bench(model, data, seq_len, held_out, results)
    rows = []
    try:
        before = bench.losses(None)
        for values in product(steps, replicas, intervals, methods, rates):
            cell = dict(zip(_CELL, values, strict=True))
            losses = {}
            for seed in seeds:
                losses[seed] = bench.losses(flags_of(**cell, sequences=sequences, seed=seed) | dict(overrides))
                click.echo(f"{cell}, seed {seed}: {losses[seed]}", err=True)
            means = {text: _mean([each[text] for each in losses.values()]) for text in before}
            rows.append(cell | means | {"losses": {seed: each["new"] for seed, each in losses.items()}})
    except TooLittleText as error:
        raise click.UsageError(f"{error}: give more --data, or fewer --steps or --held_out") from error
    if as_json:
        click.echo(json.dumps({"model": model, "before": before, "rows": rows}))
    else:
        _show(model, before, rows)
    return PASSED


def flags_of(
    *, steps: int, replicas: int, interval: int, method: str, rate: float, sequences: int, seed: int
) -> dict[str, str]:
    """Return the config keys of one run. Data parallel training has no interval, so cells of the grid share it."""
    is_one = method == DATA_PARALLEL
    run = {
        "training.steps": steps,
        "training.local_batch_size": sequences * replicas if is_one else sequences,
        "orchestrator.replicas": 1 if is_one else replicas,
        "diloco.sync_every": steps if is_one else interval,
        "optimizer.lr": rate,
        "optimizer.decay_norms_and_embeddings": "false",
        "lr_scheduler.warmup_steps": max(1, steps // 10),
        "debug.seed": seed,
    }
    from_random = config_of(run)
    chosen = {key: value_of(from_random, key) for key in OPEN_KEYS}
    return {key: str(value) for key, value in (run | chosen | dict(METHODS[method])).items()}


def config_of(flags: Mapping[str, Any]) -> RunConfig:
    """Return the config that has these values, and else the defaults."""
    with tempfile.NamedTemporaryFile(suffix=".toml") as empty:
        return load_config(Path(empty.name), {key: str(value) for key, value in flags.items()}, {}).config


class Bench:
    """A trained model, the two texts, and a file of results. It loads nothing while the file has the answers."""

    def __init__(self, model: str, data: Path | None, seq_len: int, held_out: int, results: Path) -> None:
        self._model, self._data, self._seq_len, self._held_out, self._results = model, data, seq_len, held_out, results
        self._known = read_all(results) if results.exists() else []

    def losses(self, flags: Mapping[str, str] | None) -> dict[str, float | None]:
        """Return the held-out losses after the run with these config keys; for None, before any run."""
        setup = {"model": self._model, "data": self._data and self._data.absolute().name, "seq_len": self._seq_len}
        run = setup | {"held_out": self._held_out, "flags": flags}
        if known := next((record for record in self._known if record["run"] == run), None):
            return known["losses"]
        learner, start = self._start
        learner.set_weights(start)
        if flags is not None:
            learner.train(config_of(flags), self._texts["new"].training)
        losses = {name: _mean([learner.evaluate(text.held_out)]) for name, text in self._texts.items()}
        self._known.append({"run": run, "losses": losses})
        with self._results.open("a", encoding="utf-8") as file:
            file.write(json.dumps(self._known[-1]) + "\n")
        return losses

    @cached_property
    def _start(self) -> tuple[Learner, torch.Tensor]:
        learner = Learner.load(str(self._pretrained_tiny()) if self._model == _TINY else self._model)
        return learner, learner.weights()

    @cached_property
    def _texts(self) -> dict[str, Text]:
        documents, tokenizer = {"new": documents_in(self._data), "old": embedded_documents()}, self._start[0].tokenizer
        return {name: tokenized(each, tokenizer, self._seq_len, self._held_out) for name, each in documents.items()}

    def _pretrained_tiny(self) -> Path:
        folder = self._results.parent / "bench_continuing_tiny"
        if not (folder / "model.safetensors").exists():
            click.echo(f"training {folder} on the embedded corpus", err=True)
            learner = Learner.tiny()
            config = config_of(flags_of(**_PRETRAINING, method=DATA_PARALLEL, sequences=4, seed=0))
            learner.train(config, tokenized(embedded_documents(), learner.tokenizer, 64, 1).training)
            learner.tokenizer.save_pretrained(folder)
            learner.model.save_pretrained(folder)
        return folder


def _mean(losses: Sequence[float | None]) -> float | None:
    mean = statistics.fmean(math.nan if loss is None else loss for loss in losses)
    return round(mean, 4) if math.isfinite(mean) else None


def _show(model: str, before: Mapping[str, float | None], rows: Sequence[Mapping[str, Any]]) -> None:
    table = Table(title=f"Held-out loss of {model}, from {before['new']} (new) and {before['old']} (old)", box=None)
    for name in (*_CELL, "new", "old", "new, by seed"):
        table.add_column(name, justify="left" if name == "method" else "right", no_wrap=True)
    for row in rows:
        table.add_row(*(str(row[key]) for key in (*_CELL, "new", "old")), " ".join(map(str, row["losses"].values())))
    show_table(table)


if __name__ == "__main__":
    main(bench_continuing)
