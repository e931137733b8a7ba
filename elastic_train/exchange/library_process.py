"""A collective library in a process of its own, which may hang or die without the trainer.

Tensors pass through shared host memory. Shared device memory would save two copies, but torch never frees what it has
shared with a process that was killed.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import signal
import subprocess
import sys
import weakref
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe

import torch
import torch.distributed as dist

from elastic_train import runtime
from elastic_train.device import page_lock, page_unlock, side_stream
from elastic_train.exchange.communicator import Collective, ExchangeError, Operation, Setup
from elastic_train.exchange.nccl import Connect, NcclCommunicator
from elastic_train.system_calls import small_memory_file

_FIRST_NUMEL = 1 << 22
"""NCCL chooses its algorithm by the size, so the first operation is about as large as a bucket."""
_ALONE_S = 60.0


class IsolatedCommunicator:
    """Starts its process at once, and an abort kills it.

    A process that has to wait for ``connect`` makes its context and loads the library's kernels meanwhile.
    """

    def __init__(self, connect: Connect, device: torch.device) -> None:
        """``connect`` is pickled, and called in the other process."""
        self._pipe, child_pipe = Pipe()
        self._pipe.send((connect, device))
        self._staging = _Staging(small_memory_file("exchange"), device)
        read_end, write_end = os.pipe()
        with child_pipe, open(read_end, "rb") as lifeline:
            files = (child_pipe.fileno(), self._staging.file)
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, *map(str, files)], stdin=lifeline, pass_fds=files
            )
            # When this process ends, the kernel ends the other by SIGIO, also while it hangs inside the library.
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, self.process.pid)
            fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
        weakref.finalize(self, os.close, write_end)
        runtime.Thread(target=self.process.wait, name="exchange_reaper", daemon=True).start()

    def connect(self, setup: Setup) -> None:
        self._request(setup)

    def run(self, operation: Operation) -> None:
        dtype, shapes = operation.tensor.dtype, [t.shape for t in (operation.tensor, operation.out) if t is not None]
        staged = self._staging.tensors(dtype, shapes)
        if operation.kind is not Collective.RECEIVE:
            staged[0].copy_(operation.tensor)
        self._request(operation.kind, operation.peer, dtype, shapes)
        if operation.kind is not Collective.SEND:
            operation.result.copy_(staged[-1])

    def abort(self) -> None:
        self.process.kill()

    def _request(self, *request: object) -> None:
        try:
            self._pipe.send(request)
            failure = self._pipe.recv()
        except (EOFError, OSError):
            failure = f"the collective library's process ended with status {self.process.wait()}"
        if failure is not None:
            raise ExchangeError(failure)


class _Staging:
    """One side's view of the shared memory. It grows to the largest operation, and is page-locked for a device."""

    def __init__(self, file: int, device: torch.device) -> None:
        self.file = file
        self._device = device
        self._bytes = torch.empty(0, dtype=torch.uint8)
        weakref.finalize(self, os.close, file)

    def tensors(self, dtype: torch.dtype, shapes: list[torch.Size]) -> list[torch.Tensor]:
        counts = [shape.numel() for shape in shapes]
        size = sum(counts) * dtype.itemsize
        if size >= self._bytes.numel():
            self._map((size // mmap.PAGESIZE + 1) * mmap.PAGESIZE)
        parts = self._bytes[:size].view(dtype).split_with_sizes(counts)
        return [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]

    def _map(self, size: int) -> None:
        os.posix_fallocate(self.file, 0, size)
        memory = mmap.mmap(self.file, size)
        self._bytes = torch.frombuffer(memory, dtype=torch.uint8)
        if self._device.type != "cpu":
            # Ignore a failure: without the lock, copies are only slower.
            with suppress(RuntimeError):
                page_lock(self._bytes.data_ptr(), size, self._device)
                weakref.finalize(memory, page_unlock, self._bytes.data_ptr(), self._device)


class _SoloSetup(Setup):
    """The set-up of a group of one, which needs no network."""

    def store(self, name: str, timeout_s: float) -> dist.Store:
        return dist.HashStore()


def _connect(connect: Connect, setup: Setup, device: torch.device) -> NcclCommunicator:
    """Connect, and run a first operation: NCCL loads a kernel and connects a ring only when one needs them."""
    communicator = NcclCommunicator(connect)
    communicator.connect(setup)
    communicator.run(Operation(Collective.ALL_REDUCE, torch.zeros(_FIRST_NUMEL, device=device)))
    return communicator


def _serve(pipe: Connection, file: int) -> None:
    connect, device = pipe.recv()
    staging = _Staging(file, device)
    with side_stream(device, after_main=False):
        solo_setup = _SoloSetup(address="", rank=0, world=1, connect_s=_ALONE_S, timeout_s=_ALONE_S)
        # No caller reads an error yet. If its cause lasts, the real set-up reports it.
        with suppress(Exception):
            # It is kept, because the library's destructors may hang.
            _warm = None if pipe.poll() else _connect(connect, solo_setup, device)
        communicator = _connect(connect, pipe.recv()[0], device)
        while True:
            pipe.send(None)
            kind, peer, dtype, shapes = pipe.recv()
            staged = staging.tensors(dtype, shapes)
            out = torch.empty_like(staged[1], device=device) if staged[1:] else None
            operation = Operation(kind, staged[0].to(device), out, peer)
            communicator.run(operation)
            staged[-1].copy_(operation.result)


def _main() -> None:
    # A replica makes one more sync after a drain request.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    pipe: Connection = Connection(int(sys.argv[1]))
    try:
        _serve(pipe, int(sys.argv[2]))
    except Exception as error:
        pipe.send(f"{type(error).__name__}: {error}")
    finally:
        # The library's destructors may hang.
        os._exit(1)


if __name__ == "__main__":
    _main()
