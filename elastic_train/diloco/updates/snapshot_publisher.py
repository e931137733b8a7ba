"""Publishes a snapshot of a rank's state after each outer step, while the rank keeps training.

Anchor and momentum are served in place. They change only when a later outer step reuses their memory. The inner
optimizer's moments change with every inner step. A thread copies them during the forward and backward pass, and the
optimizer waits for the copy.

A fragment has two buffers, the committed state and the candidate, which swap at each commit. With one fragment:

1. The snapshot of outer step 7 is served from buffer A, and a joiner begins to fetch it.
2. Outer step 8 is computed into buffer B. A is now the candidate, but still has outer step 7.
3. Outer step 9 is computed into A. The snapshot must be *retired* before that, which disconnects its readers.

A joiner whose transfer takes two intervals would be disconnected every time, and never heal. So, unless there is only
one buffer set, one old snapshot is kept while a peer reads it. Newer moments then go to another buffer set, and the
outer step is computed into spare memory.

A checkpoint is written from a snapshot too, which is *lent* for that, and is kept in the same way. But healing comes
first. If a peer reads another snapshot, or a transfer needs the memory, the loan is recalled: the checkpoint then makes
a copy for itself.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from elastic_train import runtime
from elastic_train.device import side_stream
from elastic_train.diloco.engine import TrainerHooks
from elastic_train.diloco.frozen import FROZEN_HASH
from elastic_train.diloco.updates.outer_state import FlatFragment, OuterState
from elastic_train.futures import in_daemon_thread
from elastic_train.peer_ckpt.client import Destination
from elastic_train.peer_ckpt.layout import TensorSpec
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Loan, Snapshot
from elastic_train.tensors.hashes import combine, hash_tensors

logger = logging.getLogger(__name__)

_HOST = torch.device("cpu")

OUTER = "outer"
"""The section of a snapshot that has anchor and outer momentum. It is the same on all replicas."""
INNER = "inner"
"""The section that has the inner optimizer's moments."""


class _BufferSet:
    """A buffer set: host memory for the tensors that a snapshot cannot serve in place. Later snapshots reuse it."""

    def __init__(self) -> None:
        self.moments: dict[str, torch.Tensor] = {}
        self.mirrors: dict[str, torch.Tensor] = {}
        """Host copies of anchor and momentum, if those are on an accelerator."""
        self.snapshot: Snapshot | None = None
        """The last snapshot that used these buffers."""


class _CopiedSections(NamedTuple):
    inner: dict[str, torch.Tensor]
    outer: dict[str, torch.Tensor]


