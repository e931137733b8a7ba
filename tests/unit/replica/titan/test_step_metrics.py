"""TensorBoard's disk neither delays nor ends a replica."""

import errno
import threading
from typing import Any

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import pytest
from torchtitan.components.metrics import BaseLogger

from elastic_train.replica.titan import step_metrics
from elastic_train.replica.titan.step_metrics import BackgroundLog

END_S = 30.0


class Board(BaseLogger):
    """A logger whose first writes find the disk full."""

    def __init__(self, refusals: int) -> None:
        self.refusals = refusals
        self.steps: list[int] = []
        self.has_written = threading.Event()

    def log(self, metrics: dict[str, Any], step: int) -> None:
        if self.refusals:
            self.refusals -= 1
            raise OSError(errno.ENOSPC, "No space left on device")
        self.steps.append(step)
        self.has_written.set()


def test_steps_wait_for_a_slow_and_then_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_metrics, "_RETRY_S", 0.0)
    board, answers, notes = Board(refusals=2), threading.Event(), list[str]()

    def make() -> Board:
        assert answers.wait(END_S)
        return board

    log = BackgroundLog(make, notes.append)
    log.log({}, 1)
    log.log({}, 2)
    answers.set()
    assert board.has_written.wait(END_S)
    log.close()

    assert board.steps == [1, 2]
    assert ["No space left on device" in note for note in notes] == [True]


def test_a_disk_that_stays_full_does_not_keep_the_thread_alive() -> None:
    log = BackgroundLog(lambda: Board(refusals=1), lambda text: None)
    log.log({}, 1)
    log.close()

    assert log._thread is not None
    assert not log._thread.is_alive()
