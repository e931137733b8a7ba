"""Count the tokens that a run committed to its global model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from elastic_train.events import Record


@dataclass(frozen=True, kw_only=True)
class Goodput:
    """Committed tokens and the time they took."""

    tokens: int
    seconds: float

    @property
    def per_minute(self) -> float:
        """Tokens a minute; 0 where no time has passed."""
        return 60 * self.tokens / self.seconds if self.seconds > 0 else 0.0


def goodput(events: Sequence[Record], seconds: float) -> Goodput:
    """Count the tokens committed within ``seconds`` of the run's first inner step.

    Tokens that a replica died before logging are not counted. Tokens that a restore rolled back are subtracted.
    """
    began = next((event["t"] for event in events if event["event"] == "first_step"), None)
    if began is None:
        return Goodput(tokens=0, seconds=seconds)
    tokens_by_step: dict[int, int] = {}
    for event in events:
        if event["t"] > began + seconds:
            continue
        if event["event"] == "run_restored":
            tokens_by_step = {step: tokens for step, tokens in tokens_by_step.items() if step <= event["outer_step"]}
        elif event["event"] in ("sync_committed", "caught_up"):
            step = event["outer_step"]
            tokens_by_step[step] = tokens_by_step.get(step, 0) + event.get("tokens", 0)
    return Goodput(tokens=sum(tokens_by_step.values()), seconds=seconds)


def goodput_of_whole_intervals(events: Sequence[Record], seconds: float) -> Goodput:
    """As ``goodput``, but end with the last outer step in that time. A cut interval would slow a short run's rate."""
    began = next((event["t"] for event in events if event["event"] == "first_step"), 0.0)
    commits = [event for event in events if event["event"] == "sync_committed"]
    last = max((event["outer_step"] for event in commits if event["t"] <= began + seconds), default=None)
    counted = [event for event in commits if last is not None and event["outer_step"] <= last]
    ended = max((event["t"] for event in counted), default=began)
    return Goodput(tokens=sum(event["tokens"] for event in counted), seconds=ended - began)
