"""The result of a simulated run, in the terms of a real run's summary."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from elastic_train.run_state.timeline import BUCKETS, ReplicaCount


class TimeAccount:
    """Assigns every second of every replica to one bucket. Moving any number of replicas takes constant time."""

    def __init__(self, replicas: int, bucket: str) -> None:
        self._count = dict.fromkeys(BUCKETS, 0) | {bucket: replicas}
        self._seconds = dict.fromkeys(BUCKETS, 0.0)
        self._t = 0.0

    def move(self, t: float, before: str, after: str, replicas: int = 1) -> None:
        """Move `replicas` replicas to another bucket at time `t`."""
        self._advance(t)
        self._count[before] -= replicas
        self._count[after] += replicas

    def seconds(self, t: float) -> dict[str, float]:
        """Return the total seconds by bucket until `t`."""
        self._advance(t)
        return dict(self._seconds)

    def _advance(self, t: float) -> None:
        elapsed, self._t = t - self._t, t
        if elapsed:
            for bucket, count in self._count.items():
                self._seconds[bucket] += count * elapsed


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """One run of one cluster."""

    seconds: float
    """Duration of the run."""
    spent: Mapping[str, float]
    """Seconds of all replicas together, by the buckets of elastic_train.run_state.timeline."""
    useful_s: float
    """Seconds of `train` that reached the final model: neither lost with a replica nor rolled back."""
    participants: Sequence[ReplicaCount]
    """Time and participant count at each change."""
    commits: int
    """Committed outer steps, steps or checkpoints, depending on the method."""
    steps: int
    """Nominal inner steps."""
    tokens: int
    """Tokens in the model at the end."""
    failures: int
    """Failures that hit a replica."""
    retired: int = 0
    """Replicas that were given up."""
    end: str = ""
    """Why the run ended early, for display."""
    open_s: float = 0.0
    """From the last commit to the time limit, if that ended the run."""

    @property
    def tokens_per_s(self) -> float:
        """The speed of training, without the start and without an interval that the time limit cut off."""
        if not self.tokens:
            return 0.0
        return self.tokens / (self.seconds - self.open_s - self.participants[0].t)

    @property
    def efficiency(self) -> float:
        """The share of all replicas' time that went into inner steps, as `status` has it."""
        return self.spent["train"] / self._total_s

    @property
    def useful(self) -> float:
        """The share of all replicas' time that reached the final model."""
        return self.useful_s / self._total_s

    @property
    def shares(self) -> dict[str, float]:
        """The share of each bucket. They add up to 1."""
        return {bucket: spent / self._total_s for bucket, spent in self.spent.items()}

    @property
    def fewest(self) -> int:
        """Fewest participants since training began."""
        return min((count for _, count in self.participants), default=0)

    @property
    def most(self) -> int:
        return max((count for _, count in self.participants), default=0)

    @property
    def mean(self) -> float:
        """Time-weighted mean of participants since training began."""
        if not self.participants:
            return 0.0
        ends = itertools.chain((t for t, _ in self.participants[1:]), (self.seconds,))
        spans = [(count, end - t) for (t, count), end in zip(self.participants, ends, strict=True)]
        total = sum(span for _, span in spans)
        return sum(count * span for count, span in spans) / total if total else float(spans[-1][0])

    @property
    def _total_s(self) -> float:
        return sum(self.spent.values()) or 1.0
