"""What a rank does without the controller or its ReplicaActor: it stops, sees its last commit written, and ends.

Say the controller is killed at step 900, and the last checkpoint is of step 500. If the ranks ended with it, 400 steps
would be lost that every replica holds. So a rank lives on as an *orphan*, and a thread of it does this:

1. It aborts the group with the peers. If only this host is cut off, the peers will soon be told that the replica is
   dead. They then go on without it, which is safe only if it commits nothing more.
2. It waits until the training loop has stopped, and has returned to its last commit.
3. It writes that commit. The replicas can no longer agree on a writer, as the Lighthouse is gone too, or the network.
   So each writes unless the checkpoint folder has its commit or a later one, or shows a write. Higher slots look later.

All the while rank 0 keeps a mark in that folder (``orphan_mark``). A resume waits until that is gone or stale,
or it would begin at step 500.

A host cannot tell its own broken link from a dead controller. So it may write a checkpoint that the run does not need,
even after a restore. ``checkpoint.retention.remove_abandoned`` removes such a checkpoint.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Iterator
from typing import NoReturn

from elastic_train import runtime
from elastic_train.clock import SystemClock
from elastic_train.device import side_stream
from elastic_train.futures import in_daemon_thread
from elastic_train.replica.checkpoint.manifest_file import CorruptCheckpoint
from elastic_train.replica.checkpoint.storage import NotWritten, checkpoints_in, inspect
from elastic_train.replica.health.heartbeat import Phase, PhaseTimeouts, standstill_reason
from elastic_train.replica.loop import TrainingLoop
from elastic_train.replica.orphan_mark import POLL_S, orphan_mark, watch_writes
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.startup import rank_parent
from elastic_train.storage.store_path import StoreRefused

logger = logging.getLogger(__name__)

_TURN_S = 2.0
"""Between the turns of slot 0, of slots 1 and 2, of slots 3 to 6, and so on. In this time a write must show."""
_RETRY_S = 10.0
_GIVE_UP_S = 3600.0
"""How long failed writes are retried. No controller is left to tell the rank to free its accelerator."""

_WAIT, _WRITE, _END = range(3)


class OrphanGuard:
    """Waits in a thread until this rank is an orphan. Then it ends the process, after the write."""

    def __init__(self, loop: TrainingLoop) -> None:
        self.loop: TrainingLoop | None = loop
        """None between a script's loops and after them, when the storage has the last commit."""
        self._heartbeat, self._timeouts = loop.context.heartbeat, PhaseTimeouts.of(loop.context.config)
        self.loop_in_use = runtime.Lock()
        """Keeps the guard from the loop while it is held."""
        rank_parent.show_progress()
        runtime.Thread(target=self._guard, name="orphan guard", daemon=True).start()

    def _guard(self) -> NoReturn:
        while not (rank_parent.is_orphan(POLL_S) or ((loop := self.loop) is not None and loop.is_orphan)):
            continue
        logger.warning("the controller or the ReplicaActor is gone: this rank stops training")
        runtime.Thread(target=self._end_if_hung, name="orphan watchdog", daemon=True).start()
        try:
            if (loop := self.loop) is None:
                # The script may be saving its model.
                self.loop_in_use.acquire()
            else:
                loop.isolate()
                # Of an engine that cannot resume, only the final parameters are worth writing.
                if loop.has_state and (loop.has_stopped or loop.context.config.diloco.traits.is_resumable):
                    self._keep_last_commit(loop.context)
        except Exception:
            logger.exception("the last commit could not be written")
        # Monarch's shutdown would wait for the controller.
        os._exit(0)

    def _end_if_hung(self) -> NoReturn:
        """Take the place of the ReplicaActor's watchdog."""
        while (reason := standstill_reason(self._heartbeat.sample(), runtime.monotonic(), self._timeouts)) is None:
            rank_parent.show_progress()
            runtime.sleep(POLL_S)
        logger.error("this rank %s, and ends", reason)
        os._exit(1)

    def _keep_last_commit(self, context: RankContext) -> None:
        mark = orphan_mark(context.checkpoint_folder, context.incarnation.slot)
        if context.rank != 0:
            self._write_when_stopped()
            return
        try:
            with mark.beating():
                self._write_when_stopped()
        finally:
            mark.wait_until_removed()

    def _write_when_stopped(self) -> None:
        # It is never released: the process ends.
        self.loop_in_use.acquire()
        loop = self.loop
        if loop is not None and loop.has_stopped and loop.has_state and loop.outer_step != loop.context.schedule.first:
            LastCommitWriter(loop.context, loop.outer_step, loop.step, loop.save).write_in_turn()


