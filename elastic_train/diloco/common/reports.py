"""The pure decisions of a sync: the participants, the outliers and the averaging weights.

Every member receives the same reports in the same order. So each decides locally, with the same result.

An update has two sizes: its norm, and its largest element. It is an outlier if either exceeds ``OUTLIER_RATIO`` times
the usual size, which is the largest of three:

- the lower median of the other members' updates;
- the largest update that the fragment's last syncs have averaged (``recent_syncs``);
- what the inner optimizer may do with the update's learning rates. This decides between two replicas without a
  history, and keeps a replica that hardly moves from getting a sound one fenced.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Literal, NamedTuple, TypeVar

from elastic_train.diloco.int_record import IntRecord

_Value = TypeVar("_Value", bound=Hashable)

OUTLIER_RATIO = 5.0
"""An update is an outlier if it is more than this many times the usual size.

That is far above the sound updates of tiny models, even with joins, warm-up, Muon, bfloat16, int4 or unequal speeds,
and far below an update with a few matrices of noise. It is untested on larger models.
"""
_REREAD_RATIO = 6 * OUTLIER_RATIO
"""The limit on data that has had an outlier. No gradients make Adam exceed it, with betas of 0.9 and 0.999."""
_LENIENT_RATIO = 100 * OUTLIER_RATIO
"""The limit of a lone replica without a history, or in its second try: a large update that repeats is no accident."""


@dataclass(frozen=True, kw_only=True)
class MemberReport(IntRecord):
    """One replica's metadata of one attempt. Hashes and digests are signed 64-bit integers."""

    outer_step: int
    """Committed syncs in its anchor."""
    quorum: int = 0
    """With ``outer_step``, the ``CommitId`` of that anchor."""
    tokens: int = 0
    """Tokens trained in this interval, for the log."""
    labels: int = 0
    """Those of them that count in the loss. They weight the means of loss and gradient norm."""
    weight_tokens: int = 0
    """Labels trained on since this fragment's last sync. They determine the replica's weight."""
    finite: bool
    """No NaN and no infinity in its pseudo-gradient, on all ranks."""
    state_hash: int
    """Hash of its anchor and momentum, over all ranks."""
    slot: int
    incarnation: int
    step_us: int = 0
    """Microseconds per inner step; 0 if not measured."""
    config_digest: int
    layout_digest: int
    """Hash of the names, shapes and order of the exchanged tensors."""
    loss: float = math.nan
    """Mean of the interval; NaN if there is none."""
    grad_norm: float = math.nan
    """Mean of the interval; NaN if there is none."""
    known_changes: int
    """How many changes of the run it has received (``diloco/revision.py``)."""
    overlaps: bool = False
    """Whether it trains on during this sync, and so reads samples that the commit will not have."""
    data_slot: int = 0
    """With averaged gradients: the slot whose micro-batches it trains if the batch shrinks. Mostly its own."""
    passes: int = 1
    """With averaged gradients: the micro-batches of each slot."""
    norm: float = 0.0
    """Euclidean norm of its pseudo-gradient, over all ranks; with averaged gradients, of its weights and moments."""
    largest: float = 0.0
    """Largest magnitude in its pseudo-gradient. One ruined weight of billions hardly shows in the norm."""
    lr_sum: float = 0.0
    """Sum of the learning rates of the inner steps in its pseudo-gradient."""
    usual_norm: float = 0.0
    """What the last syncs suggest for ``norm``; 0 if unknown."""
    usual_largest: float = 0.0
    """The same for ``largest``."""
    lenient: bool = False
    """The last syncs prove little: there are none, or it has trained this interval twice."""
    rereads: bool = False
    """It was fenced as an outlier on some of this data, which may have been the cause."""
    has_committed: bool = False
    """Its state is from a commit of its own, in which it agreed with its peers', and is not a copy."""


class MemberStatus(Enum):
    """A member's role in an attempt."""

    OK = "ok"
    """It is a participant: it counts in the average and in the vote."""
    BEHIND = "behind"
    """Its anchor is older than the newest; it catches up."""
    NON_FINITE = "non_finite"
    """Its anchor is right, but its pseudo-gradient is not finite; it heals."""
    OUTLIER = "outlier"
    """Its anchor is right, but its pseudo-gradient is far larger than its peers' and the last ones; it heals."""
    DIVERGED = "diverged"
    """Its anchor differs from the majority's at the same outer step; it heals."""
    FOREIGN = "foreign"
    """It runs another config or model, so its data is incompatible."""


