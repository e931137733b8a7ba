"""Incremental reading of a run folder's log, for live and finished runs alike."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

from elastic_train.events import Record, read_records
from elastic_train.timeline import SteadyTime

logger = logging.getLogger(__name__)

Take = Callable[[Record], None]


class RunLog:
    """The events and the metrics records of one run."""

    def __init__(self, run_dir: Path, *, on_event: Take, on_metrics: Take) -> None:
        self._files = ((run_dir / "events.jsonl", on_event), (run_dir / "metrics.jsonl", on_metrics))
        self._offsets = [0, 0]
        self._time = SteadyTime()

    def read(self) -> bool:
        """Pass all new records to the callbacks, events first. Return whether there were any."""
        news = False
        for which, (path, take) in enumerate(self._files):
            while True:
                records, after = read_records(path, self._offsets[which])
                if after == self._offsets[which]:
                    break
                news = True
                self._offsets[which] = after
                for record in records:
                    try:
                        take(self._time.shifted(record, path.name))
                    except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError) as error:
                        # A damaged record, or one of another program, must not hide all that follow.
                        logger.warning("%s: skipped a record that is malformed: %r", path, error)
        return news
