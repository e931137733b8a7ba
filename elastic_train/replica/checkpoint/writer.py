"""Decides when to save a checkpoint, and writes one at a time in a background thread.

The state is copied first (``host_copies``), so training continues during the write. A failed write loses only that
checkpoint: the replicas still hold the state. A write has no time limit. It hangs only if no rank makes progress or
waits for storage.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import contextlib
import logging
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
from elastic_train.replica.checkpoint.content import copy_full_state, error_summary, estimated_bytes, parameters
from elastic_train.replica.checkpoint.disk_space import lack_of_room, room_warning
from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.checkpoint.job_record import earlier_checkpoint_folders
from elastic_train.replica.checkpoint.storage import (
    CONFIG_FILE,
    WANDB_FILE,
    Checkpoint,
    CheckpointInfo,
    NotWritten,
    finish,
    run_files,
    training_identity,
)
from elastic_train.replica.checkpoint.tensor_files import TensorFiles
from elastic_train.replica.checkpoint.unfinished import (
    PULSE_S,
    Pulse,
    Staging,
    await_writers,
    clear_stagings,
    pulse_file,
)
from elastic_train.replica.checkpoint.write_progress import ReplicaWrite, WriteProgress
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.training_state import RankTrainer, anchor_hash
from elastic_train.storage.store_path import Location, StoreRefused, location

__all__ = ["CheckpointWriter", "NotWritten", "make_writer", "save_checkpoint", "save_if_due", "warn_of_little_room"]

logger = logging.getLogger(__name__)

_ANOTHER_RANK = "another rank failed; see its log"
_NO_LIMIT = timedelta(days=365)
"""Of the writers' collectives. The heartbeat judges whether a write hangs."""
_LOOK_S = 0.5
_STALL_S = 30.0
_ORPHANED_S = 60.0
"""After so long, ranks that wait for one that has failed are given up."""


