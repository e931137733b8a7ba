"""Whether the model learns, according to the log: its held-out loss from the start on, its data, and what harmed it.

A resumed run's log begins with a digest of the runs before it (`LearningHistory`), so it needs none of their folders.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from pathlib import PurePath
from typing import Any, NamedTuple, Self

from elastic_train.config import RunConfig
from elastic_train.config.mixture import source_names, training_sources
from elastic_train.config.model.parameter_count import total
from elastic_train.config.model.schema import model_title, shape_of
from elastic_train.config.script import reads_own_dataset
from elastic_train.config.validation_checks import names_held_out_data
from elastic_train.events import Record
from elastic_train.run_state.outer_steps import MAX_POINTS, RECENT, OuterSteps, ends_and_extremes, height
from elastic_train.run_state.records import SourceLoss, Validation, by_source, number

CURVE_CELLS = 200
"""A thinned curve has a point in at most this many stretches of steps, three more, and each source's first."""

RANDOM_WEIGHTS = "random"

SOURCES_NAMED = 8
"""One line names at most this many sources of a mixture."""

_COUNTS = ("failures", "drains", "fences", "spikes", "splits")


@dataclass(frozen=True, kw_only=True)
class Subject:
    """What a run trains, under the names of run_started. Empty or None: unknown."""

    model: str = ""
    parameters: int | None = None
    data: str = ""
    weights: str = ""
    """The folder of the starting weights, or `RANDOM_WEIGHTS`."""
    held_out_data: str = ""
    """What the config asks for, even if the data is too small for it. Empty also if the run evaluates nothing."""
    held_out_key: str = ""

    @classmethod
    def of(cls, event: Record) -> Self:
        """Read a run_started event."""
        return cls(**{declared.name: event[declared.name] for declared in fields(cls) if declared.name in event})

    @classmethod
    def of_config(cls, config: RunConfig) -> Self:
        """Describe a run that begins at step 0."""
        if script := config.job.script:
            data = "" if reads_own_dataset(config) else _training_data(config)
            return cls(model=PurePath(script[0]).name, data=data)
        validation = config.validation
        held_out = f"{100 * validation.holdout:g} % of the documents" if validation.enable else ""
        if names_held_out_data(config):
            held_out = _dataset(validation.dataset, validation.dataset_path)
        return cls(
            model=model_title(config.model),
            parameters=total(shape_of(config.model)),
            data=_training_data(config),
            weights=config.checkpoint.initial_load_path or RANDOM_WEIGHTS,
            held_out_data=held_out,
        )


def _training_data(config: RunConfig) -> str:
    first, *others = training_sources(config).values()
    if not others:
        return _dataset(first.dataset, first.dataset_path)
    names = source_names(config)
    more = f" and {len(names) - SOURCES_NAMED} more" if len(names) > SOURCES_NAMED else ""
    return f"a mixture of {', '.join(names[:SOURCES_NAMED])}{more}"


