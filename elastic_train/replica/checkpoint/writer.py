"""Decides when to save a checkpoint, and writes one at a time in a background thread.

The state is copied first, so training continues during the write. A failed write loses only that checkpoint: the
replicas still hold the state.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import contextlib
import logging
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torchtitan.config import TORCH_DTYPE_MAP

from elastic_train.data.run_data import DATA_FILE
from elastic_train.device import side_stream
from elastic_train.diloco.engine import Sync
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.checkpoint.content import estimated_bytes, parameters, what_failed, whole_state
from elastic_train.replica.checkpoint.disk_space import lack_of_room, room_warning
from elastic_train.replica.checkpoint.job_record import earlier_checkpoint_folders
from elastic_train.replica.checkpoint.storage import (
    CONFIG_FILE,
    WANDB_FILE,
    Checkpoint,
    CheckpointInfo,
    NotWritten,
    clear_stagings,
    finish,
    staging_folder,
    training_identity,
)
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.trainer_state import RankTrainer, anchor_hash

__all__ = ["CheckpointWriter", "NotWritten", "make_writer", "save_checkpoint", "save_if_due", "warn_of_little_room"]

logger = logging.getLogger(__name__)

_WRITE_S = 3600.0
"""Timeout for the other ranks' files. It is long, as the disk may be slow and training does not wait."""
_CLOSE_S = 10.0


class CheckpointWriter:
    """Writes for one replica. Every rank has one, and calls each method together with the others."""

    def __init__(
        self,
        folder: Path,
        *,
        slot: int,
        incarnation: int,
        keep: int,
        device: torch.device,
        control: ReplicaGroup,
        on_saved: Callable[[Checkpoint, float], None],
        on_failed: Callable[[str], None],
        enclosed: Sequence[Path] = (),
        earlier: Callable[[], Sequence[Path]] = tuple,
    ) -> None:
        """
        Args:
            folder: parent folder of the checkpoints.
            keep: number of resumable checkpoints to keep, newest first; 0: all.
            device: this rank's device. torch's writer uses it even if all tensors are on the host.
            on_saved: called on rank 0, from another thread, with the complete checkpoint and the seconds it took.
            on_failed: called on rank 0, from another thread, with the error message.
            enclosed: files to copy into each checkpoint, if they exist.
            earlier: returns the checkpoint folders of the job's earlier runs, over which ``keep`` counts as well.
        """
        self._folder = folder
        self._slot = slot
        self._staging = staging_folder(folder, slot, incarnation)
        self._keep = keep
        self._device = device
        self._control = control
        self._on_saved = on_saved
        self._on_failed = on_failed
        self._enclosed = enclosed
        self._earlier = earlier
        self._group = _new_group()
        self._thread: threading.Thread | None = None
        self._error: str | None = None
        """Why the last write failed."""
        if control.rank == 0:
            # Clean up after earlier incarnations. If that fails, the first write reports it.
            with contextlib.suppress(OSError):
                clear_stagings(folder, slot)

    def is_busy(self) -> bool:
        """Return whether any rank still writes the last checkpoint."""
        return self._control.any(self._thread is not None and self._thread.is_alive())

    def start(self, state: Mapping[str, Any], facts: CheckpointInfo, *, size: int = 0, report: bool = True) -> None:
        """Wait for the previous write, then start writing ``state``. Its host tensors must not change any more.

        Args:
            size: estimated bytes of all ranks, for the message about a full disk.
            report: whether a failure goes to ``on_failed``.
        """
        self.join()
        if self._control.any(self._error is not None):
            # Some ranks may have failed in a collective that others never reached.
            dist.destroy_process_group(self._group)
            self._group = _new_group()
        self._error = None
        self._thread = threading.Thread(
            target=self._write, args=(state, facts, size, report), name="checkpoint", daemon=True
        )
        self._thread.start()

    def join(self) -> None:
        """Wait until nothing is being written any more."""
        if self._thread is not None:
            self._thread.join()

    def wait(self) -> None:
        """Wait for the last write. Raise ``NotWritten`` if it failed."""
        self.join()
        if self._error is not None:
            raise NotWritten(f"the checkpoint could not be written: {self._error}")

    def close(self) -> None:
        """Wait briefly for a running write."""
        if self._thread is not None:
            self._thread.join(_CLOSE_S)

    def _write(self, state: Mapping[str, Any], facts: CheckpointInfo, size: int, report: bool) -> None:
        began, leads = time.monotonic(), self._control.rank == 0
        try:
            with side_stream(self._device):
                with self._all_fail_together():
                    # No rank may write before the staging folder is cleared.
                    if leads:
                        clear_stagings(self._folder, self._slot)
                dcp.save(dict(state), storage_writer=dcp.FileSystemWriter(self._staging), process_group=self._group)
                with self._all_fail_together():
                    checkpoint = self._finished(facts) if leads else None
            if checkpoint is not None:
                self._on_saved(checkpoint, time.monotonic() - began)
        except BaseException as error:  # torch's CheckpointException is no Exception
            # Keep only the text: the traceback would keep the copy of the state alive.
            self._error = what_failed(error)
            logger.exception("the checkpoint of step %d could not be written", facts.step)
            if leads:
                self._error = lack_of_room(error, self._staging, size) or self._error
                shutil.rmtree(self._staging, ignore_errors=True)
                if report:
                    self._on_failed(f"the checkpoint of step {facts.step} could not be written: {self._error}")

    def _finished(self, facts: CheckpointInfo) -> Checkpoint:
        for file in self._enclosed:
            if file.is_file():
                shutil.copyfile(file, self._staging / file.name)
        return finish(self._staging, facts, keep=self._keep, earlier=self._earlier())

    @contextlib.contextmanager
    def _all_fail_together(self) -> Iterator[None]:
        """Raise on all ranks if the block fails on one. Otherwise the others would wait for that rank.

        Raises:
            NotWritten: another rank failed.
        """
        error: BaseException | None = None
        try:
            yield
        except BaseException as failure:
            error = failure
        done = torch.tensor([error is None], dtype=torch.int32)
        dist.all_reduce(done, dist.ReduceOp.MIN, group=self._group)
        if error is not None:
            raise error
        if not done.item():
            raise NotWritten("another rank failed; see its log")


