"""A world's trainer for averaged gradients: real passes, a real optimizer, and a log of both."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from elastic_train.diloco.engine import Sync
from elastic_train.diloco.gradients.hooks import PassResult
from elastic_train.diloco.gradients.mean import GradientMean
from elastic_train.diloco.gradients.shares import BatchShape, MicroBatch
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.peer_ckpt.shards import local
from scripts.faults.sync.batches import MASKED, MAX_NORM, PASS_TOKENS, Batch, balance, make_optimizer, sample, set_rate
from scripts.faults.sync.hooks import ReplicaLog, WorldHooks
from scripts.faults.sync.model import EXPERTS, Arrays, Model, state_by_name
from scripts.faults.sync.positions import Positions, read_by
from scripts.faults.sync.spec import WorldSpec


def limit_buckets(size: int) -> None:
    """Give the buckets of this process that many bytes. A model that fills several megabytes would slow a world."""
    construct = GradientMean.__init__

    def limited(mean: GradientMean, parameters: Any, reducer: Any, _bucket_bytes: int) -> None:
        construct(mean, parameters, reducer, size)

    GradientMean.__init__ = limited  # type: ignore[method-assign,assignment]


class WorldStepHooks:
    """``StepHooks`` of a world. Faults, heartbeats and data positions are those of its ``WorldHooks``."""

    def __init__(
        self,
        spec: WorldSpec,
        model: Model,
        replica_group: ReplicaGroup,
        hooks: WorldHooks,
        replica_log: ReplicaLog,
        *,
        log_commit: Callable[[Sync], None],
        is_draining: Callable[[], bool],
    ) -> None:
        self._spec = spec
        self._model = model
        self._replica_group = replica_group
        self._hooks = hooks
        self._replica_log = replica_log
        self._log_commit = log_commit
        self._is_draining = is_draining
        self._parameters = dict(model.named_parameters())
        self._expert_counts = torch.zeros(EXPERTS, dtype=torch.int64)
        self.shape = BatchShape(replicas=spec.replicas, passes=spec.passes, pass_tokens=PASS_TOKENS)
        self.optimizer = make_optimizer(self._parameters.values())
        self.tokens = 0
        """Trained in this incarnation."""
        self.metrics: dict[str, float] = {}
        """Of the last step."""

    def state(self) -> Arrays:
        """Return this rank's shards, as ``state_by_name``."""
        tensors = state_by_name(self._parameters, self._model, self.optimizer)
        return {name: local(tensor.detach()).numpy() for name, tensor in tensors.items()}

    # -- StepHooks

    def train(self, micro_batch: MicroBatch) -> PassResult:
        spec, (slot, number) = self._spec, micro_batch
        _, position = read_by(self._hooks.positions.committed.tolist(), slot)
        whole = sample(spec.width, slot, position + number)
        batch = Batch(*(tensor.chunk(spec.ranks)[self._replica_group.rank] for tensor in whole))
        loss = nn.functional.cross_entropy(self._model(batch.inputs), batch.labels, reduction="sum") / self.shape.tokens
        # FSDP divides by its ranks.
        (loss * spec.ranks).backward()  # type: ignore[no-untyped-call]
        self._expert_counts += batch.expert_counts()
        self.tokens += PASS_TOKENS
        self._replica_log.emit("trained", outer_step=self._hooks.outer_step + 1, micro_batch=micro_batch)
        self.on_alive()
        return PassResult(loss.detach(), int((batch.labels != MASKED).sum()))

    def progress(self, slots: Collection[int]) -> torch.Tensor:
        total = torch.zeros_like(self._hooks.positions.committed)
        for slot in slots if self._replica_group.rank == 0 else ():
            reader = Positions(slot, self._spec.replicas)
            reader.restore(self._hooks.positions.committed.tolist())
            for _ in range(self._spec.passes):
                reader.read(PASS_TOKENS)
            total += reader.progress()
        return total

    def take_expert_counts(self) -> torch.Tensor:
        taken, self._expert_counts = self._expert_counts, torch.zeros_like(self._expert_counts)
        return taken

    def clip(self) -> torch.Tensor:
        if not self.optimizer.state:
            # The first use of each sharded operation takes a hundred times as long.
            self._hooks.suspend_watch()
        norm = nn.utils.clip_grad_norm_(self._parameters.values(), MAX_NORM, foreach=True)
        return norm.full_tensor() if isinstance(norm, DTensor) else norm

    def optimize(self, outer_step: int, expert_counts: torch.Tensor | None) -> None:
        # So that a fault can strike a joiner that has some pieces.
        self._hooks.outer_step = outer_step
        set_rate(self.optimizer, outer_step)
        self.optimizer.step()
        if expert_counts is not None:
            balance(self._model.get_buffer("expert_bias"), self._replica_group.sum(expert_counts.clone()))

    def log_step(self, loss: float, max_loss: float, grad_norm: torch.Tensor) -> None:
        self.metrics = {"loss": loss, "grad_norm": float(grad_norm)}

    def log_commit(self, sync: Sync) -> None:
        self._log_commit(sync)

    def interrupts_at(self, outer_step: int) -> bool:
        return self._spec.pauses_at(outer_step)

    def is_draining(self) -> bool:
        return self._is_draining()

    def rewind(self, outer_step: int) -> None:
        self._hooks.outer_step = outer_step

    def load_counters(self, counters: Mapping[str, Any], retired: Collection[int]) -> None:
        self._hooks.positions.restore(counters["positions"])

    def advance_data(self, progress: torch.Tensor, retired: Collection[int]) -> None:
        self._hooks.positions.commit(progress)

    def set_loaded(self, is_loaded: bool) -> None:
        """Do nothing: a world saves nothing."""

    # -- LoopHooks

    def on_fault_point(self, point: str) -> None:
        self._hooks.on_fault_point(point)

    def on_alive(self) -> None:
        self._hooks.on_alive()

    def on_quorum_wait(self) -> None:
        self._hooks.on_quorum_wait()

    def counters(self) -> dict[str, Any]:
        return self._hooks.counters()

    def checkpoint_until(self, outer_step: int) -> str | None:
        return self._hooks.checkpoint_until(outer_step)

    def spare_checkpoint(self, path: str, loss: float) -> None:
        self._hooks.spare_checkpoint(path, loss)