class CheckpointWriter:
    """Writes for one replica. Every rank has one, and calls each method together with the others.

    Only its threads touch the storage.
    """

    def __init__(
        self,
        folder: Location,
        *,
        slot: int,
        incarnation: int,
        keep: int,
        device: torch.device,
        replica_group: ReplicaGroup,
        on_saved: Callable[[Checkpoint, float], None],
        on_note: Callable[[str], None],
        enclosed: Sequence[Location] = (),
        earlier: Callable[[], Sequence[Location]] = tuple,
        is_orphan: Callable[[], bool] = lambda: False,
        stall_s: float = _STALL_S,
        pulse_s: float = PULSE_S,
    ) -> None:
        """
        Args:
            folder: parent folder of the checkpoints.
            keep: number of resumable checkpoints to keep, newest first; 0: all.
            device: this rank's device. torch's writer uses it even if all tensors are on the host.
            on_saved: called on rank 0, from another thread, with the complete checkpoint and the seconds it took.
            on_note: called on rank 0, from any thread, with the message about a failure or a stall.
            enclosed: files to copy into each checkpoint, if they exist.
            earlier: returns the checkpoint folders of the job's earlier runs, over which ``keep`` counts as well.
            is_orphan: an orphan prunes nothing, as the run may be loading an older checkpoint without it.
            stall_s: storage that answers no rank for so long is said to stall.
            pulse_s: how often a write shows in ``folder`` that it is alive.
        """
        self._folder = folder
        self._slot = slot
        self._incarnation = incarnation
        self._keep = keep
        self._device = device
        self._replica_group = replica_group
        self._leads = replica_group.rank == 0
        self._on_saved = on_saved
        self._on_note = on_note if self._leads else lambda text: None
        self._enclosed = enclosed
        self._earlier = earlier
        self._is_orphan = is_orphan
        self._stall_s = stall_s
        self._pulse = Pulse(pulse_file(folder, slot, incarnation), pulse_s)
        self._group = _new_group()
        self._thread: threading.Thread | None = None
        self._progress = WriteProgress()
        self._writes = 0
        self._is_stalled = False
        self._clearing = threading.Thread(target=self._clear, args=(pulse_s,), name="leftovers", daemon=True)
        if self._leads:
            self._clearing.start()

    def is_busy(self) -> bool:
        """Return whether any rank still writes the last checkpoint, and note a stall."""
        return self._look().is_alive

    def under_way(self) -> contextlib.AbstractContextManager[None]:
        """Show in the folder that a write is alive, during the block. It waits for no storage."""
        return self._pulse.beating() if self._leads else contextlib.nullcontext()

    def start(
        self,
        state: Mapping[str, Any],
        info: CheckpointInfo,
        *,
        copies: HostCopies | None = None,
        size: int = 0,
        report: bool = True,
    ) -> None:
        """Wait for the previous write, then start writing ``state``. Its host tensors must not change any more.

        Args:
            copies: of ``state``, which the write completes first. None: it is whole.
            size: estimated bytes of all ranks, for the message about a full disk.
            report: whether a failure goes to ``on_note``.
        """
        self.join()
        if self._replica_group.any(self._progress.error is not None):
            # Some ranks may have failed in a collective that others never reached.
            dist.destroy_process_group(self._group)
            self._group = _new_group()
        self._progress, self._writes = WriteProgress(), self._writes + 1
        staging = Staging.of(self._folder, self._slot, self._incarnation, info.step, self._writes)
        arguments = (state, copies or HostCopies(), info, staging, self._progress, size, report)
        self._thread = threading.Thread(target=self._write, args=arguments, name="checkpoint", daemon=True)
        self._thread.start()

    def join(self, is_well: Callable[[], None] = lambda: None) -> None:
        """Wait until no rank writes any more, however long it takes.

        Args:
            is_well: called again and again while any rank makes progress, or waits for the storage.
        """
        while self._thread is not None:
            self._thread.join(_LOOK_S)
            write = self._look()
            if not write.is_alive:
                self._thread = None
            elif write.is_in_storage or write.still_s <= 2 * _LOOK_S:
                is_well()

    def wait(self, is_well: Callable[[], None] = lambda: None) -> None:
        """Wait for the last write, as ``join`` does. Raise ``NotWritten`` if it failed."""
        self.join(is_well)
        if self._progress.error is not None:
            raise NotWritten(f"the checkpoint could not be written: {self._progress.error}")

    def let_finish(self, is_well: Callable[[], None]) -> None:
        """Wait for a running write for as long as any rank makes progress. ``is_well`` is called meanwhile."""
        while self._thread is not None and (write := self._look()).is_alive and write.still_s < self._stall_s:
            is_well()
            time.sleep(_LOOK_S)

    def close(self) -> None:
        """Wait for a running write, unless it stands still. The other ranks need not call this."""
        while self._thread is not None and self._thread.is_alive() and self._progress.still_s < self._stall_s:
            self._thread.join(_LOOK_S)

    def _look(self) -> ReplicaWrite:
        is_alive = self._thread is not None and self._thread.is_alive()
        write = ReplicaWrite.of(self._replica_group.gather(self._progress.encode(is_alive)))
        if write.is_alive and write.has_failed and not write.is_in_storage and write.still_s > _ORPHANED_S:
            self._progress.error = self._progress.error or _ANOTHER_RANK
            self._thread, write = None, write._replace(is_alive=False)
        stalls = write.is_in_storage and write.still_s > self._stall_s
        if stalls and not self._is_stalled:
            self._on_note(
                f"the storage of {self._folder} stalls: no answer for {write.still_s:.0f} s. The checkpoint waits for "
                "it, and the state is safe in memory"
            )
        self._is_stalled = stalls
        return write

    def _clear(self, pulse_s: float) -> None:
        """Clean up after the slot's earlier incarnations."""
        try:
            # One that is cut off from the controller may be writing the run's last commit.
            await_writers(self._folder, self._slot, own_pulse=self._pulse.path, pulse_s=pulse_s)
            clear_stagings(self._folder, self._slot, own_pulse=self._pulse.path)
        except OSError as error:
            # The first write reports it.
            logger.warning("leftovers in %s stay: %s", self._folder, error)
        except StoreRefused as refusal:
            self._on_note(f"on the host of replica {self._slot}, {refusal}. scheduler.environment passes variables on")

    def _write(
        self,
        state: Mapping[str, Any],
        copies: HostCopies,
        info: CheckpointInfo,
        staging: Staging,
        progress: WriteProgress,
        size: int,
        report: bool,
    ) -> None:
        began, group = time.monotonic(), self._group
        with self.under_way():
            try:
                with _all_fail_together(group):
                    copies.complete(progress.record_progress)
                with side_stream(self._device):
                    with _all_fail_together(group), progress.in_storage():
                        # No rank may write before the staging folder is cleared.
                        if self._leads:
                            self._clearing.join()
                            staging.prepare()
                    files = TensorFiles(staging, progress)
                    dcp.save(dict(state), storage_writer=files, process_group=group)
                    with _all_fail_together(group), progress.in_storage():
                        checkpoint = self._finished(files, staging, info, progress) if self._leads else None
                if checkpoint is not None:
                    with progress.in_storage():
                        self._on_saved(checkpoint, time.monotonic() - began)
            except BaseException as error:  # torch's CheckpointException is no Exception
                with progress.in_storage():
                    # Keep only the text: the traceback would keep the copy of the state alive.
                    progress.error = error_summary(error)
                    logger.exception("the checkpoint of step %d could not be written", info.step)
                    if self._leads:
                        if isinstance(staging.folder, Path):
                            progress.error = lack_of_room(error, staging.folder, size) or progress.error
                        with contextlib.suppress(OSError, StoreRefused):
                            clear_stagings(self._folder, self._slot, own_pulse=self._pulse.path)
                    if report:
                        self._on_note(f"the checkpoint of step {info.step} could not be written: {progress.error}")
        with progress.in_storage():
            self._pulse.wait_until_removed()

    def _finished(
        self, files: TensorFiles, staging: Staging, info: CheckpointInfo, progress: WriteProgress
    ) -> Checkpoint:
        for file in self._enclosed:
            if file.is_file():
                files.enclose(file.name, file.read_bytes())
        return finish(
            staging.folder,
            info,
            keep=0 if self._is_orphan() else self._keep,
            earlier=self._earlier(),
            written=files.written,
            on_progress=progress.record_progress,
        )


