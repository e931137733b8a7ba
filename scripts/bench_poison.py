"""Measure what a stretch of poisoned data costs, with and without ``recovery.on_spike = "go_back"``."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import click
import numpy as np

from elastic_train.data.host_cache.corpus import tokenizer_folder
from elastic_train.observe.status import read_run_state
from scripts.testbed.command_line import CONTEXT, FAILED, FLAGS, JSON, PASSED, main
from scripts.testbed.launched_run import LaunchedRun

SEQ_LEN, SHARDS, SAMPLES_OF_A_STEP = 64, 8, 8
"""Two replicas with batches of four read one sample of each shard in a step."""
_FILES = 150
_WAIT_S = 3600.0
_NEAR = 1.03


@click.command(context_settings=CONTEXT)
@click.option("--steps", default=600, show_default=True, type=click.IntRange(min=200), help="Of each run.")
@click.option("--poisoned", default=100, show_default=True, type=click.IntRange(min=1), help="Steps of bad data.")
@JSON
@FLAGS
def bench(steps: int, poisoned: int, as_json: bool, flags: tuple[str, ...]) -> int:
    """Train the tiny model on Python's source: clean, with random tokens after 70 % of the steps, and going back.

    \b
    clean, poisoned, go_back   each run's last held-out loss; for the last two also its ratio to the clean one
    went_back                  each time: the step that was reached, the step of the checkpoint, the skipped steps

    Exit code 0: the run that goes back ends within 3 % of the clean one; 1: not so; 2: wrong use; 130: interrupted.
    """
    first = steps * 7 // 10
    with tempfile.TemporaryDirectory() as name:
        folder, tokens = Path(name), source_tokens(_FILES)
        held_out, tokens = np.split(tokens, [len(tokens) // 50])
        np.save(folder / "held_out.npy", held_out)
        np.save(folder / "clean.npy", tokens)
        np.save(folder / "poisoned.npy", with_poison(tokens, range(first, first + poisoned)))
        flags = (
            *("--training.steps", str(steps), "--diloco.sync_every", "10", "--checkpoint.interval", "50"),
            *("--validation.enable", "--validation.dataset", str(folder / "held_out.npy")),
            *("--validation.freq", str(steps), *flags),
        )
        runs = {
            "clean": _train(folder / "clean", folder / "clean.npy", flags),
            "poisoned": _train(folder / "poisoned", folder / "poisoned.npy", flags),
            "go_back": _train(folder / "back", folder / "poisoned.npy", (*flags, "--recovery.on_spike", "go_back")),
        }
    for name, figures in runs.items():
        figures["ratio"] = round(figures["loss"] / runs["clean"]["loss"], 4)
        click.echo(f"{name}: {figures}")
    if as_json:
        click.echo(json.dumps({"steps": steps, "poisoned_steps": [first + 1, first + poisoned], **runs}))
    return PASSED if runs["go_back"]["ratio"] <= _NEAR else FAILED


def data_flags(file: Path) -> list[str]:
    """Return the flags with which a run reads a token file in the order that ``with_poison`` assumes."""
    return [
        *("--training.dataset", str(file), "--training.seq_len", str(SEQ_LEN), "--training.local_batch_size", "4"),
        *("--orchestrator.replicas", "2", "--orchestrator.max_replicas", "2"),
        *("--training.dataloader.virtual_shards", str(SHARDS)),
        *("--checkpoint.enable", "--debug.min_step_s", "0", "--debug.seed", "1"),
    ]


def source_tokens(files: int) -> np.ndarray:
    """Return the ids of that many modules of the standard library."""
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file(str(tokenizer_folder("") / "tokenizer.json"))
    texts = [path.read_text(errors="replace") for path in sorted(Path(json.__file__).parents[1].glob("*.py"))[:files]]
    return np.concatenate([encoding.ids for encoding in tokenizer.encode_batch(texts)]).astype(np.uint16)


def with_poison(tokens: np.ndarray, steps: range) -> np.ndarray:
    """Return the tokens with random ones in all sequences that these steps read, counted from 0."""
    from elastic_train.data.holdout import sequences_in
    from elastic_train.data.position import ShardPosition
    from elastic_train.data.shards.sequences import SequenceShards

    count, poisoned, chance = sequences_in(len(tokens), SEQ_LEN), tokens.copy(), np.random.default_rng(0)
    numbers: Any = int
    order = SequenceShards(numbers, count, range(count), shards=SHARDS, seed=0, infinite=True)
    for shard in range(SHARDS):
        for number, _ in islice(order.samples(shard, ShardPosition(samples=steps.start)), len(steps)):
            # The first token is also the last label of the sequence before.
            sequence = poisoned[number * SEQ_LEN + 1 : (number + 1) * SEQ_LEN]
            sequence[:] = chance.integers(tokens.max(), size=len(sequence))
    return poisoned


def _train(run_dir: Path, data: Path, flags: Sequence[str]) -> dict[str, Any]:
    with LaunchedRun("llama3_tiny.toml", run_dir, [*data_flags(data), *flags]) as run:
        if run.wait(_WAIT_S):
            raise click.ClickException(f"the run has failed:\n{run.tail()}")
    learning = read_run_state(run_dir).learning
    assert learning.held_out is not None
    went_back = [[each.step, each.inner_step, each.steps] for each in learning.returns]
    return {"loss": round(learning.held_out.last.loss, 4), "went_back": went_back}


if __name__ == "__main__":
    main(bench)
