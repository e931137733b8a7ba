"""Measure how fast a rank reads, and how time and memory grow with the data: to read, to convert and to reopen it.

Each kind of data is made in two sizes, the second ten times the first, and read in processes of their own. A ratio of
10 is the least that converting can have; reading and opening should not grow at all.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main

# Imports come first, as a standby has them done.
_PREPARE = r"""
import json, re, resource, sys, time
import pyarrow.compute, pyarrow.parquet
from elastic_train.config import RunConfig, TrainingConfig
from elastic_train.data.host_cache.corpus import ensure_corpus
from elastic_train.data.host_cache.preparation import prepare
from elastic_train.data.run_data import pin_data
config = RunConfig(training=TrainingConfig(dataset=sys.argv[1]))
ensure_corpus()
began = time.monotonic()
data = pin_data(config)
resolved = time.monotonic()
prepare(data, lambda text: None)
done = time.monotonic()
own = int(re.search(r"VmHWM:\s+(\d+)", open("/proc/self/status").read())[1])
peak = 1024 * max(own, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
print(json.dumps({"settle_s": resolved - began, "convert_s": done - resolved, "peak_bytes": peak}))
"""
_OPEN = """
import json, sys, time
from elastic_train.data.shards.opening import open_source
from elastic_train.config import RunConfig, TrainingConfig
from elastic_train.data.host_cache.preparation import ensure_tokenizer
from elastic_train.data.run_data import pin_data
from torchtitan.components.tokenizer import HuggingFaceTokenizer
data = pin_data(RunConfig(training=TrainingConfig(dataset=sys.argv[1]))).without_files()
tokenizer = HuggingFaceTokenizer(tokenizer_path=str(ensure_tokenizer(data.tokenizer)))
began = time.monotonic()
opened = open_source(data.training[0], tokenizer, seq_len=data.seq_len, infinite=True)
print(json.dumps({"open_s": time.monotonic() - began, "tokens": opened.tokens}))
"""
_READING = ("long documents", "short documents", "conversations", "token files")
_COPIES = 5
"""Of the embedded corpus, in the smaller data that is read."""
_STEPS = 24


def write_records(folder: Path, count: int) -> None:
    """Short records in one file of JSON Lines."""
    with (folder / "a.jsonl").open("w") as file:
        for start in range(0, count, 1000):
            file.write("".join(f'{{"text": "short record {number}"}}\n' for number in range(start, start + 1000)))


def write_files(folder: Path, count: int) -> None:
    """Small text files."""
    for number in range(count):
        (folder / f"{number}.txt").write_text(f"document {number}\n")


def write_line(folder: Path, size: int) -> None:
    """A text file of one line."""
    (folder / "a.txt").write_text("word " * (size // 5))


def write_array(folder: Path, size: int) -> None:
    """A JSON array of records of 10 kB."""
    with (folder / "a.json").open("w") as file:
        record = json.dumps({"text": "word " * 2000})
        file.write("[" + ",\n".join([record] * (size // len(record))) + "]")


KINDS: dict[str, tuple[Callable[[Path, int], None], int]] = {
    "short JSON records": (write_records, 5_000_000),
    "small text files": (write_files, 100_000),
    "bytes in one line of text": (write_line, 50_000_000),
    "bytes in a JSON array": (write_array, 300_000_000),
}


@click.command(context_settings=CONTEXT)
@click.option(
    "--scale", default=1.0, show_default=True, type=click.FloatRange(min=0.001), metavar="PART", help="Size factor."
)
@click.option("--only", type=click.Choice(["reading", "conversion"]), help="Measure only this part.")
@click.option(
    "--tokenizer",
    type=click.Path(exists=True, file_okay=False),
    help="Folder of the tokenizer to read with. [default: the embedded one]",
)
@JSON
def bench(scale: float, only: str | None, tokenizer: str | None, as_json: bool) -> int:
    """Measure one rank's tokens a second beside torchtitan's loader on the same files, and how long a step of 16,384
    tokens in half a second waits for them. Then measure how long data takes to be converted and to be opened."""
    results = [] if only == "conversion" else [_measure_reading(name, scale, tokenizer or "") for name in _READING]
    results += [] if only == "reading" else [_measure_conversion(name, scale) for name in KINDS]
    if as_json:
        click.echo(json.dumps(results))
    return PASSED


def _measure_reading(name: str, scale: float, tokenizer: str) -> dict[str, Any]:
    def read(copies: int) -> dict[str, Any]:
        with tempfile.TemporaryDirectory() as folder:
            steps = max(2, int(_STEPS * scale))
            return _run_python(folder, "-m", "scripts.benchmarks.data_reading", name, folder, copies, tokenizer, steps)

    small, large = (read(max(1, int(_COPIES * scale)) * factor) for factor in (1, 10))
    ratios = {"memory_bytes": round(large["memory_bytes"] / small["memory_bytes"], 2)}
    summaries = [
        f"{loader} {figures['tokens_per_s']:,} tokens/s, waiting {figures['waiting_pct']} %"
        for loader in ("ours", "torchtitan")
        if (figures := large.get(loader))
    ]
    if "torchtitan" in large:
        ratios["to_torchtitan"] = round(large["ours"]["tokens_per_s"] / large["torchtitan"]["tokens_per_s"], 2)
    click.echo(f"{large['bytes'] / 1e6:,.0f} MB of {name}: {'; '.join(summaries)}; ratios {ratios}")
    return {"what": name, "small": small, "large": large, "ratios": ratios}


def _measure_conversion(name: str, scale: float) -> dict[str, Any]:
    make, full_size = KINDS[name]
    small, large = (measure(make, max(1000, int(full_size * scale) // part)) for part in (10, 1))
    ratios = {key: round(large[key] / small[key], 1) for key in ("settle_s", "convert_s", "open_s", "peak_bytes")}
    click.echo(
        f"{large['size']:,} {name}: settled in {large['settle_s']:.2f} s, converted in {large['convert_s']:.1f} s, "
        f"opened in {large['open_s']:.3f} s, {large['peak_bytes'] / 1e6:.0f} MB a process at most; ratios {ratios}"
    )
    return {"what": name, "small": small, "large": large, "ratios": ratios}


def measure(make: Callable[[Path, int], None], size: int) -> dict[str, Any]:
    """Make data of a size, and read it with an empty cache and then from it."""
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder, "data")
        data.mkdir()
        make(data, size)
        return {"size": size, **_run_python(folder, "-c", _PREPARE, data), **_run_python(folder, "-c", _OPEN, data)}


def _run_python(folder: str, *arguments: object) -> dict[str, Any]:
    environment = {**os.environ, "ELASTIC_TRAIN_CACHE": f"{folder}/cache", "HF_HOME": f"{folder}/huggingface"}
    # As in a rank.
    environment |= {"TOKENIZERS_PARALLELISM": "false", "OMP_NUM_THREADS": "1", "HF_DATASETS_DISABLE_PROGRESS_BARS": "1"}
    command = [sys.executable, *map(str, arguments)]
    process = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    result: dict[str, Any] = json.loads(process.stdout.splitlines()[-1])
    return result


if __name__ == "__main__":
    main(bench)
