"""The group of one rank with the same rank of other replicas. With every library it guarantees:

1. A set-up ends within ``connect_s``. After a slow one the next gets longer, up to ``timeout_s``, so that overload
   does not fail them all.
2. An operation completes on this rank or raises :class:`ExchangeError` within ``timeout_s`` of its start.
3. A member that has died or aborted ends the operation at once, and so does a death that ``ended`` reports.
4. After a failure every operation raises, until the next set-up. The abandoned connections share nothing with the next
   ones. They keep the failed operation's tensors, which the caller must not use again.
5. No failure ends this process.

Each set-up calls its libraries from its own thread, so the caller can abandon a call that hangs.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Any

import torch
import torch.distributed as dist

from elastic_train.device import side_stream
from elastic_train.exchange.communicator import (
    Collective,
    Communicator,
    ExchangeError,
    GlooCommunicator,
    Library,
    Operation,
    Setup,
)

_HOST = torch.device("cpu")
_POLL_S = 0.1
_DEATH_POLL_S = 0.5
"""Seconds before each call of ``ended``. Most operations finish before the first."""
_MOST_CHECKS = 200_000
"""Checks for closed connections in one set-up: 20 MB, after two hours or more of waiting in operations."""
_PATIENCE = 4
"""A set-up may take this many times as long as the one before."""

Ended = Callable[[Collection[int]], Collection[int]]
"""Returns those of some slots whose replicas are known to be dead. It may block."""


def none_ended(slots: Collection[int]) -> Collection[int]:
    return ()


class Group:
    """Runs operations one after the other. All members start the same ones in the same order.

    torchft's Manager uses it as a process group: it calls ``configure``, ``allreduce`` and ``errored``.
    """

    def __init__(
        self,
        *,
        connect_s: float,
        timeout_s: float,
        library: Library | None = None,
        device: torch.device = _HOST,
        ended: Ended = none_ended,
    ) -> None:
        """
        Args:
            library: carries the data, and connects within the first operation's timeout. None: use gloo.
            device: holds the operations' tensors.
            ended: names the members that have died.
        """
        self.device = device
        self._connect_s = connect_s
        self._timeout_s = timeout_s
        self._last_setup_s = 0.0
        self._library = library
        self._ended = ended
        self._session: _Session | None = None

    def configure(
        self,
        store_addr: str,
        replica_id: str,
        rank: int,
        world_size: int,
        quorum_id: int = 0,
        group_rank: int = 0,
        group_world_size: int = 1,
        global_ranks: Sequence[int] = (),
    ) -> None:
        """Abandon the last set-up, and connect to the members of the next. The arguments are torchft's.

        Raises:
            ExchangeError: a member did not connect in time.
        """
        self.abort()
        slots = {number // group_world_size for number in global_ranks}
        connect_s = max(self._connect_s, min(_PATIENCE * self._last_setup_s, self._timeout_s))
        setup = Setup(address=store_addr, rank=rank, world=world_size, connect_s=connect_s, timeout_s=self._timeout_s)
        self._session = _Session(setup, self._library, self.device, partial(self._ended, slots))
        began = time.monotonic()
        try:
            self._session.connect().wait()
        except ExchangeError:
            # The member that timed out first ends the set-up for all, so an early failure says nothing of the load.
            self._last_setup_s = max(self._last_setup_s, time.monotonic() - began)
            raise
        self._last_setup_s = time.monotonic() - began

    def start(self, operation: Operation, *, metadata: bool = False) -> Pending:
        """Start an operation on tensors of ``device``. Metadata lies on the host, and always travels over gloo."""
        if self._session is None:
            raise ExchangeError("the group was never set up")
        if operation.tensor.is_cuda:
            torch.cuda.current_stream(operation.tensor.device).synchronize()
        return self._session.start(operation, metadata)

    def abort(self) -> None:
        """Abort the running operation, here and on all other members. Any thread may call it."""
        if self._session is not None:
            self._session.fail("the group was aborted")

    @property
    def is_worn(self) -> bool:
        """Whether long waits have left so much memory in the present set-up that it should be replaced."""
        return self._session is not None and self._session.gloo.checks > _MOST_CHECKS

    def errored(self) -> Exception | None:
        """Return the failure of the present set-up, if it had one."""
        failure = self._session.failure if self._session is not None else None
        return None if failure is None else ExchangeError(failure)

    def allreduce(self, tensors: Sequence[torch.Tensor], options: Any) -> _Sum:
        """Start a sum for torchft's DiLoCo, whose tensors lie on any device and are used again after a failure."""
        (tensor,) = tensors
        assert options.reduceOp == dist.ReduceOp.SUM, "torchft divides the sum by itself"
        staged = tensor.detach().to(self.device, copy=True, memory_format=torch.contiguous_format)
        return _Sum(self.start(Operation(Collective.ALL_REDUCE, staged)), staged, tensor)


