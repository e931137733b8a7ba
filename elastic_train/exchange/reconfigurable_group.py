"""The group of one rank with the same rank of other replicas. With every library it guarantees:

1. A set-up ends within ``connect_s``. After a slow one the next gets longer, up to ``timeout_s``, so that overload
   does not fail them all.
2. An operation completes on this rank or raises :class:`ExchangeError` within ``timeout_s`` of its start.
3. A member that has died or aborted ends the operation at once, and so does a death that ``ended`` reports.
4. After a failure every operation raises, until the next set-up. The abandoned connections share nothing with the next
   ones. They keep the failed operation's tensors, which the caller must not use again.
5. No failure ends this process.

Each set-up calls its libraries from its own thread (``session``), so the caller can abandon a call that hangs. A set-up
may also be made in advance (``prepared_groups``).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from elastic_train import runtime
from elastic_train.exchange.communicator import Collective, ExchangeError, Library, Operation, Setup
from elastic_train.exchange.libraries import with_spare
from elastic_train.exchange.prepared_groups import PreparedGroups
from elastic_train.exchange.session import Pending, Session

_HOST = torch.device("cpu")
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
        spare: bool = False,
    ) -> None:
        """
        Args:
            library: carries the data, and connects within the first operation's timeout. None: use gloo.
            device: holds the operations' tensors.
            ended: names the members that have died.
            spare: keep a communicator of ``library`` ready for a set-up that was not prepared.
        """
        self.device = device
        self._connect_s = connect_s
        self._timeout_s = timeout_s
        self._last_setup_s = 0.0
        self._library = with_spare(library) if spare and library is not None else library
        self._ended = ended
        self._session: Session | None = None
        # They leave the spare alone. Otherwise a sync after a wrong prediction would wait for the next one to start.
        self.prepared = PreparedGroups(lambda *arguments: Session(self._setup(*arguments), library, device))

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

        If the members have agreed on a prepared group for ``quorum_id``, it takes the place of that set-up.

        Raises:
            ExchangeError: a member did not connect in time.
        """
        self.abort()
        slots = {number // group_world_size for number in global_ranks}
        prepared = self.prepared.take(quorum_id)
        self._session = prepared or Session(self._setup(store_addr, rank, world_size), self._library, self.device)
        self._session.ended = partial(self._ended, slots)
        if prepared is not None:
            return
        began = runtime.monotonic()
        try:
            self._session.connect().wait()
        except ExchangeError:
            # The member that timed out first ends the set-up for all, so an early failure says nothing of the load.
            self._last_setup_s = max(self._last_setup_s, runtime.monotonic() - began)
            raise
        self._last_setup_s = runtime.monotonic() - began

    def start(self, operation: Operation, *, metadata: bool = False) -> Pending:
        """Start an operation on tensors of ``device``, after the work that this thread's stream has queued.

        Metadata lies on the host, and always travels over gloo.
        """
        if self._session is None:
            raise ExchangeError("the group was never set up")
        return self._session.start(operation, metadata)

    def abort(self, reason: str = "the group was aborted") -> None:
        """Abort the running operation, here and on all other members. Any thread may call it."""
        if self._session is not None:
            self._session.fail(reason)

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

    def _setup(self, address: str, rank: int, world: int) -> Setup:
        connect_s = max(self._connect_s, min(_PATIENCE * self._last_setup_s, self._timeout_s))
        return Setup(address=address, rank=rank, world=world, connect_s=connect_s, timeout_s=self._timeout_s)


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
