"""Fakes of a sync's listener and of its quorum request."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from elastic_train.diloco.common.quorum import Quorum, QuorumRequest


class RecordedEvents:
    """A ``SyncListener`` that records each call as its name, followed by its arguments."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *arguments: self.calls.append((name, *arguments))

    def of(self, *names: str) -> list[tuple[Any, ...]]:
        return [call for call in self.calls if call[0] in names]


class FakeRequest(QuorumRequest):
    """A request that is answered when the test says so, with a quorum or a failure."""

    def __init__(self, answer: Quorum | Exception | None = None) -> None:
        self.answered = threading.Event()
        self.waits = threading.Event()
        self._answer = answer

    def wait(self, timeout_s: float) -> bool:
        self.waits.set()
        return self.answered.wait(timeout_s)

    def take(self) -> Quorum:
        if isinstance(self._answer, Exception):
            raise self._answer
        assert self._answer is not None
        return self._answer