def _source_losses(record: Record) -> tuple[SourceLoss, ...]:
    return tuple(
        SourceLoss(
            name=name, loss=math.nan if source.get("loss") is None else source["loss"], tokens=source.get("tokens")
        )
        for name, source in by_source(record).items()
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
    """Tokens in the model by then; None if unknown."""
    held_out_tokens: int | None = None
    held_out_key: str | None = None
    """With `held_out_tokens`, it identifies what an evaluation read."""
    mixture: str | None = None
    """A digest of the sources that an evaluation read, and of how much of each; None for one dataset."""
    sources: tuple[SourceLoss, ...] = ()
    """A thinned curve has them only where a source's loss begins, and at its end."""

    @classmethod
    def of(cls, record: Record) -> Self:
        """Read a point of a run_resumed event."""
        values = {name: record.get(name) for name in cls._fields}
        loss = math.nan if values["loss"] is None else values["loss"]
        return cls(**values | {"loss": loss, "sources": _source_losses(record)})  # type: ignore[arg-type]

    def as_record(self) -> Record:
        values = self._asdict() | {"sources": [asdict(source) for source in self.sources] or None}
        return {name: value for name, value in values.items() if value is not None}

    def by_source(self) -> dict[str, LossPoint]:
        """Return each source's part as an evaluation of its own."""
        unmixed = self._replace(mixture=None, sources=())
        return {
            source.name: unmixed._replace(loss=source.loss, held_out_tokens=source.tokens) for source in self.sources
        }

    def is_comparable(self, other: LossPoint) -> bool:
        """Return whether two evaluations read the same data, as far as the log says."""
        pairs = ((self.held_out_tokens, other.held_out_tokens), (self.held_out_key, other.held_out_key))
        return self.mixture == other.mixture and all(
            value == other_value for value, other_value in pairs if value and other_value
        )


def _first_evaluation_indices(points: Sequence[LossPoint]) -> dict[str, int]:
    """Return for each source of the last point the index of its first evaluation on the same text."""
    last_by_source, first_indices = points[-1].by_source() if points else {}, dict[str, int]()
    for index, point in enumerate(points):
        if len(first_indices) == len(last_by_source):
            break
        for name, part in point.by_source().items():
            if name in last_by_source and part.is_comparable(last_by_source[name]):
                first_indices.setdefault(name, index)
    return first_indices


def thin(points: Sequence[LossPoint]) -> list[LossPoint]:
    """Return the first, the lowest and the last point, and the highest of each stretch of steps, so no spike is lost.

    A stretch is a power of two wide. So a curve stays even, however often it is extended and thinned again.
    """
    # The losses of many sources at every point would not fit a line of the log.
    ends = {len(points) - 1, *_first_evaluation_indices(points).values()}
    points = [
        point._replace(sources=()) if point.sources and k not in ends else point for k, point in enumerate(points)
    ]
    if len(points) <= CURVE_CELLS:
        return points
    width = 1 << (max(point.inner_step for point in points) // CURVE_CELLS).bit_length()
    highest: dict[int, int] = {}
    for index, point in enumerate(points):
        cell = point.inner_step // width
        if cell not in highest or _height(point) > _height(points[highest[cell]]):
            highest[cell] = index
    lowest = min(range(len(points)), key=lambda index: _height(points[index]))
    return [points[index] for index in sorted({0, lowest, *ends, *highest.values()})]


def _height(point: LossPoint) -> float:
    return height(point.loss)


@dataclass(frozen=True, kw_only=True)
class LearningHistory:
    """The loss curves and incident counts of one or more runs, under the names of run_resumed.

    The curves of runs that were resumed end at the checkpoint; their counts do not.
    """

    evaluations: Sequence[LossPoint] = ()
    intervals: Sequence[LossPoint] = ()
    failures: int = 0
    drains: int = 0
    """They are among `failures`."""
    fences: int = 0
    spikes: int = 0
    splits: int = 0

    @classmethod
    def of(cls, event: Record) -> Self:
        """Read a run_resumed event."""
        return cls(
            evaluations=[LossPoint.of(point) for point in event.get("evaluations", ())],
            intervals=[LossPoint.of(point) for point in event.get("intervals", ())],
            **{name: event.get(name, 0) for name in _COUNTS},
        )

    def as_fields(self) -> dict[str, Any]:
        """Return the fields of a run_resumed event."""
        curves = {"evaluations": self.evaluations, "intervals": self.intervals}
        return self.counts() | {name: [point.as_record() for point in curve] for name, curve in curves.items()}

    def counts(self) -> dict[str, int]:
        return {name: getattr(self, name) for name in _COUNTS}

    def followed_by(self, later: LearningHistory) -> LearningHistory:
        """Join it with the runs that went on from it."""
        return LearningHistory(
            evaluations=thin(_joined(self.evaluations, later.evaluations)),
            intervals=thin(_joined(self.intervals, later.intervals)),
            **{name: getattr(self, name) + getattr(later, name) for name in _COUNTS},
        )


def _joined(before: Sequence[LossPoint], after: Sequence[LossPoint]) -> list[LossPoint]:
    """A resumed run may evaluate its checkpoint again. That figure replaces the earlier one."""
    return [*(point for point in before if not after or point.outer_step < after[0].outer_step), *after]


def _with_single_source(point: LossPoint, name: str) -> LossPoint:
    return point._replace(sources=(SourceLoss(name=name, loss=point.loss, tokens=point.held_out_tokens),))


class HeldOutLoss(NamedTuple):
    """The evaluations that the views report."""

    first: LossPoint
    lowest: LossPoint
    """The lowest of those that read the same data as the last."""
    last: LossPoint

    @property
    def is_comparable(self) -> bool:
        """Whether the first and the last evaluation read the same data."""
        return self.first.is_comparable(self.last)


@dataclass(frozen=True, kw_only=True)
class SourceUse:
    """A source of the training data, over all resumes. None: the log does not say."""

    name: str
    tokens: int | None
    """Its tokens in the model."""
    share: float | None
    """Its share of the tokens of all sources."""
    epochs: float | None
    planned_epochs: float | None
    first: LossPoint | None
    """Its first evaluation on the same text as `last`."""
    last: LossPoint | None


@dataclass(frozen=True, kw_only=True)
class FenceRecord:
    """A replica was excluded from the average."""

    t: float
    replica: int
    cause: str
    outer_step: int | None
    inner_step: int | None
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
    margin: float | None
    checkpoint: str
    """The last good one; empty if there is none."""
    is_undone: bool = False
    """Whether the run has since gone back to a checkpoint before it."""


@dataclass(frozen=True, kw_only=True)
class Return:
    """The run went back to a good checkpoint by itself, under the names of run_went_back."""

    t: float
    cause: str
    inner_step: int
    step: int
    steps: int
    tokens: int

    @classmethod
    def of(cls, t: float, event: Record) -> Self:
        return cls(t=t, **{declared.name: event[declared.name] for declared in fields(cls)[1:]})


@dataclass(frozen=True, kw_only=True)
class Split:
    """Two living replicas committed different models at one outer step."""

    t: float
    outer_step: int
    inner_step: int | None
    replicas: tuple[int, ...]
    hashes: tuple[str, ...]


class Learning:
    """The losses of the shared model, what it has read, and a run's fences, spikes and splits. `RunState` feeds it."""

    def __init__(self, outer_steps: OuterSteps) -> None:
        self.subject = Subject()
        self.earlier: LearningHistory | None = None
        """None unless the run was resumed and its log describes the runs before."""
        self.held_out: HeldOutLoss | None = None
        """The held-out loss over all resumes; None if there is no evaluation. Its points may lack their tokens."""
        self._stage_step = -1
        """After which a script's present stage has begun."""
        self.validations: dict[int, Validation] = {}
        """This log's evaluations by outer step: the recent ones, and the older ones' `ends_and_extremes`."""
        self.fences: list[FenceRecord] = []
        self.spikes: list[Spike] = []
        self.returns: list[Return] = []
        self.splits: list[Split] = []
        self._outer_steps = outer_steps
        self._source_counts: dict[str, Record] = {}
        """The sources of the latest data_read event, by name."""
        self._counted_outer_step = 0
        """The outer step of that event."""
        self._repeating: set[str] = set()
        self._first_by_source: dict[str, LossPoint] = {}

    @property
    def sources(self) -> list[SourceUse]:
        """The sources that the latest count or the latest evaluation names; none in a log of an older release."""
        latest = {} if self.held_out is None or self.held_out.last.mixture is None else self.held_out.last.by_source()
        total_tokens = sum(source.get("tokens") or 0 for source in self._source_counts.values())
        counts = self._source_counts | {name: self._source_counts.get(name, {}) for name in latest}
        return [
            SourceUse(
                name=name,
                tokens=(tokens := count.get("tokens")),
                share=tokens / total_tokens if tokens is not None and total_tokens else None,
                epochs=count.get("epochs"),
                planned_epochs=count.get("planned_epochs"),
                first=self._first_by_source.get(name),
                last=latest.get(name),
            )
            for name, count in counts.items()
        ]

    @property
    def split_count(self) -> int:
        """How often the run has split. A fence proves one split, even if the controller saw none."""
        return len(self.splits) or int(any(fence.cause == "split" for fence in self.fences))

    def resume_from(self, earlier: LearningHistory) -> None:
        """Put the runs before a resume in front of this one."""
        self.earlier = earlier
        self._update_held_out()

    def begin_stage(self, after_step: int) -> None:
        self._stage_step = after_step
        self._update_held_out()

    def history_of_log(self, tokens_before: int | None, until: float = math.inf) -> LearningHistory:
        """Return the curves of this log up to an outer step, with its counts of incidents."""
        tokens_at, steps = dict[int, int](), self._outer_steps.by_number
        if tokens_before is not None:
            # The evaluation of the state that the run began with.
            first = min(steps, default=math.inf)
            tokens_at = {number: tokens_before for number in self.validations if number < first}
            tokens_at |= {k: tokens_before + tokens for k, tokens in self._outer_steps.running_totals(self.validations)}
        intervals = [
            LossPoint(outer_step, step.inner_step, step.loss, tokens_at.get(outer_step))
            for outer_step, step in sorted(steps.items())
            if step.loss is not None and outer_step <= until
        ]
        evaluations = [point for point in self._evaluations(tokens_at) if point.outer_step <= until]
        if len(self._source_counts) == 1:
            # A resume may add a source. The loss of this one then goes on from here.
            evaluations = [
                point if point.sources else _with_single_source(point, *self._source_counts) for point in evaluations
            ]
        return LearningHistory(
            evaluations=evaluations,
            intervals=intervals,
            fences=len(self.fences),
            spikes=len(self.spikes),
            splits=self.split_count,
        )

    def full_history(self, tokens_before: int | None) -> LearningHistory:
        """Return the thinned curves over all resumes."""
        return (self.earlier or LearningHistory()).followed_by(self.history_of_log(tokens_before))

    def on_validated(self, t: float, event: Record) -> None:
        """Apply a validated event."""
        loss = number(event, "loss")
        self.validations[event["outer_step"]] = Validation(
            t=t,
            outer_step=event["outer_step"],
            inner_step=event["inner_step"],
            loss=math.nan if loss is None else loss,
            tokens=event.get("tokens"),
            sources=_source_losses(event),
        )
        so_far, point = self.held_out, self.evaluation(event["outer_step"], None)
        is_next = so_far is not None and so_far.last.outer_step < point.outer_step and point.is_comparable(so_far.last)
        if so_far is None or not is_next or so_far.last.inner_step <= self._stage_step:
            self._update_held_out()
        else:
            self.held_out = HeldOutLoss(so_far.first, min(so_far.lowest, point, key=_height), point)
        if len(self.validations) > MAX_POINTS:
            self._thin(event["outer_step"])

    def evaluation(self, outer_step: int, tokens: int | None) -> LossPoint:
        """Return one of `validations` as a point, with that many tokens in the model."""
        validation, key = self.validations[outer_step], self.subject.held_out_key or None
        tokens_by_source = sorted(f"{source.name} {source.tokens}" for source in validation.sources)
        mixture = f"{zlib.crc32(ascii(tokens_by_source).encode()):08x}" if len(tokens_by_source) > 1 else None
        return LossPoint(
            outer_step,
            validation.inner_step,
            validation.loss,
            tokens,
            validation.tokens,
            key,
            mixture,
            validation.sources,
        )

    def on_data_read(self, event: Record) -> None:
        """Apply a data_read event. Another replica's count of a later outer step may have come first."""
        if event["outer_step"] >= self._counted_outer_step:
            self._source_counts, self._counted_outer_step = by_source(event), event["outer_step"]

    def on_data_repeats(self, source: str) -> bool:
        """Apply a data_repeats event. Return whether it only repeats that of another reader."""
        is_known = source in self._repeating
        self._repeating.add(source)
        return is_known

    def on_fenced(self, t: float, event: Record) -> None:
        """Apply a fenced event."""
        figures = {name: event.get(name) for name in ("outer_step", "norm", "usual_norm")}
        step = self._outer_steps.step_of(event.get("outer_step"))
        self.fences.append(FenceRecord(t=t, replica=event["replica"], cause=event["cause"], inner_step=step, **figures))

    def on_split(self, t: float, event: Record) -> None:
        """Apply a run_split event."""
        replicas, hashes = tuple(event["replicas"]), tuple(event.get("hashes", ()))
        step = self._outer_steps.step_of(outer_step := event["outer_step"])
        self.splits.append(Split(t=t, outer_step=outer_step, inner_step=step, replicas=replicas, hashes=hashes))

    def on_loss_spiked(self, t: float, event: Record) -> bool:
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
                margin=number(event, "margin"),
                checkpoint=event.get("checkpoint", ""),
            )
        )
        return False

    def rewind(self, outer_step: int) -> None:
        """Take back what a restore has superseded."""
        self.validations = {k: validation for k, validation in self.validations.items() if k <= outer_step}
        self.spikes = [
            replace(spike, is_undone=True) if spike.outer_step > outer_step else spike for spike in self.spikes
        ]
        if self._counted_outer_step > outer_step:
            self._source_counts, self._counted_outer_step = {}, outer_step
        self._update_held_out()

    def _thin(self, latest: int) -> None:
        points = self._evaluations({})
        kept = ends_and_extremes({point.outer_step: (point.inner_step, point.loss) for point in points[:-RECENT]})
        reported = [*(self.held_out or ()), *(points[index] for index in _first_evaluation_indices(points).values())]
        kept |= {latest, *(point.outer_step for point in (*reported, *points[-RECENT:]))}
        self.validations = {k: validation for k, validation in self.validations.items() if k in kept}

    def _update_held_out(self) -> None:
        points = _joined((self.earlier or LearningHistory()).evaluations, self._evaluations({}))
        # An earlier stage may have had another model, or another task.
        points = [point for point in points if point.inner_step > self._stage_step] or points
        comparable = [point for point in points if point.is_comparable(points[-1])]
        self.held_out = HeldOutLoss(points[0], min(comparable, key=_height), points[-1]) if points else None
        self._first_by_source = {
            name: points[index].by_source()[name] for name, index in _first_evaluation_indices(points).items()
        }

    def _evaluations(self, tokens_at: dict[int, int]) -> list[LossPoint]:
        return [self.evaluation(outer_step, tokens_at.get(outer_step)) for outer_step in sorted(self.validations)]
