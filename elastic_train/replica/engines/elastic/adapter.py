"""Answers the elastic engine's calls into a rank: for its state, its heartbeat and its checkpoints."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from elastic_train import runtime
from elastic_train.data.skips import skips_in
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.checkpoint.retention import spare
from elastic_train.replica.checkpoint.storage import checkpoints_in, is_resumable, run_files
from elastic_train.replica.engines.builder import LoopCallbacks
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.training_state import TrainingState, load_moments, moments
from elastic_train.run_state.job_record import earlier_checkpoint_folders
from elastic_train.storage.store_path import location

_OTHER = "other/"
"""Begins the names of a script's other state, which travels with the moments."""


class LoopAdapter:
    """Implements ``diloco.engine.LoopHooks`` for one rank."""

    def __init__(self, context: RankContext, state: TrainingState, callbacks: LoopCallbacks) -> None:
        self._context = context
        self._state = state
        self._callbacks = callbacks
        self._thread = runtime.current_thread()

    def on_fault_point(self, point: str) -> None:
        self._callbacks.on_fault_point(point)

    def on_alive(self) -> None:
        if runtime.current_thread() is self._thread:
            self._context.heartbeat.record_progress(self._alive_phase())

    def _alive_phase(self) -> Phase:
        return Phase.SYNC if self._state.is_loaded else Phase.BUILD

    def on_wait(self) -> None:
        self.on_alive()
        self._callbacks.check_drain()

    def drop_state(self) -> None:
        self._callbacks.drop_state()

    def on_quorum_wait(self) -> None:
        self._context.heartbeat.record_progress(Phase.QUORUM)
        self._callbacks.check_drain()

    def counters(self) -> dict[str, Any]:
        return self._state.export_counters()

    def checkpoint_until(self, outer_step: int) -> str | None:
        incarnation, last_step = self._context.incarnation, self._context.schedule.start(outer_step)
        if (resume := incarnation.resume) is not None and incarnation.skips != skips_in(resume.info.origin):
            # The run has gone back to it, and would do so again.
            last_step = max(last_step, resume.info.step)
        own = checkpoints_in(self._context.checkpoint_folder)
        # The losses that a checkpoint stores reach back before it, and so may a rise.
        checkpoints = [*own, *incarnation.earlier_checkpoints]
        return next((str(path) for step, path in checkpoints if step <= last_step and is_resumable(path)), None)

    def spare_checkpoint(self, path: str, loss: float) -> None:
        run_dir, folder = self._context.incarnation.run_dir, self._context.config.checkpoint.folder
        earlier = earlier_checkpoint_folders(run_dir, run_files(run_dir, folder))
        spare(self._context.checkpoint_folder, location(path), loss, earlier=earlier)


class ElasticAdapter(LoopAdapter):
    """Implements ``diloco.engine.TrainerHooks`` for one rank."""

    def progress(self) -> torch.Tensor:
        return self._callbacks.data_progress()

    def has_data(self) -> bool:
        incarnation = self._context.incarnation
        # Before that change, the shards of this slot may be taken away as those of a dead replica.
        is_added = self._context.live.revision.number >= incarnation.added_in
        return is_added and self._state.dataloader.owners.has_data(incarnation.slot)

    def moments(self) -> Mapping[str, torch.Tensor]:
        other = {} if self._state.other is None else self._state.other.export()
        return moments(self._state.optimizers) | {_OTHER + name: tensor for name, tensor in other.items()}

    def load_state(self, snapshot: Snapshot) -> None:
        inner = dict(snapshot.sections["inner"])
        other = {name.removeprefix(_OTHER): inner.pop(name) for name in list(inner) if name.startswith(_OTHER)}
        load_moments(self._state.optimizers, inner)
        if self._state.other is not None:
            self._state.other.load(other)
        self._state.load_counters(snapshot.header["extra"])

    def load_positions(self, snapshot: Snapshot, *, included: bool) -> None:
        if self._state.is_loaded:
            # Peers committed only this replica's own progress on its shards, so its read position stays.
            self._state.load_commit(snapshot.header["extra"])
        else:
            # A joiner has the counters of its moments, and its predecessor may have counted in a later commit.
            self._state.load_counters(snapshot.header["extra"])
