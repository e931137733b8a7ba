"""A replica's input to a sync: its report to the other members, its data positions and its pseudo-gradient."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

import torch

from elastic_train import runtime
from elastic_train.device import side_stream
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.reports import MemberReport, UpdateSize
from elastic_train.diloco.engine import TrainerHooks
from elastic_train.diloco.int_record import IntRecord, float_bits, float_of
from elastic_train.diloco.interval import Interval
from elastic_train.diloco.model_tensors import layout_digest
from elastic_train.diloco.updates.committed_state import CommittedState
from elastic_train.diloco.updates.outer_state import FlatFragment
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.tensors.hashes import combine


@dataclass(frozen=True, kw_only=True)
class Contribution:
    """A replica's input to a sync. It is captured once and reused in every attempt."""

    fragment: int
    report: MemberReport
    """The replica's metadata, the same on all its ranks."""
    trained_tokens: int
    """Tokens that the replica had trained in this incarnation when it was captured."""
    progress: torch.Tensor
    """int64 ``[virtual_shards, 7]``: what the replica read since the last commit."""
    stored: torch.Tensor | None = None
    """The pseudo-gradient, float32 ``[numel]``, if inner steps overlap with the sync. None: the attempt computes it
    from the parameters, which do not change meanwhile.
    """


@dataclass(frozen=True)
class _RankStatistics(IntRecord):
    """One rank's share of a report. An unknown value is NaN."""

    numel: int
    loss: float
    grad_norm: float


class ContributionBuilder:
    """Measures what a replica has trained. All its ranks call each method together."""

    def __init__(
        self, connections: Connections, *, interval: Interval, committed_state: CommittedState, hooks: TrainerHooks
    ) -> None:
        self._settings = settings = connections.settings
        self._held = connections.held
        self._interval = interval
        self._committed_state = committed_state
        self._replica_group = replica_group = connections.replica_group
        self._peers = connections.peers
        self._hooks = hooks
        layouts = (fragment.layout for fragment in committed_state.fragments)
        self._layout_digest = combine(replica_group.gather_int(layout_digest(layouts)))
        # Pipeline stages may have matrices of different sizes.
        self._largest_step = max(map(float_of, replica_group.gather_int(float_bits(settings.largest_step))))
        self.repeated_outer_step: int | None = None
        """The outer step after which this replica, an outlier without peers, last trained an interval again."""
        self._rereads_until = 0
        """Up to this value of ``Interval.tokens``, the replica trains on data on which it was fenced."""

    def capture(self, stored: torch.Tensor | None = None) -> Contribution:
        """Capture this replica's contribution, with one report for all its ranks."""
        interval = self._interval
        fragment = self._committed_state.fragments[interval.fragment]
        interval.sum_labels(self._replica_group.gather)
        statistics = _RankStatistics(fragment.numel, _or_nan(interval.loss), _or_nan(interval.grad_norm))
        ranks = self._replica_group.gather_records(statistics)
        norm, largest = self._update_size(fragment)
        recent, lr_sum = self._committed_state.recent, interval.lr_sums[interval.fragment]
        numel = sum(rank.numel for rank in ranks)
        usual = recent.usual_size(interval.fragment, lr_sum=lr_sum, numel=numel, largest_step=self._largest_step)
        report = MemberReport(
            outer_step=interval.outer_step,
            quorum=self._held.key,
            tokens=interval.pending_tokens,
            labels=interval.labels_in(interval.pending_tokens),
            weight_tokens=interval.labels_in(interval.pending_tokens_of(interval.fragment)),
            finite=math.isfinite(norm),
            state_hash=self._committed_state.state_hash,
            slot=self._settings.slot,
            incarnation=self._settings.incarnation,
            step_us=round(interval.pace_s * 1e6),
            config_digest=self._settings.config_digest,
            layout_digest=self._layout_digest,
            loss=_finite_mean(rank.loss for rank in ranks),
            grad_norm=_finite_mean(rank.grad_norm for rank in ranks),
            known_changes=self._peers.membership.known_changes,
            overlaps=stored is not None,
            norm=norm,
            largest=largest,
            lr_sum=lr_sum,
            usual_norm=usual.norm,
            usual_largest=usual.largest,
            lenient=self.repeated_outer_step == interval.outer_step or not recent.knows(interval.fragment),
            rereads=interval.tokens - interval.pending_tokens_of(interval.fragment) < self._rereads_until,
            has_committed=self._settings.member in self._committed_state.members,
        )
        # Step times differ between ranks, so all use the report of rank 0.
        report = MemberReport.from_ints(self._replica_group.broadcast(report.to_ints()).wait())
        return Contribution(
            fragment=interval.fragment,
            report=report,
            trained_tokens=interval.tokens,
            progress=self._hooks.progress(),
            stored=stored,
        )

    def recheck(self, contribution: Contribution) -> Contribution:
        """Measure a contribution again before a retry. A stored one can only have stopped being finite."""
        if contribution.stored is None:
            norm, largest = self._update_size(self._committed_state.fragments[contribution.fragment])
            report = replace(contribution.report, finite=math.isfinite(norm), norm=norm, largest=largest)
        else:
            finite = self._replica_group.all(bool(torch.isfinite(contribution.stored.sum())))
            report = replace(contribution.report, finite=contribution.report.finite and finite)
        return replace(contribution, report=report)

    def expect_rereading(self) -> None:
        """Note, before an outlier heals, that its next tokens are those of the update that it gives up."""
        interval = self._interval
        self._rereads_until = interval.tokens + interval.pending_tokens_of(interval.fragment)

    def _update_size(self, fragment: FlatFragment) -> UpdateSize:
        """Return the size of the whole replica's pseudo-gradient, the same on all ranks.

        It is infinite if the frozen parameters have changed: the replica has then trained another model.
        """
        if not self._committed_state.frozen.are_sound(self._replica_group):
            return UpdateSize(math.inf, math.inf)
        by_rank = self._replica_group.gather([float_bits(value) for value in fragment.update_size()])
        sizes = [UpdateSize(*map(float_of, bits)) for bits in by_rank]
        return UpdateSize(math.hypot(*(size.norm for size in sizes)), max(size.largest for size in sizes))


class StoredGradient:
    """The pseudo-gradient of a sync that overlaps with inner steps. It holds one fragment at a time.

    A thread computes it during the next forward and backward pass, which only read the parameters.
    """

    def __init__(self, peer_group: PeerGroup, numel: int, memory: SharedMemory | None = None) -> None:
        if memory is not None and peer_group.device.type == "cpu":
            self._buffer = memory.allocate((numel,), torch.float32)
        else:
            # Touch the pages now, so that no peer waits for page faults in the first sync.
            self._buffer = torch.zeros(
                numel, dtype=torch.float32, device=peer_group.device, pin_memory=peer_group.pin_memory
            )
        self._thread = runtime.ThreadPoolExecutor(1, "pseudo_gradient")
        self._computing: runtime.Future[None] | None = None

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


def _or_nan(value: float | None) -> float:
    return math.nan if value is None else value


def _finite_mean(values: Iterable[float]) -> float:
    """Return the mean of the finite values, or NaN if there are none."""
    finite = [value for value in values if math.isfinite(value)]
    return math.fsum(finite) / len(finite) if finite else math.nan
