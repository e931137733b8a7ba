"""What has changed in a run while it trained: its settings, the tokens that it plans, and the requests under way."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.keys import keys
from elastic_train.config.length import STEPS
from elastic_train.config.live import REPLICAS, with_settings
from elastic_train.events import Record


@dataclass(frozen=True, kw_only=True)
class Change:
    """Settings that got new values together."""

    t: float
    inner_step: int
    """They hold from the step after it. A restore moves it back to the checkpoint."""
    revision: int
    settings: dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class PendingRequest:
    """A request `scale`, `set` or `checkpoint` that has not ended."""

    t: float
    number: int
    request: str
    text: str


class _Slope(NamedTuple):
    """From `step` on, each step adds `step_tokens` to the `tokens` that were planned until there."""

    step: int
    tokens: int
    step_tokens: int
    revision: int | None = None
    """Of the commit that began it; None if the controller logged it."""


class ChangeTracker:
    """The changes in one log. `RunState` feeds it."""

    def __init__(self, replicas: int = 1) -> None:
        """`replicas` is the number in run_started."""
        self.revision = 0
        self.settings: dict[str, Any] = {}
        """By key, the present values of all that were changed."""
        self.made: list[Change] = []
        self.leaving: tuple[int, ...] = ()
        self.requests: dict[int, PendingRequest] = {}
        """By number."""
        self.moving: set[int] = set()
        """The replicas that have asked for a successor, and are not on their next hosts yet."""
        self.successors: dict[int, int] = {}
        """By replica, the latest incarnation that has started as a successor."""
        self._first_replicas = replicas
        self._slopes: list[_Slope] = []
        self._start_revision = 0
        """The one with which all replicas last began. Their own events of it tell nothing new."""

    def plan(self, steps: int, tokens: int, step_tokens: int) -> None:
        """Begin with the plan of run_started. A resumed run's holds only from its checkpoint on."""
        self._slopes = [_Slope(0, tokens - steps * step_tokens, step_tokens)]

    def begin_stage(self) -> None:
        """Forget the plan, and where a change has put its end."""
        self._slopes = []
        self.settings = {key: value for key, value in self.settings.items() if key != STEPS}

    def tokens_until(self, step: int) -> int | None:
        """Return the tokens that are planned up to a step; None if the log has no plan."""
        slope = next((slope for slope in reversed(self._slopes) if slope.step <= step), None)
        return None if slope is None else slope.tokens + (step - slope.step) * slope.step_tokens

    def applied_to(self, config: RunConfig) -> RunConfig:
        """Return the config that is in force. It stays as it is if a later release has logged another kind of value."""
        try:
            return with_settings(config, {key: value for key, value in self.settings.items() if key in keys()})
        except ConfigError:
            return config

    def is_outdated(self, event: Record) -> bool:
        """Return whether a run_changed event was superseded before it was logged."""
        revision: int = event["revision"]
        return revision < self.revision or ("replica" in event and revision <= self._start_revision)

    def on_changed(self, t: float, event: Record) -> None:
        """Apply a run_changed event that is not outdated."""
        step, revision, settings = event["inner_step"], event["revision"], event["settings"]
        # A replica logs a revision again if the commit that took it was lost. The first event then never held.
        committed = revision if "replica" in event else None
        if committed is None:
            self._start_revision = revision
        self._replan(event, committed)
        self.made = [
            replace(change, inner_step=step) if change.inner_step > step or change.revision == committed else change
            for change in self.made
        ]
        if new := {key: value for key, value in settings.items() if (key, value) not in self.settings.items()}:
            self.made.append(Change(t=t, inner_step=step, revision=revision, settings=new))
        self.revision, self.settings, self.leaving = revision, settings, tuple(event.get("leaving", ()))

    def on_control(self, t: float, event: Record) -> None:
        """Apply a control event. Only the requests that take time have a number."""
        if (number := event.get("number")) is not None:
            self.requests[number] = PendingRequest(
                t=t, number=number, request=event["request"], text=event.get("text", "")
            )

    def _replan(self, event: Record, committed: int | None) -> None:
        step, step_tokens, left = event["inner_step"], event["step_tokens"], event["steps"] - event["inner_step"]
        self._slopes = [s for s in self._slopes if s.step <= step and (committed is None or s.revision != committed)]
        if (tokens := self.tokens_until(step)) is None:
            return
        self._slopes.append(_Slope(step, tokens, step_tokens, committed))
        # Averaged gradients keep their batch. If DiLoCo follows them, its steps grow with the replicas, and
        # tokens_to_come tells how many of these there are.
        later_tokens = step_tokens * event["settings"].get(REPLICAS, self._first_replicas) // self._first_replicas
        if (more := event["tokens_to_come"] - left * step_tokens) and later_tokens != step_tokens:
            first_steps = max(0, left - more // (later_tokens - step_tokens))
            self._slopes.append(_Slope(step + first_steps, tokens + first_steps * step_tokens, later_tokens, committed))
