"""Writes small checkpoints, and finds and reads those that a test has written."""

from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp

from elastic_train.config import RunConfig
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.checkpoint import storage, tensor_files
from elastic_train.replica.checkpoint.content import fill
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import Checkpoint, step_folders, valid_checkpoints
from elastic_train.replica.checkpoint.writer import CheckpointWriter
from elastic_train.storage.store_path import Location

_TIMEOUT_S = 200


def newest_valid(folder: Location) -> tuple[Checkpoint | None, list[str]]:
    """Return the newest valid, resumable checkpoint below ``folder``, and the reasons for skipping newer ones."""
    skip_reasons: list[str] = []
    return next(valid_checkpoints(step_folders(folder), skip_reasons), None), skip_reasons


def samples_and_steps(checkpoint: Path) -> tuple[torch.Tensor, float]:
    """Samples read of each virtual shard, and how often the inner optimizer has stepped."""
    reader = dcp.FileSystemReader(checkpoint)
    size = reader.read_metadata().state_dict_metadata["dataloader.positions"].size
    positions, steps = torch.zeros(size, dtype=torch.int64), torch.zeros(())
    state = {"dataloader": {"positions": positions}, "optimizer": {"state.norm.weight.step": steps}}
    dcp.load(state, storage_reader=reader, no_dist=True)
    return positions[:, 3], steps.item()


class Writer(CheckpointWriter):
    def __init__(self, folder, slot=0, incarnation=0, keep=0, **settings):
        self.notes = []
        super().__init__(
            folder,
            slot=slot,
            incarnation=incarnation,
            keep=keep,
            device=torch.device("cpu"),
            replica_group=ReplicaGroup(_TIMEOUT_S),
            on_saved=lambda checkpoint, duration_s: None,
            on_note=self.notes.append,
            on_failed=lambda info, text: self.notes.append(text),
            pulse_s=0.2,
            **settings,
        )

    def begin(self, step, value=0.0, size=1 << 20):
        identity = storage.training_identity(RunConfig())
        info = CheckpointInfo(step=step, outer_step=1, state_hash="", full=True, origin=identity)
        self.start({"numbers": torch.full((size // 4,), float(value))}, info)
        return self

    def write(self, *steps):
        for step in steps:
            self.begin(step).wait()


def value_in(path, size=1 << 20, reader=tensor_files.tensor_reader):
    state = {"numbers": torch.zeros(size // 4)}
    fill(state, reader(path))
    [value] = state["numbers"].unique().tolist()
    return value


def steps_in(folder):
    return [storage.step_in_name(path) for path in step_folders(folder)]
