"""Measure how fast one rank's file is written to S3, verified and loaded, against one request at a time.

``write_google`` sends as many bytes through gcsfs, in the parts of Google's XML API. The store is
``testbed/mock_s3.py`` in a process of its own. It limits the rate of each connection, as real stores do.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import statistics
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import IO, Any
from unittest import mock

import click
import fsspec.config

from elastic_train.storage import store_transfer
from elastic_train.storage.store_path import StorePath
from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main
from scripts.testbed.mock_s3 import MockS3

_WIDTH = 4096
_ROWS = (512, 128, 128, 512, 1792, 1792, 1792, 1, 1)
"""Of a layer of Llama 3 8B on one of eight ranks: attention, feed-forward and norms. In float32 they are 109 MB."""


@click.command(context_settings=CONTEXT)
@click.option("--mb_per_s", default=80.0, show_default=True, type=click.FloatRange(min=1), help="Of each connection.")
@click.option("--layers", default=10, show_default=True, type=click.IntRange(min=1), help="Each has 109 MB.")
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(min=1), metavar="N")
@JSON
def bench(mb_per_s: float, layers: int, rounds: int, as_json: bool) -> int:
    """Print the median rates of both ways, which take turns, and their ratios."""
    with MockS3(mb_per_s * 1e6) as store:
        for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_", "STORAGE_EMULATOR_"))]:
            del os.environ[name]
        os.environ.update(store.environment)
        for name in ("gs", "gcs"):
            fsspec.config.conf[name] = {"token": "anon", "endpoint_url": store.environment["AWS_ENDPOINT_URL"]}
        server = multiprocessing.get_context("fork").Process(target=store.serve_forever, daemon=True)
        server.start()
        try:
            figures = _measure(layers, rounds)
        finally:
            server.kill()
    for name, rates in figures.items():
        click.echo(f"{name}: {rates}")
    if as_json:
        click.echo(json.dumps({"mb_per_s": mb_per_s, "bytes": 4 * _WIDTH * sum(_ROWS) * layers, **figures}))
    return PASSED


def _measure(layers: int, rounds: int) -> dict[str, dict[str, float]]:
    import torch
    import torch.distributed.checkpoint as dcp

    from elastic_train.replica.checkpoint.host_copies import HostCopies
    from elastic_train.replica.checkpoint.manifest_file import measure
    from elastic_train.replica.checkpoint.tensor_files import TensorFiles, tensor_reader
    from elastic_train.replica.checkpoint.unfinished import Staging
    from elastic_train.replica.checkpoint.write_progress import WriteProgress

    warnings.filterwarnings("ignore", "torch.distributed is disabled")
    state = {str(index): torch.rand(rows, _WIDTH) for index, rows in enumerate(_ROWS * layers)}
    loaded = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    folder, written = StorePath("s3", "bucket/step-1"), dict[str, Any]()
    megabytes = sum(tensor.nbytes for tensor in state.values()) / 1e6

    def write() -> None:
        files = TensorFiles(Staging(folder, ""), WriteProgress(), HostCopies())
        dcp.save(state, storage_writer=files, no_dist=True)
        written.update(files.written)

    def write_google() -> None:
        def fill(file: IO[bytes]) -> None:
            for tensor in state.values():
                file.write(tensor.numpy().data.cast("B"))

        StorePath("gs", "bucket/google").upload(fill, round(megabytes * 1e6))

    def verify() -> None:
        assert measure(folder, written, lambda: None) == written

    def load() -> None:
        dcp.load(loaded, storage_reader=tensor_reader(folder), no_dist=True)

    folder.require()
    rates: dict[tuple[str, str], list[float]] = {}
    for _ in range(rounds):
        for way, context in (("serial", _one_request_at_a_time), ("parallel", nullcontext)):
            for work in (write, write_google, verify, load):
                with context():
                    began = time.monotonic()
                    work()
                    rates.setdefault((work.__name__, way), []).append(megabytes / (time.monotonic() - began))
            for name, tensor in loaded.items():
                assert torch.equal(tensor, state[name])
                tensor.zero_()
    figures = {}
    for name in ("write", "write_google", "verify", "load"):
        serial, parallel = (statistics.median(rates[name, way]) for way in ("serial", "parallel"))
        figures[name] = {
            "serial": round(serial, 1),
            "parallel": round(parallel, 1),
            "ratio": round(parallel / serial, 2),
        }
    return figures


@contextmanager
def _one_request_at_a_time() -> Iterator[None]:
    """Write through s3fs's own file, in parts of 50 MiB, and read only what is asked for, up to 64 MiB at once.

    Google's parts have the 32 MiB of a streamed upload, which the mock does not take.
    """
    open_object, upload_parts = StorePath.open, StorePath.upload

    def upload(path: StorePath, fill: Callable[[IO[bytes]], object], size: int = 0) -> object:
        import s3fs

        if path.scheme == "gs":
            with mock.patch.multiple(store_transfer, IN_FLIGHT=1, PIECE=32 << 20):
                return upload_parts(path, fill, size)
        with s3fs.S3FileSystem(fixed_upload_size=True).open(path.key, "wb") as file:
            return fill(file)

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(StorePath, "upload", upload))
        stack.enter_context(mock.patch.object(StorePath, "open", lambda path, mode, *_: open_object(path, mode)))
        yield


if __name__ == "__main__":
    main(bench)
