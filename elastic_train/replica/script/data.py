"""A script's own data on one rank: the batch at any places, and what the replicas must agree on.

A place is a sample of a dataset, or a whole batch of a loader or a stream (``data.own_dataset``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from elastic_train.config import ConfigError
from elastic_train.data import read_monitor
from elastic_train.data.own.changes import Attributes, Changes, is_plain
from elastic_train.data.own.digest import digest_of
from elastic_train.data.own.given import GivenData
from elastic_train.data.own.order import SamplerOrder
from elastic_train.data.own.samples import SampleReader, SampleTask
from elastic_train.data.own.stream import Mark, StreamReader, StreamTask
from elastic_train.data.own.workers import BATCHES_AHEAD, Workers
from elastic_train.data.own_dataset import Places, indices_at

_PROBED_BATCHES = 4
_ORDERED_AT_ONCE = 4096
"""To shuffle so many places takes little longer than for those of one small batch."""
_MARK_STEPS = 16
"""A restarted replica reads up to so many steps of a stream while its peers wait."""
_FEW_SKIPPED, _SKIPPED_SHARE = 10, 0.01
"""More samples than both of these are not left out."""
_NEXT_STAGE = "end the loop there, and train on with another join"


class StepShape(NamedTuple):
    """The batches of a step, with the replicas that the run has begun with."""

    accumulate: int
    repeat: int = 1
    replicas: int = 1
    ranks: int = 1

    @property
    def batches(self) -> int:
        return self.accumulate * self.replicas * self.ranks


class ScriptData:
    """Stands for the texts that the config names, which the run's loader reads. ``OwnData`` is all other data."""

    is_counted_in_batches = False
    samples = 0
    """The places of an epoch; 0 if that is not known."""
    digest = ""
    problem = ""
    """Why the run cannot go on with this data."""

    def __init__(self, rows: int, shape: StepShape) -> None:
        self.divisible_rows = rows
        """The places of a batch."""
        self.shape = shape
        self.passes = shape.accumulate
        self.step_places = shape.batches * rows

    def find_changed_entries(self) -> None:
        """Read the dataset's lists and arrays whole, so that ``state_dict`` has each change to them."""

    def state_dict(self) -> dict[str, Any]:
        return {"samples": self.samples}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state["samples"] != self.samples:
            unit = "batches" if self.is_counted_in_batches else "samples"
            raise ConfigError(
                f"the script's dataset has {self.samples:,} {unit} here, and had {state['samples']:,} in the run so "
                "far: give every replica and every resume the same data"
            )

    def close(self) -> None:
        """End the workers."""


