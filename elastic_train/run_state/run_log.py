"""Reading a run folder's log: its past from a saved state, the rest incrementally, for live and finished runs alike.

A state depends on how events and metrics are interleaved. So the past is merged by time, an order that later records do
not change, and only states on that way are saved. The tail, which is all of a short log, is read events first.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol, TypeVar

from elastic_train.events import Record, records_after
from elastic_train.run_state import log_cache
from elastic_train.run_state.log_cache import LOG_FILES, Bookmark
from elastic_train.run_state.timeline import SET_BACK_S

logger = logging.getLogger(__name__)

RecordHandler = Callable[[Record], None]

TAIL_BYTES = 2 << 20
"""The end of a log that is always read. A state is saved once it has got as far beyond the saved one."""
_SLOW_BYTES = 32 << 20
"""Reading more takes many seconds."""
_SAVE_BYTES = 64 << 20
"""A long read saves its state this often, so that an interruption loses little."""

_EVENTS, _METRICS = range(2)


class LogState(Protocol):
    """What is computed from a log."""

    def apply(self, event: Record) -> None: ...

    def apply_metrics(self, record: Record) -> None: ...


State = TypeVar("State", bound=LogState)


class RunLog:
    """The events and the metrics records of one run."""

    def __init__(
        self, run_dir: Path, *, on_event: RecordHandler, on_metrics: RecordHandler | None, after: Bookmark | None = None
    ) -> None:
        """Without `on_metrics`, only the events are read."""
        self._paths = [run_dir / name for name in LOG_FILES]
        self._handlers = [on_event] if on_metrics is None else [on_event, on_metrics]
        self._bookmark = after or Bookmark()

    def read(self) -> bool:
        """Pass all new records to the callbacks, events first. Return whether there were any."""
        before = list(self._bookmark.offsets)
        for file_index in range(len(self._handlers)):
            for record, end in self._records(file_index):
                self._dispatch(file_index, record, end)
        return self._bookmark.offsets != before

    def read_by_time(self, until: int, lead_s: float = SET_BACK_S) -> None:
        """Pass on records by time, with events `lead_s` ahead of steps, until the offsets add up to `until`."""
        streams, offsets = [self._records(_EVENTS), self._records(_METRICS)], self._bookmark.offsets
        heads = [next(stream, None) for stream in streams]
        while offsets[_EVENTS] + offsets[_METRICS] < until:
            event, step = heads
            # The step of a new incarnation must not overtake the failure of the one before.
            is_step_due = step is not None and (event is None or _time(step[0]) + lead_s < _time(event[0]))
            file_index = _METRICS if is_step_due else _EVENTS
            if (head := heads[file_index]) is None:
                return
            self._dispatch(file_index, *head)
            heads[file_index] = next(streams[file_index], None)

    def size(self) -> int:
        """Return the bytes of the files that it reads."""
        return sum(path.stat().st_size for path in self._paths[: len(self._handlers)] if path.exists())

    def _records(self, file_index: int) -> Iterator[tuple[Record | None, int]]:
        return records_after(self._paths[file_index], self._bookmark.offsets[file_index])

    def _dispatch(self, file_index: int, record: Record | None, end: int) -> None:
        self._bookmark.offsets[file_index] = end
        if record is None:
            return
        try:
            self._handlers[file_index](self._bookmark.time.shift(record, LOG_FILES[file_index]))
        except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError) as error:
            # A damaged record, or one of another program, must not hide all that follow.
            logger.warning("%s: skipped a record that is malformed: %r", self._paths[file_index], error)


def _time(record: Record | None) -> float:
    return 0.0 if record is None else record["t"]


def load_state_before_tail(run_dir: Path, state_class: type[State]) -> tuple[State, Bookmark]:
    """Return a state of all but the tail of a log, and where to read on. Go on from the saved one, and renew that."""
    state, bookmark = log_cache.load(run_dir, state_class) or (state_class(), Bookmark())
    log = RunLog(run_dir, on_event=state.apply, on_metrics=state.apply_metrics, after=bookmark)
    tail, done = log.size() - TAIL_BYTES, sum(bookmark.offsets)
    _warn_if_slow(run_dir, tail - done, logger.warning)
    for until in range(done, tail, _SAVE_BYTES):
        log.read_by_time(min(tail, until + _SAVE_BYTES))
        if sum(bookmark.offsets) - until >= TAIL_BYTES:
            log_cache.save(run_dir, state, bookmark)
    return state, bookmark


def read_events_state(run_dir: Path, state_class: type[State], say: Callable[[str], None] = logger.warning) -> State:
    """Return a state of all events, for a reader that needs no metrics. Go on from the saved one, and write nothing."""
    state, bookmark = log_cache.load(run_dir, state_class) or (state_class(), Bookmark())
    log = RunLog(run_dir, on_event=state.apply, on_metrics=None, after=bookmark)
    _warn_if_slow(run_dir, log.size() - bookmark.offsets[_EVENTS], say)
    log.read()
    return state


def _warn_if_slow(run_dir: Path, unread: int, say: Callable[[str], None]) -> None:
    if unread > _SLOW_BYTES:
        say(
            f"reading {unread / 1e6:,.0f} MB of the log in {run_dir} takes a while: its folder {log_cache.FOLDER}/ has "
            "no state of this version that covers them"
        )
