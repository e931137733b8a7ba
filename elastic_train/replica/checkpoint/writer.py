"""Writes one checkpoint at a time, in a background thread.

The state lies on the host (``host_copies``), so training continues during the write. A failed write loses only that
checkpoint: the replicas still hold the state. A write has no time limit. It hangs only if no rank makes progress or
waits for storage.
"""

from __future__ import annotations

import contextlib
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from elastic_train import runtime
from elastic_train.device import side_stream
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.checkpoint.completion import finish
from elastic_train.replica.checkpoint.content import error_summary
from elastic_train.replica.checkpoint.disk_space import lack_of_room
from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import Checkpoint, NotWritten
from elastic_train.replica.checkpoint.tensor_files import TensorFiles
from elastic_train.replica.checkpoint.unfinished import (
    PULSE_S,
    Pulse,
    Staging,
    await_writers,
    clear_stagings,
    pulse_file,
)
from elastic_train.replica.checkpoint.unpickling import WriterUnpickler, receive_with
from elastic_train.replica.checkpoint.write_progress import ReplicaWrite, WriteProgress
from elastic_train.storage.store_path import Location, StoreRefused

logger = logging.getLogger(__name__)

_ANOTHER_RANK = "another rank failed; see its log"
_NO_LIMIT = timedelta(days=365)
"""Of the writers' collectives. The heartbeat judges whether a write hangs."""
_POLL_S = 0.5
STALL_S = 30.0
"""Storage that answers no rank for so long is said to stall."""
_ABANDON_S = 60.0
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
        on_failed: Callable[[CheckpointInfo, str], None],
        is_successor: bool = False,
        enclosed: Sequence[Location] = (),
        earlier: Callable[[], Sequence[Location]] = tuple,
        is_orphan: Callable[[], bool] = lambda: False,
        stall_s: float = STALL_S,
        pulse_s: float = PULSE_S,
    ) -> None:
        """
        Args:
            folder: parent folder of the checkpoints.
            keep: number of resumable checkpoints to keep, newest first; 0: all.
            device: this rank's device. torch's writer uses it even if all tensors are on the host.
            on_saved: called on rank 0, from another thread, with the complete checkpoint and the seconds it took.
            on_note: called on rank 0, from any thread, with the message about a stall.
            on_failed: called on rank 0, from another thread, with the message about a write that has failed.
            is_successor: the slot's previous incarnation may still write, so its files stay until the first write here.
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
        self._is_rank_0 = replica_group.rank == 0
        self._on_saved = on_saved
        self._on_note = on_note if self._is_rank_0 else lambda text: None
        self._on_failed = on_failed if self._is_rank_0 else lambda info, text: None
        self._enclosed = enclosed
        self._earlier = earlier
        self._is_orphan = is_orphan
        self._stall_s = stall_s
        self._pulse = Pulse(pulse_file(folder, slot, incarnation), pulse_s)
        self._group = _new_group()
        self._thread: runtime.Thread | None = None
        self._progress = WriteProgress()
        self._copies = HostCopies()
        self._writes = 0
        self._is_stalled = False
        self._clearing = runtime.Thread(target=self._clear_leftovers, args=(pulse_s,), name="leftovers", daemon=True)
        self._clears_later = is_successor and self._is_rank_0
        if self._is_rank_0 and not is_successor:
            self._clearing.start()

    def is_busy(self) -> bool:
        """Return whether any rank still writes the last checkpoint, and note a stall."""
        return self._poll().is_alive

    def show_pulse(self) -> contextlib.AbstractContextManager[None]:
        """Show in the folder that a write is alive, during the block. It waits for no storage."""
        return self._pulse.beating() if self._is_rank_0 else contextlib.nullcontext()

    def start(
        self,
        state: Mapping[str, Any],
        info: CheckpointInfo,
        *,
        copies: HostCopies | None = None,
        size: int = 0,
        reports: bool = True,
    ) -> None:
        """Wait for the previous write, then start writing ``state``. Its host tensors must not change any more.

        Args:
            copies: that ``state`` was made by, which the write closes. None: it is complete.
            size: estimated bytes of all ranks, for the message about a full disk.
            reports: whether the outcome goes to ``on_saved`` or ``on_failed``. An orphan always reports a checkpoint,
                since no controller would.
        """
        self.join()
        if self._clears_later:
            self._clears_later = False
            self._clearing.start()
        self._copies = copies or HostCopies()
        # The collective below keeps the other ranks' threads from copying before this.
        self._copies.measure_room()
        if self._group is not None and self._replica_group.any(self._progress.error is not None):
            # Some ranks may have failed in a collective that others never reached.
            dist.destroy_process_group(self._group)
            self._group = _new_group()
        self._progress, self._writes = WriteProgress(), self._writes + 1
        staging = Staging.of(self._folder, self._slot, self._incarnation, info.step, self._writes)
        arguments = (state, self._copies, info, staging, self._progress, size, reports)
        self._thread = runtime.Thread(target=self._write, args=arguments, name="checkpoint", daemon=True)
        self._thread.start()

    def join(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Wait until no rank writes any more, however long it takes.

        Args:
            on_progress: called again and again while any rank makes progress, or waits for the storage.
        """
        while self._thread is not None:
            self._thread.join(_POLL_S)
            write = self._poll()
            if not write.is_alive:
                self._thread = None
            elif write.is_in_storage or write.still_s <= 2 * _POLL_S:
                on_progress()

    def wait(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Wait for the last write, as ``join`` does. Raise ``NotWritten`` if it failed."""
        self.join(on_progress)
        if self._progress.error is not None:
            raise NotWritten(f"the checkpoint could not be written: {self._progress.error}")

    def let_finish(self, on_progress: Callable[[], None]) -> None:
        """Wait for a running write for as long as any rank makes progress. ``on_progress`` is called meanwhile."""
        while self._thread is not None and (write := self._poll()).is_alive and write.still_s < self._stall_s:
            on_progress()
            runtime.sleep(_POLL_S)

    def close(self) -> None:
        """Wait for a running write, unless it stands still. The other ranks need not call this."""
        while self._thread is not None and self._thread.is_alive() and self._progress.still_s < self._stall_s:
            self._thread.join(_POLL_S)

    def _poll(self) -> ReplicaWrite:
        is_alive = self._thread is not None and self._thread.is_alive()
        write = ReplicaWrite.of(self._replica_group.gather(self._progress.encode(is_alive)))
        if write.is_alive and write.has_failed and not write.is_in_storage and write.still_s > _ABANDON_S:
            self._progress.error = self._progress.error or _ANOTHER_RANK
            self._copies.close()
            self._thread, write = None, write._replace(is_alive=False)
        stalls = write.is_in_storage and write.still_s > self._stall_s
        if stalls and not self._is_stalled:
            self._on_note(
                f"the storage of {self._folder} stalls: no answer for {write.still_s:.0f} s. The checkpoint waits for "
                "it, and the state is safe in memory"
            )
        self._is_stalled = stalls
        return write

    def _clear_leftovers(self, pulse_s: float) -> None:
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
        reports: bool,
    ) -> None:
        began, group = runtime.monotonic(), self._group
        with self.show_pulse():
            try:
                with side_stream(self._device):
                    with contextlib.closing(copies):
                        with _fail_together(group):
                            copies.prepare(progress.record_progress)
                        with _fail_together(group), progress.in_storage():
                            # No rank may write before the staging folder is cleared.
                            if self._is_rank_0:
                                self._clearing.join()
                                staging.prepare()
                        files = TensorFiles(staging, progress, copies)
                        with receive_with(WriterUnpickler):
                            dcp.save(dict(state), storage_writer=files, process_group=group, no_dist=group is None)
                    with _fail_together(group), progress.in_storage():
                        checkpoint = self._finish(files, staging, info, progress) if self._is_rank_0 else None
                if checkpoint is not None and (reports or self._is_orphan()):
                    with progress.in_storage():
                        self._on_saved(checkpoint, runtime.monotonic() - began)
            except BaseException as error:  # torch's CheckpointException is no Exception
                with progress.in_storage():
                    # Keep only the text: the traceback would keep the copy of the state alive.
                    progress.error = error_summary(error)
                    logger.exception("the checkpoint of step %d could not be written", info.step)
                    if self._is_rank_0:
                        if isinstance(staging.folder, Path):
                            progress.error = lack_of_room(error, staging.folder, size) or progress.error
                        with contextlib.suppress(OSError, StoreRefused):
                            clear_stagings(self._folder, self._slot, own_pulse=self._pulse.path)
                    if reports:
                        self._on_failed(
                            info, f"the checkpoint of step {info.step} could not be written: {progress.error}"
                        )
        with progress.in_storage():
            self._pulse.wait_until_removed()

    def _finish(
        self, files: TensorFiles, staging: Staging, info: CheckpointInfo, progress: WriteProgress
    ) -> Checkpoint:
        for file in self._enclosed:
            if file.is_file():
                files.enclose(file.name, file.read_bytes())
        return finish(
            staging.folder,
            info,
            keep=None if self._is_orphan() else self._keep,
            earlier=self._earlier(),
            written=files.written,
            on_progress=progress.record_progress,
        )


def _new_group() -> dist.ProcessGroup | None:
    """Create a group for the writer threads. Their collectives must not interleave with those of training."""
    if not dist.is_initialized():
        # A script of one rank need not have a process group, and torch would warn of that at each write.
        warnings.filterwarnings("ignore", ".*assuming the intent is to save in a single process")
        return None
    return cast("dist.ProcessGroup", dist.new_group(backend="gloo", timeout=_NO_LIMIT))


@contextlib.contextmanager
def _fail_together(group: dist.ProcessGroup | None) -> Iterator[None]:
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
    if group is not None:
        dist.all_reduce(done, dist.ReduceOp.MIN, group=group)
    if error is not None:
        raise error
    if not done.item():
        raise NotWritten(_ANOTHER_RANK)
