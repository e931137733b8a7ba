"""One attempt at an outer step on one rank: from the quorum to the candidate for the next anchor.

It exchanges data with peers only, never within the replica, so it can run beside the inner steps. Whatever goes
wrong is kept in the result; parameters, anchor and momentum are never touched.

The data of an outer sync, bucket by bucket, in three stages that run side by side.

While one bucket is on the wire, the next is filled with its pseudo-gradient, and the one before gets its outer step,
finite check and hash where the anchor lies. All buffers are made in the first sync.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import cache

import torch

from elastic_train.device import cache_spans, new_stream, side_stream
from elastic_train.diloco.consensus import MemberReport, MemberStatus, averaging_weights, classify
from elastic_train.diloco.engine import FaultHook, IncompatibleReplica
from elastic_train.diloco.outer_state import FlatFragment, OuterOptimizer
from elastic_train.diloco.quorum import Quorum, QuorumNumbering, QuorumRequest
from elastic_train.diloco.reduce import Feedback, PeerGroup, Reducer
from elastic_train.peer_ckpt.shards import BLOCK_BYTES, combine
from elastic_train.peer_ckpt.shared_memory import SharedMemory

logger = logging.getLogger(__name__)

Stage = Callable[[torch.Tensor, int], None]
"""Works on a bucket, float32 ``[n]``, given its offset in the fragment."""

_BUFFERS = 3
_BLOCK = BLOCK_BYTES // 4


def run_stages(
    wire: PeerGroup, fragment: FlatFragment, bucket_numel: int, fill: Stage, reduce: Stage, step: Stage
) -> None:
    """Pass a fragment through the stages. ``reduce`` runs in the calling thread. No stage outlives this call."""
    starts = range(0, fragment.numel, bucket_numel)
    size = min(bucket_numel, fragment.numel)
    ring = [wire.buffer(f"bucket {number}", size, torch.float32) for number in range(min(_BUFFERS, len(starts)))]
    if len(starts) <= 1:
        for stage in (fill, reduce, step) if ring else ():
            stage(ring[0], 0)
        return
    places = (wire.device, fragment.committed.anchor.device, fragment.parameter_device)
    device = next((place for place in places if place.type != "cpu"), wire.device)
    if device.type != "cpu":
        torch.cuda.current_stream(device).synchronize()

    def run(stage: Stage, number: int, after: Future[None] | None = None) -> None:
        if after is not None:
            after.result()
        with side_stream(device, after_main=False, stream=streams[stage]):
            stage(ring[number % _BUFFERS][: fragment.numel - starts[number]], starts[number])

    streams = dict(zip((fill, reduce, step), _streams(device), strict=True))
    with ThreadPoolExecutor(1, "sync_fill") as filler, ThreadPoolExecutor(1, "sync_step") as stepper:
        filled = [filler.submit(run, fill, number) for number in range(len(ring))]
        stepped = []
        for number in range(len(starts)):
            run(reduce, number, filled[number])
            stepped.append(stepper.submit(run, step, number))
            if number + _BUFFERS < len(starts):
                filled.append(filler.submit(run, fill, number + _BUFFERS, stepped[number]))
        for each in stepped:
            each.result()


@cache
def _streams(device: torch.device) -> list[torch.cuda.Stream | None]:
    """The same for each stage in every sync, since torch keeps freed memory for the stream that used it."""
    return [new_stream(device) for _ in range(_BUFFERS)]


class CandidateWriter:
    """The last stage: writes a fragment's candidate from the buckets of the mean, which come in order."""

    def __init__(self, outer: OuterOptimizer, fragment: FlatFragment) -> None:
        self._outer = outer
        self._committed, self._candidate = fragment.committed, fragment.candidate
        self._numel = fragment.numel
        self._hashes: list[int] = []
        self._hashed = 0
        self.is_finite = True

    @property
    def hash(self) -> int:
        """What ``OuterState.hash`` gives for the candidate, once it is whole."""
        return combine(self._hashes)

    def step(self, bucket: torch.Tensor, start: int) -> None:
        for span in cache_spans(self._candidate.anchor[start : start + bucket.numel()]):
            self._step(bucket[span], start + span.start)

    def _step(self, mean: torch.Tensor, start: int) -> None:
        span = slice(start, start + mean.numel())
        anchor, momentum = self._candidate.anchor[span], self._candidate.momentum[span]
        self._outer.step(
            mean if mean.device == anchor.device else anchor.copy_(mean),
            self._committed.anchor[span],
            self._committed.momentum[span],
            anchor_out=anchor,
            momentum_out=momentum,
        )
        # A momentum that is not finite shows in the anchor.
        self.is_finite &= math.isfinite(anchor.sum())
        whole = span.stop if span.stop == self._numel else span.stop - span.stop % _BLOCK
        if whole > self._hashed:
            self._hashes += self._candidate.hashes(slice(self._hashed, whole))
            self._hashed = whole


