"""Measure how time and memory grow with the data, for converting it at startup and reopening it in a recovery.

Each kind of data is made in two sizes, the second ten times the first, and read in processes of their own. A ratio of
10 is the least that converting can have; opening should not grow at all.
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
from elastic_train.data.corpus import ensure_corpus
from elastic_train.data.preparation import prepare
from elastic_train.data.run_data import settle
config = RunConfig(training=TrainingConfig(dataset=sys.argv[1]))
ensure_corpus()
began = time.monotonic()
data = settle(config)
settled = time.monotonic()
prepare(data, lambda text: None)
done = time.monotonic()
own = int(re.search(r"VmHWM:\s+(\d+)", open("/proc/self/status").read())[1])
peak = 1024 * max(own, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
key = data.training.key
print(json.dumps({"settle_s": settled - began, "convert_s": done - settled, "peak_bytes": peak, "key": key}))
"""
_OPEN = """
import json, sys, time
from elastic_train.data.documents import open_documents
from elastic_train.data.sources import Source
source = Source(kind=sys.argv[2], name="data", path=sys.argv[1], key=sys.argv[3])
began = time.monotonic()
documents = open_documents(source, 64)
print(json.dumps({"open_s": time.monotonic() - began, "documents": documents.count}))
"""


def records(folder: Path, count: int) -> None:
    """Short records in one file of JSON Lines."""
    with (folder / "a.jsonl").open("w") as file:
        for start in range(0, count, 1000):
            file.write("".join(f'{{"text": "short record {number}"}}\n' for number in range(start, start + 1000)))


def files(folder: Path, count: int) -> None:
    """Small text files."""
    for number in range(count):
        (folder / f"{number}.txt").write_text(f"document {number}\n")


def line(folder: Path, size: int) -> None:
    """A text file of one line."""
    (folder / "a.txt").write_text("word " * (size // 5))


def array(folder: Path, size: int) -> None:
    """A JSON array of records of 10 kB."""
    with (folder / "a.json").open("w") as file:
        record = json.dumps({"text": "word " * 2000})
        file.write("[" + ",\n".join([record] * (size // len(record))) + "]")


KINDS: dict[str, tuple[Callable[[Path, int], None], str, int]] = {
    "short JSON records": (records, "json", 5_000_000),
    "small text files": (files, "text", 100_000),
    "bytes in one line of text": (line, "text", 50_000_000),
    "bytes in a JSON array": (array, "json", 300_000_000),
}


@click.command(context_settings=CONTEXT)
@click.option(
    "--scale", default=1.0, show_default=True, type=click.FloatRange(min=0.001), metavar="PART", help="Size factor."
)
@JSON
def bench(scale: float, as_json: bool) -> int:
    """Measure how long data of several kinds takes to be converted and to be opened."""
    found = []
    for name, (make, kind, most) in KINDS.items():
        small, large = (measure(make, kind, max(1000, int(most * scale) // part)) for part in (10, 1))
        ratios = {key: round(large[key] / small[key], 1) for key in ("settle_s", "convert_s", "open_s", "peak_bytes")}
        found.append({"what": name, "small": small, "large": large, "ratios": ratios})
        click.echo(
            f"{large['size']:,} {name}: settled in {large['settle_s']:.2f} s, converted in {large['convert_s']:.1f} s, "
            f"opened in {large['open_s']:.3f} s, {large['peak_bytes'] / 1e6:.0f} MB a process at most; ratios {ratios}"
        )
    if as_json:
        click.echo(json.dumps(found))
    return PASSED


def measure(make: Callable[[Path, int], None], kind: str, size: int) -> dict[str, Any]:
    """Make data of a size, and read it with an empty cache and then from it."""
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder, "data")
        data.mkdir()
        make(data, size)
        told = _output(folder, _PREPARE, data)
        return {"size": size, **told, **_output(folder, _OPEN, data, kind, told["key"])}


def _output(folder: str, program: str, *arguments: object) -> dict[str, Any]:
    environment = {**os.environ, "ELASTIC_TRAIN_CACHE": f"{folder}/cache", "HF_HOME": f"{folder}/huggingface"}
    command = [sys.executable, "-c", program, *map(str, arguments)]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return result


if __name__ == "__main__":
    main(bench)
