"""Engines for averaged gradients in threads, in the world of ``elastic_world``, with a real model and optimizer."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.engine import Passes, Sync
from elastic_train.diloco.frozen import FrozenParameters
from elastic_train.diloco.gradients.engine import GradientEngine
from elastic_train.diloco.gradients.hooks import Clipping, PassResult
from elastic_train.diloco.gradients.model_state import ModelState
from elastic_train.diloco.gradients.shares import BatchShape, MicroBatch
from elastic_train.diloco.interval import Trained
from elastic_train.diloco.revision import Revision
from tests.support.elastic_world import CONFIG, Replica, World
from tests.support.steps import run_through
from tests.support.waiting import wait_until

GRADIENTS = replace(CONFIG, averaging="gradients", max_retries=4)
SHAPE = BatchShape(replicas=3, passes=2, pass_tokens=8)
MAX_NORM = 0.5
"""Some steps exceed it."""

_WIDTH = 6
_MASKED = -100


def make_model(*, freezes: bool = False) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return the same model in every call. ``freezes`` its first matrix."""
    model, generator = nn.Sequential(nn.Linear(_WIDTH, 8), nn.Tanh(), nn.Linear(8, _WIDTH)), torch.Generator()
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=generator)
    model[0].weight.requires_grad_(not freezes)
    # With the usual epsilon, rounding would decide the direction of the smallest gradients.
    return model, torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3, weight_decay=0.1, fused=True)


def sample(slot: int, position: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return inputs and labels of the micro-batch that follows ``position`` others in a slot's data."""
    inputs = torch.randn(SHAPE.pass_tokens, _WIDTH, generator=torch.Generator().manual_seed(1000 * slot + position))
    labels = inputs.argmax(1)
    labels[: (slot + position) % SHAPE.pass_tokens] = _MASKED
    return inputs, labels


class GradientReplica(Replica):
    """``StepHooks`` of one rank, with its engine. ``position`` counts the micro-batches of each slot."""

    engine: Any
    freezes = False

    def make_frozen(self, incarnation: int) -> FrozenParameters:
        self.model, self.optimizer = make_model(freezes=self.freezes)
        return FrozenParameters([self.model])

    def make_engine(self, connections: Connections) -> Any:
        self.trained: list[tuple[int, MicroBatch]] = []
        """Each pass, with its step."""
        hooks: Any = self
        return GradientEngine(
            connections,
            state=ModelState([self.model], [self.optimizer], connections.frozen),
            hooks=hooks,
            layout_digest=0,
        )

    def train(self, micro_batch: MicroBatch) -> Passes[PassResult]:  # type: ignore[override]
        yield
        inputs, labels = sample(micro_batch.slot, self.position[micro_batch.slot] + micro_batch.number)
        loss = nn.functional.cross_entropy(self.model(inputs), labels, reduction="sum") / SHAPE.tokens
        loss.backward()
        self.trained.append((self.engine.next_step, micro_batch))
        return PassResult(loss.detach(), int((labels != _MASKED).sum()))

    def progress(self, slots: Collection[int]) -> torch.Tensor:  # type: ignore[override]
        return torch.tensor([[SHAPE.passes * (slot in slots)] for slot in range(SHAPE.replicas)])

    def divisor(self) -> int:
        return SHAPE.tokens

    def take_tallies(self) -> torch.Tensor:
        return torch.zeros(0, dtype=torch.int64)

    def clipping(self) -> Clipping:
        return Clipping(MAX_NORM)

    def optimize(self, outer_step: int, tallies: torch.Tensor, *, moves_buffers: bool = True) -> None:
        self.optimizer.step()

    def load_counters(self, counters: Mapping[str, Any]) -> None:
        self.position = list(counters["position"])
        self.live.load(Revision.from_fields(counters["revision"]))

    def advance_data(self, outer_step: int, progress: torch.Tensor) -> None:
        self.position = [count + more for count, (more,) in zip(self.position, progress.tolist(), strict=True)]

    def batch_shape(self) -> BatchShape:
        return SHAPE

    def data_slot(self) -> int:
        return self.slot

    def has_room_for(self, size: int) -> bool:
        return True

    def do_nothing(self, *arguments: object) -> None: ...

    log_step = log_commit = rewind = do_nothing

    def interrupts_at(self, outer_step: int) -> bool:
        return False

    def is_draining(self) -> bool:
        return False

    def run_step(self) -> None:
        before = len(self.trained)
        run_through(self.engine.run_passes(list))
        self.engine.step_ended(Trained(tokens=(len(self.trained) - before) * SHAPE.pass_tokens, seconds=0.0))

    def until_step(self, step: int) -> list[Sync]:
        """Train as the loop does, and return the commits."""
        engine, commits = self.engine, []
        while engine.outer_step < step:
            if not engine.due:
                self.run_step()
            if (sync := engine.sync()).committed:
                self.advance_data(sync.outer_step, sync.progress)
                commits.append(sync)
            engine.settled()
        return commits


@contextlib.contextmanager
def gradient_world(
    steps: int, config: DilocoConfig = GRADIENTS, *, replica_class: type[GradientReplica] = GradientReplica
) -> Iterator[World]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        with contextlib.closing(World(SHAPE.replicas, config, steps=steps, replica_class=replica_class)) as run:
            yield run


def rejoin(run: World, joiner: GradientReplica, steps: int) -> None:
    """Let replica 1 join the two others, and all train until that step."""
    run.lighthouse.expect(*range(SHAPE.replicas))

    def go_on(replica: GradientReplica) -> None:
        if replica is joiner:
            replica.engine.join()
            replica.engine.settled()
        else:
            wait_until(lambda: replica.connections.peers.awaits_quorum_outside([(0, 0), (2, 0)]))
        replica.until_step(steps)

    run.each(go_on)
