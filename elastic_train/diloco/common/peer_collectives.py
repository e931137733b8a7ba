"""The collectives between replicas, and their buffers.

A failed collective raises ``ExchangeError``, and its tensors must not be reused (``exchange/reconfigurable_group.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from elastic_train import runtime
from elastic_train.exchange.communicator import Collective, ExchangeError, Operation
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.peer_ckpt.shared_memory import HUGE_PAGE, private_huge_pages

_POLL_S = 0.05


class PeerGroup:
    """The connection of one rank to the same rank of the other replicas.

    All members call the same operations in the same order, with tensors of the same sizes.
    """

    def __init__(
        self, group: Group, *, pin_memory: bool = False, on_operation: Callable[[], None] = lambda: None
    ) -> None:
        """
        Args:
            group: the caller configures it, and then calls ``set_members``.
            pin_memory: page-lock buffers that lie on the host.
            on_operation: called before each operation, so that a watchdog sees progress.
        """
        self.device = group.device
        self.pin_memory = pin_memory and group.device.type == "cpu"
        self.rank = 0
        self.world = 1
        self.names: tuple[str, ...] = ()
        self.operations = 0
        """Operations started so far. It rises while a sync makes progress."""
        self.is_busy = False
        """Whether an operation is running."""
        self.completed_at = 0.0
        """The monotonic time at which the last one has completed."""
        self._group = group
        self._on_operation = on_operation
        self._buffers: dict[str, torch.Tensor] = {}
        self._bytes = 0

    def set_members(self, rank: int, world: int, names: Sequence[str] = ()) -> None:
        """Record this rank's position, the number of members and their names, after a new set-up of the group."""
        self.rank = rank
        self.world = world
        self.names = tuple(names)

    def buffer(self, name: str, numel: int, dtype: torch.dtype) -> torch.Tensor:
        """Return a buffer with undefined contents. A name keeps its buffer until an operation fails."""
        if name not in self._buffers or self._buffers[name].numel() < numel:
            self._buffers[name] = self.allocate(numel, dtype)
        return self._buffers[name][:numel]

    def allocate(self, numel: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
        """Return ``[numel]`` with undefined contents, in the memory that the group works on."""
        size = numel * dtype.itemsize
        if self.device.type != "cpu" or self.pin_memory or size < HUGE_PAGE:
            return torch.empty(numel, dtype=dtype, device=self.device, pin_memory=self.pin_memory)
        # A sync takes a tenth less with them.
        return torch.frombuffer(private_huge_pages(size), dtype=dtype)

    def all_reduce(self, tensor: torch.Tensor, *, metadata: bool = False) -> None:
        """Replace ``tensor`` by the sum over the members. Metadata lies on the host."""
        self._run(Operation(Collective.ALL_REDUCE, tensor), 2 * tensor.nbytes, metadata)

    def all_gather(
        self, tensor: torch.Tensor, out: torch.Tensor | None = None, *, metadata: bool = False
    ) -> torch.Tensor:
        """Return every member's ``tensor`` as a row, in rank order; in ``out``, if given."""
        gathered = tensor.new_empty((self.world, *tensor.shape)) if out is None else out
        self._run(Operation(Collective.ALL_GATHER, tensor, gathered), gathered.nbytes, metadata)
        return gathered

    def all_to_all(self, tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
        """Send the i-th of ``world`` equal parts of ``tensor`` to member i; get its part for this rank at index i."""
        received = torch.empty_like(tensor) if out is None else out
        self._run(Operation(Collective.ALL_TO_ALL, tensor, received), tensor.nbytes, metadata=False)
        return received

    def gather_ints(self, values: Sequence[int]) -> list[list[int]]:
        """Return every member's ``report`` of 64-bit integers, in rank order. All have the same length."""
        return self.all_gather(torch.tensor(values, dtype=torch.int64), metadata=True).tolist()

    def take_bytes(self) -> int:
        """Return the bytes sent since the last call, assuming the algorithms that send the fewest."""
        sent, self._bytes = self._bytes, 0
        return sent

    def await_work(self, is_done: Callable[[float], bool], on_alive: Callable[[], None]) -> None:
        """Wait for another thread's operations, and call ``on_alive`` as they go on. ``is_done`` gets a timeout."""
        seen = -1
        while not is_done(_POLL_S):
            if self.operations != seen:
                seen = self.operations
                on_alive()

    def abort(self) -> None:
        """Abort the group, so that no peer waits for this rank. Every later operation fails."""
        self._group.abort()

    def _run(self, operation: Operation, size: int, metadata: bool) -> None:
        """Run an operation. Count ``size`` bytes as sent, less this rank's own share."""
        self.operations += 1
        self._on_operation()
        self.is_busy = True
        try:
            self._group.start(operation, metadata=metadata).wait()
        except ExchangeError:
            self._buffers = {}
            raise
        finally:
            self.is_busy = False
        self.completed_at = runtime.monotonic()
        self._bytes += size * (self.world - 1) // self.world