class OwnData(ScriptData):
    """All ranks of a replica make it together."""

    def __init__(
        self,
        given: GivenData,
        shape: StepShape,
        gather: Callable[[str], list[str]],
        *,
        seed: int,
        order_seed: int,
        skips: bool,
    ) -> None:
        """
        Args:
            gather: returns a text of each rank.
            skips: whether to leave out a sample that raises.
        """
        self.is_counted_in_batches = given.loader is not None or given.is_stream
        super().__init__(1 if self.is_counted_in_batches else given.batch_size or 1, shape)
        self._given = given
        self._order_seed = order_seed
        self._size = 0 if given.is_stream or not hasattr(given.dataset, "__len__") else len(given.dataset)
        if not (self._size or self.is_counted_in_batches):
            raise ConfigError("the dataset of run.batches is empty")
        self._order = SamplerOrder(given) if self.is_counted_in_batches and not given.is_stream else None
        self._window = (2 * BATCHES_AHEAD + shape.repeat) * shape.batches
        reader = (
            StreamReader(given, seed, window=self._window, mark_every=_MARK_STEPS * shape.batches)
            if given.is_stream
            else SampleReader(given, seed, skips=skips)
        )
        roots = {"stream" if given.is_stream else "dataset": given.dataset, "collate_fn": given.collate}
        self._attributes = Attributes(roots | ({"sampler": given.sampler} if self._order else {}))
        self._changes: Changes = {}
        self._changed_entries: Changes = {}
        """Further ones, of single entries. They are found at any time, and reach the workers with the next epoch."""
        self._marks: dict[int, Mark] = {}
        self._furthest = 0
        """The last batch that the stream's reader was asked for."""
        self._stream_epoch = 0
        """As that reader has last told it. The script may ask once the reader is gone."""
        self._is_closed = False
        self._committed = 0
        self._skipped: set[str] = set()
        self._places_read = self._latest_epoch = 0
        self.is_resumed = False
        """Whether the state that it is about to load is a checkpoint's, and not a peer's."""
        self._is_resumable = True
        self._first_batch = given.batch_size or (
            len(self._order.at(0).indices) if self._order and given.is_batched else 1
        )
        self._workers = Workers(reader, given, self._attributes)
        try:
            self._compare_ranks(gather)
        except BaseException:
            self.close()
            raise
        # What the reading of those samples has filled is a cache.
        self._attributes.ignored.update(self._attributes.take_changed_entries())

    @property
    def ahead(self) -> int:
        """How many batches the workers can prepare."""
        return self._workers.ahead

    @property
    def samples_of_place(self) -> int:
        """As far as batches are full."""
        return self._first_batch if self.is_counted_in_batches else 1

    @property
    def has_own_epochs(self) -> bool:
        """Whether ``epoch_at`` may differ between the ranks."""
        return self._is_split and not self._is_even

    def repetition(self, place: int) -> int:
        """Return how many steps before have had the batch at that place."""
        return place // self.step_places % self.shape.repeat

    def first_time(self, place: int) -> int:
        """Return the place that this one would be without repetitions."""
        step, offset = divmod(place, self.step_places)
        return step // self.shape.repeat * self.step_places + offset

    def read(self, places: Places, upcoming: Iterable[Places] = ()) -> Any:
        """Return the batch at these places, and prepare the ``upcoming`` ones."""
        self._take_changes()
        if self.ahead and not self._given.is_stream and (epoch := self.epoch_at(places[0])) > self._latest_epoch:
            # A DataLoader's workers, too, get the dataset anew in each epoch.
            self._latest_epoch = epoch
            self._pass_on(self._changed_entries | self._attributes.take_changed_entries())
            self._changed_entries = {}
        # A replica may train the batches of others too.
        result = self._workers.read(places, upcoming, self._task, kept=4 * (self.ahead + self.passes))
        self._places_read += len(places)
        if self._given.is_stream:
            self._marks |= {mark.number: mark for mark in result.marks}
            self._stream_epoch = result.epoch
        elif result.errors:
            self._note_skipped(result.errors)
        return result.batch if self._given.deliver is None else self._given.deliver(result.batch)

    def record_at(self, places: Places) -> str:
        """Return the name under which the run would skip a batch."""
        return "" if self._given.is_stream else self._task(places).record

    def epoch_at(self, place: int) -> int:
        if self._order is not None:
            return self._order.at(self._number(place)).epoch
        if self._given.is_stream:
            if not self._is_closed:
                # A replica whose share lags behind must not lose its own position.
                self._stream_epoch = self._workers.call(
                    StreamReader.epoch_near, self._number(place), self.shape.batches
                )
            return self._stream_epoch
        return self._number(place) // self._size

    def release(self, place: int) -> None:
        """Declare that the run has trained all places before this one."""
        # The batches of a step come again, and a replica may return to the commit before its last.
        self._committed = self._number(max(0, place - 2 * self.shape.repeat * self.step_places))
        if self._order is not None:
            self._order.release(self._committed)
        for number in sorted(number for number in self._marks if number <= self._committed)[:-1]:
            del self._marks[number]

    def approach(self, place: int) -> None:
        """On a joiner: read up to there now, if it would else do so while its peers wait."""
        with read_monitor.current().wait_for_store("the script's data to be read up to the run's position"):
            if self._order is not None:
                self.release(place)
                self._order.at(self._number(place))
            elif not self._is_resumable:
                self.keep_up(place)

    def keep_up(self, place: int) -> None:
        """Read a stream on without taking a batch, so that this replica can take one over at any step."""
        if self._given.is_stream:
            self._workers.call(StreamReader.seek, self._task((place,)))

    def find_changed_entries(self) -> None:
        self._changed_entries |= self._attributes.take_changed_entries()

    def state_dict(self) -> dict[str, Any]:
        self._take_changes()
        # A cache may have been taken for a change, before any reading was seen to fill it.
        found = (self._changes | self._changed_entries).items()
        changes = {path: value for path, value in found if path not in self._attributes.ignored}
        mark = self._mark_before(self._committed)
        data = {"layout": self._layout, "digest": self.digest, "changes": changes, "epoch": self._stream_epoch}
        return super().state_dict() | {"data": data | {"mark": mark and tuple(mark)}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        # Release 0.4 had only datasets, and stored nothing more of them.
        data = state.get("data", {"layout": "", "digest": "", "changes": {}, "mark": None, "epoch": 0})
        if data["layout"] != self._layout:
            raise ConfigError(
                f"run.batches has {self._layout or 'a dataset'} here, and had {data['layout'] or 'a dataset'} in the "
                "run so far, so its position would mean other samples: go on as the run began"
            )
        super().load_state_dict(state)
        if self.digest and data["digest"] not in ("", self.digest):
            differs = "the script's dataset has other samples here than in the run so far"
            if not self.is_resumed:
                raise ConfigError(f"{differs}: give every replica the same data, and sort sets and lists of files")
            read_monitor.current().note(f"warning: {differs}, and the run goes on with these")
        self._take_changes()
        self._attributes.apply(data["changes"])
        self._changes |= self._attributes.take_changes() | data["changes"]
        self._workers.pass_on(self._changes)
        self._stream_epoch = data["epoch"]
        if data["mark"] is not None:
            self._marks[data["mark"][0]] = Mark(*data["mark"])

    def close(self) -> None:
        self._is_closed = True
        self._workers.close()

    @property
    def _layout(self) -> str:
        """All that decides which samples lie at a place."""
        shape, size = self.shape, self._given.batch_size
        parts = (
            self.is_counted_in_batches and (f"batches of {size}" if size else "a sampler's batches"),
            self._is_split and f"a part for each of {shape.ranks} ranks",
            shape.repeat > 1 and f"{shape.repeat} steps on each {self.step_places * self.samples_of_place} samples",
        )
        return " and ".join(part for part in parts if part)

    def _compare_ranks(self, gather: Callable[[str], list[str]]) -> None:
        """Find out whether the script has divided its data among the ranks, as by a ``DistributedSampler``."""
        order: list[Any] = []
        if self._given.is_stream:
            content, self._is_resumable = self._workers.call(StreamReader.probe)
        else:
            if self._order is not None:
                order = [self._indices_of(self._order.at(number).indices) for number in range(_PROBED_BATCHES)]
            indices = [index for batch in order for index in batch] if order else range(self._size)
            content = self._workers.call(SampleReader.probe, indices)
        size = self._given.batches if self.is_counted_in_batches else self._size
        own = f"{size} {digest_of(order)} {content}"
        by_rank = [text.split(" ") for text in gather(own)]
        sizes, orders, contents = (set(column) for column in zip(*by_rank, strict=True))
        contents = set() if "" in contents else contents
        self._is_split = max(len(sizes), len(orders), len(contents)) > 1
        self._is_even = len(sizes) == 1 and size > 0
        self.samples = sum(int(each[0]) for each in by_rank) if self._is_split else size
        self.digest = digest_of(sorted(orders | contents)) if contents else ""

    def _indices_of(self, drawn: Any) -> list[Any]:
        return drawn if self._given.is_batched else [drawn]

    def _number(self, place: int) -> int:
        """Return which of this rank's batches or samples lies at a place."""
        return self.first_time(place) // (self.shape.ranks if self._is_split else 1)

    def _task(self, places: Places) -> Any:
        key = self.first_time(places[0])
        if self._given.is_stream:
            number, furthest = self._number(places[0]), self._furthest
            self._furthest = number
            is_near = 0 <= number - furthest < self._window
            return StreamTask(number, None if is_near else self._mark_before(number))
        if self._order is not None:
            epoch, drawn = self._order.at(self._number(places[0]))
            return SampleTask(key, self._indices_of(drawn), epoch)
        numbers = list(map(self._number, places))
        if not self.step_places <= _ORDERED_AT_ONCE // 4 <= self._size:
            return SampleTask(key, indices_at(numbers, self._size, self._order_seed))
        parts = (divmod(number, _ORDERED_AT_ONCE) for number in numbers)
        return SampleTask(key, [_order_of(block, self._size, self._order_seed)[at] for block, at in parts])

    def _mark_before(self, number: int) -> Mark | None:
        return self._marks.get(max((each for each in self._marks if each <= number), default=-1))

    def _take_changes(self) -> None:
        """Pass on what the script has done to its data since the last batch."""
        if self._size and len(self._given.dataset) != self._size:
            self.problem = (
                f"the script's dataset had {self._size:,} samples and now has {len(self._given.dataset):,}, so an "
                f"epoch cannot have each once: {_NEXT_STAGE}"
            )
        changes = self._attributes.take_changes()
        for path, value in list(changes.items()):
            if not (path.startswith(("dataset", "collate_fn")) and is_plain(value)):
                del changes[path]
                # The run tells its own copy of the epoch.
                if not path.endswith(".epoch"):
                    self.problem = (
                        f"the script changes {path} in its loop, which a restarted replica would not get: change only "
                        f"numbers, strings or arrays of a dataset, use a method set_epoch, or {_NEXT_STAGE}"
                    )
        self._pass_on(changes)

    def _pass_on(self, changes: Changes) -> None:
        if changes:
            self._changes |= changes
            self._workers.pass_on(self._changes)

    def _note_skipped(self, errors: Mapping[str, str]) -> None:
        for record, error in errors.items():
            self._skipped.add(record)
            read_monitor.current().note(f"warning: {record} cannot be read, and is skipped ({error})", record)
        if len(self._skipped) > max(_FEW_SKIPPED, _SKIPPED_SHARE * self._places_read * self.samples_of_place):
            self.problem = (
                f"{len(self._skipped)} samples of the script's dataset cannot be read, which is over "
                f"{_SKIPPED_SHARE:.0%} of those so far: mend them, and resume the run"
            )


@lru_cache(8)
def _order_of(block: int, size: int, seed: int) -> list[int]:
    return indices_at(range(block * _ORDERED_AT_ONCE, (block + 1) * _ORDERED_AT_ONCE), size, seed)
