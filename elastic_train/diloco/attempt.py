"""One attempt at an outer step on one rank: from the quorum to the candidate for the next anchor.

An attempt exchanges data only with peers, never within the replica, so it can overlap with inner steps. It records
errors in its result, and never changes parameters, anchor or momentum.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch

from elastic_train import runtime
from elastic_train.device import side_stream
from elastic_train.diloco.buckets import Averager
from elastic_train.diloco.contribution import Contribution
from elastic_train.diloco.engine import FaultHook, IncompatibleReplica
from elastic_train.diloco.outer_optimizer import OuterOptimizer
from elastic_train.diloco.outer_state import FlatFragment
from elastic_train.diloco.peer_collectives import PeerGroup
from elastic_train.diloco.quorum import Quorum, QuorumNumbering, QuorumRequest
from elastic_train.diloco.reduce import ErrorFeedback, Reducer
from elastic_train.diloco.votes_and_weights import (
    Excess,
    MemberReport,
    MemberStatus,
    averaging_weights,
    classify,
    excess,
)

logger = logging.getLogger(__name__)


class NonFiniteMean(RuntimeError):
    """A member's data became non-finite after its report. The next attempt identifies the member."""


@dataclass(kw_only=True)
class AttemptResult:
    """The result of an attempt on this rank, partial if the attempt failed."""

    quorum: Quorum | None = None
    reports: list[MemberReport] = field(default_factory=list)
    statuses: list[MemberStatus] = field(default_factory=list)
    commits_since: int = 0
    """Commits since the reports. With averaged gradients, one quorum makes many."""
    progress: torch.Tensor | None = None
    """The sum of the participants' ``Contribution.progress``."""
    candidate_hash: int = 0
    """Hash of this rank's part of the candidate."""
    complete: bool = False
    """Whether all data has arrived and, on a participant, the candidate is computed."""
    error: Exception | None = None
    wait_s: float = 0.0
    ready_at: float = 0.0
    """Monotonic time in seconds from which the replica waited only for this attempt."""

    @property
    def id(self) -> str:
        """The attempt's name in the attempt log: unique, and the same on all members."""
        assert self.quorum is not None
        return f"{self.quorum.key:x}.{self.outer_step + 1}"

    @property
    def is_participant(self) -> bool:
        """Whether the reports have arrived, and this replica counts in the average."""
        return bool(self.statuses) and self.status is MemberStatus.OK

    @property
    def status(self) -> MemberStatus:
        """This replica's status."""
        assert self.quorum is not None
        return self.statuses[self.quorum.rank]

    @property
    def participants(self) -> list[MemberReport]:
        """The reports of the participants: the members that count in the average."""
        return self._with_status(MemberStatus.OK)

    @property
    def compared(self) -> list[MemberReport]:
        """The reports of participants and outliers: the members with the newest anchor and a finite update."""
        return self._with_status(MemberStatus.OK, MemberStatus.OUTLIER)

    @property
    def excess(self) -> Excess:
        """How this replica's update compares with the usual."""
        assert self.quorum is not None
        return excess(self.reports[self.quorum.rank], self.compared)

    @property
    def outer_step(self) -> int:
        """The participants' outer step."""
        return max(report.outer_step for report in self.reports) + self.commits_since

    def _with_status(self, *wanted: MemberStatus) -> list[MemberReport]:
        return [report for report, status in zip(self.reports, self.statuses, strict=True) if status in wanted]


def exchange_reports(
    attempt: AttemptResult,
    report: MemberReport,
    peer_group: PeerGroup,
    numbering: QuorumNumbering,
    classify: Callable[[Sequence[MemberReport]], list[MemberStatus]] = classify,
) -> int:
    """Fill in the reports and statuses of an attempt that has its quorum. Return the quorum's display number.

    Raises:
        IncompatibleReplica: this replica is foreign.
        RuntimeError: another member is, or the exchange failed.
    """
    assert attempt.quorum is not None
    peer_group.set_members(attempt.quorum.rank, len(attempt.quorum.replica_ids))
    numbering.record(attempt.quorum)
    report = replace(report, id_base=numbering.base)
    attempt.reports = [MemberReport.from_ints(ints) for ints in peer_group.gather_ints(report.to_ints())]
    # Include the incarnation, because torchft's replica id survives a restart.
    peer_group.names = tuple(f"{report.slot}.{report.incarnation}" for report in attempt.reports)
    number = numbering.agree([report.id_base for report in attempt.reports])
    attempt.statuses = classify(attempt.reports)
    foreign = [
        report.slot
        for report, status in zip(attempt.reports, attempt.statuses, strict=True)
        if status is MemberStatus.FOREIGN
    ]
    if report.slot in foreign:
        peers = sorted({peer.slot for peer in attempt.reports} - set(foreign))
        raise IncompatibleReplica(
            f"replica {report.slot} has another config or other parameter shapes than most of its peers "
            f"({peers}), or its device rounds otherwise "
            "or has another NCCL (compare `arithmetic` in the ranks' logs): start all replicas from one config"
        )
    if foreign:
        raise RuntimeError(f"replicas {foreign} run another config or model and are kept out")
    return number


