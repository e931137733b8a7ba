"""The hashes that replicas have committed, by outer step. The controller and the invariants compare them here."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator
from typing import NamedTuple

from elastic_train.events import Record

_MIN_STEPS = 8
"""Outer steps that are kept, however many replicas commit each."""


class LoggedCommit(NamedTuple):
    """One sync_committed event. Commits sort by their time."""

    t: float
    replica: int
    incarnation: int
    outer_step: int
    anchor_hash: str


class CommitHashes:
    """The commits that no restore has superseded. The events of several replicas may come in any order.

    Two hashes at one outer step do not prove a split. When all holders of a commit die, the survivors commit that outer
    step anew. So the caller must rule out the dead.
    """

    def __init__(self, max_commits: float = math.inf) -> None:
        """Above `max_commits`, the outer steps that were logged first are forgotten."""
        self._max_commits = max_commits
        self._count = 0
        self._steps: OrderedDict[int, dict[str, list[LoggedCommit]]] = OrderedDict()
        self._newest: dict[int, int] = {}
        """By slot, the newest incarnation that the log has named."""
        self._restored: dict[int, int] = {}
        """The same at the last restore. Earlier incarnations belong to a superseded run attempt."""

    def apply(self, event: Record) -> LoggedCommit | None:
        """Apply the next event in constant time. Return its commit if that outer step has several hashes."""
        if event["event"] == "run_restored":
            self._restored = dict(self._newest)
            self._steps = OrderedDict(item for item in self._steps.items() if item[0] <= event["outer_step"])
            self._count = sum(len(same) for hashes in self._steps.values() for same in hashes.values())
        if (slot := event.get("replica")) is None:
            return None
        incarnation = event.get("incarnation", 0)
        self._newest[slot] = max(incarnation, self._newest.get(slot, 0))
        is_commit = event["event"] == "sync_committed" and event.get("anchor_hash")
        if not is_commit or incarnation < self._restored.get(slot, 0):
            return None
        commit = LoggedCommit(event["t"], slot, incarnation, event["outer_step"], event["anchor_hash"])
        hashes = self._steps.setdefault(commit.outer_step, {})
        hashes.setdefault(commit.anchor_hash, []).append(commit)
        self._count += 1
        while self._count > self._max_commits and len(self._steps) > _MIN_STEPS:
            self._count -= sum(map(len, self._steps.popitem(last=False)[1].values()))
        return commit if len(hashes) > 1 else None

    def rivals(self, commit: LoggedCommit) -> Iterator[LoggedCommit]:
        """Yield the commits of the same outer step that have another hash."""
        for anchor_hash, same in self._steps.get(commit.outer_step, {}).items():
            if anchor_hash != commit.anchor_hash:
                yield from same

    def versions(self, outer_step: int) -> list[list[LoggedCommit]]:
        """Return the commits of an outer step by their hash, the earliest hash first."""
        return sorted(self._steps.get(outer_step, {}).values(), key=lambda same: same[0].t)

    def agree(self, slots: set[int], outer_step: int) -> bool:
        """Return whether all these slots have committed one hash at that outer step."""
        return any(slots <= {commit.replica for commit in same} for same in self._steps.get(outer_step, {}).values())
