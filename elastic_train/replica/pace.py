"""Times a rank's inner steps, without its waits for other replicas.

A GPU runs behind its host, so there the marks are events in its stream. They are read only once they have passed, and
cost no wait.

The ranks of a replica wait for each other in every layer, so all their steps take as long as the slowest rank's. What
sets that rank apart is the work that each does alone: reading its batches, and stepping the optimizer of its shard.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from elastic_train import runtime

Mark = Any
"""A time in seconds, or a GPU's event."""

_MOST_SPANS = 1024
"""If steps are logged even more rarely, the latest ones stand for all."""
_STANDS_OUT = 1.5
"""A rank is the slowest if its work alone takes so many times as long as that of any other."""
_MICROSECONDS = 1_000_000


class _Span(NamedTuple):
    began: Mark
    ended: Mark
    tokens: int


class Pace:
    """The steps of one rank since the last ``take``."""

    def __init__(self, device: torch.device) -> None:
        self._device_type = device.type
        self._is_on_host = device.type == "cpu"
        self._steps = deque[_Span](maxlen=_MOST_SPANS)
        self._alone = deque[_Span](maxlen=_MOST_SPANS)
        self._alone_since: Mark = None

    def mark(self) -> Mark:
        """Return the moment at which the device will have done all that it was given so far."""
        if self._is_on_host:
            return runtime.monotonic()
        event = torch.Event(self._device_type, enable_timing=True)
        event.record()
        return event

    def add_step(self, began: Mark, tokens: int) -> None:
        """Record an inner step that ends now, with the tokens of the whole replica."""
        self._steps.append(_Span(began, self.mark(), tokens))

    def begin_alone(self) -> None:
        """Begin work for which no other rank is needed."""
        self._alone_since = self.mark()

    def end_alone(self) -> None:
        self._alone.append(_Span(self._alone_since, self.mark(), 0))

    def take(self, gather: Callable[[Sequence[int]], list[list[int]]], reading_s: float) -> dict[str, float]:
        """Return the fields for ``metrics.jsonl``; none before a step has ended. All ranks must call this.

        Args:
            gather: returns the numbers of all ranks.
            reading_s: the time that this rank has spent on its batches.
        """
        (step_s, tokens), (alone_s, _) = self._sum_passed(self._steps), self._sum_passed(self._alone)
        ranks = gather([tokens, round(step_s * _MICROSECONDS), round((alone_s + reading_s) * _MICROSECONDS)])
        rates = [tokens * _MICROSECONDS / time / len(ranks) for tokens, time, _ in ranks if tokens and time]
        if not rates:
            return {}
        fields: dict[str, float] = {"step_tps": float(f"{min(rates):.8g}")}
        *others, (longest, rank) = sorted((alone, rank) for rank, (_, _, alone) in enumerate(ranks))
        if others and longest > _STANDS_OUT * others[-1][0]:
            fields["slowest_rank"] = rank
        return fields

    def _sum_passed(self, spans: deque[_Span]) -> tuple[float, int]:
        seconds, tokens = 0.0, 0
        while spans and (self._is_on_host or spans[0].ended.query()):
            span = spans.popleft()
            seconds += span.ended - span.began if self._is_on_host else span.began.elapsed_time(span.ended) / 1000
            tokens += span.tokens
        return seconds, tokens