def classify(reports: Sequence[MemberReport]) -> list[MemberStatus]:
    """Return each member's status, in the order of ``reports``. The first that applies wins:

    FOREIGN by config and layout, BEHIND the newest of the rest, DIVERGED from most of the newest, NON_FINITE,
    OUTLIER among the rest, OK. The lowest slot breaks a tie.
    """
    if not reports:
        return []
    # Joiners without a state must not outvote the replicas that have one.
    holders = [report for report in reports if report.outer_step >= 0] or reports
    digests = [(report.config_digest, report.layout_digest) for report in holders]
    common_digests = majority(digests, [report.slot for report in holders])
    compatible = [report for report in reports if (report.config_digest, report.layout_digest) == common_digests]
    newest = max(report.outer_step for report in compatible)
    newest_rows = [report for report in compatible if report.outer_step == newest]
    voters = [report for report in newest_rows if report.has_committed] or newest_rows
    # Before the first commit a replica may have begun with a damaged state, which must not win a tie.
    voters = sorted(voters, key=lambda report: (not (report.finite or report.has_committed), report.slot))
    state = majority([report.state_hash for report in voters], range(len(voters)))

    def status_of(report: MemberReport) -> MemberStatus:
        if (report.config_digest, report.layout_digest) != common_digests:
            return MemberStatus.FOREIGN
        if report.outer_step < newest:
            return MemberStatus.BEHIND
        if report.state_hash != state:
            return MemberStatus.DIVERGED
        return MemberStatus.OK if report.finite else MemberStatus.NON_FINITE

    statuses = [status_of(report) for report in reports]
    outliers = _outliers(
        [report for report, status in zip(reports, statuses, strict=True) if status is MemberStatus.OK]
    )
    return [
        MemberStatus.OUTLIER if report.slot in outliers else status
        for report, status in zip(reports, statuses, strict=True)
    ]


def participants_of(reports: Sequence[MemberReport]) -> list[MemberReport]:
    """Return the reports of the members that count in the average."""
    return [report for report, status in zip(reports, classify(reports), strict=True) if status is MemberStatus.OK]


class UpdateSize(NamedTuple):
    """The size of a pseudo-gradient."""

    norm: float
    """Euclidean."""
    largest: float
    """The largest magnitude."""


@dataclass(frozen=True)
class Excess:
    """An update's norm or its largest element, whichever is further above the usual."""

    size: float
    usual: float
    """0 if unknown."""

    @property
    def ratio(self) -> float:
        return self.size / self.usual if self.usual else 0.0


def scaled_up(size: float, lr_sum: float, to_lr_sum: float) -> float:
    """Return the size that an update could have had with more steps or higher learning rates.

    It is never scaled down: rounding, and what a merge keeps, do not shrink with the steps.
    """
    return size * max(1.0, to_lr_sum / lr_sum) if lr_sum else size


class _SortedSizes(NamedTuple):
    norms: list[float]
    elements: list[float]


class PeerSizes:
    """The sizes of the members' updates. They are sorted once for each ``lr_sum``, not once for each member."""

    def __init__(self, members: Sequence[MemberReport]) -> None:
        self._trained = {report.slot: report for report in members if report.lr_sum}
        self._sorted: dict[float, _SortedSizes] = {}

    def of_peers(self, report: MemberReport) -> UpdateSize | None:
        """Return the median norm and largest element of the other members' updates; None if none has trained."""
        own = self._trained.get(report.slot)
        count = len(self._trained) - (own is not None)
        if not count:
            return None
        if report.lr_sum not in self._sorted:
            norms, elements = zip(*(_scaled_sizes(peer, report.lr_sum) for peer in self._trained.values()), strict=True)
            self._sorted[report.lr_sum] = _SortedSizes(sorted(norms), sorted(elements))
        # The lower median: of two peers, a faulty one must not hide this one.
        middle = (count - 1) // 2
        own_sizes = (math.nan, math.nan) if own is None else _scaled_sizes(own, report.lr_sum)
        norm, largest = (
            sizes[middle + (own_size <= sizes[middle])]
            for sizes, own_size in zip(self._sorted[report.lr_sum], own_sizes, strict=True)
        )
        return UpdateSize(norm, largest)

    def excess(self, report: MemberReport) -> Excess:
        """Compare an update with the last syncs and with the median of the other members, whichever is larger."""
        norm, largest = self.of_peers(report) or (0.0, 0.0)
        return max(
            Excess(report.norm, max(report.usual_norm, norm)),
            Excess(report.largest, max(report.usual_largest, largest)),
            key=lambda measure: measure.ratio,
        )


