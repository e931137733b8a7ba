"""The members of a quorum as threads of one process, for tests of what they exchange."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import TypeVar

import pytest
import torch
import torch.distributed as dist

from elastic_train.diloco.common.arithmetic import Difference
from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.reduce import Reducer
from elastic_train.diloco.compress import Codec, Float32, make_codec
from elastic_train.exchange.reconfigurable_group import Group

HOST = "127.0.0.1"
TIMEOUT_S = 20.0
CPU = torch.device("cpu")

T = TypeVar("T")


class Members:
    """The peer groups of all members, in rank order."""

    def __init__(self, peer_groups: list[PeerGroup], pool: ThreadPoolExecutor) -> None:
        self.peer_groups = peer_groups
        self._pool = pool

    @property
    def world(self) -> int:
        return len(self.peer_groups)

    def each(self, act: Callable[[int], T]) -> list[T]:
        """Have all members act at the same time, each with its rank; their results, or the first failure."""
        return [done.result() for done in [self._pool.submit(act, rank) for rank in range(self.world)]]


def without_kernels(name: str) -> Codec:
    """Return a codec that a sync computes with torch's operations, as it does on an accelerator."""
    codec = make_codec(name) or Float32()
    codec.kernel_bits = None
    return codec


def reduce_in_place(reducer: Reducer, values: torch.Tensor, weights, *, feedback=None, at: int = 0) -> None:
    """Replace this member's ``values`` by the mean of the bucket at offset ``at``."""
    bucket = reducer.bucket(slice(at, at + values.numel()), weights, feedback=feedback)
    bucket.fill([Difference(values)])
    bucket.exchange()
    pieces = bucket.mean()
    for piece, out in zip(pieces, values.split([piece.numel for piece in pieces]), strict=True):
        piece.write(out)


@contextlib.contextmanager
def members(world: int, *, timeout_s: float = TIMEOUT_S) -> Iterator[Members]:
    """``world`` connected members, until the end of the context."""
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(world) as pool:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        store = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=TIMEOUT_S))
        groups = [Group(connect_s=TIMEOUT_S, timeout_s=timeout_s) for _ in range(world)]
        peer_groups = [PeerGroup(group) for group in groups]
        joined = Members(peer_groups, pool)

        def connect(rank: int) -> None:
            groups[rank].configure(f"{HOST}:{store.port}/members", str(rank), rank, world)
            peer_groups[rank].set_members(rank, world)

        try:
            joined.each(connect)
            yield joined
        finally:
            for peer_group in peer_groups:
                peer_group.abort()
