"""The collectives of the outer sync, with their buffers and a count of what they send.

Every operation raises ``ExchangeError`` if it fails. Its tensors must not be used again then (``exchange/group.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from elastic_train.exchange.communicator import Collective, ExchangeError, Operation
from elastic_train.exchange.group import Group


class PeerGroup:
    """The connection of one rank to the same rank of the other replicas.

    All members call the same operations in the same order, with tensors of the same sizes.
    """

    def __init__(
        self, group: Group, *, pin_memory: bool = False, on_operation: Callable[[], None] = lambda: None
    ) -> None:
        """
        Args:
            group: its owner sets it up; after that, ``set_members``.
            pin_memory: page-lock buffers that lie on the host.
            on_operation: called before each operation, so that a watchdog sees progress.
        """
        self.device = group.device
        self.pin_memory = pin_memory and group.device.type == "cpu"
        self.rank = 0
        self.world = 1
        self.names: tuple[str, ...] = ()
        self.operations = 0
        """Begun so far: it rises as long as a sync gets somewhere."""
        self._group = group
        self._on_operation = on_operation
        self._buffers: dict[str, torch.Tensor] = {}
        self._bytes = 0

    def set_members(self, rank: int, world: int, names: Sequence[str] = ()) -> None:
        """The group was set up anew: this rank's place in it, the number of members, and their names."""
        self.rank = rank
        self.world = world
        self.names = tuple(names)

    def buffer(self, name: str, numel: int, dtype: torch.dtype) -> torch.Tensor:
        """Return memory for operations, with any content: the same for a name, until an operation has failed."""
        if name not in self._buffers or self._buffers[name].numel() < numel:
            self._buffers[name] = torch.empty(numel, dtype=dtype, device=self.device, pin_memory=self.pin_memory)
        return self._buffers[name][:numel]

    def all_reduce(self, tensor: torch.Tensor, *, metadata: bool = False) -> None:
        """Replace ``tensor`` by the sum over the members. Metadata lies on the host."""
        self._run(Operation(Collective.ALL_REDUCE, tensor), 2 * tensor.nbytes, metadata)

    def all_gather(
        self, tensor: torch.Tensor, out: torch.Tensor | None = None, *, metadata: bool = False
    ) -> torch.Tensor:
        """Return every member's ``tensor`` as a row, in rank order; in ``out``, if given."""
        rows = tensor.new_empty((self.world, *tensor.shape)) if out is None else out
        self._run(Operation(Collective.ALL_GATHER, tensor, rows), rows.nbytes, metadata)
        return rows

    def all_to_all(self, tensor: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
        """Send the i-th of ``world`` equal parts of ``tensor`` to member i; get its part for this rank in place i."""
        received = torch.empty_like(tensor) if out is None else out
        self._run(Operation(Collective.ALL_TO_ALL, tensor, received), tensor.nbytes, metadata=False)
        return received

    def gather_rows(self, row: Sequence[int]) -> list[list[int]]:
        """Return every member's ``row`` of 64-bit integers, in rank order. All have the same length."""
        return self.all_gather(torch.tensor(row, dtype=torch.int64), metadata=True).tolist()

    def take_bytes(self) -> int:
        """Bytes that this rank sent since it was last asked, by the algorithms that need the fewest."""
        sent, self._bytes = self._bytes, 0
        return sent

    def abort(self) -> None:
        """Give the group up, so that no peer waits for this rank in it. Every operation fails from here on."""
        self._group.abort()

    def _run(self, operation: Operation, size: int, metadata: bool) -> None:
        """All but this rank's own part of ``size`` bytes leaves it."""
        self.operations += 1
        self._on_operation()
        try:
            self._group.start(operation, metadata=metadata).wait()
        except ExchangeError:
            self._buffers = {}
            raise
        self._bytes += size * (self.world - 1) // self.world
