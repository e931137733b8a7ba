"""The collectives by which the ranks of one replica make the same decisions.

It is a gloo group, separate from FSDP's. If it fails, a rank has died and the replica is lost. Callers let the error
end the process.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import TypeVar, cast

import torch
import torch.distributed as dist

from elastic_train.diloco.int_record import IntRecord

_Record = TypeVar("_Record", bound=IntRecord)

_FILL = -1


class ReplicaBroken(RuntimeError):
    """The ranks of this replica cannot reach each other any more; the replica must restart as a whole."""


class Broadcast:
    """A pending broadcast from rank 0."""

    def __init__(self, values: torch.Tensor | list[int], work: dist.Work | None = None) -> None:
        self._values = values
        self._work = work

    def wait(self) -> list[int]:
        """Wait for the broadcast and return its values.

        Raises:
            ReplicaBroken: rank 0 is gone.
        """
        if self._work is not None:
            with _broken_if_it_fails():
                self._work.wait()
        return self._values if isinstance(self._values, list) else self._values.tolist()


class ReplicaGroup:
    """Small exchanges between the ranks of one replica. Every rank calls each in the same order.

    Every method raises :class:`ReplicaBroken` when a rank does not answer within the timeout. A replica of one
    rank exchanges nothing.
    """

    def __init__(self, timeout_s: float) -> None:
        # A script of one rank need not have set up torch.distributed.
        self.rank, self.ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        # Even an unused gloo group wakes a thread a hundred times a second.
        group = dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_s)) if self.ranks > 1 else None
        self._group = cast("dist.ProcessGroup | None", group)
        self._aborted = False

    def gather(self, values: Sequence[int]) -> list[list[int]]:
        """Return every rank's ``values``, int64, in rank order. All have the same length."""
        self._check()
        if self.ranks == 1:
            return [list(values)]
        tensor = torch.tensor(values, dtype=torch.int64)
        by_rank = [torch.empty_like(tensor) for _ in range(self.ranks)]
        with _broken_if_it_fails():
            dist.all_gather(by_rank, tensor, group=self._group)
        return [gathered.tolist() for gathered in by_rank]

    def gather_int(self, value: int) -> list[int]:
        """Return every rank's ``value``, an int64, in rank order."""
        return [value for (value,) in self.gather([value])]

    def gather_records(self, record: _Record) -> list[_Record]:
        """Return every rank's ``record``, in rank order."""
        return [record.from_ints(values) for values in self.gather(record.to_ints())]

    def gather_texts(self, text: str) -> list[str]:
        """Return every rank's text, in rank order."""
        encoded = text.encode()
        longest = max(self.gather_int(len(encoded)))
        by_rank = self.gather([*encoded, *[_FILL] * (longest - len(encoded))])
        return [bytes(code for code in values if code != _FILL).decode() for values in by_rank]

    def gather_names(self, names: Iterable[str]) -> set[str]:
        """Return those of all ranks. Without any, that takes one collective."""
        own = "\n".join(names)
        return set("\n".join(self.gather_texts(own)).split("\n")) - {""} if self.any(bool(own)) else set()

    def all(self, condition: bool) -> bool:
        """Return whether ``condition`` is true on every rank."""
        return all(self.gather_int(int(condition)))

    def any(self, condition: bool) -> bool:
        """Return whether ``condition`` is true on any rank."""
        return any(self.gather_int(int(condition)))

    def broadcast(self, values: Sequence[int]) -> Broadcast:
        """Start broadcasting rank 0's ``report`` of int64. On other ranks, ``report`` gives only the length."""
        self._check()
        if self.ranks == 1:
            return Broadcast(list(map(int, values)))
        tensor = torch.tensor(values, dtype=torch.int64)
        with _broken_if_it_fails():
            return Broadcast(tensor, dist.broadcast(tensor, src=0, group=self._group, async_op=True))

    def broadcast_int(self, value: int) -> int:
        """Return rank 0's ``value``, an int64."""
        return self.broadcast([value]).wait()[0]

    def broadcast_bool(self, value: bool) -> bool:
        """Return rank 0's ``value``."""
        return bool(self.broadcast_int(int(value)))

    def sum(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the elementwise sum over the ranks, as a new host tensor."""
        self._check()
        total = tensor.clone()
        if self.ranks > 1:
            with _broken_if_it_fails():
                dist.all_reduce(total, group=self._group)
        return total

    def barrier(self) -> None:
        """Wait until every rank is here."""
        self.sum(torch.zeros(1))

    def abort(self) -> None:
        """Break the group, as a failing network does; every later exchange fails."""
        self._aborted = True

    def _check(self) -> None:
        if self._aborted:
            raise ReplicaBroken("the group of this replica's ranks was aborted")


@contextmanager
def _broken_if_it_fails() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise ReplicaBroken(f"the group of this replica's ranks failed: {error}") from error
