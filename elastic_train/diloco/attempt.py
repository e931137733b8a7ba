"""One attempt at an outer step on one rank: from the quorum to the candidate for the next anchor.

An attempt exchanges data only with peers, never within the replica, so it can overlap with inner steps. It records
errors in its result, and never changes parameters, anchor or momentum.

The data passes through a pipeline of three stages. While one bucket is reduced, the next is filled with its
pseudo-gradient. The previous one gets its outer step, finite check and hash on the anchor's device. The first sync
allocates all buffers.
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
from elastic_train.diloco.engine import FaultHook, IncompatibleReplica
from elastic_train.diloco.outer_optimizer import PLAIN_MEAN, OuterOptimizer
from elastic_train.diloco.outer_state import FlatFragment
from elastic_train.diloco.quorum import Quorum, QuorumNumbering, QuorumRequest
from elastic_train.diloco.reduce import Feedback, PeerGroup, Reducer
from elastic_train.diloco.votes_and_weights import (
    Excess,
    MemberReport,
    MemberStatus,
    averaging_weights,
    classify,
    excess,
)
from elastic_train.peer_ckpt.shards import BLOCK_BYTES, combine
from elastic_train.peer_ckpt.shared_memory import SharedMemory

logger = logging.getLogger(__name__)

Stage = Callable[[torch.Tensor, int], None]
"""Works on a bucket, float32 ``[n]``, given its offset in the fragment."""

_BUFFERS = 3
_BLOCK = BLOCK_BYTES // 4


class LiveMemberMissing(RuntimeError):
    """The quorum lacks a live member of the last commit. A commit would split the run in two."""


class NonFiniteMean(RuntimeError):
    """A member's data became non-finite after its report. The next attempt identifies the member."""


@dataclass(frozen=True, kw_only=True)
class Contribution:
    """A replica's input to a sync. It is captured once and reused in every attempt."""

    fragment: int
    row: MemberReport
    """The replica's metadata, the same on all its ranks."""
    trained: int
    """Tokens that the replica had trained in this incarnation when it was captured."""
    progress: torch.Tensor
    """int64 ``[virtual_shards, 7]``: what the replica read since the last commit."""
    stored: torch.Tensor | None = None
    """The pseudo-gradient, float32 ``[numel]``, if inner steps overlap with the sync. None: the attempt computes it
    from the parameters, which do not change meanwhile.
    """


@dataclass(kw_only=True)
class AttemptResult:
    """The result of an attempt on this rank, partial if the attempt failed."""

    formed: Quorum | None = None
    rows: list[MemberReport] = field(default_factory=list)
    statuses: list[MemberStatus] = field(default_factory=list)
    progress: torch.Tensor | None = None
    """The sum of the participants' ``Contribution.progress``."""
    candidate: int = 0
    """Hash of this rank's part of the candidate."""
    complete: bool = False
    """Whether all data has arrived and, on a participant, the candidate is computed."""
    error: Exception | None = None
    wait_s: float = 0.0
    ready_at: float = 0.0
    """Monotonic time in seconds from which the replica waited only for this attempt."""

    @property
    def status(self) -> MemberStatus:
        """This replica's status."""
        assert self.formed is not None
        return self.statuses[self.formed.rank]

    @property
    def counted(self) -> list[MemberReport]:
        """The reports of the participants: the members that count in the average."""
        return self._having(MemberStatus.OK)

    @property
    def compared(self) -> list[MemberReport]:
        """The reports of participants and outliers: the members with the newest anchor and a finite update."""
        return self._having(MemberStatus.OK, MemberStatus.OUTLIER)

    @property
    def excess(self) -> Excess:
        """How this replica's update compares with the usual."""
        assert self.formed is not None
        return excess(self.rows[self.formed.rank], self.compared)

    @property
    def newest(self) -> int:
        """The participants' outer step."""
        return max(row.outer_step for row in self.rows)

    def _having(self, *wanted: MemberStatus) -> list[MemberReport]:
        return [row for row, status in zip(self.rows, self.statuses, strict=True) if status in wanted]