def make_writer(trainer: RankTrainer) -> CheckpointWriter:
    """Build a rank's writer, which reports to the event log. All ranks must call this."""
    settings, incarnation = trainer.run_config.checkpoint, trainer.incarnation

    def saved(checkpoint: Checkpoint, duration_s: float) -> None:
        trainer.sync_events.emit(
            "checkpoint_saved",
            outer_step=checkpoint.facts.outer_step,
            inner_step=checkpoint.facts.step,
            path=str(checkpoint.path),
            resumable=checkpoint.facts.whole and trainer.run_config.diloco.engine == "elastic",
            duration_s=round(duration_s, 3),
        )

    return CheckpointWriter(
        incarnation.run_dir / settings.folder,
        slot=incarnation.slot,
        incarnation=incarnation.number,
        keep=settings.keep_latest_k,
        device=trainer.device,
        control=trainer.control,
        on_saved=saved,
        on_failed=trainer.sync_events.note,
        enclosed=[incarnation.run_dir / name for name in (CONFIG_FILE, DATA_FILE, WANDB_FILE)],
        earlier=partial(earlier_checkpoint_folders, incarnation.run_dir),
    )


def warn_of_little_room(trainer: RankTrainer) -> None:
    """Log a note if the run's checkpoints will not fit on their disk. All ranks must call this."""
    config, incarnation = trainer.run_config, trainer.incarnation
    settings = config.checkpoint
    whole = last = estimated_bytes(trainer)
    if settings.last_save_model_only:
        last = estimated_bytes(trainer, TORCH_DTYPE_MAP[settings.export_dtype])
    first_step = incarnation.resume.facts.step if incarnation.resume else 0
    folder = incarnation.run_dir / settings.folder
    if warning := room_warning(config, folder, first_step=first_step, whole=whole, last=last):
        trainer.sync_events.note(warning)


def save_if_due(trainer: RankTrainer, writer: CheckpointWriter, sync: Sync) -> None:
    """Save at the first commit after each ``checkpoint.interval``, if this is the lowest slot in the quorum."""
    settings = trainer.run_config.checkpoint
    due = settings.enable and trainer.schedule.passes(trainer.outer_step, settings.interval)
    if not due or trainer.step >= trainer.schedule.steps or min(sync.participants) != trainer.incarnation.slot:
        return
    if writer.is_busy():
        trainer.sync_events.note(f"no checkpoint of step {trainer.step}: the previous one is still being written")
        return
    save_checkpoint(trainer, writer, whole=True, wait=False)


def save_checkpoint(trainer: RankTrainer, writer: CheckpointWriter, *, whole: bool, wait: bool) -> None:
    """Copy the trainer's state and start the write. ``ElasticTrainer.save`` describes the arguments."""
    settings = trainer.run_config.checkpoint
    with trainer.heartbeat.during(Phase.SAVE):
        facts = CheckpointInfo(
            step=trainer.step,
            outer_step=trainer.outer_step,
            state_hash=anchor_hash(trainer),
            whole=whole,
            origin=training_identity(trainer.run_config),
            tokens=_committed_tokens(trainer),
            losses=tuple(trainer.engine.recent_losses()),
        )
        # Keep only one copy on the host at a time.
        writer.join()
        model_as = None if whole else TORCH_DTYPE_MAP[settings.export_dtype]
        state = _copy_state(trainer, model_as)
        if state is None:
            failure = f"no checkpoint of step {trainer.step}: a rank could not copy its state; see its log"
            if wait:
                raise NotWritten(failure)
            trainer.sync_events.note(failure)
            return
        writer.start(state, facts, size=estimated_bytes(trainer, model_as), report=not wait)
        if wait:
            writer.wait()


def _committed_tokens(trainer: RankTrainer) -> int:
    """Count by the data positions: they travel with the state, through every failure and resume."""
    return int(trainer.dataloader.committed.samples) * trainer.run_config.training.seq_len


def _copy_state(trainer: RankTrainer, model_as: torch.dtype | None) -> dict[str, Any] | None:
    """Copy the whole state, or only the parameters as ``model_as``, to the host. Return None if any rank fails."""
    state: dict[str, Any] | None = None
    try:
        state = whole_state(trainer) if model_as is None else parameters(trainer, model_as)
    except (RuntimeError, MemoryError):  # torch's allocators raise a RuntimeError
        logger.exception("the state of step %d could not be copied to the host", trainer.step)
    return state if trainer.control.all(state is not None) else None


def _new_group() -> dist.ProcessGroup:
    """Create a group for the writer threads. Their collectives must not interleave with those of training."""
    return dist.new_group(backend="gloo", timeout=timedelta(seconds=_WRITE_S))