class Pending:
    """A set-up or an operation that was started."""

    def __init__(self, session: _Session, name: str, timeout_s: float) -> None:
        self._session = session
        self.name = name
        self.timeout_s = timeout_s
        self.began = 0.0
        self.is_complete = False

    def wait(self) -> None:
        """Return once it is complete, or raise :class:`ExchangeError`."""
        self._session.wait_for(self)


class _Sum:
    """The part of torch's ``Work`` that torchft's Manager uses."""

    def __init__(self, pending: Pending, staged: torch.Tensor, tensor: torch.Tensor) -> None:
        self._pending = pending
        self._staged = staged
        self._tensor = tensor
        self._future: torch.futures.Future[object] = torch.futures.Future()

    def wait(self) -> bool:
        self._pending.wait()
        if not self._future.done():
            self._future.set_result([self._tensor.detach().copy_(self._staged)])
        return True

    def get_future(self) -> torch.futures.Future[object]:
        return self._future


class _Session:
    """The connections and the thread of one set-up."""

    def __init__(
        self, setup: Setup, library: Library | None, device: torch.device, ended: Callable[[], Collection[int]]
    ) -> None:
        self.failure: str | None = None
        self._setup = setup
        self._library = library
        self._ended = ended
        self.gloo = GlooCommunicator()
        self._data: Communicator | None = None
        self._queue: SimpleQueue[tuple[Pending, Callable[[], None]] | None] = SimpleQueue()
        self._changed = threading.Condition()
        self._closing = threading.Lock()
        self._running: Pending | None = None
        self._death_check: threading.Thread | None = None
        self._checked_at = 0.0
        threading.Thread(target=self._work, args=(device,), name="exchange", daemon=True).start()

    def connect(self) -> Pending:
        return self._submit("set-up", partial(self.gloo.connect, self._setup), self._setup.connect_s)

    def start(self, operation: Operation, metadata: bool) -> Pending:
        run = self.gloo.run if metadata or self._library is None else self._run_on_library
        return self._submit(operation.kind, partial(run, operation), self._setup.timeout_s)

    def wait_for(self, pending: Pending) -> None:
        while True:
            with self._changed:
                if self._changed.wait_for(lambda: pending.is_complete or self.failure is not None, _POLL_S):
                    break
            self._poll()
        if not pending.is_complete:
            raise ExchangeError(f"{pending.name} of rank {self._setup.rank} of {self._setup.world}: {self.failure}")

    def fail(self, reason: str) -> None:
        """Close all connections. Keep the reason of the first failure."""
        with self._changed:
            self.failure = self.failure or reason
            self._changed.notify_all()
        with self._closing:
            self.gloo.abort()
            if self._data is not None:
                self._data.abort()
        self._queue.put(None)

    def _submit(self, name: str, act: Callable[[], None], timeout_s: float) -> Pending:
        pending = Pending(self, name, timeout_s)
        if self.failure is None:
            self._queue.put((pending, act))
        return pending

    def _poll(self) -> None:
        """Fail if the running call cannot complete any more."""
        running, now = self._running, time.monotonic()
        if running is None or now - running.began < _POLL_S:
            return
        if now - running.began > running.timeout_s:
            self.fail(f"timed out after {running.timeout_s:g} s")
        elif (peer := self.gloo.closed_peer()) is not None:
            self.fail(f"rank {peer} has died or aborted")
        elif now - max(running.began, self._checked_at) > _DEATH_POLL_S and not (
            self._death_check and self._death_check.is_alive()
        ):
            self._checked_at = now
            self._death_check = threading.Thread(target=self._check_deaths, name="exchange_deaths", daemon=True)
            self._death_check.start()

    def _check_deaths(self) -> None:
        if dead := self._ended():
            self.fail(f"replica {min(dead)} has ended")

    def _work(self, device: torch.device) -> None:
        try:
            with side_stream(device, after_main=False):
                while self._run_next():
                    pass
        except Exception as error:
            self.fail(str(error) or type(error).__name__)
        else:
            # A connection that completed after the abort is still open.
            self.fail("the group was aborted")

    def _run_next(self) -> bool:
        task = self._queue.get()
        if task is None or self.failure is not None:
            return False
        pending, act = task
        pending.began = time.monotonic()
        self._running = pending
        act()
        with self._changed:
            self._running = None
            pending.is_complete = self.failure is None
            self._changed.notify_all()
        return True

    def _run_on_library(self, operation: Operation) -> None:
        if self._data is None:
            assert self._library is not None
            self._data = self._library()
            if self.failure is not None:
                return
            self._data.connect(self._setup)
        self._data.run(operation)
