"""An optimizer that counts outside of tensors goes on after a heal or a resume as it does in plain PyTorch."""

import time
from pathlib import Path
from typing import Any

import pytest
import torch

from elastic_train.config import OptimizerConfig
from elastic_train.diloco.gradients.model_state import PARTS, ModelState, Piece
from elastic_train.replica.titan.lr_schedule import LRSchedule
from elastic_train.replica.titan.optimizers import InnerOptimizers
from elastic_train.replica.training_state import load_moments, moments
from scripts.check_architectures import one_rank
from tests.support.checkpointed_replicas import RecordedWriter, make_replica


class InGroups(torch.optim.Optimizer):
    """It counts as apex does."""

    def __init__(self, groups: list[dict[str, Any]], lr: float) -> None:
        super().__init__(groups, {"lr": lr})

    def count(self, group: dict[str, Any]) -> Any:
        group["step"] = group.get("step", 0) + 1
        return group["step"]

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            count = self.count(group)
            for parameter in (each for each in group["params"] if each.grad is not None):
                mean = self.state[parameter].setdefault("mean", torch.zeros_like(parameter))
                parameter.sub_(group["lr"] * mean.lerp_(parameter.grad, 0.1) * self.factor(parameter, count))

    def factor(self, parameter: torch.Tensor, count: Any) -> Any:
        return 1 / (1 - 0.9**count)


class Everywhere(InGroups):
    """It has an attribute, a tensor in its groups, a number for each parameter, and one that changes late."""

    def __init__(self, groups: list[dict[str, Any]], lr: float) -> None:
        super().__init__(groups, lr)
        self.decay, self.scale = 1.0, 1.0

    def count(self, group: dict[str, Any]) -> Any:
        self.decay *= 0.9
        count = group.setdefault("step", torch.zeros(())).add_(1)
        self.scale = 0.5 if count == 3 else self.scale
        return count

    def factor(self, parameter: torch.Tensor, count: Any) -> Any:
        own = self.state[parameter]["own"] = self.state[parameter].get("own", 0) + 1
        return self.scale * self.decay * own / count


class Timing(InGroups):
    def count(self, group: dict[str, Any]) -> Any:
        self.stepped_at = time.perf_counter()
        return super().count(group)


each_optimizer = pytest.mark.parametrize("kind", [InGroups, Everywhere])


def replica_with(kind: type) -> Any:
    replica = make_replica()
    settings = OptimizerConfig(name=f"{__name__}:{kind.__name__}", lr=0.01)
    replica.optimizers = InnerOptimizers.Config(settings=settings).build(model_parts=replica.model_parts)
    schedule = LRSchedule.Config(warmup_steps=0, min_lr_factor=1.0)
    replica.lr_schedulers = schedule.build(optimizers=replica.optimizers, training_steps=20)
    return replica


def assert_as_plain(replica: Any, kind: type, steps: int) -> None:
    (linear,) = make_replica().model_parts
    optimizer = kind([{"params": [*linear.parameters()]}], lr=0.01)
    for _ in range(steps):
        optimizer.zero_grad()
        linear(torch.ones(1, 3)).square().sum().backward()
        optimizer.step()
    torch.testing.assert_close(replica.model_parts[0].state_dict(), linear.state_dict(), atol=0, rtol=0)


@each_optimizer
@pytest.mark.parametrize("steps", [0, 4])
def test_a_joiner_counts_on_from_its_donor(kind: type, steps: int) -> None:
    donor, joiner = replica_with(kind), replica_with(kind)
    donor.train(steps)
    joiner.train(5)

    joiner.model_parts[0].load_state_dict(donor.model_parts[0].state_dict())
    load_moments(joiner.optimizers, moments(donor.optimizers))
    joiner.train(3)

    assert_as_plain(joiner, kind, steps + 3)


@each_optimizer
def test_pieces_of_different_steps_each_count_from_their_own(kind: type) -> None:
    donor, joiner = replica_with(kind), replica_with(kind)
    theirs, ours = (ModelState(each.model_parts, each.optimizers) for each in (donor, joiner))
    weight, bias = Piece(0, 1), Piece(1, PARTS)

    def train(*pieces: Piece) -> list[dict[int, torch.Tensor]]:
        theirs.drop_gradients()
        donor.model_parts[0](torch.ones(1, 3)).square().sum().backward()
        donor.optimizers.step()
        return [theirs.copy_gradients(piece) for piece in pieces]

    def follow(gradients: dict[int, torch.Tensor]) -> None:
        ours.load_gradients(gradients)
        joiner.optimizers.step()

    train()
    ours.load(weight, theirs.tensors(weight))
    follow(*train(weight))
    on_its_way = {name: tensor.clone() for name, tensor in theirs.tensors(bias).items()}
    missed = [train(weight, bias) for _ in range(2)]
    for of_weight, _ in missed:
        follow(of_weight)
    ours.load(bias, on_its_way)
    for _, of_bias in missed:
        follow(of_bias)

    assert ours.hash() == theirs.hash()
    assert_as_plain(joiner, kind, 4)


def test_replicas_do_not_differ_by_a_number_that_changes_no_step() -> None:
    replicas = [replica_with(Timing) for _ in range(2)]
    for replica in replicas:
        replica.train(2)

    first, second = (ModelState(each.model_parts, each.optimizers) for each in replicas)

    assert (first.hash(), first.norm()) == (second.hash(), second.norm())


@pytest.mark.parametrize(("kind", "is_earlier"), [(InGroups, False), (Everywhere, False), (InGroups, True)])
def test_a_resume_counts_on_also_from_a_checkpoint_of_an_earlier_release(
    kind: type, is_earlier: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resumed = replica_with(kind)
    if is_earlier:
        monkeypatch.setattr("elastic_train.replica.titan.optimizers.carry_numbers", lambda _: None)
    first = replica_with(kind)
    first.train(4)

    with one_rank():
        resumed.load(RecordedWriter(tmp_path).write(first))
    resumed.train(3)

    assert_as_plain(resumed, kind, 7)
