"""Decides when a rank saves a checkpoint, copies its state (``content``), and hands the copy to the ``writer``."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch

from elastic_train import runtime
from elastic_train.config import CheckpointConfig
from elastic_train.config.live import SYNC_EVERY
from elastic_train.config.script import with_steps
from elastic_train.data.run_data import DATA_FILE
from elastic_train.data.skips import SKIPS
from elastic_train.diloco.engine import OuterSync, Sync
from elastic_train.replica.checkpoint.content import copy_full_state, copy_parameters, estimated_bytes
from elastic_train.replica.checkpoint.disk_space import room_warning
from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import (
    CONFIG_FILE,
    GRADIENTS_AS_0_4,
    ROLES_BY_PLACE,
    WANDB_FILE,
    Checkpoint,
    NotWritten,
    run_files,
    training_identity,
)
from elastic_train.replica.checkpoint.writer import STALL_S, CheckpointWriter
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.training_state import TrainingState
from elastic_train.run_state.job_record import earlier_checkpoint_folders

logger = logging.getLogger(__name__)


class Checkpointer:
    """Saves the state of one rank. All ranks of the replica make one, and call each method but ``close`` together."""

    def __init__(self, context: RankContext, state: TrainingState, *, is_orphan: Callable[[], bool]) -> None:
        config, incarnation = context.config, context.incarnation
        self._context = context
        self._state = state
        self._folder = context.checkpoint_folder
        files = run_files(incarnation.run_dir, config.checkpoint.folder)
        self._writer = CheckpointWriter(
            self._folder,
            slot=incarnation.slot,
            incarnation=incarnation.number,
            keep=config.checkpoint.keep_latest_k,
            device=context.device,
            replica_group=context.replica_group,
            on_saved=self._log_saved,
            on_note=context.sync_events.note,
            on_failed=self._log_failed,
            is_successor=incarnation.is_successor,
            enclosed=[files / name for name in (CONFIG_FILE, DATA_FILE, WANDB_FILE)],
            earlier=partial(earlier_checkpoint_folders, incarnation.run_dir, files),
            is_orphan=is_orphan,
            stall_s=min(STALL_S, config.recovery.save_hang_timeout_s),
        )

    @property
    def _settings(self) -> CheckpointConfig:
        return self._context.config.checkpoint

    def save_if_due(self, engine: OuterSync, sync: Sync) -> None:
        """Save on request, and at the first commit after each ``checkpoint.interval``. The lowest participant does."""
        context, step = self._context, self._state.counters.step
        revision = context.live.revision
        is_periodic = self._settings.enable and context.schedule.passes(engine.outer_step, self._settings.interval)
        is_due = is_periodic or (revision.writer is not None and revision.outer_step == engine.outer_step)
        if not is_due or step >= context.schedule.steps or min(sync.participants) != context.incarnation.slot:
            return
        if self._writer.is_busy():
            context.sync_events.note(f"no checkpoint of step {step}: the previous one is still being written")
            context.sync_events.emit("checkpoint_failed", outer_step=engine.outer_step, inner_step=step)
            return
        self.save(engine, full=True, wait=False, is_interim=revision.is_interim and not is_periodic)

    def save(self, engine: OuterSync, *, full: bool, wait: bool, is_interim: bool = False) -> None:
        """Copy the state to the host, and write it in torchtitan's format, in the background.

        Args:
            full: save all that a resume needs; otherwise only the parameters, in ``checkpoint.export_dtype``.
            wait: block until the checkpoint is complete. The controller logs it, once it has verified it.

        Raises:
            NotWritten: the write failed; only with ``wait``.
        """
        heartbeat = self._context.heartbeat
        # The copy of a large state takes long, and is part of the write for those that wait for it.
        with heartbeat.during(Phase.SAVE), self._writer.show_pulse():
            info = self._gather_info(engine, full, is_interim)
            # Keep only one copy on the host at a time.
            self._writer.join(self._record_progress)
            copies = HostCopies(
                engine.lend_snapshot(), trains_on=not wait, host_ranks=len(self._context.incarnation.ranks)
            )
            entries = self._copy_state(engine, full, copies)
            if entries is None:
                copies.close()
                failure = f"no checkpoint of step {info.step}: a rank could not copy its state; see its log"
                if wait:
                    raise NotWritten(failure)
                self._log_failed(info, failure)
                return
            self._writer.start(entries, info, copies=copies, size=self._estimate_bytes(full), reports=not wait)
        if wait:
            with heartbeat.during(Phase.SAVE):
                self._writer.wait(self._record_progress)

    def finish_write(self) -> None:
        """Wait for a background write, unless its storage stalls."""
        with self._context.heartbeat.during(Phase.SAVE):
            self._writer.let_finish(self._record_progress)

    def warn_of_little_room(self) -> None:
        """Log a note if the run's checkpoints will not fit on their disk."""
        context, first_step = self._context, self._context.schedule.first_step
        full_bytes = self._estimate_bytes(full=True)
        last_bytes = self._estimate_bytes(full=False) if self._settings.last_save_model_only else full_bytes

        def warn(folder: Path) -> None:
            if warning := room_warning(context.config, folder, first_step=first_step, full=full_bytes, last=last_bytes):
                context.sync_events.note_once("room for checkpoints", context.schedule.first, warning)

        if context.rank == 0 and isinstance(self._folder, Path):
            # In a thread, since the disk may stall.
            runtime.Thread(target=warn, args=(self._folder,), name="room", daemon=True).start()

    def close(self) -> None:
        """Wait for a running write, unless it stands still."""
        self._writer.close()

    def _gather_info(self, engine: OuterSync, full: bool, is_interim: bool) -> CheckpointInfo:
        context, step, stage = self._context, self._state.counters.step, self._context.incarnation.stage
        # A resume compares the history with its config, which has the length of a stage and not its end.
        as_given = with_steps(context.live.first_config, context.incarnation.given_steps)
        return CheckpointInfo(
            step=step,
            outer_step=engine.outer_step,
            state_hash=engine.anchor_hash(context.replica_group.gather_int),
            full=full,
            is_interim=is_interim,
            origin=training_identity(context.config)
            | {
                ROLES_BY_PLACE: context.incarnation.roles_by_place,
                GRADIENTS_AS_0_4: context.incarnation.gradients_as_release_0_4,
                SYNC_EVERY: context.schedule.sync_every_before(engine.outer_step),
                **({SKIPS: context.incarnation.skips} if context.incarnation.skips else {}),
            },
            # The data positions travel with the state, through every failure and resume.
            tokens=stage.tokens_before
            + int(self._state.dataloader.committed.samples) * context.config.training.seq_len,
            losses=tuple(engine.recent_losses()),
            restores=context.incarnation.restores,
            history=context.incarnation.history.after(as_given, context.live.revision.settings),
            stage_ends=stage.ends,
        )

    def _copy_state(self, engine: OuterSync, full: bool, copies: HostCopies) -> dict[str, Any] | None:
        """Return the checkpoint's entries on the host; None if any rank fails to copy them."""
        entries: dict[str, Any] | None = None
        diloco, dtype = self._context.config.diloco, getattr(torch, self._settings.export_dtype)
        try:
            if full:
                entries = copy_full_state(self._state, engine, diloco, copies)
            else:
                entries = copy_parameters(self._state.model_parts, engine, diloco, copies, dtype)
        except (RuntimeError, MemoryError):  # torch's allocators raise a RuntimeError
            logger.exception("the state of step %d could not be copied to the host", self._state.counters.step)
        return entries if self._context.replica_group.all(entries is not None and engine.has_sound_frozen()) else None

    def _estimate_bytes(self, full: bool) -> int:
        dtype = None if full else getattr(torch, self._settings.export_dtype)
        return estimated_bytes(self._state, self._context.config, self._context.replica_group, dtype)

    def _record_progress(self) -> None:
        self._context.heartbeat.record_progress(Phase.SAVE)

    def _log_failed(self, info: CheckpointInfo, text: str) -> None:
        sync_events = self._context.sync_events
        sync_events.note(text)
        sync_events.emit("checkpoint_failed", outer_step=info.outer_step, inner_step=info.step, error=text)

    def _log_saved(self, checkpoint: Checkpoint, duration_s: float) -> None:
        self._context.sync_events.emit(
            "checkpoint_saved",
            outer_step=checkpoint.info.outer_step,
            inner_step=checkpoint.info.step,
            path=str(checkpoint.path),
            resumable=checkpoint.info.full and self._context.config.diloco.traits.is_resumable,
            duration_s=round(duration_s, 3),
        )
