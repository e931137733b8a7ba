"""One attempt at an outer step on one rank: from the quorum to the candidate for the next anchor.

An attempt exchanges data only with peers, never within the replica, so it can overlap with inner steps. It records
errors in its result, and never changes parameters, anchor or momentum.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace

import torch

from elastic_train.device import side_stream
from elastic_train.diloco.buckets import Averager
from elastic_train.diloco.engine import FaultHook, IncompatibleReplica
from elastic_train.diloco.outer_optimizer import OuterOptimizer
from elastic_train.diloco.outer_state import FlatFragment
from elastic_train.diloco.quorum import Quorum, QuorumNumbering, QuorumRequest
from elastic_train.diloco.reduce import ErrorFeedback, PeerGroup, Reducer
from elastic_train.diloco.votes_and_weights import (
    Excess,
    MemberReport,
    MemberStatus,
    averaging_weights,
    classify,
    excess,
)
from elastic_train.peer_ckpt.shared_memory import SharedMemory

logger = logging.getLogger(__name__)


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
        on_fault_point: FaultHook,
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
        self._outer = outer
        self._fragments = fragments
        self._weighting = weighting
        self._averager = Averager(reducer, bucket_bytes)
        self._at_point = on_fault_point
        self._guard = guard
        self._on_quorum = on_quorum

    def run(self, mine: Contribution, feedback: ErrorFeedback | None) -> AttemptResult:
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
        attempted.rows = [MemberReport.from_ints(ints) for ints in self._wire.gather_ints(row.to_ints())]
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
                f"({sorted({row.slot for row in attempted.rows} - set(foreign))}), or its device rounds otherwise "
                "or has another NCCL (compare `arithmetic` in the ranks' logs): start all replicas from one config"
            )
        if foreign:
            raise RuntimeError(f"replicas {foreign} run another config or model and are kept out")
        self._guard(attempted.rows)
        self._on_quorum(number, attempted.rows)

    def _reduce(self, mine: Contribution, feedback: ErrorFeedback | None, attempted: AttemptResult) -> None:
        # A member that is behind is due for another fragment. It sends zeros for the participants' fragment.
        fragment = self._fragments[attempted.newest % len(self._fragments)]
        counted = [status is MemberStatus.OK for status in attempted.statuses]
        weights = averaging_weights([row.weight_tokens for row in attempted.rows], counted, self._weighting)  # type: ignore[arg-type]
        counts = attempted.status is MemberStatus.OK
        total = mine.progress.clone() if counts else torch.zeros_like(mine.progress)
        self._wire.all_reduce(total, metadata=True)
        attempted.progress = total
        candidate = self._averager.run(
            fragment,
            self._outer.after(attempted.newest // len(self._fragments)) if counts else None,
            weights,
            stored=mine.stored,
            feedback=feedback,
            after_first=lambda: self._at_point("reduce"),
        )
        if not candidate.is_finite:
            # This replica or a peer reported finite data, and then sent non-finite data.
            raise NonFiniteMean("the average of the pseudo-gradients is not finite")
        if counts:
            attempted.candidate = candidate.hash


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
            fragment.write_pseudo_gradient(stored[start:], start)

        def compute() -> None:
            with side_stream(fragment.parameter_device if stored.is_cpu else stored.device):
                fragment.write_pseudo_gradient(stored[:start])

        self._computing = self._thread.submit(compute)
        return stored

    def finish(self) -> None:
        if self._computing is not None:
            self._computing.result()


class BackgroundAttempt:
    """An attempt that overlaps with inner steps. Its thread waits for the quorum, then runs the attempt."""

    _POLL_S = 0.05

    def __init__(
        self, quorum: QuorumRequest, wire: PeerGroup, attempt: Callable[[], AttemptResult], device: torch.device
    ) -> None:
        """The thread works on a stream of its own on ``device``."""
        self._device = device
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
            with side_stream(self._device):
                self._attempted = self._attempt()
        except BaseException as error:
            self._error = error
