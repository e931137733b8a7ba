"""The pure decisions of a sync: the participants, the vote's result, averaging weights and step quotas.

Every member receives the same reports and votes in the same order. So each decides locally, with the same result.
"""

from __future__ import annotations

import math
import struct
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum
from functools import cache
from typing import Literal, Self, TypeVar, get_type_hints

_Value = TypeVar("_Value", bound=Hashable)
_field_types: Callable[[type], dict[str, type]] = cache(get_type_hints)


def float_bits(value: float) -> int:
    """Return the bits of a float as a signed 64-bit integer."""
    return int(struct.unpack("<q", struct.pack("<d", value))[0])


def float_of(bits: int) -> float:
    """Invert ``float_bits``."""
    return float(struct.unpack("<d", struct.pack("<q", bits))[0])


class IntRecord:
    """Base of dataclasses that collectives carry as one signed 64-bit integer per field.

    A field is an ``int``, a ``bool``, a ``float`` or an ``IntEnum``.
    """

    def to_ints(self) -> list[int]:
        """Encode the fields in their order."""
        return [
            float_bits(getattr(self, name)) if kind is float else int(getattr(self, name))
            for name, kind in _field_types(type(self)).items()
        ]

    @classmethod
    def from_ints(cls, values: Sequence[int]) -> Self:
        """Invert ``to_ints``. Raise ValueError for a wrong length or an invalid enum value."""
        types = _field_types(cls)
        if len(values) != len(types):
            raise ValueError(f"a {cls.__name__} has {len(types)} integers, not {len(values)}")
        pairs = zip(types.items(), values, strict=True)
        return cls(**{name: float_of(value) if kind is float else kind(value) for (name, kind), value in pairs})


@dataclass(frozen=True, kw_only=True)
class MemberReport(IntRecord):
    """One replica's metadata of one attempt. Hashes and digests are signed 64-bit integers."""

    outer_step: int
    """Committed syncs in its anchor."""
    tokens: int
    """Tokens trained in this interval, for the log."""
    weight_tokens: int
    """Tokens trained since this fragment's last sync. They determine the replica's weight."""
    finite: bool
    """No NaN and no infinity in its pseudo-gradient, on all ranks."""
    state_hash: int
    """Hash of its anchor and momentum, over all ranks."""
    slot: int
    incarnation: int
    step_us: int
    """Microseconds per inner step; 0 if not measured."""
    config_digest: int
    layout_digest: int
    """Hash of the names, shapes and order of the exchanged tensors."""
    id_base: int
    """The highest quorum id seen before the Lighthouse's last restart."""
    loss: float
    """Mean of the interval; NaN if there is none."""
    grad_norm: float
    """Mean of the interval; NaN if there is none."""
    inner_steps: int
    """Inner steps trained in this interval."""
    retired: int
    """Length of its list of retired slots. All replicas receive that list in the same order."""


class MemberStatus(Enum):
    """A member's role in an attempt."""

    OK = "ok"
    """It is a participant: it counts in the average and in the vote."""
    BEHIND = "behind"
    """Its anchor is older than the newest; it catches up."""
    NON_FINITE = "non_finite"
    """Its anchor is right, but its pseudo-gradient is not finite; it heals."""
    DIVERGED = "diverged"
    """Its anchor differs from the majority's at the same outer step; it heals."""
    FOREIGN = "foreign"
    """It runs another config or model, so its data is incompatible."""


def classify(rows: Sequence[MemberReport]) -> list[MemberStatus]:
    """Return each member's status, in the order of ``rows``. The first that applies wins:

    FOREIGN by config and layout, BEHIND the newest of the rest, DIVERGED from most of the newest, NON_FINITE, OK.
    The lowest slot breaks a tie.
    """
    if not rows:
        return []
    kinds = [(row.config_digest, row.layout_digest) for row in rows]
    kind = majority(kinds, [row.slot for row in rows])
    home = [row for row in rows if (row.config_digest, row.layout_digest) == kind]
    newest = max(row.outer_step for row in home)
    newest_rows = [row for row in home if row.outer_step == newest]
    state = majority([row.state_hash for row in newest_rows], [row.slot for row in newest_rows])

    def status(row: MemberReport) -> MemberStatus:
        if (row.config_digest, row.layout_digest) != kind:
            return MemberStatus.FOREIGN
        if row.outer_step < newest:
            return MemberStatus.BEHIND
        if row.state_hash != state:
            return MemberStatus.DIVERGED
        return MemberStatus.OK if row.finite else MemberStatus.NON_FINITE

    return [status(row) for row in rows]


def majority(values: Sequence[_Value], slots: Sequence[int]) -> _Value:
    """Return the most frequent value. The lowest slot breaks a tie.

    Raises:
        ValueError: no members, or sequences of different lengths.
    """
    counts = Counter(values)
    value, _ = min(zip(values, slots, strict=True), key=lambda opinion: (-counts[opinion[0]], opinion[1]))
    return value


class VoteChoice(IntEnum):
    """A replica's choice. The values are part of the wire format."""

    NO = 0
    """Its data is not complete on every rank."""
    YES = 1
    """All its ranks hold complete data and the candidate."""
    ABSTAIN = 2
    """It is no participant, so it needs no candidate."""


@dataclass(frozen=True, kw_only=True)
class Vote(IntRecord):
    """One replica's vote."""

    choice: VoteChoice
    candidate: int = 0
    """Hash of the candidate over all its ranks, a signed 64-bit integer; meaningless unless it votes yes."""


class VoteResult(Enum):
    """The result of a complete vote."""

    PASSED = "passed"
    REFUSED = "refused"
    """A participant did not vote yes, or there is no participant."""
    MISMATCH = "mismatch"
    """All participants voted yes, but for different candidates."""


def count_votes(votes: Sequence[Vote], statuses: Sequence[MemberStatus]) -> VoteResult:
    """Count the participants' votes. Both sequences list the members in the same order.

    Raises:
        ValueError: sequences of different lengths.
    """
    counted = [vote for vote, status in zip(votes, statuses, strict=True) if status is MemberStatus.OK]
    if not counted or any(vote.choice is not VoteChoice.YES for vote in counted):
        return VoteResult.REFUSED
    return VoteResult.PASSED if len({vote.candidate for vote in counted}) == 1 else VoteResult.MISMATCH


def minority(votes: Sequence[Vote], slots: Sequence[int]) -> frozenset[int]:
    """Return the slots that voted yes for another candidate than the majority. The lowest slot breaks a tie.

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
    """Return the weight of each member's pseudo-gradient, in the order of ``tokens``.

    Args:
        tokens: tokens that each member trained on since this part of the model was last averaged.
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


def steps_until_sync(step_s: Sequence[float], interval: int) -> list[int]:
    """Return each replica's inner steps for the next interval, so that fast and slow ones arrive together.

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
        raise ValueError(f"step times must be finite and not negative: {list(step_s)}")
    speeds = [1 / s for s in step_s if s > 0]
    if not speeds:
        return [interval] * len(step_s)
    mean = math.fsum(speeds) / len(speeds)
    return [max(1, round(interval / (s * mean))) if s > 0 else interval for s in step_s]
