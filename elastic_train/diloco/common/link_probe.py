"""Finds the peers that a rank cannot reach, and reports them to the registry (``lighthouse/broken_links.py``)."""

from __future__ import annotations

from collections.abc import Callable, Collection

from elastic_train import runtime
from elastic_train.futures import in_daemon_thread

_PERIOD_S = 1.0
_AT_ONCE = 32


class LinkProbe:
    """The probes of one rank, until ``close``."""

    def __init__(self, reaches: Callable[[int], bool], report: Callable[[tuple[int, ...]], bool]) -> None:
        """
        Args:
            reaches: asks the same rank of a slot, and returns whether it has answered.
            report: sends ``LinkReport.unreached``, and returns whether the registry has it.
        """
        self._reaches = reaches
        self._report = report
        self._unreached: tuple[int, ...] = ()
        self._is_watching = False
        self._first_round: runtime.Future[None] | None = None
        self._lock = runtime.Lock()
        self._closed = runtime.Event()

    @property
    def is_in_first_round(self) -> bool:
        return self._first_round is not None and not self._first_round.done()

    def probe(self, slots: Collection[int]) -> runtime.Future[None]:
        """Begin to probe these slots, and return the end of the first round.

        A thread goes on with those that do not answer, also through their restarts.
        """
        self._first_round = in_daemon_thread(self._begin, slots)
        return self._first_round

    def close(self) -> None:
        self._closed.set()

    def _begin(self, slots: Collection[int]) -> None:
        with self._lock:
            if self._probe({*slots, *self._unreached}) and not self._is_watching:
                self._is_watching = True
                runtime.Thread(target=self._watch, name="link probe", daemon=True).start()

    def _watch(self) -> None:
        while not self._closed.wait(_PERIOD_S):
            with self._lock:
                self._is_watching = self._probe(self._unreached)
                if not self._is_watching:
                    return

    def _probe(self, slots: Collection[int]) -> bool:
        """Return whether to probe again. A registry that has restarted learns of a broken link only by that."""
        waiting, unreached = sorted(slots), []
        while waiting:
            answers = {slot: in_daemon_thread(self._reaches, slot) for slot in waiting[:_AT_ONCE]}
            unreached += [slot for slot, answer in answers.items() if not answer.result()]
            del waiting[:_AT_ONCE]
        self._unreached = tuple(unreached)
        return not self._report(self._unreached) or bool(self._unreached)
