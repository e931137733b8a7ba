"""Whether the model learns, according to the log: its held-out loss from the start on, and what harmed it.

A resumed run's log begins with a digest of the runs before it (`Earlier`), so that it needs none of their folders.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple, Self

from elastic_train.config import RunConfig
from elastic_train.config.model_schema import model_title, shape_of
from elastic_train.config.parameter_count import total
from elastic_train.config.validation_checks import names_held_out_data
from elastic_train.events import Record
from elastic_train.run_records import OuterSteps, Validation, number

CURVE_CELLS = 200
"""A thinned curve has a point in at most this many stretches of steps, and three more."""

RANDOM_WEIGHTS = "random"


@dataclass(frozen=True, kw_only=True)
class Subject:
    """What a run trains, under the names of run_started. Empty or None: unknown."""

    model: str = ""
    parameters: int | None = None
    data: str = ""
    weights: str = ""
    """The folder of the starting weights, or `RANDOM_WEIGHTS`."""
    held_out_data: str = ""
    """Empty also if the run evaluates nothing."""
    held_out_key: str = ""

    @classmethod
    def of(cls, event: Record) -> Self:
        """Read a run_started event."""
        return cls(**{each.name: event[each.name] for each in fields(cls) if each.name in event})

    @classmethod
    def of_config(cls, config: RunConfig) -> Self:
        """Describe a run that begins at step 0."""
        training, validation = config.training, config.validation
        held_out = f"{100 * validation.holdout:g} % of the documents" if validation.enable else ""
        if names_held_out_data(config):
            held_out = _dataset(validation.dataset, validation.dataset_path)
        return cls(
            model=model_title(config.model),
            parameters=total(shape_of(config.model)),
            data=_dataset(training.dataset, training.dataset_path),
            weights=config.checkpoint.initial_load_path or RANDOM_WEIGHTS,
            held_out_data=held_out,
        )


def _dataset(name: str, path: str | None) -> str:
    return f"{name} at {path}" if path else name


class LossPoint(NamedTuple):
    """A loss after an outer step."""

    outer_step: int
    inner_step: int
    loss: float
    """NaN if it was not finite."""
    tokens: int | None = None
    """In the model by then; None if unknown."""
    held_out_tokens: int | None = None
    held_out_key: str | None = None
    """With `held_out_tokens`, it identifies what an evaluation read."""

    @classmethod
    def of(cls, record: Record) -> Self:
        """Read a point of a run_resumed event."""
        known = {name: record.get(name) for name in cls._fields}
        return cls(**known | {"loss": math.nan if known["loss"] is None else known["loss"]})  # type: ignore[arg-type]

    def as_record(self) -> Record:
        return {name: value for name, value in self._asdict().items() if value is not None}

    def is_comparable(self, other: LossPoint) -> bool:
        """Return whether two evaluations read the same data, as far as the log says."""
        pairs = ((self.held_out_tokens, other.held_out_tokens), (self.held_out_key, other.held_out_key))
        return all(mine == theirs for mine, theirs in pairs if mine and theirs)


def thin(points: Sequence[LossPoint]) -> list[LossPoint]:
    """Return the first, the lowest and the last point, and the highest of each stretch of steps, so no spike is lost.

    A stretch is a power of two wide. So a curve stays even, however often it is extended and thinned again.
    """
    if len(points) <= CURVE_CELLS:
        return list(points)
    width = 1 << (max(point.inner_step for point in points) // CURVE_CELLS).bit_length()
    highest: dict[int, int] = {}
    for place, point in enumerate(points):
        cell = point.inner_step // width
        if cell not in highest or _height(point) > _height(points[highest[cell]]):
            highest[cell] = place
    lowest = min(range(len(points)), key=lambda place: _height(points[place]))
    return [points[place] for place in sorted({0, lowest, len(points) - 1, *highest.values()})]


def _height(point: LossPoint) -> float:
    return math.inf if math.isnan(point.loss) else point.loss


@dataclass(frozen=True, kw_only=True)
class Earlier:
    """The runs that led to a checkpoint, under the names of run_resumed. The curves end there; the counts do not."""

    evaluations: Sequence[LossPoint] = ()
    intervals: Sequence[LossPoint] = ()
    failures: int = 0
    fences: int = 0
    spikes: int = 0

    @classmethod
    def of(cls, event: Record) -> Self:
        """Read a run_resumed event."""
        return cls(
            evaluations=[LossPoint.of(point) for point in event.get("evaluations", ())],
            intervals=[LossPoint.of(point) for point in event.get("intervals", ())],
            failures=event.get("failures", 0),
            fences=event.get("fences", 0),
            spikes=event.get("spikes", 0),
        )

    def as_fields(self) -> dict[str, Any]:
        """Return the fields of a run_resumed event."""
        curves = {"evaluations": self.evaluations, "intervals": self.intervals}
        return self.counts() | {name: [point.as_record() for point in curve] for name, curve in curves.items()}

    def counts(self) -> dict[str, int]:
        return {"failures": self.failures, "fences": self.fences, "spikes": self.spikes}

    def then(self, later: Earlier) -> Earlier:
        """Join it with the runs that went on from it."""
        return Earlier(
            evaluations=thin(_joined(self.evaluations, later.evaluations)),
            intervals=thin(_joined(self.intervals, later.intervals)),
            failures=self.failures + later.failures,
            fences=self.fences + later.fences,
            spikes=self.spikes + later.spikes,
        )


def _joined(before: Sequence[LossPoint], after: Sequence[LossPoint]) -> list[LossPoint]:
    """A resumed run may evaluate its checkpoint again. That figure replaces the earlier one."""
    return [*(point for point in before if not after or point.outer_step < after[0].outer_step), *after]


class HeldOutLoss(NamedTuple):
    """The evaluations to tell of."""

    first: LossPoint
    lowest: LossPoint
    """Of those that read the same data as the last."""
    last: LossPoint

    @property
    def is_comparable(self) -> bool:
        """Whether the first and the last evaluation read the same data."""
        return self.first.is_comparable(self.last)


@dataclass(frozen=True, kw_only=True)
class FenceRecord:
    """A replica was excluded from the average."""

    t: float
    replica: int
    cause: str
    outer_step: int | None
    norm: float | None
    usual_norm: float | None


@dataclass(frozen=True, kw_only=True)
class Spike:
    """The loss of all replicas spiked together."""

    t: float
    outer_step: int
    inner_step: int
    loss: float | None
    usual_loss: float | None
    checkpoint: str
    """The last good one; empty if there is none."""
    is_undone: bool = False
    """Whether the run has since gone back to a checkpoint before it."""


class Learning:
    """The losses of the shared model, and the fences and spikes of a run. `RunState` feeds it."""

    def __init__(self, outer_steps: OuterSteps) -> None:
        self.subject = Subject()
        self.earlier: Earlier | None = None
        """None unless the run was resumed and its log tells of the runs before."""
        self.held_out: HeldOutLoss | None = None
        """Over all resumes; None if there is no evaluation. Its points may lack their tokens."""
        self.validations: dict[int, Validation] = {}
        """Of this log, by outer step."""
        self.fences: list[FenceRecord] = []
        self.spikes: list[Spike] = []
        self._outer_steps = outer_steps

    def go_on_from(self, earlier: Earlier) -> None:
        """Put the runs before a resume in front of this one."""
        self.earlier = earlier
        self._sum_up()

    def of_this_log(self, tokens_before: int | None, until: float = math.inf) -> Earlier:
        """Return the whole curves of this log up to an outer step, with its fences and spikes."""
        tokens_at, intervals, tokens = dict[int, int](), list[LossPoint](), tokens_before or 0
        if tokens_before is not None:
            # The evaluation of the state that the run began with.
            first = min(self._outer_steps.by_number, default=math.inf)
            tokens_at = {number: tokens for number in self.validations if number < first}
        for outer_step, step in sorted(self._outer_steps.by_number.items()):
            tokens += step.tokens
            if tokens_before is not None:
                tokens_at[outer_step] = tokens
            if step.loss is not None and outer_step <= until:
                intervals.append(LossPoint(outer_step, step.inner_step, step.loss, tokens_at.get(outer_step)))
        evaluations = [point for point in self._evaluations(tokens_at) if point.outer_step <= until]
        return Earlier(evaluations=evaluations, intervals=intervals, fences=len(self.fences), spikes=len(self.spikes))

    def from_the_start(self, tokens_before: int | None) -> Earlier:
        """Return the thinned curves over all resumes."""
        return (self.earlier or Earlier()).then(self.of_this_log(tokens_before))

    def evaluated(self, t: float, event: Record) -> None:
        """Apply a validated event."""
        loss = number(event, "loss")
        self.validations[event["outer_step"]] = Validation(
            t=t,
            outer_step=event["outer_step"],
            inner_step=event["inner_step"],
            loss=math.nan if loss is None else loss,
            tokens=event.get("tokens"),
        )
        so_far, point = self.held_out, self._point(self.validations[event["outer_step"]], None)
        if so_far is None or point.outer_step <= so_far.last.outer_step or not point.is_comparable(so_far.last):
            self._sum_up()
        else:
            self.held_out = HeldOutLoss(so_far.first, min(so_far.lowest, point, key=_height), point)

    def fenced(self, t: float, event: Record) -> None:
        """Apply a fenced event."""
        figures = {name: event.get(name) for name in ("outer_step", "norm", "usual_norm")}
        self.fences.append(FenceRecord(t=t, replica=event["replica"], cause=event["cause"], **figures))

    def spiked(self, t: float, event: Record) -> bool:
        """Apply a loss_spiked event. Return whether it only repeats that of another replica."""
        if any(spike.outer_step == event["outer_step"] and not spike.is_undone for spike in self.spikes):
            return True
        self.spikes.append(
            Spike(
                t=t,
                outer_step=event["outer_step"],
                inner_step=event["inner_step"],
                loss=number(event, "loss"),
                usual_loss=number(event, "usual_loss"),
                checkpoint=event.get("checkpoint", ""),
            )
        )
        return False

    def rewind(self, outer_step: int) -> None:
        """Take back what a restore has superseded."""
        self.validations = {k: each for k, each in self.validations.items() if k <= outer_step}
        self.spikes = [replace(each, is_undone=True) if each.outer_step > outer_step else each for each in self.spikes]
        self._sum_up()

    def _sum_up(self) -> None:
        points = _joined((self.earlier or Earlier()).evaluations, self._evaluations({}))
        alike = [point for point in points if point.is_comparable(points[-1])]
        self.held_out = HeldOutLoss(points[0], min(alike, key=_height), points[-1]) if points else None

    def _evaluations(self, tokens_at: dict[int, int]) -> list[LossPoint]:
        return [self._point(each, tokens_at.get(outer_step)) for outer_step, each in sorted(self.validations.items())]

    def _point(self, each: Validation, tokens: int | None) -> LossPoint:
        key = self.subject.held_out_key or None
        return LossPoint(each.outer_step, each.inner_step, each.loss, tokens, each.tokens, key)