class SnapshotPublisher:
    """The snapshots of one rank: the newest and, with two buffer sets, the previous one."""

    def __init__(
        self,
        server: PeerServer,
        fragments: Sequence[FlatFragment],
        hooks: TrainerHooks,
        *,
        snapshots: int = 2,
        memory: SharedMemory | None = None,
        on_published: Callable[[Mapping[str, Any]], None] = lambda header: None,
    ) -> None:
        """
        Args:
            snapshots: how many outer steps are served at once. With two, a transfer may take a whole interval or more.
                Each costs a copy of the inner moments.
            memory: holds the copies, so that the next incarnation finds the last snapshot. None: use ordinary memory.
            on_published: receives each snapshot's header once peers can fetch it, in a background thread.
        """
        self._server = server
        self._fragments = fragments
        self._hooks = hooks
        self._memory = memory
        self._on_published = on_published
        self._buffer_sets = [_BufferSet() for _ in range(snapshots)]
        if memory is not None and memory.previous_snapshot is not None:
            self._take_over(memory.previous_snapshot)
            memory.forget(memory.previous_snapshot)
        self._published: list[Snapshot] = []
        self._kept: Snapshot | None = None
        self._spares: dict[FlatFragment, OuterState] = {}
        self._new_spares: dict[FlatFragment, runtime.Future[OuterState]] = {}
        self._thread: runtime.Thread | None = None
        self._copied = runtime.Event()
        self._is_published = runtime.Event()
        self._error: BaseException | None = None
        self._moments: Mapping[str, torch.Tensor] = {}
        """The live tensors that the newest snapshot is made of."""
        self._newest: runtime.Future[Snapshot] | None = None
        self._loans: list[Loan] = []
        self._checks_moments = False
        """Stays true until a check finds them finite: the live ones keep a NaN, until a fence replaces them."""

    def publish(self, header: Mapping[str, Any], *, checks_moments: bool = False) -> None:
        """Start publishing the current state, which must not change until :meth:`wait_until_copied` returns.

        Args:
            header: identifies the state: outer_step, rank_hash, state_hash, history. The publisher adds the trainer's
                counters and a hash over rank_hash and the moments.
            checks_moments: whether they may have a NaN, which must not return with each heal and restore.
        """
        self.wait_until_published()
        self._checks_moments |= checks_moments
        buffer_set = self._buffer_sets.pop(1 if self._keep_if_read(self._buffer_sets[0].snapshot) else 0)
        self._buffer_sets.append(buffer_set)
        self._clear(buffer_set)
        full_header = {**header, "extra": self._hooks.counters()}
        moments = self._moments = dict(self._hooks.moments())
        self._newest = runtime.Future()
        self._copied.clear()
        self._is_published.clear()
        self._thread = runtime.Thread(
            target=self._make_snapshot,
            args=(buffer_set, full_header, moments, self._newest),
            name="snapshot",
            daemon=True,
        )
        self._thread.start()

    def wait_until_copied(self) -> None:
        """Wait until the pending snapshot is copied. Call this before the inner optimizer steps."""
        if self._thread is None:
            return
        self._copied.wait()
        self._raise_error()

    def wait_until_published(self) -> None:
        """Wait until peers can fetch the pending snapshot."""
        if self._thread is not None:
            # Do not join the thread: it still has to notify the registry.
            self._is_published.wait()
            self._thread = None
            self._raise_error()

    @property
    def newest(self) -> Snapshot:
        """The newest snapshot, also if it is retired. Waits for a pending one."""
        self.wait_until_published()
        assert self._newest is not None, "a rank publishes before it trains"
        return self._newest.result()

    def lend(self) -> Loan | None:
        """Lend the newest snapshot, without waiting for it.

        Returns:
            None if there is none, or if a transfer has taken its memory.
        """
        if self._newest is None or (self._newest.done() and any(map(self.newest.is_retired, (INNER, OUTER)))):
            return None
        is_short = len(self._buffer_sets) == 1
        anchors = [fragment.committed.anchor for fragment in self._fragments if self._lacks_spare(fragment)]
        spare_bytes = sum(2 * anchor.nbytes for anchor in anchors if anchor.is_cpu)
        loan = Loan(self._newest, self._moments, is_short=is_short, spare_bytes=spare_bytes)
        self._loans = [*(earlier for earlier in self._loans if not earlier.has_ended), loan]
        return loan

    def retire(self, section: str) -> None:
        """Serve ``section`` of no published snapshot any more. Their memory stays as it is, and so does a loan."""
        self.wait_until_published()
        for snapshot in self._published:
            self._withdraw(snapshot, section)

    def prepare_candidate_of(self, fragment: FlatFragment) -> None:
        """Allocate spare memory in the background, if a checkpoint still reads the candidate of the coming sync.

        Gigabytes take seconds to allocate and lock. In the sync, they would make this replica late for its peers.
        """
        if self._lacks_spare(fragment) and any(map(self._loans_of, self._serving(fragment.candidate))):
            self._new_spares[fragment] = in_daemon_thread(fragment.new_state)

    def retire_candidate_of(self, fragment: FlatFragment) -> None:
        """Make the candidate of ``fragment`` safe to write. Older snapshots may still serve its memory."""
        self.wait_until_published()
        candidate = fragment.candidate
        for snapshot in self._serving(candidate):
            if fragment.candidate is candidate and self._keep_if_read(snapshot):
                if (new_spare := self._new_spares.pop(fragment, None)) is not None:
                    self._spares[fragment] = new_spare.result()
                fragment.candidate = self._spares.get(fragment) or fragment.new_state()
                self._spares[fragment] = candidate
            else:
                self._retire_section(snapshot, OUTER)
        self._published = [
            snapshot for snapshot in self._published if not snapshot.is_retired(OUTER) or self._loans_of(snapshot)
        ]

    def make_room(self, sections: Collection[str]) -> Destination:
        """Free the candidates and the oldest buffer set, and return them as the destination of a transfer."""
        candidates: dict[str, torch.Tensor] = {}
        for index, fragment in enumerate(self._fragments):
            self.retire_candidate_of(fragment)
            candidates[f"{index}.anchor"] = fragment.candidate.anchor
            candidates[f"{index}.momentum"] = fragment.candidate.momentum
        buffer_set = self._buffer_sets[0]
        if INNER in sections or buffer_set.mirrors:
            self._clear(buffer_set)

        def destination(spec: TensorSpec) -> torch.Tensor:
            if spec.section == INNER:
                return self._buffer(buffer_set.moments, spec.name, spec.shape, spec.dtype)
            candidate = candidates.get(spec.name)
            if candidate is None or (candidate.shape, candidate.dtype) != (spec.shape, spec.dtype):
                return torch.empty(spec.shape, dtype=spec.dtype)
            return (
                candidate if candidate.is_cpu else self._buffer(buffer_set.mirrors, spec.name, spec.shape, spec.dtype)
            )

        return destination

    def _lacks_spare(self, fragment: FlatFragment) -> bool:
        """Return whether a slow reader would make it allocate one. With a single buffer set, none is waited for."""
        return len(self._buffer_sets) > 1 and fragment not in self._spares and fragment not in self._new_spares

    def _serving(self, state: OuterState) -> list[Snapshot]:
        """Return the snapshots that have its memory."""
        return [
            snapshot
            for snapshot in self._published
            if any(tensor is state.anchor for tensor in snapshot.sections[OUTER].values())
        ]

    def _take_over(self, previous_snapshot: Snapshot) -> None:
        """Make the tensors that were found in memory the first buffer set, unless they are the fragments' by now."""
        first = self._buffer_sets[0]
        first.moments.update(previous_snapshot.sections.get(INNER, {}))
        if not self._fragments[0].candidate.anchor.is_cpu:
            first.mirrors.update(previous_snapshot.sections.get(OUTER, {}))

    def _keep_if_read(self, snapshot: Snapshot | None) -> bool:
        """Decide whether to keep a snapshot whose memory is due for reuse."""
        if self._kept is not None and not self._is_read(self._kept):
            for section in (INNER, OUTER):
                self._retire_section(self._kept, section)
            self._kept = None
        if snapshot is None or len(self._buffer_sets) == 1:
            return False
        if self._kept is None and self._is_read(snapshot):
            self._kept = snapshot
        return snapshot is self._kept

    def _is_read(self, snapshot: Snapshot) -> bool:
        """Return whether a peer reads this snapshot, or a checkpoint does while no peer reads any."""
        by_peers = [each for each in self._published if each.is_being_read and not each.is_retired(OUTER)]
        return snapshot in by_peers if by_peers else bool(self._loans_of(snapshot))

    def _loans_of(self, snapshot: Snapshot) -> list[Loan]:
        return [loan for loan in self._loans if loan.holds(snapshot)]

    def _clear(self, buffer_set: _BufferSet) -> None:
        """Retire the sections that use these buffers, before they are overwritten."""
        if buffer_set.snapshot is None:
            return
        for section in (INNER, OUTER) if buffer_set.mirrors else (INNER,):
            self._retire_section(buffer_set.snapshot, section)

    def _retire_section(self, snapshot: Snapshot, section: str) -> None:
        """Retire a section before it is overwritten."""
        for loan in self._loans_of(snapshot):
            loan.on_recall(self._hooks.on_alive)
        self._withdraw(snapshot, section)

    def _withdraw(self, snapshot: Snapshot, section: str) -> None:
        """Make a section unavailable to peers and to the next incarnation."""
        if self._memory is not None:
            self._memory.forget(snapshot)
        if not snapshot.is_retired(section):
            snapshot.retire(section)

    def _raise_error(self) -> None:
        if self._error is not None:
            error, self._error = self._error, None
            raise error

    def _make_snapshot(
        self,
        buffer_set: _BufferSet,
        header: Mapping[str, Any],
        moments: Mapping[str, torch.Tensor],
        future: runtime.Future[Snapshot],
    ) -> None:
        sources = (*moments.values(), *(fragment.committed.anchor for fragment in self._fragments))
        device = next((tensor.device for tensor in sources if not tensor.is_cpu), _HOST)
        try:
            with side_stream(device):
                inner, outer = self._copy(buffer_set, moments)
            self._copied.set()
            # The trainer may change the moments from here on.
            if self._checks_moments:
                self._checks_moments = _reset_non_finite(inner)
            full_header = {**header, "whole_hash": combine([header["rank_hash"], hash_tensors(inner)])}
            buffer_set.snapshot = Snapshot(full_header, {INNER: inner, OUTER: outer})
            self._published.append(buffer_set.snapshot)
            if self._memory is not None:
                self._memory.keep(buffer_set.snapshot)
            self._server.publish(buffer_set.snapshot)
            future.set_result(buffer_set.snapshot)
        except BaseException as error:
            self._error = error
            future.set_exception(error)
            return
        finally:
            self._copied.set()
            self._is_published.set()
        self._on_published(full_header)

    def _copy(self, buffer_set: _BufferSet, moments: Mapping[str, torch.Tensor]) -> _CopiedSections:
        """Return the inner and outer sections of the next snapshot."""
        self._hooks.on_fault_point("snapshot")
        inner = {name: self._host_copy(buffer_set.moments, name, tensor) for name, tensor in moments.items()}
        outer: dict[str, torch.Tensor] = {}
        for index, fragment in enumerate(self._fragments):
            for kind, tensor in (("anchor", fragment.committed.anchor), ("momentum", fragment.committed.momentum)):
                name = f"{index}.{kind}"
                on_host = tensor.device.type == "cpu"
                outer[name] = tensor if on_host else self._host_copy(buffer_set.mirrors, name, tensor)
        return _CopiedSections(inner, outer)

    def _host_copy(self, buffers: dict[str, torch.Tensor], name: str, tensor: torch.Tensor) -> torch.Tensor:
        """The copy is only queued, on the stream that ``_make_snapshot`` waits for."""
        return self._buffer(buffers, name, tuple(tensor.shape), tensor.dtype).copy_(tensor, non_blocking=True)

    def _buffer(
        self, buffers: dict[str, torch.Tensor], name: str, shape: tuple[int, ...], dtype: torch.dtype
    ) -> torch.Tensor:
        """Return the host buffer of that name. Allocate it on first use."""
        if name not in buffers or (buffers[name].shape, buffers[name].dtype) != (shape, dtype):
            if self._memory is not None:
                buffers[name] = self._memory.allocate(shape, dtype)
            else:
                buffers[name] = torch.empty(shape, dtype=dtype, pin_memory=self._fragments[0].pin_memory)
        return buffers[name]


