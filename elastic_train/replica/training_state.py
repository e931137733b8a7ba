"""What training changes on one rank: parameters, optimizer moments, learning rate, counters and data positions.

Checkpoints store this state, and joiners load it from a donor. Anchor and outer momentum belong to the engine.
"""

from __future__ import annotations

import base64
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from elastic_train.data.loader import ElasticDataLoader
from elastic_train.data.position import PositionTable
from elastic_train.diloco.model_tensors import OtherState
from elastic_train.diloco.revision import LiveConfig, Revision
from elastic_train.tensors.shards import StateMismatch, load_optimizer, local, raw_bytes

if TYPE_CHECKING:
    from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer


@dataclass
class StepCounters:
    """torchtitan's ``train_state``, under its names."""

    step: int = 0
    """The nominal step (``diloco.schedule``): the inner step of the run that this rank is at."""
    ntokens_seen: int = 0


@dataclass(kw_only=True)
class TrainingState:
    """The live objects that the trainer steps. Loading a state changes them in place."""

    model_parts: Sequence[nn.Module]
    optimizers: OptimizersContainer
    lr_schedulers: LRSchedulersContainer | None
    """None: a script sets the learning rate itself."""
    dataloader: ElasticDataLoader
    counters: StepCounters
    live: LiveConfig
    is_loaded: bool = True
    """Whether the parameters are those of the run. A joiner's are not, until it has healed."""
    other: OtherState | None = None

    def export_counters(self) -> dict[str, Any]:
        """Return the state other than tensors, as JSON values.

        ``step`` nominal step, ``lr`` steps of its schedule, ``tokens`` seen by this rank, ``rng`` state (base64),
        ``revision`` of the run, ``positions`` and ``owners`` of all shards at the last commit.
        """
        return {
            "step": self.counters.step,
            "lr": lr_step(self.lr_schedulers),
            "tokens": self.counters.ntokens_seen,
            "rng": base64.b64encode(raw_bytes(torch.get_rng_state())).decode(),
            "positions": self.dataloader.committed.to_list(),
            "owners": self.dataloader.owners.to_json(),
            "revision": self.live.revision.to_fields(),
        }

    def load_counters(self, source: Mapping[str, Any]) -> None:
        """Load a donor's ``export_counters``, and continue reading at its data positions."""
        self.counters.step = source["step"]
        set_lr_step(self.lr_schedulers, source["lr"])
        self.counters.ntokens_seen = source["tokens"]
        torch.set_rng_state(torch.frombuffer(bytearray(base64.b64decode(source["rng"])), dtype=torch.uint8))
        self.load_commit(source)
        self.dataloader.restore(self.dataloader.committed)

    def load_commit(self, source: Mapping[str, Any]) -> None:
        """Load what all replicas have alike of ``export_counters``. This rank reads on from where it is."""
        self.live.load(Revision.from_fields(source["revision"]))
        self.dataloader.commit(PositionTable.from_list(source["positions"]))
        self.dataloader.assign(self.dataloader.owners.from_json(source["owners"]))

    def hand_over_shards(self, outer_step: int, participants: Collection[int], overlapping: Collection[int]) -> None:
        """Move shards towards the replicas of the present revision, once the positions of that commit are applied."""
        live, owners = self.live, self.dataloader.owners
        slots, leaving = live.data_slots(live.schedule.start(outer_step)), live.revision.leaving
        if outer_step <= live.schedule.diloco_from:
            # With averaged gradients no replica keeps samples that it has read before a commit.
            self.dataloader.assign(owners.handed_over(slots, leaving=(), settled=slots))
        else:
            settled = set(participants).difference(overlapping)
            self.dataloader.assign(owners.handed_over(slots, leaving=leaving, settled=settled, reading=overlapping))

    def load_positions(self, positions: PositionTable) -> None:
        """Count the data up to ``positions`` as committed, and continue reading there."""
        self.dataloader.commit(positions)
        self.dataloader.restore(positions)


def moments(optimizers: OptimizersContainer) -> dict[str, torch.Tensor]:
    """Return the inner optimizers' live tensors, this rank's shards: ``<optimizer>.<parameter>.<key>``."""
    return {
        f"{number}.{index}.{key}": local(value)
        for number, optimizer in enumerate(optimizers)
        for index, state in enumerate(_states(optimizer))
        for key, value in state.items()
        if isinstance(value, torch.Tensor)
    }


def load_moments(optimizers: OptimizersContainer, tensors: Mapping[str, torch.Tensor]) -> None:
    """Load the ``moments`` of the donor's same rank.

    Raises:
        StateMismatch: they do not fit this rank's shards.
    """
    sources: list[list[dict[str, Any]]] = [[{} for _ in _states(optimizer)] for optimizer in optimizers]
    for name, tensor in tensors.items():
        number, index, key = name.split(".", 2)
        try:
            sources[int(number)][int(index)][key] = tensor
        except IndexError:
            raise StateMismatch(f"the peer's optimizers have a parameter {number}.{index}, ours have none") from None
    for optimizer, source in zip(optimizers, sources, strict=True):
        load_optimizer(optimizer, source)


def set_lr_step(schedulers: LRSchedulersContainer | None, step: int) -> None:
    """Set every LR schedule to ``step`` finished inner steps, and write its rate to its optimizer.

    Loading a schedule's state alone leaves the old rate in the optimizer until the schedule next steps, so the
    next inner step would train with it.
    """
    if schedulers is None:
        return
    schedulers.load_state_dict({"last_epoch": step})
    for scheduler in schedulers:
        for group, rate in zip(scheduler.optimizer.param_groups, scheduler.get_last_lr(), strict=True):
            group["lr"] = rate


def move_lr_to(schedulers: LRSchedulersContainer | None, step: int) -> None:
    """As ``set_lr_step``, but quick if the schedules are there already."""
    if lr_step(schedulers) != step:
        set_lr_step(schedulers, step)


def lr_step(schedulers: LRSchedulersContainer | None) -> int:
    """Return the number of finished inner steps in the LR schedule."""
    return 0 if schedulers is None else int(schedulers.state_dict()["last_epoch"])


def largest_lr(optimizers: OptimizersContainer, model_parts: Sequence[nn.Module]) -> float:
    """Return the largest learning rate of the next inner step. The step of the experts' bias counts as one."""
    rates = [float(group["lr"]) for optimizer in optimizers for group in optimizer.param_groups]
    return max(*rates, _bias_step(*model_parts))


@cache
def _bias_step(*model_parts: nn.Module) -> float:
    modules = (module for part in model_parts for module in part.modules())
    return max(getattr(module, "load_balance_coeff", None) or 0.0 for module in modules)


def _states(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Return the state of each parameter, in the order of the groups."""
    return [optimizer.state.get(p, {}) for group in optimizer.param_groups for p in group["params"]]
