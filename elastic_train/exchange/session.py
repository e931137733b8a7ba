"""One set-up of a group: its connections, and the thread that calls its libraries."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

import torch

from elastic_train import runtime
from elastic_train.device import side_stream
from elastic_train.exchange.communicator import Communicator, ExchangeError, GlooCommunicator, Library, Operation, Setup

_POLL_S = 0.1
_DEATH_POLL_S = 0.5
"""Seconds before each call of ``ended``. Most operations finish before the first."""


class Pending:
    """A set-up or an operation that was started."""

    def __init__(self, session: Session, name: str, timeout_s: float) -> None:
        self._session = session
        self.name = name
        self.timeout_s = timeout_s
        self.began = 0.0
        self.is_complete = False

    def wait(self) -> None:
        """Return once it is complete, or raise :class:`ExchangeError`."""
        self._session.wait_for(self)


class Session:
    """Runs calls one after the other. The thread that waits for one ends it at its timeout, or at a member's death."""

    def __init__(self, setup: Setup, library: Library | None, device: torch.device) -> None:
        self.failure: str | None = None
        self.ended: Callable[[], Collection[int]] = tuple
        """Returns the slots of the members that are known to be dead. It may block."""
        self._setup = setup
        self._library = library
        self.gloo = GlooCommunicator(carries_data=library is None)
        self._data_communicator: Communicator | None = None
        self._queue: runtime.SimpleQueue[tuple[Pending, Callable[[], None]] | None] = runtime.SimpleQueue()
        self._changed = runtime.Condition()
        self._closing = runtime.Lock()
        self._running: Pending | None = None
        self._death_check: runtime.Thread | None = None
        self._checked_at = 0.0
        runtime.Thread(target=self._work, args=(device,), name="exchange", daemon=True).start()

    def connect(self) -> Pending:
        return self._submit("set-up", partial(self.gloo.connect, self._setup), self._setup.connect_s)

    def connect_library(self) -> Pending:
        """Connect the library now, instead of within its first operation."""
        return self._submit("set-up", self._connect_library, self._setup.timeout_s)

    def start(self, operation: Operation, metadata: bool) -> Pending:
        if metadata or self._library is None:
            return self._submit(operation.kind, partial(self.gloo.run, operation), self._setup.timeout_s)
        tensor = operation.tensor
        written = torch.cuda.current_stream(tensor.device).record_event() if tensor.is_cuda else None
        return self._submit(operation.kind, partial(self._run_on_library, operation, written), self._setup.timeout_s)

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
            if self._data_communicator is not None:
                self._data_communicator.abort()
        self._queue.put(None)

    def _submit(self, name: str, call: Callable[[], None], timeout_s: float) -> Pending:
        pending = Pending(self, name, timeout_s)
        if self.failure is None:
            self._queue.put((pending, call))
        return pending

    def _poll(self) -> None:
        """Fail if the running call cannot complete any more."""
        running, now = self._running, runtime.monotonic()
        if running is None or now - running.began < _POLL_S:
            return
        if now - running.began > running.timeout_s:
            self.fail(f"timed out after {running.timeout_s:g} s")
        elif (peer := self.gloo.find_closed_peer()) is not None:
            self.fail(f"rank {peer} has died or aborted")
        elif now - max(running.began, self._checked_at) > _DEATH_POLL_S and not (
            self._death_check and self._death_check.is_alive()
        ):
            self._checked_at = now
            self._death_check = runtime.Thread(target=self._check_deaths, name="exchange_deaths", daemon=True)
            self._death_check.start()

    def _check_deaths(self) -> None:
        if dead := self.ended():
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
        # A call refers to this object, whose descriptors would stay open until a garbage collection.
        self._running = None
        while not self._queue.empty():
            self._queue.get()

    def _run_next(self) -> bool:
        task = self._queue.get()
        if task is None or self.failure is not None:
            return False
        pending, call = task
        pending.began = runtime.monotonic()
        self._running = pending
        call()
        with self._changed:
            self._running = None
            pending.is_complete = self.failure is None
            self._changed.notify_all()
        return True

    def _connect_library(self) -> None:
        if self._library is not None and self._data_communicator is None:
            self._data_communicator = self._library()
            if self.failure is not None:
                raise ExchangeError(self.failure)
            self._data_communicator.connect(self._setup)

    def _run_on_library(self, operation: Operation, written: torch.cuda.Event | None) -> None:
        self._connect_library()
        assert self._data_communicator is not None
        if written is not None:
            torch.cuda.current_stream().wait_event(written)
        self._data_communicator.run(operation)