def _reset_non_finite(moments: Mapping[str, torch.Tensor]) -> bool:
    """Zero the optimizer's state of each parameter that has a NaN in it. Return whether there was one.

    The other parameters keep theirs: ranks with copies of one must treat it alike, and cannot confer in this thread.
    """
    spoiled = {name.rpartition(".")[0] for name, moment in moments.items() if not math.isfinite(moment.sum())}
    if spoiled:
        logger.warning("the moments of %d parameters are not finite, and are reset in the snapshot", len(spoiled))
    for name, moment in moments.items():
        # Also the count of steps. Without its bias correction, Adam's next steps would be several times too large.
        if name.rpartition(".")[0] in spoiled:
            moment.zero_()
    return bool(spoiled)


def is_intact(snapshot: Snapshot) -> bool:
    """Return whether a published snapshot's memory still has the hash of its header."""
    header, outer = snapshot.header, snapshot.sections[OUTER]
    states = (OuterState(anchor=outer[f"{i}.anchor"], momentum=outer[f"{i}.momentum"]) for i in range(len(outer) // 2))
    frozen = [header[FROZEN_HASH]] if FROZEN_HASH in header else []
    rank_hash = combine([*(state.hash() for state in states), *frozen])
    return bool(full_hash(rank_hash, snapshot.sections[INNER]) == header["whole_hash"])


def full_hash(rank_hash: int, moments: Mapping[str, torch.Tensor]) -> int:
    """Return the hash of all tensors that a joiner's rank loads: outer state and live moments."""
    return combine([rank_hash, hash_tensors(moments)])
