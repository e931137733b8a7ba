"""NCCL and RCCL in the calling process.

An operation is only queued on a stream, and a missing member goes unreported. So the communicator polls each
operation until it ends or the group aborts.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ErrorType

from elastic_train import runtime
from elastic_train.exchange.communicator import ExchangeError, Operation, Setup

logger = logging.getLogger(__name__)

Connect = Callable[[Setup], Any]
"""Returns one of torch's backends, connected to all members on the thread's current device."""

_c10d: Any = torch._C._distributed_c10d
"""Its attributes depend on torch's version and build."""
_FIRST_PAUSE_S = 2e-5
_LONGEST_PAUSE_S = 5e-4


class NcclCommunicator:
    """Works in place, on the device's memory."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._backend: Any = None
        self._aborted = runtime.Event()
        self._launching = runtime.Lock()
        self._has_launched = True
        """False from the start of a launch until it succeeds."""

    def connect(self, setup: Setup) -> None:
        self._setup = setup
        self._backend = self._connect(setup)

    def run(self, operation: Operation) -> None:
        backend = self._backend
        if operation.tensor.is_cuda:
            # After an abort the caller frees them, while the library's kernel may still run.
            for tensor in (operation.tensor, operation.result):
                tensor.record_stream(torch.cuda.current_stream())
        with self._launching:
            self._check(backend)
            self._has_launched = False
            work = operation.start(backend, self._setup.backstop)
            self._has_launched = True
        # Only the stream waits here.
        work.wait()
        has_ended = torch.cuda.current_stream().record_event().query if operation.tensor.is_cuda else work.is_completed
        pause_s = _FIRST_PAUSE_S
        while not has_ended():
            self._aborted.wait(pause_s)
            self._check(backend)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        # An aborted operation also ends, with undefined data in its tensors.
        self._check(backend)

    def abort(self) -> None:
        self._aborted.set()
        backend, self._backend = self._backend, None
        if backend is not None:
            # The library's abort may block.
            runtime.Thread(target=self._abort, args=(backend,), name="exchange_abort", daemon=True).start()

    def _abort(self, backend: Any) -> None:
        """Abort the backend, but never while NCCL may still be launching an operation.

        NCCL launches in a job of its own, which lasts while it connects to a peer for the first time. torch's abort
        first revokes the communicator, and NCCL 2.30 then frees that job twice: a peer's death would crash this
        survivor. So this waits for the launch. If that fails, as by its timeout, the job may still be there, and the
        backend is only dropped. No kernel of this group runs meanwhile, and the caller has gone on.
        """
        with self._launching:
            if self._has_launched:
                backend.abort()

    def _check(self, backend: Any) -> None:
        if self._aborted.is_set():
            raise ExchangeError("the group was aborted")
        if (error := backend.get_error()) != ErrorType.SUCCESS:
            raise ExchangeError(f"the collective library reports {error}")


def can_reconfigure() -> bool:
    """Return whether this torch has NCCL groups whose failure raises an error instead of ending the process."""
    # Without a driver, the destructor of such a group aborts the process.
    if not hasattr(_c10d, "ProcessGroupNCCL2") or not torch.cuda.is_available():
        return False
    try:
        return bool(_nccl2(dist.HashStore(), 0, 1, timedelta(seconds=1)).supports_reconfigure)
    except Exception as refusal:
        # A build without them, as that for ROCm, refuses in the constructor. torch promises no type for that.
        logger.info("this torch refuses reconfigurable NCCL groups: %s", refusal)
        return False


def connect_reconfigurable(setup: Setup) -> Any:
    """Connect torch's ``nccl2``. Each set-up gets a new backend: a backend keeps its store, whose host may die."""
    store = setup.store("nccl", setup.timeout_s)
    return reconfigure(_nccl2(store, setup.rank, setup.world, setup.backstop), store, setup)


def reconfigure(backend: Any, store: dist.Store, setup: Setup) -> Any:
    """Exchange the handles of a new reconfigurable backend, and connect it."""
    store.set(f"handle/{setup.rank}", backend.get_reconfigure_handle())
    options = _c10d.ReconfigureOptions()
    # It names keys in the store, whose prefix is unique already.
    options.uuid = 1
    options.handles = [store.get(f"handle/{rank}").decode() for rank in range(setup.world)]
    options.timeout = timedelta(seconds=setup.timeout_s)
    backend.reconfigure(options).wait()
    return backend


def connect_classic(setup: Setup) -> Any:
    """Connect torch's classic backend, only in a ``library_process``: it may hang, and its watchdog ends that."""
    options = _c10d.ProcessGroupNCCL.Options()
    options._timeout = setup.backstop
    backend = _c10d.ProcessGroupNCCL(setup.store("nccl", setup.timeout_s), setup.rank, setup.world, options)
    backend.eager_connect_single_device(torch.device("cuda", torch.cuda.current_device()))
    return backend


def _nccl2(store: dist.Store, rank: int, world: int, timeout: timedelta) -> Any:
    options = _c10d.ProcessGroupNCCL2.Options()
    options.enable_reconfigure = True
    options._timeout = timeout
    return _c10d.ProcessGroupNCCL2(store, rank, world, options)