class AttemptRunner:
    """Runs attempts with the buffers of one rank."""

    def __init__(
        self,
        *,
        request: QuorumRequest,
        numbering: QuorumNumbering,
        peer_group: PeerGroup,
        reducer: Reducer,
        outer: OuterOptimizer,
        fragments: Sequence[FlatFragment],
        weighting: str,
        bucket_bytes: int,
        on_fault_point: FaultHook,
        guard: Callable[[AttemptResult], None],
        on_quorum: Callable[[int, Sequence[MemberReport]], None],
    ) -> None:
        """
        Args:
            fragments: in the order in which they sync, one in each outer step.
            guard: receives the attempt with its reports, and raises ``LiveMemberMissing`` to prevent the commit.
            on_quorum: receives the quorum's display number and the reports, after the guard and before any data.
        """
        self._request = request
        self._numbering = numbering
        self._peer_group = peer_group
        self._outer = outer
        self._fragments = fragments
        self._weighting = weighting
        self._averager = Averager(reducer, bucket_bytes)
        self._on_fault_point = on_fault_point
        self._guard = guard
        self._on_quorum = on_quorum

    def run(self, contribution: Contribution, feedback: ErrorFeedback | None) -> AttemptResult:
        """Take the requested quorum, exchange reports and data, and compute the candidate."""
        attempt = AttemptResult()
        try:
            attempt.quorum = self._request.take()
            number = exchange_reports(attempt, contribution.report, self._peer_group, self._numbering)
            self._guard(attempt)
            self._on_quorum(number, attempt.reports)
            self._reduce(contribution, feedback, attempt)
            attempt.complete = True
        except IncompatibleReplica:
            raise
        except Exception as error:
            logger.info("the attempt at outer step %d failed: %s", contribution.report.outer_step + 1, error)
            attempt.error = error
            # Closing the connections releases the peers that wait for this rank.
            self._peer_group.abort()
        return attempt

    def _reduce(self, contribution: Contribution, feedback: ErrorFeedback | None, attempt: AttemptResult) -> None:
        # A member that is behind is due for another fragment. It sends zeros for the participants' fragment.
        fragment = self._fragments[attempt.outer_step % len(self._fragments)]
        participates = [status is MemberStatus.OK for status in attempt.statuses]
        tokens = [report.weight_tokens for report in attempt.reports]
        weights = averaging_weights(tokens, participates, self._weighting)  # type: ignore[arg-type]
        is_participant = attempt.is_participant
        total = contribution.progress.clone() if is_participant else torch.zeros_like(contribution.progress)
        self._peer_group.all_reduce(total, metadata=True)
        attempt.progress = total
        candidate = self._averager.run(
            fragment,
            self._outer.after(attempt.outer_step // len(self._fragments)) if is_participant else None,
            weights,
            stored=contribution.stored,
            feedback=feedback,
            on_first_exchange=lambda: self._on_fault_point("reduce"),
        )
        if not candidate.is_finite:
            # This replica or a peer reported finite data, and then sent non-finite data.
            raise NonFiniteMean("the average of the updates is not finite")
        if is_participant:
            attempt.candidate_hash = candidate.hash


class BackgroundAttempt:
    """An attempt that overlaps with inner steps. Its thread waits for the quorum, then runs the attempt."""

    _POLL_S = 0.05

    def __init__(
        self,
        request: QuorumRequest,
        peer_group: PeerGroup,
        compute_candidate: Callable[[], AttemptResult],
        device: torch.device,
    ) -> None:
        """The thread works on a stream of its own on ``device``."""
        self._device = device
        self._request = request
        self._peer_group = peer_group
        self._compute_candidate = compute_candidate
        self._cancelled = runtime.Event()
        self._result: AttemptResult | None = None
        self._error: BaseException | None = None
        self._lock = runtime.Lock()
        self.began = False
        """Whether the quorum has arrived and the attempt has started."""
        self._thread = runtime.Thread(target=self._run, name="outer_sync", daemon=True)
        self._thread.start()

    def cancel(self) -> bool:
        """Stop waiting for the quorum, whose request stays pending. Return False if it is too late: call ``wait``."""
        with self._lock:
            if self.began:
                return False
            self._cancelled.set()
        self._thread.join()
        return True

    def wait(self, on_alive: Callable[[], None]) -> AttemptResult:
        """Wait for the running attempt to end. Call ``on_alive`` whenever it makes progress."""
        seen = -1
        while self._thread.is_alive():
            self._thread.join(self._POLL_S)
            if self._peer_group.operations != seen:
                seen = self._peer_group.operations
                on_alive()
        if self._error is not None:
            raise self._error
        assert self._result is not None
        return self._result

    def _run(self) -> None:
        try:
            while not self._request.wait(self._POLL_S):
                if self._cancelled.is_set():
                    return
            with self._lock:
                if self._cancelled.is_set():
                    return
                self.began = True
            with side_stream(self._device):
                self._result = self._compute_candidate()
        except BaseException as error:
            self._error = error