class LastCommitWriter:
    """Writes an orphan's last commit, unless another replica does."""

    def __init__(self, context: RankContext, outer_step: int, step: int, save: Callable[[bool], None]) -> None:
        """
        Args:
            save: writes a full checkpoint, or with False the parameters only. It raises ``NotWritten``.
        """
        self._context = context
        self._outer_step = outer_step
        self._step = step
        self._save = save
        has_finished = outer_step == context.schedule.outer_steps
        self._full = not (has_finished and context.config.checkpoint.last_save_model_only)
        self._folder = context.checkpoint_folder
        self._writes = watch_writes(self._folder, SystemClock())

    def write_in_turn(self) -> None:
        """Return when the commit is in the folder, or the writes have failed for too long. All ranks must call this."""
        context = self._context
        delay_s = _TURN_S * math.floor(math.log2(context.incarnation.slot + 1))
        turn_at, give_up_at = runtime.monotonic() + delay_s, math.inf
        actions = self._poll_folder()
        while True:
            context.heartbeat.record_progress(Phase.SAVE)
            action = next(actions) if context.rank == 0 else _WAIT
            if action == _WAIT:
                turn_at = max(turn_at, runtime.monotonic() + delay_s)
            elif action == _WRITE and runtime.monotonic() < turn_at:
                action = _WAIT
            action = context.replica_group.broadcast_int(_END if runtime.monotonic() > give_up_at else action)
            if action == _END:
                return
            if action == _WAIT:
                runtime.sleep(POLL_S)
                continue
            try:
                with side_stream(context.device):
                    self._save(self._full)
            except NotWritten as error:
                logger.warning("%s; the next attempt is in %g s", error, _RETRY_S + delay_s)
                turn_at = runtime.monotonic() + _RETRY_S + delay_s
                give_up_at = min(give_up_at, runtime.monotonic() + _GIVE_UP_S)
            else:
                return

    def _poll_folder(self) -> Iterator[int]:
        """Yield what the checkpoint folder asks of this replica. While it does not answer, that is to wait."""
        while True:
            pending = in_daemon_thread(self._next_action)
            while not runtime.wait([pending], POLL_S).done:
                yield _WAIT
            yield pending.result()

    def _next_action(self) -> int:
        # Look for a running write first. In the other order, both looks would miss a write that ends between them.
        is_being_written = self._writes.poll_alive()
        try:
            if self._is_needless():
                return _END
        except (OSError, StoreRefused):
            # The write tells what is wrong, and is retried.
            return _WRITE
        return _WAIT if is_being_written else _WRITE

    def _is_needless(self) -> bool:
        """Return whether the folder has this replica's commit or a later one, or the run has gone on without it."""
        own_step, restores = self._step, self._context.incarnation.restores
        for step, path in checkpoints_in(self._folder):
            try:
                info = inspect(path).info
            except CorruptCheckpoint:
                continue
            if info.restores > restores or step < own_step:
                return info.restores > restores
            # One from before the last restore was passed over as damaged, or came too late.
            is_same = info.outer_step == self._outer_step and (info.full or not self._full)
            if info.restores == restores and (is_same or info.outer_step > self._outer_step):
                return True
        return False
