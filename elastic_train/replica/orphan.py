"""What a rank does without the controller or its ReplicaActor: it stops, sees its last commit written, and ends.

The replicas can no longer agree on a writer, as the Lighthouse is gone too, or the network. So each looks at the
checkpoint folder, and writes unless its commit or a later one is there or being written. Higher slots look later.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import wait
from contextlib import contextmanager
from typing import TYPE_CHECKING, NoReturn

from elastic_train.clock import SystemClock
from elastic_train.device import side_stream
from elastic_train.futures import in_daemon_thread
from elastic_train.replica.checkpoint.manifest_file import CorruptCheckpoint, read_manifest
from elastic_train.replica.checkpoint.storage import NotWritten, checkpoints_in
from elastic_train.replica.health.heartbeat import Phase, PhaseTimeouts, hang_reason
from elastic_train.replica.orphan_mark import POLL_S, PulseWatch, orphan_mark, watch_writes
from elastic_train.replica.startup import rank_parent
from elastic_train.storage.store_path import StoreRefused, location

if TYPE_CHECKING:
    from elastic_train.replica.trainer import ElasticTrainer

logger = logging.getLogger(__name__)

_TURN_S = 2.0
"""Between the turns of slot 0, of slots 1 and 2, of slots 3 to 6, and so on. In this time a write must show."""
_RETRY_S = 10.0
_GIVE_UP_S = 3600.0
"""How long failed writes are retried. No controller is left to tell the rank to free its accelerator."""

_WAIT, _WRITE, _END = range(3)


class OrphanGuard:
    """Waits in a thread until this rank is an orphan. Then it ends the process, after the write."""

    def __init__(self, trainer: ElasticTrainer) -> None:
        self._trainer = trainer
        self._folder = location(trainer.run_config.checkpoint.folder, trainer.incarnation.run_dir)
        self._trainer_in_use = threading.Lock()
        rank_parent.show_progress()
        threading.Thread(target=self._guard, name="orphan guard", daemon=True).start()

    @contextmanager
    def using_trainer(self) -> Iterator[None]:
        """Keep the guard from the trainer during the block."""
        with self._trainer_in_use:
            yield

    def _guard(self) -> NoReturn:
        trainer = self._trainer
        while not (rank_parent.is_orphan(POLL_S) or trainer.is_orphan):
            continue
        logger.warning("the controller or the ReplicaActor is gone: this rank stops training")
        threading.Thread(target=self._end_if_hung, name="orphan watchdog", daemon=True).start()
        try:
            trainer.isolate()
            # torchft's DiLoCo leaves nothing to resume from, only its final parameters.
            if trainer.has_stopped or (trainer.has_state and trainer.run_config.diloco.traits.is_resumable):
                self._keep_last_commit()
        except Exception:
            logger.exception("the last commit could not be written")
        # Monarch's shutdown would wait for the controller.
        os._exit(0)

    def _end_if_hung(self) -> NoReturn:
        """Take the place of the ReplicaActor's watchdog."""
        timeouts = PhaseTimeouts.of(self._trainer.run_config)
        while (reason := hang_reason(self._trainer.heartbeat.sample(), time.monotonic(), timeouts)) is None:
            rank_parent.show_progress()
            time.sleep(POLL_S)
        logger.error("this rank %s, and ends", reason)
        os._exit(1)

    def _keep_last_commit(self) -> None:
        trainer, mark = self._trainer, orphan_mark(self._folder)
        if trainer.rank != 0:
            self._write_in_turn()
            return
        try:
            with mark.beating():
                self._write_in_turn()
        finally:
            mark.wait_until_removed()

    def _write_in_turn(self) -> None:
        trainer, writes = self._trainer, watch_writes(self._folder, SystemClock())
        # It is never released: the process ends.
        self._trainer_in_use.acquire()
        if not trainer.has_stopped or trainer.outer_step == trainer.schedule.first:
            return
        has_finished = trainer.outer_step == trainer.schedule.outer_steps
        whole = not (has_finished and trainer.run_config.checkpoint.last_save_model_only)
        delay_s = _TURN_S * math.floor(math.log2(trainer.incarnation.slot + 1))
        turn_at, give_up_at = time.monotonic() + delay_s, math.inf
        looks = self._looks(writes, whole)
        while True:
            trainer.heartbeat.record_progress(Phase.SAVE)
            action = next(looks) if trainer.rank == 0 else _WAIT
            if action == _WAIT:
                turn_at = max(turn_at, time.monotonic() + delay_s)
            elif action == _WRITE and time.monotonic() < turn_at:
                action = _WAIT
            action = trainer.replica_group.broadcast([_END if time.monotonic() > give_up_at else action]).wait()[0]
            if action == _END:
                return
            if action == _WAIT:
                time.sleep(POLL_S)
                continue
            try:
                with side_stream(trainer.device):
                    trainer.save(whole=whole, wait=True)
            except NotWritten as error:
                logger.warning("%s; the next attempt is in %g s", error, _RETRY_S + delay_s)
                turn_at = time.monotonic() + _RETRY_S + delay_s
                give_up_at = min(give_up_at, time.monotonic() + _GIVE_UP_S)
            else:
                return

    def _looks(self, writes: PulseWatch, whole: bool) -> Iterator[int]:
        """Yield what the checkpoint folder asks of this replica. While it does not answer, that is to wait."""
        while True:
            look = in_daemon_thread(self._look, writes, whole)
            while not wait([look], POLL_S).done:
                yield _WAIT
            yield look.result()

    def _look(self, writes: PulseWatch, whole: bool) -> int:
        # In this order: a write that has just ended must be found by one of the two.
        is_being_written = writes.is_alive()
        try:
            if self._is_needless(whole):
                return _END
        except (OSError, StoreRefused):
            # The write tells what is wrong, and is retried.
            return _WRITE
        return _WAIT if is_being_written else _WRITE

    def _is_needless(self, whole: bool) -> bool:
        """Return whether the folder has this replica's commit or a later one, or the run has gone on without it."""
        own_step, restores = self._trainer.step, self._trainer.incarnation.restores
        for step, path in checkpoints_in(self._folder):
            try:
                info = read_manifest(path)[0]
            except CorruptCheckpoint:
                continue
            if info.restores > restores or step < own_step:
                return info.restores > restores
            # One from before the last restore was passed over as damaged, or came too late.
            if info.restores == restores and (info.full or not whole or step > own_step):
                return True
        return False