def _scaled_sizes(report: MemberReport, lr_sum: float) -> UpdateSize:
    return UpdateSize(scaled_up(report.norm, report.lr_sum, lr_sum), scaled_up(report.largest, report.lr_sum, lr_sum))


def excess(report: MemberReport, members: Sequence[MemberReport]) -> Excess:
    """As ``PeerSizes.excess``, for one member."""
    return PeerSizes(members).excess(report)


def is_excused(report: MemberReport, participants: Sequence[MemberReport]) -> bool:
    """Return whether a participant's update is no outlier only because its data is read again."""
    return report.rereads and excess(report, participants).ratio > OUTLIER_RATIO


def _limit(report: MemberReport, sizes: PeerSizes) -> float:
    if report.lenient and sizes.of_peers(report) is None:
        return _LENIENT_RATIO
    return _REREAD_RATIO if report.rereads else OUTLIER_RATIO


def _outliers(members: Sequence[MemberReport]) -> set[int]:
    """Return the slots whose updates are outliers. Of several members, at least one is none."""
    sizes = PeerSizes(members)
    ratios = {report.slot: sizes.excess(report).ratio for report in members}
    outliers = {report.slot for report in members if ratios[report.slot] > _limit(report, sizes)}
    if len(outliers) == len(members) > 1:
        outliers.remove(min(outliers, key=lambda slot: (ratios[slot], slot)))
    return outliers


def majority(values: Sequence[_Value], slots: Sequence[int]) -> _Value:
    """Return the most frequent value. The lowest slot breaks a tie.

    Raises:
        ValueError: no members, or sequences of different lengths.
    """
    counts = Counter(values)
    value, _ = min(zip(values, slots, strict=True), key=lambda opinion: (-counts[opinion[0]], opinion[1]))
    return value


def averaging_weights(
    tokens: Sequence[int], counted: Sequence[bool], weighting: Literal["tokens", "uniform"] = "tokens"
) -> list[float]:
    """Return the weight of each member's pseudo-gradient, in the order of ``tokens``.

    Args:
        tokens: labels that each member trained on since this part of the model was last averaged.
        counted: whether a member takes part at all.
        weighting: ``diloco.weighting``. A member without tokens weighs nothing in either.

    Returns:
        Weights that sum to 1, or all 0 if no participant has tokens. Excluded members get exactly 0.

    Raises:
        ValueError: a negative number of tokens, or sequences of different lengths.
    """
    if any(n < 0 for n in tokens):
        raise ValueError(f"negative tokens: {list(tokens)}")
    mass = [
        (n if weighting == "tokens" else min(n, 1)) if counts else 0 for n, counts in zip(tokens, counted, strict=True)
    ]
    total = sum(mass)
    return [part / total if total else 0.0 for part in mass]


def weighted_mean(values: Sequence[float | None], tokens: Sequence[int]) -> float | None:
    """Return the token-weighted mean of the members' finite values, for the log.

    Returns:
        A value within the range of the inputs. None if no member with tokens has a finite value.

    Raises:
        ValueError: sequences of different lengths.
    """
    known = [(v, n) for v, n in zip(values, tokens, strict=True) if v is not None and math.isfinite(v) and n > 0]
    if not known:
        return None
    total = sum(n for _, n in known)
    mean = math.fsum(v * (n / total) for v, n in known)
    # The products are rounded before they are added, tiny values even to 0.
    return min(max(mean, min(v for v, _ in known)), max(v for v, _ in known))