def make_writer(trainer: RankTrainer) -> CheckpointWriter:
    """Build a rank's writer, which reports to the event log. All ranks must call this."""
    settings, incarnation = trainer.run_config.checkpoint, trainer.incarnation

    def saved(checkpoint: Checkpoint, duration_s: float) -> None:
        trainer.sync_events.emit(
            "checkpoint_saved",
            outer_step=checkpoint.info.outer_step,
            inner_step=checkpoint.info.step,
            path=str(checkpoint.path),
            resumable=checkpoint.info.full and trainer.run_config.diloco.traits.is_resumable,
            duration_s=round(duration_s, 3),
        )

    files = run_files(incarnation.run_dir, settings.folder)
    return CheckpointWriter(
        location(settings.folder, incarnation.run_dir),
        slot=incarnation.slot,
        incarnation=incarnation.number,
        keep=settings.keep_latest_k,
        device=trainer.device,
        replica_group=trainer.replica_group,
        on_saved=saved,
        on_note=trainer.sync_events.note,
        enclosed=[files / name for name in (CONFIG_FILE, DATA_FILE, WANDB_FILE)],
        earlier=partial(earlier_checkpoint_folders, incarnation.run_dir, files),
        is_orphan=lambda: trainer.is_orphan,
        stall_s=min(_STALL_S, trainer.run_config.recovery.save_hang_timeout_s),
    )


def warn_of_little_room(trainer: RankTrainer) -> None:
    """Log a note if the run's checkpoints will not fit on their disk. All ranks must call this."""
    config, incarnation = trainer.run_config, trainer.incarnation
    settings = config.checkpoint
    whole = last = estimated_bytes(trainer)
    if settings.last_save_model_only:
        last = estimated_bytes(trainer, TORCH_DTYPE_MAP[settings.export_dtype])
    first_step = incarnation.resume.info.step if incarnation.resume else 0
    folder = location(settings.folder, incarnation.run_dir)

    def warn(disk: Path) -> None:
        if warning := room_warning(config, disk, first_step=first_step, full=whole, last=last):
            trainer.sync_events.note(warning)

    if trainer.replica_group.rank == 0 and isinstance(folder, Path):
        # In a thread, since the disk may stall.
        threading.Thread(target=warn, args=(folder,), name="room", daemon=True).start()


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

    def is_well() -> None:
        trainer.heartbeat.record_progress(Phase.SAVE)

    # The copy of a large state takes long, and is part of the write for those that wait for it.
    with trainer.heartbeat.during(Phase.SAVE), writer.under_way():
        info = CheckpointInfo(
            step=trainer.step,
            outer_step=trainer.outer_step,
            state_hash=anchor_hash(trainer),
            full=whole,
            origin=training_identity(trainer.run_config),
            tokens=_committed_tokens(trainer),
            losses=tuple(trainer.engine.recent_losses()),
            restores=trainer.incarnation.restores,
        )
        # Keep only one copy on the host at a time.
        writer.join(is_well)
        model_as = None if whole else TORCH_DTYPE_MAP[settings.export_dtype]
        copies = HostCopies(trainer.engine.lend_snapshot() if whole else None)
        state = _copy_state(trainer, model_as, copies)
        if state is None:
            copies.abandon()
            failure = f"no checkpoint of step {trainer.step}: a rank could not copy its state; see its log"
            if wait:
                raise NotWritten(failure)
            trainer.sync_events.note(failure)
            return
        writer.start(state, info, copies=copies, size=estimated_bytes(trainer, model_as), report=not wait)
    if wait:
        with trainer.heartbeat.during(Phase.SAVE):
            writer.wait(is_well)


def _committed_tokens(trainer: RankTrainer) -> int:
    """Count by the data positions: they travel with the state, through every failure and resume."""
    return int(trainer.dataloader.committed.samples) * trainer.run_config.training.seq_len


def _copy_state(trainer: RankTrainer, model_as: torch.dtype | None, copies: HostCopies) -> dict[str, Any] | None:
    """Copy the whole state, or only the parameters as ``model_as``, to the host. Return None if any rank fails."""
    state: dict[str, Any] | None = None
    try:
        state = copy_full_state(trainer, copies) if model_as is None else parameters(trainer, model_as)
    except (RuntimeError, MemoryError):  # torch's allocators raise a RuntimeError
        logger.exception("the state of step %d could not be copied to the host", trainer.step)
    return state if trainer.replica_group.all(state is not None) else None


def _new_group() -> dist.ProcessGroup:
    """Create a group for the writer threads. Their collectives must not interleave with those of training."""
    return dist.new_group(backend="gloo", timeout=_NO_LIMIT)


@contextlib.contextmanager
def _all_fail_together(group: dist.ProcessGroup) -> Iterator[None]:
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
    dist.all_reduce(done, dist.ReduceOp.MIN, group=group)
    if error is not None:
        raise error
    if not done.item():
        raise NotWritten(_ANOTHER_RANK)
