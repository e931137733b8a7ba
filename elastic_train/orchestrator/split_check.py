"""Compares the hashes of each commit as they arrive, and logs ``run_split`` if living replicas hold two models.

The protocol rules a split out, so this check only reports. The replicas mend one themselves, by a fence. If the first
of two hashes is a dead replica's, the run has gone back to an earlier commit, and this logs ``syncs_lost``.
"""

from __future__ import annotations

import asyncio
import math
from itertools import pairwise

from elastic_train.events import Record
from elastic_train.orchestrator.control_events import RunRestored, control_event
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.run_state.commit_hashes import CommitHashes, LoggedCommit

_MAX_COMMITS = 1 << 13
"""About 1,000 outer steps of eight replicas, in a few MB. A branch that lags further is not compared."""
_RETRY_S = 1.0


class SplitCheck:
    """Follows the log, and reports each split once."""

    def __init__(self, run: RunContext) -> None:
        self._run = run
        self._hashes = CommitHashes(_MAX_COMMITS)
        self._suspects: list[LoggedCommit] = []
        """Commits of an outer step with several hashes, which are still to be judged."""
        self._has_suspects = asyncio.Event()
        self._split_step: int | None = None
        """The highest outer step of this run attempt at which living replicas differed."""
        self._made_again_at = -math.inf
        """When a lost sync was last made again. The note of then covers all that were committed before."""

    def on_event(self, record: Record) -> None:
        """Apply the next event of the log."""
        if isinstance(control_event(record), RunRestored):
            self._split_step = None
        if (commit := self._hashes.apply(record)) is not None:
            self._suspects.append(commit)
            self._has_suspects.set()

    async def keep_judging(self) -> None:
        """Judge differing hashes as they come, whenever the registry answers."""
        while True:
            await self._has_suspects.wait()
            if not await self._refresh_and_judge():
                await asyncio.sleep(_RETRY_S)

    async def finish(self) -> None:
        """Judge the last commits, also without the registry. Call it before the replicas are ended."""
        if self._suspects and not await self._refresh_and_judge():
            self._judge(len(self._suspects))

    async def _refresh_and_judge(self) -> bool:
        """Return False, and judge nothing, if the registry does not answer."""
        # Survivors learn of a death from the registry, so their new commit may arrive before the controller's copy of
        # the membership has that death. Only an answer that was requested after the commit arrived is sure to have it.
        count = len(self._suspects)
        if has_answered := await asyncio.to_thread(self._run.registry_client.refresh):
            self._judge(count)
        return has_answered

    def _judge(self, count: int) -> None:
        """Judge the first ``count`` suspects by the present copy of the membership."""
        is_dead = self._run.registry_client.membership.is_dead
        commits, self._suspects = self._suspects[:count], self._suspects[count:]
        if not self._suspects:
            self._has_suspects.clear()
        for outer_step in sorted({commit.outer_step for commit in commits}):
            self._log_if_lost(outer_step)
        for commit in commits:
            if is_dead(commit.replica, commit.incarnation):
                continue
            for rival in self._hashes.rivals(commit):
                if rival.replica != commit.replica and not is_dead(rival.replica, rival.incarnation):
                    self._report(rival, commit)
                    break

    def _log_if_lost(self, outer_step: int) -> None:
        """Say so if a sync of DiLoCo was made again. With averaged gradients that loses no tokens."""
        run, is_dead = self._run, self._run.registry_client.membership.is_dead
        schedule = run.changes.committed.schedule
        if not run.config.diloco.traits.uses_registry or outer_step <= schedule.diloco_from:
            return
        for lost, again in pairwise(self._hashes.versions(outer_step)):
            if lost[0].t >= self._made_again_at and all(is_dead(commit.replica, commit.incarnation) for commit in lost):
                self._made_again_at = again[0].t
                kept = outer_step - 1
                run.log.emit("syncs_lost", outer_step=kept, inner_step=schedule.start(kept), lost_with=lost[0].replica)

    def _report(self, first: LoggedCommit, second: LoggedCommit) -> None:
        """Log a split, unless it is the last one: these two have not agreed since."""
        step, before, slots = first.outer_step, self._split_step, [first.replica, second.replica]
        self._split_step = max(step, before or 0)
        if before is None or any(self._hashes.agree(set(slots), k) for k in range(step - 1, before, -1)):
            hashes = [first.anchor_hash, second.anchor_hash]
            self._run.log.emit("run_split", outer_step=step, replicas=slots, hashes=hashes)
