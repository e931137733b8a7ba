"""A small training state, and a writer for its checkpoints."""

from pathlib import Path
from typing import Any

import torch
from torch import nn

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from dataclasses import asdict

from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer, ParamGroupConfig

from elastic_train.config import DilocoConfig, RunConfig
from elastic_train.data.owners import ShardOwners
from elastic_train.data.position import PositionTable, ShardPosition
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.diloco.revision import LiveConfig
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.replica.checkpoint.content import copy_full_state, copy_parameters, estimated_bytes, load_checkpoint
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.checkpoint.writer import CheckpointWriter
from elastic_train.replica.training_state import StepCounters, TrainingState

SHARDS = 3
NUMEL = 8
END_S = 30.0


class Positions:
    """What a checkpoint sees of a data loader."""

    def __init__(self) -> None:
        self.committed = PositionTable.start(SHARDS)
        self.restored: PositionTable | None = None
        self.owners = ShardOwners.dealt([SHARDS], 1, [0])

    def commit(self, table: PositionTable) -> None:
        self.committed = table

    def restore(self, table: PositionTable) -> None:
        self.restored = table

    def state_dict(self) -> dict[str, Any]:
        return self.committed.tensors()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.committed = PositionTable.from_tensors(state)


class Outer:
    """What a checkpoint sees of the engine."""

    def __init__(self) -> None:
        self.flats = (torch.randn(NUMEL), torch.randn(NUMEL))

    def anchor(self) -> dict[str, torch.Tensor]:
        return {"0": self.flats[0]}

    def has_sound_frozen(self) -> bool:
        return True

    def momentum(self) -> dict[str, torch.Tensor]:
        return {"0": self.flats[1]}


class Replica(TrainingState):
    """A linear model in training."""

    def __init__(self, engine, config, **fields):
        super().__init__(counters=StepCounters(), live=LiveConfig(config, OuterSchedule.of(config)), **fields)
        self.engine, self.config = engine, config

    def copy(self, copies=None):
        return copy_full_state(self, self.engine, self.config.diloco, copies)

    def copy_parameters(self, copies, dtype):
        return copy_parameters(self.model_parts, self.engine, self.config.diloco, copies, dtype)

    def load(self, checkpoint):
        return load_checkpoint(checkpoint, self, self.config.diloco)

    def estimate_bytes(self, dtype=None):
        return estimated_bytes(self, self.config, ReplicaGroup(END_S), dtype)

    def state_dict(self) -> dict[str, Any]:
        return asdict(self.counters)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.counters.step = state["step"]

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.optimizers.zero_grad()
            linear = self.model_parts[0]
            linear(torch.ones(1, 3, dtype=linear.weight.dtype)).square().sum().backward()
            self.optimizers.step()
            self.lr_schedulers.step()
            self.counters.step += 1
        self.optimizers.zero_grad()
        self.dataloader.committed = PositionTable.start(SHARDS).replace(
            {1: ShardPosition(1, 2, 3, self.counters.step, 4, 5, 6)}
        )

    @property
    def info(self) -> CheckpointInfo:
        return CheckpointInfo(
            step=self.counters.step, outer_step=self.counters.step, state_hash="00ff", full=True, origin={}
        )


def make_replica(seed: int = 0, *, width: int = 2, dtype: torch.dtype = torch.float32, **diloco: Any) -> Any:
    torch.manual_seed(seed)
    parts: list[nn.Module] = [nn.Linear(3, width, dtype=dtype)]
    optimizers: OptimizersContainer = OptimizersContainer.Config(
        implementation="for-loop",
        param_groups=[ParamGroupConfig(pattern=".*", optimizer_name="AdamW", optimizer_kwargs={"lr": 0.1})],
    ).build(model_parts=parts)
    return Replica(
        model_parts=parts,
        optimizers=optimizers,
        lr_schedulers=LRSchedulersContainer.Config(warmup_steps=4).build(optimizers=optimizers, training_steps=20),
        dataloader=Positions(),
        engine=Outer(),
        config=RunConfig(diloco=DilocoConfig(**diloco)),
    )


class RecordedWriter:
    """A writer and what it has reported."""

    def __init__(self, folder: Path, keep: int = 0, **settings: Any) -> None:
        self.saved: list[Checkpoint] = []
        self.failed: list[str] = []
        self.writer = CheckpointWriter(
            folder,
            keep=keep,
            device=torch.device("cpu"),
            replica_group=ReplicaGroup(END_S),
            on_saved=lambda checkpoint, duration_s: self.saved.append(checkpoint),
            on_note=self.failed.append,
            on_failed=lambda info, text: self.failed.append(text),
            **{"slot": 1, "incarnation": 2, "pulse_s": 0.02, **settings},
        )

    def write(self, replica: Any) -> Checkpoint:
        self.writer.start(replica.copy(), replica.info)
        self.writer.wait()
        return self.saved[-1]