class AttemptRunner:
    """Runs attempts with the buffers of one rank."""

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
            guard: receives the members' reports, and raises :class:`LiveMemberMissing` to prevent the commit.
            on_quorum: receives the quorum's display number and the reports, after the guard and before any data.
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
        """Take the requested quorum, exchange reports and data, and compute the candidate."""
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
            # Closing the connections releases the peers that wait for this rank.
            self._wire.abort()
        return attempted

    def _exchange_metadata(self, mine: Contribution, attempted: AttemptResult) -> None:
        assert attempted.formed is not None
        self._count.see(attempted.formed)
        row = replace(mine.row, id_base=self._count.base)
        attempted.rows = [MemberReport.from_ints(ints) for ints in self._wire.gather_rows(row.to_ints())]
        # Include the incarnation, because torchft's replica id survives a restart.
        self._wire.names = tuple(f"{row.slot}.{row.incarnation}" for row in attempted.rows)
        number = self._count.agree([row.id_base for row in attempted.rows])
        attempted.statuses = classify(attempted.rows)
        foreign = [
            row.slot for row, s in zip(attempted.rows, attempted.statuses, strict=True) if s is MemberStatus.FOREIGN
        ]
        if mine.row.slot in foreign:
            raise IncompatibleReplica(
                f"replica {mine.row.slot} has another config or other parameter shapes than most of its peers "
                f"({sorted({row.slot for row in attempted.rows} - set(foreign))}), or another kind of device or "
                "version of torch (see its log): start all replicas from one config and one installation"
            )
        if foreign:
            raise RuntimeError(f"replicas {foreign} run another config or model and are kept out")
        self._guard(attempted.rows)
        self._on_quorum(number, attempted.rows)

    def _reduce(self, mine: Contribution, feedback: Feedback | None, attempted: AttemptResult) -> None:
        # A member that is behind is due for another fragment. It sends zeros for the participants' fragment.
        fragment = self._fragments[attempted.newest % len(self._fragments)]
        counted = [status is MemberStatus.OK for status in attempted.statuses]
        weights = averaging_weights([row.weight_tokens for row in attempted.rows], counted, self._weighting)  # type: ignore[arg-type]
        counts = attempted.status is MemberStatus.OK
        total = mine.progress.clone() if counts else torch.zeros_like(mine.progress)
        self._wire.all_reduce(total, metadata=True)
        attempted.progress = total
        writer = CandidateWriter(self._outer.after(attempted.newest // len(self._fragments)), fragment)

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
        if fragment.buffers_start == 0:
            self._at_point("reduce")
        if (start := fragment.buffers_start) < fragment.numel:
            # Every rank holds the buffers whole. Reduced apart and uncompressed, they get the same bits on all ranks.
            bucket = self._wire.buffer("model buffers", fragment.numel - start, torch.float32)
            fill(bucket, start)
            Reducer(self._wire, None).reduce(bucket, weights)
            step(bucket, start)
        if not writer.is_finite:
            # This replica or a peer reported finite data, and then sent non-finite data.
            raise NonFiniteMean("the average of the pseudo-gradients is not finite")
        if counts:
            attempted.candidate = writer.hash


def run_stages(
    wire: PeerGroup, fragment: FlatFragment, bucket_numel: int, fill: Stage, reduce: Stage, step: Stage
) -> None:
    """Pass a fragment's parameters through the stages. ``reduce`` runs in this thread. No stage outlives this call."""
    numel = fragment.buffers_start
    starts = range(0, numel, bucket_numel)
    size = min(bucket_numel, numel)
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
            stage(ring[number % _BUFFERS][: numel - starts[number]], starts[number])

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
    """Return one stream per stage, the same in every sync. torch caches freed memory per stream."""
    return [new_stream(device) for _ in range(_BUFFERS)]


class CandidateWriter:
    """The last stage: writes a fragment's candidate from the buckets of the mean, which come in order.

    A bucket holds either parameters or buffers.
    """

    def __init__(self, outer: OuterOptimizer, fragment: FlatFragment) -> None:
        self._outer = outer
        self._committed, self._candidate = fragment.committed, fragment.candidate
        self._numel, self._buffers_start = fragment.numel, fragment.buffers_start
        self._hashes: list[int] = []
        self._hashed = 0
        self.is_finite = True

    @property
    def hash(self) -> int:
        """``OuterState.hash`` of the candidate, valid after the last bucket."""
        return combine(self._hashes)

    def step(self, bucket: torch.Tensor, start: int) -> None:
        for span in cache_spans(self._candidate.anchor[start : start + bucket.numel()]):
            self._step(bucket[span], start + span.start)

    def _step(self, mean: torch.Tensor, start: int) -> None:
        span = slice(start, start + mean.numel())
        anchor, momentum = self._candidate.anchor[span], self._candidate.momentum[span]
        outer = self._outer if start < self._buffers_start else PLAIN_MEAN
        outer.step(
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


class StoredGradient:
    """The pseudo-gradient of a sync that overlaps with inner steps. It holds one fragment at a time.

    A thread computes it during the next forward and backward pass, which only read the parameters.
    """

    def __init__(self, wire: PeerGroup, numel: int, memory: SharedMemory | None = None) -> None:
        if memory is not None and wire.device.type == "cpu":
            self._buffer = memory.allocate((numel,), torch.float32)
        else:
            # Touch the pages now, so that no peer waits for page faults in the first sync.
            self._buffer = torch.zeros(numel, dtype=torch.float32, device=wire.device, pin_memory=wire.pin_memory)
        self._thread = ThreadPoolExecutor(1, "pseudo_gradient")
        self._computing: Future[None] | None = None

    def begin(self, fragment: FlatFragment) -> torch.Tensor:
        """Start computing into the returned tensor. The parameters must not change until ``finish`` returns."""
        stored, start = self._buffer[: fragment.numel], fragment.buffers_start
        if start < fragment.numel:
            # The buffers cannot wait for the thread: torchtitan moves the experts' bias before ``finish`` is called.
            fragment.pseudo_gradient(stored[start:], start)

        def compute() -> None:
            with side_stream(fragment.parameter_device if stored.is_cpu else stored.device):
                fragment.pseudo_gradient(stored[:start])

        self._computing = self._thread.submit(compute)
        return stored

    def finish(self) -> None:
        if self._computing is not None:
            self._computing.result()


class BackgroundAttempt:
    """An attempt that overlaps with inner steps. Its thread waits for the quorum, then runs the attempt."""

    _POLL_S = 0.05

    def __init__(self, quorum: QuorumRequest, wire: PeerGroup, attempt: Callable[[], AttemptResult]) -> None:
        self._quorum = quorum
        self._wire = wire
        self._attempt = attempt
        self._cancelled = threading.Event()
        self._attempted: AttemptResult | None = None
        self._error: BaseException | None = None
        self._lock = threading.Lock()
        self.began = False
        """Whether the quorum has arrived and the attempt has started."""
        self._thread = threading.Thread(target=self._run, name="outer_sync", daemon=True)
        self._thread.start()

    def cancel(self) -> bool:
        """Stop waiting for the quorum, whose request stays pending. Return False if it is too late: call ``wait``."""
        with self._lock:
            if self.began:
                return False
            self._cancelled.set()
        self._thread.join()
        return True

    def wait(self, alive: Callable[[], None]) -> AttemptResult:
        """Wait for the running attempt to end. Call ``alive`` whenever it makes progress."""
        seen = -1
        while self._thread.is_alive():
            self._thread.join(self._POLL_S)
            if self._wire.operations != seen:
                seen = self._wire.operations
                alive()
        if self._error is not None:
            raise self._error
        assert self._attempted is not None
        return self._attempted

    def _run(self) -> None:
        try:
            while not self._quorum.wait(self._POLL_S):
                if self._cancelled.is_set():
                    return
            with self._lock:
                if self._cancelled.is_set():
                    return
                self.began = True
            with side_stream(self._wire.device):
                self._attempted = self._attempt()
        except BaseException as error:
            self._error = error