class LiveMemberMissing(RuntimeError):
    """A member of the last quorum lives on at the same outer step, and is not in this one: both would go on alone."""


class NonFiniteMean(RuntimeError):
    """Somebody's numbers stopped being numbers after the metadata. Who it was shows when the attempt is made again."""


@dataclass(frozen=True, kw_only=True)
class Contribution:
    """What a replica brings to a sync. Captured once, the same in every attempt."""

    fragment: int
    row: MemberReport
    """The replica's metadata, the same on all its ranks."""
    trained: int
    """Tokens that the replica had trained in this incarnation when it was captured."""
    progress: torch.Tensor
    """int64 ``[virtual_shards, 7]``: what the replica read since the last commit."""
    stored: torch.Tensor | None = None
    """The pseudo-gradient, float32 ``[numel]``, where the inner steps go on beside the sync. Else it is computed from
    the parameters, which stay what they are."""


@dataclass(kw_only=True)
class AttemptResult:
    """How far an attempt came on this rank."""

    formed: Quorum | None = None
    rows: list[MemberReport] = field(default_factory=list)
    standings: list[MemberStatus] = field(default_factory=list)
    progress: torch.Tensor | None = None
    """The sum over the members that count."""
    candidate: int = 0
    """Hash of this rank's part of the candidate."""
    complete: bool = False
    """All data is here; with it the candidate, if this replica counts."""
    error: Exception | None = None
    wait_s: float = 0.0
    there_at: float = 0.0
    """When the replica had nothing to wait for any more but this attempt (seconds of a monotonic clock)."""

    @property
    def standing(self) -> MemberStatus:
        """This replica's own."""
        assert self.formed is not None
        return self.standings[self.formed.rank]

    @property
    def counted(self) -> list[MemberReport]:
        """Of the members that count."""
        return [row for row, standing in zip(self.rows, self.standings, strict=True) if standing is MemberStatus.OK]

    @property
    def newest(self) -> int:
        """The outer step that the members who count are at."""
        return max(row.outer_step for row in self.rows)


