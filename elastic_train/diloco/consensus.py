"""What the members of a quorum tell each other before they exchange data, and who of them takes part in the average.

Every member gets the same rows in the same order, so each judges all of them by itself and comes to the same end.

The vote on a candidate: every member that counts must hold complete data, and the same result of it.

How much each replica counts in an average: by the tokens that it trained on, or all the same.

How many inner steps each replica trains until the next sync, so that fast and slow ones arrive together.
"""

from __future__ import annotations

import math
import struct
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Literal, TypeVar

REPORT_WIDTH = 15
"""Integers in a row."""

_Value = TypeVar("_Value", bound=Hashable)


VOTE_WIDTH = 2
"""Integers in a vote."""


@dataclass(frozen=True, kw_only=True)
class MemberReport:
    """One replica's metadata of one attempt. Hashes and digests are signed 64-bit integers."""

    outer_step: int
    """Committed syncs in its anchor."""
    tokens: int
    """Trained on in this interval; for the log."""
    weight_tokens: int
    """Trained on since this sync's fragment was last averaged; what it weighs by."""
    finite: bool
    """No NaN and no infinity in its pseudo-gradient, on all ranks."""
    state_hash: int
    """Of its anchor and momentum, over all ranks."""
    slot: int
    incarnation: int
    step_us: int
    """Microseconds per inner step; 0 if not measured."""
    config_digest: int
    layout_digest: int
    """Of the names, shapes and order of what is exchanged."""
    id_base: int
    """The highest quorum id seen before the Lighthouse last began again."""
    loss: float
    """Mean of the interval; NaN if there is none."""
    grad_norm: float
    """Mean of the interval; NaN if there is none."""
    inner_steps: int
    """Trained in this interval."""
    retired: int
    """How many slots it knows to be given up for good, of a list that all hear in the same order."""

    def to_ints(self) -> list[int]:
        """The row as ``REPORT_WIDTH`` signed 64-bit integers."""
        return [
            self.outer_step,
            self.tokens,
            self.weight_tokens,
            int(self.finite),
            self.state_hash,
            self.slot,
            self.incarnation,
            self.step_us,
            self.config_digest,
            self.layout_digest,
            self.id_base,
            float_bits(self.loss),
            float_bits(self.grad_norm),
            self.inner_steps,
            self.retired,
        ]

    @classmethod
    def from_ints(cls, values: Sequence[int]) -> MemberReport:
        """The row that ``to_ints`` gave.

        Raises:
            ValueError: not ``REPORT_WIDTH`` integers.
        """
        if len(values) != REPORT_WIDTH:
            raise ValueError(f"a row of metadata has {REPORT_WIDTH} integers, not {len(values)}")
        return cls(
            outer_step=values[0],
            tokens=values[1],
            weight_tokens=values[2],
            finite=bool(values[3]),
            state_hash=values[4],
            slot=values[5],
            incarnation=values[6],
            step_us=values[7],
            config_digest=values[8],
            layout_digest=values[9],
            id_base=values[10],
            loss=float_of(values[11]),
            grad_norm=float_of(values[12]),
            inner_steps=values[13],
            retired=values[14],
        )


class MemberStatus(Enum):
    """What a member is to the others in this attempt."""

    OK = "ok"
    """It counts in the average, and its vote counts."""
    BEHIND = "behind"
    """Its anchor is older than the newest; it takes a peer's state."""
    NON_FINITE = "non_finite"
    """Its anchor is right, but its pseudo-gradient is not a number; it heals."""
    DIVERGED = "diverged"
    """Its anchor is not the one that the others have at the same outer step; it heals."""
    FOREIGN = "foreign"
    """It runs another config or another model, so its numbers mean something else."""


def classify(rows: Sequence[MemberReport]) -> list[MemberStatus]:
    """The standing of each member, in the order of ``rows``. The same on every member; the first that applies:

    FOREIGN by config and layout, BEHIND the newest of the rest, DIVERGED from most of the newest, NON_FINITE, OK.
    Where two opinions have the same number of members, that of the lowest slot holds.
    """
    if not rows:
        return []
    kinds = [(row.config_digest, row.layout_digest) for row in rows]
    kind = majority(kinds, [row.slot for row in rows])
    home = [row for row in rows if (row.config_digest, row.layout_digest) == kind]
    newest = max(row.outer_step for row in home)
    newest_rows = [row for row in home if row.outer_step == newest]
    state = majority([row.state_hash for row in newest_rows], [row.slot for row in newest_rows])

    def standing(row: MemberReport) -> MemberStatus:
        if (row.config_digest, row.layout_digest) != kind:
            return MemberStatus.FOREIGN
        if row.outer_step < newest:
            return MemberStatus.BEHIND
        if row.state_hash != state:
            return MemberStatus.DIVERGED
        return MemberStatus.OK if row.finite else MemberStatus.NON_FINITE

    return [standing(row) for row in rows]


