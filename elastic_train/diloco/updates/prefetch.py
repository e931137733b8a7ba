"""Keeps the state in a joiner's memory file current while its model is built. ``healing`` then verifies and loads it.

It needs no model, as the donors' manifests describe the tensors. The moments come first, since they outlast a commit.
The outer state follows, and again after a commit. Every transfer overwrites the memory of what it replaces.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Protocol

import torch

from elastic_train import runtime
from elastic_train.diloco.common.peers import Peers
from elastic_train.diloco.engine import SyncListener
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.updates.snapshot_publisher import INNER, OUTER
from elastic_train.diloco.updates.state_fetcher import StateFetcher
from elastic_train.diloco.updates.state_in_memory import StateInMemory, StatePart, have_moments, have_outer
from elastic_train.lighthouse.members import DonorOffer
from elastic_train.peer_ckpt.layout import TensorSpec
from elastic_train.peer_ckpt.shared_memory import SharedMemory

logger = logging.getLogger(__name__)

_MAX_MISSES = 2
"""Failed transfers after which it stops. An outer state that takes longer than an interval would never be current."""
_MAX_OUTER_STATES = 3
"""It stops when it has had this many. Otherwise the donors would send one for each commit of a long compilation."""
_PREPARED_AT_ONCE = 256 << 20
"""Bytes of pages between two signs of life."""


class PrefetchListener(SyncListener, Protocol):
    """Receives the events of a prefetch."""

    def on_prefetch_started(self, donors: Sequence[int], outer_step: int) -> None:
        """Report the first transfer of that outer step."""


class Prefetcher:
    """One rank's prefetch. All ranks of a replica run theirs together."""

    def __init__(
        self,
        memory: SharedMemory,
        *,
        replica_group: ReplicaGroup,
        peers: Peers,
        listener: PrefetchListener,
        built: runtime.Event,
        on_alive: Callable[[], None],
        moment_lifetime: int,
        has_second_state: bool,
        timeout_s: float,
    ) -> None:
        """
        Args:
            built: set once the rank waits for its state. The transfer under way is then the last one.
            on_alive: called several times a second, unless a transfer has taken longer than ``timeout_s``.
            moment_lifetime: for how many further outer steps moments stay usable.
            has_second_state: whether the rank will keep another outer state in this memory.
        """
        self._memory = memory
        self._replica_group = replica_group
        self._peers = peers
        self._listener = listener
        self._built = built
        self._on_alive = on_alive
        self._moment_lifetime = moment_lifetime
        self._has_second_state = has_second_state
        self._next_bytes = 0
        """At least this much is allocated after the running transfer. Its pages are made meanwhile."""
        self._fetcher = StateFetcher(
            replica_group, peers, listener, on_wait=self._on_poll, timeout_s=timeout_s, hurry=built
        )
        self._indexed_snapshot = memory.previous_snapshot
        self._state_in_memory: StateInMemory | None = None
        sections = memory.previous_snapshot.sections if memory.previous_snapshot is not None else {}
        self._tensors = {
            (section, name): tensor for section, tensors in sections.items() for name, tensor in tensors.items()
        }
        self._running_offer: DonorOffer | None = None
        """The offer of the running transfer, until the log has said that the rank waits for it."""
        self._logged_outer_step = -1

    def run(self, at_least: int = 0, *, once: bool = False) -> None:
        """Follow the donors from that outer step on until the model is built, or until that has cost them too much.

        Args:
            once: stop with the first complete state, or at once if the donors have not reached that outer step.
        """
        if once and self._replica_group.any(self._newest_commit() < at_least):
            return
        self._keep(self._inherited())
        misses, outer_states = 0, 0
        while (
            misses < _MAX_MISSES
            and outer_states < (1 if once else _MAX_OUTER_STATES)
            and not self._replica_group.any(self._built.is_set())
        ):
            # Until a commit's snapshot is published, the registry offers the one before, which would be a miss.
            if (offer := self._fetcher.find_donors(max(at_least, self._newest_commit()), None)) is None:
                continue
            if not have_moments(self._state_in_memory, offer, self._replica_group):
                misses += not self._fetch_moments(offer)
            elif self._fetch_outer(offer):
                at_least, misses, outer_states = offer.outer_step + 1, 0, outer_states + 1
            else:
                misses += 1
            self._peers.release_donors()
        if misses == _MAX_MISSES:
            logger.info("the prefetch stops: its transfers fail, or the donors commit faster")

    def _newest_commit(self) -> int:
        return max((progress.outer_step for progress in self._peers.fetch_progress().values()), default=0)

    def _inherited(self) -> StateInMemory | None:
        """Return what earlier incarnations have left, without the bytes and seconds of their transfers."""
        if (inherited := StateInMemory.of(self._memory.previous_snapshot)) is None:
            return None
        moments, outer = (
            part and replace(part, donor_bytes={}, duration_s=0.0) for part in (inherited.moments, inherited.outer)
        )
        assert moments is not None
        return StateInMemory(moments=moments, outer=outer, usable_until=moments.outer_step + self._moment_lifetime)

    def _fetch_moments(self, offer: DonorOffer) -> bool:
        # An outer state of the time of unusable moments is of no use either.
        self._keep(None)
        if (moments := self._fetch(offer, INNER)) is None:
            return False
        # Their age counts from their arrival, or a slow link would never bring usable ones.
        newest = max(offer.outer_step, self._newest_commit())
        self._keep(StateInMemory(moments=moments, outer=None, usable_until=newest + self._moment_lifetime))
        return True

    def _fetch_outer(self, offer: DonorOffer) -> bool:
        assert self._state_in_memory is not None
        if have_outer(self._state_in_memory, offer, self._replica_group):
            return True
        self._keep(moments_only := replace(self._state_in_memory, outer=None))
        outer = self._fetch(offer, OUTER, is_wanted=lambda: not self._peers.has_reached(offer.outer_step + 1))
        self._keep(replace(moments_only, outer=outer))
        return outer is not None

    def _fetch(self, offer: DonorOffer, section: str, is_wanted: Callable[[], bool] = lambda: True) -> StatePart | None:
        if offer.outer_step != self._logged_outer_step:
            self._logged_outer_step = offer.outer_step
            self._listener.on_prefetch_started(offer.slots, offer.outer_step)
        began, self._running_offer, self._next_bytes = runtime.monotonic(), offer, 0
        # The bytes are hashed where they are loaded. Until then the chunks' checksums and the headers vouch for them.
        fetched = self._fetcher.fetch(
            offer,
            [section],
            self._allocate,
            rank_hash=lambda snapshot: snapshot.header["rank_hash"],
            is_wanted=is_wanted,
        )
        self._running_offer = None
        return None if fetched is None else StatePart.of(fetched, runtime.monotonic() - began)

    def _allocate(self, spec: TensorSpec) -> torch.Tensor:
        tensor = self._tensors.get((spec.section, spec.name))
        if tensor is None or (tensor.shape, tensor.dtype) != (spec.shape, spec.dtype):
            tensor = self._tensors[spec.section, spec.name] = self._memory.allocate(spec.shape, spec.dtype)
            # An outer state is at least as large as the moments.
            if spec.section == INNER or self._has_second_state:
                self._next_bytes += spec.size
        if spec.size and self._memory.locate(tensor) is None:
            raise RuntimeError("the shared memory is full")
        return tensor

    def _keep(self, state_in_memory: StateInMemory | None) -> None:
        """List the complete sections in the file's index. The process may be killed at any time."""
        self._memory.forget(self._indexed_snapshot)
        self._state_in_memory, self._indexed_snapshot = (
            state_in_memory,
            None if state_in_memory is None else state_in_memory.to_snapshot(),
        )
        if self._indexed_snapshot is not None:
            self._memory.keep(self._indexed_snapshot)

    def _on_poll(self) -> None:
        self._on_alive()
        self._memory.prepare(self._next_bytes, _PREPARED_AT_ONCE)
        if self._running_offer is not None and self._built.is_set():
            self._listener.on_heal_started(self._running_offer.slots, self._running_offer.outer_step)
            self._running_offer = None