class AttemptRunner:
    """Flies attempts with the buffers of one rank."""

    def __init__(
        self,
        *,
        quorum: QuorumRequest,
        count: QuorumNumbering,
        wire: PeerGroup,
        reducer: Reducer,
        outer: OuterOptimizer,
        fragments: Sequence[FlatFragment],
        weighting: str,
        bucket_bytes: int,
        at_point: FaultHook,
        guard: Callable[[list[MemberReport]], None],
        on_quorum: Callable[[int, Sequence[MemberReport]], None],
    ) -> None:
        """
        Args:
            fragments: in the order in which they sync, one in each outer step.
            guard: raises :class:`LiveMemberMissing` if the members (their rows) must not commit.
            on_quorum: told a quorum's number (for people) and its members' rows, after the guard and before any data.
        """
        self._quorum = quorum
        self._count = count
        self._wire = wire
        self._reducer = reducer
        self._outer = outer
        self._fragments = fragments
        self._weighting = weighting
        self._bucket_numel = max(bucket_bytes // 4, 1)
        self._at_point = at_point
        self._guard = guard
        self._on_quorum = on_quorum

    def run(self, mine: Contribution, feedback: Feedback | None) -> AttemptResult:
        """Take the quorum that was announced, and go as far as the candidate."""
        attempted = AttemptResult()
        try:
            attempted.formed = self._quorum.take()
            self._wire.set_members(attempted.formed.rank, len(attempted.formed.replica_ids))
            self._exchange_metadata(mine, attempted)
            self._reduce(mine, feedback, attempted)
            attempted.complete = True
        except IncompatibleReplica:
            raise
        except Exception as error:
            logger.info("the attempt at outer step %d failed: %s", mine.row.outer_step + 1, error)
            attempted.error = error
            # Peers that wait for this rank in the group learn it from their closed connection.
            self._wire.abort()
        return attempted

    def _exchange_metadata(self, mine: Contribution, attempted: AttemptResult) -> None:
        assert attempted.formed is not None
        self._count.see(attempted.formed)
        row = replace(mine.row, id_base=self._count.base)
        attempted.rows = [MemberReport.from_ints(ints) for ints in self._wire.gather_rows(row.to_ints())]
        # By incarnation, for torchft's id of a replica stays the same when it is restarted.
        self._wire.names = tuple(f"{row.slot}.{row.incarnation}" for row in attempted.rows)
        number = self._count.agree([row.id_base for row in attempted.rows])
        attempted.standings = classify(attempted.rows)
        foreign = [
            row.slot for row, s in zip(attempted.rows, attempted.standings, strict=True) if s is MemberStatus.FOREIGN
        ]
        if mine.row.slot in foreign:
            raise IncompatibleReplica(
                f"replica {mine.row.slot} has another config or other parameter shapes than most of its peers "
                f"({sorted({row.slot for row in attempted.rows} - set(foreign))}), or another kind of device or version of "
                "torch (see its log): start all replicas from one config and one installation"
            )
        if foreign:
            raise RuntimeError(f"replicas {foreign} run another config or model and are kept out")
        self._guard(attempted.rows)
        self._on_quorum(number, attempted.rows)

    def _reduce(self, mine: Contribution, feedback: Feedback | None, attempted: AttemptResult) -> None:
        # Who is behind would bring another fragment; it passes on zeros for the one that the others sync.
        fragment = self._fragments[attempted.newest % len(self._fragments)]
        counted = [standing is MemberStatus.OK for standing in attempted.standings]
        weights = averaging_weights([row.weight_tokens for row in attempted.rows], counted, self._weighting)  # type: ignore[arg-type]
        counts = attempted.standing is MemberStatus.OK
        total = mine.progress.clone() if counts else torch.zeros_like(mine.progress)
        self._wire.all_reduce(total, metadata=True)
        attempted.progress = total
        writer = CandidateWriter(self._outer, fragment)

        def fill(bucket: torch.Tensor, start: int) -> None:
            if not counts:
                bucket.zero_()
            elif mine.stored is not None:
                bucket.copy_(mine.stored[start : start + bucket.numel()])
            else:
                fragment.pseudo_gradient(bucket, start)

        def reduce(bucket: torch.Tensor, start: int) -> None:
            self._reducer.reduce(bucket, weights, feedback=feedback, at=start)
            if start == 0:
                self._at_point("reduce")

        step = writer.step if counts else lambda bucket, start: None
        run_stages(self._wire, fragment, self._bucket_numel, fill, reduce, step)
        if fragment.numel == 0:
            self._at_point("reduce")
        if not writer.is_finite:
            # What was finite in the metadata is not so in the data, of this replica or of a peer.
            raise NonFiniteMean("the average of the pseudo-gradients is not finite")
        if counts:
            attempted.candidate = writer.hash


class StoredGradient:
    """The pseudo-gradient of a sync that runs beside the inner steps. One fragment is in flight at a time.

    It is computed beside the next forward and backward pass, which only read the parameters.
    """

    def __init__(self, wire: PeerGroup, numel: int, memory: SharedMemory | None = None) -> None:
        if memory is not None and wire.device.type == "cpu":
            self._buffer = memory.allocate((numel,), torch.float32)
        else:
            # Written once, so that no peer waits for its pages in the first sync.
            self._buffer = torch.zeros(numel, dtype=torch.float32, device=wire.device, pin_memory=wire.pin_memory)
        self._thread = ThreadPoolExecutor(1, "pseudo_gradient")
        self._computing: Future[None] | None = None

    def begin(self, fragment: FlatFragment) -> torch.Tensor:
        """Return the tensor that holds it once ``finish`` has returned. The parameters must not change until then."""
        stored = self._buffer[: fragment.numel]

        def compute() -> None:
            with side_stream(fragment.parameter_device if stored.is_cpu else stored.device):
                fragment.pseudo_gradient(stored)

        self._computing = self._thread.submit(compute)
        return stored

    def finish(self) -> None:
        if self._computing is not None:
            self._computing.result()


class BackgroundAttempt:
    """An attempt beside the inner steps: waits for the quorum, then flies, in a thread of its own."""

    _LOOK_S = 0.05

    def __init__(self, quorum: QuorumRequest, wire: PeerGroup, fly: Callable[[], AttemptResult]) -> None:
        self._quorum = quorum
        self._wire = wire
        self._fly = fly
        self._recalled = threading.Event()
        self._attempted: AttemptResult | None = None
        self._error: BaseException | None = None
        self._lock = threading.Lock()
        self.began = False
        """Whether the quorum was there and was taken."""
        self._thread = threading.Thread(target=self._run, name="outer_sync", daemon=True)
        self._thread.start()

    def cancel(self) -> bool:
        """Stop waiting for the quorum, which stays announced. False if the attempt has begun: land it."""
        with self._lock:
            if self.began:
                return False
            self._recalled.set()
        self._thread.join()
        return True

    def wait(self, alive: Callable[[], None]) -> AttemptResult:
        """Wait for the end of the attempt, which has begun; ``alive`` is called as long as it gets somewhere."""
        seen = -1
        while self._thread.is_alive():
            self._thread.join(self._LOOK_S)
            if self._wire.operations != seen:
                seen = self._wire.operations
                alive()
        if self._error is not None:
            raise self._error
        assert self._attempted is not None
        return self._attempted

    def _run(self) -> None:
        try:
            while not self._quorum.wait(self._LOOK_S):
                if self._recalled.is_set():
                    return
            with self._lock:
                if self._recalled.is_set():
                    return
                self.began = True
            with side_stream(self._wire.device):
                self._attempted = self._fly()
        except BaseException as error:
            self._error = error