def majority(values: Sequence[_Value], slots: Sequence[int]) -> _Value:
    """The value that most members have; of equally frequent ones that of the lowest slot.

    Raises:
        ValueError: no members, or sequences of different lengths.
    """
    counts = Counter(values)
    value, _ = min(zip(values, slots, strict=True), key=lambda opinion: (-counts[opinion[0]], opinion[1]))
    return value


def float_bits(value: float) -> int:
    """A float as the signed 64-bit integer that carries it."""
    return int(struct.unpack("<q", struct.pack("<d", value))[0])


def float_of(bits: int) -> float:
    """The float that ``float_bits`` gave."""
    return float(struct.unpack("<d", struct.pack("<q", bits))[0])


class VoteChoice(IntEnum):
    """What a replica votes. The numbers travel."""

    NO = 0
    """Its data is not complete on every rank."""
    YES = 1
    """All its ranks hold complete data and the candidate."""
    ABSTAIN = 2
    """It has no candidate, and none is asked of it: its standing is not OK."""


@dataclass(frozen=True, kw_only=True)
class Vote:
    """One replica's vote."""

    choice: VoteChoice
    candidate: int = 0
    """Hash of the candidate over all its ranks, a signed 64-bit integer; meaningless unless it votes yes."""

    def to_ints(self) -> list[int]:
        """The vote as ``REPORT_WIDTH`` signed 64-bit integers."""
        return [int(self.choice), self.candidate]

    @classmethod
    def from_ints(cls, values: Sequence[int]) -> Vote:
        """The vote that ``to_ints`` gave.

        Raises:
            ValueError: not ``REPORT_WIDTH`` integers, or no choice.
        """
        if len(values) != VOTE_WIDTH:
            raise ValueError(f"a vote has {VOTE_WIDTH} integers, not {len(values)}")
        return cls(choice=VoteChoice(values[0]), candidate=values[1])


class VoteResult(Enum):
    """What a complete vote says."""

    PASSED = "passed"
    REFUSED = "refused"
    """Somebody whose vote counts did not vote yes, or nobody's counts."""
    MISMATCH = "mismatch"
    """All voted yes, for candidates that are not the same."""


def count_votes(votes: Sequence[Vote], standings: Sequence[MemberStatus]) -> VoteResult:
    """Count the votes of the members whose standing is OK, in whatever order the two sequences share.

    Raises:
        ValueError: sequences of different lengths.
    """
    counted = [vote for vote, standing in zip(votes, standings, strict=True) if standing is MemberStatus.OK]
    if not counted or any(vote.choice is not VoteChoice.YES for vote in counted):
        return VoteResult.REFUSED
    return VoteResult.PASSED if len({vote.candidate for vote in counted}) == 1 else VoteResult.MISMATCH


def minority(votes: Sequence[Vote], slots: Sequence[int]) -> frozenset[int]:
    """The slots that voted yes for another candidate than most; on a tie, all that differ from the lowest slot.

    Raises:
        ValueError: sequences of different lengths.
    """
    yes = [(vote.candidate, slot) for vote, slot in zip(votes, slots, strict=True) if vote.choice is VoteChoice.YES]
    if not yes:
        return frozenset()
    accepted = majority([candidate for candidate, _ in yes], [slot for _, slot in yes])
    return frozenset(slot for candidate, slot in yes if candidate != accepted)


def averaging_weights(
    tokens: Sequence[int], counted: Sequence[bool], weighting: Literal["tokens", "uniform"] = "tokens"
) -> list[float]:
    """The weight of each member's pseudo-gradient, in the order of ``tokens``.

    Args:
        tokens: tokens that each member trained on since this part of the model was last averaged.
        counted: whether a member takes part at all.
        weighting: ``diloco.weighting``. A member without tokens weighs nothing in either.

    Returns:
        Weights that sum to 1, or all 0 if nobody who counts has tokens. Who does not count weighs exactly 0.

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
    """The mean of what members report for the log, by tokens; without those that report nothing finite.

    Returns:
        Never below the least or above the greatest of what is averaged; None if nobody with tokens reports anything.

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


def steps_until_sync(step_s: Sequence[float], interval: int) -> list[int]:
    """Inner steps of each replica in the next interval, in the order of ``step_s``.

    All train for the same time ``T``, chosen so that together they train as many steps as if each trained
    ``interval``: ``T = interval * n / sum(1 / step_s)``, and a quota is ``T / step_s``, rounded, at least 1.

    Args:
        step_s: seconds per inner step; 0 where none was measured, which counts as the mean speed.
        interval: inner steps of a replica of mean speed.

    Raises:
        ValueError: ``interval`` < 1, or a time that is negative or not finite.
    """
    if interval < 1:
        raise ValueError(f"an interval has at least one inner step, not {interval}")
    if not all(0 <= s < math.inf for s in step_s):
        raise ValueError(f"no times of a step: {list(step_s)}")
    speeds = [1 / s for s in step_s if s > 0]
    if not speeds:
        return [interval] * len(step_s)
    mean = math.fsum(speeds) / len(speeds)
    return [max(1, round(interval / (s * mean))) if s > 0 else interval for s in step_s]
