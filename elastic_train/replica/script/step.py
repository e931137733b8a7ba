"""What a step does around a script's passes: it weighs, clips and applies their gradients.

A script's gradients are those of its losses, which DDP and FSDP average over the ranks. A step divides their sum by
the sum of the weights.

With averaged gradients the replicas must stay equal in what a pass changes besides: the statistics of norm layers, and
the learning rate that the script sets. Both travel as the step's tallies. That also tells a joiner the rate of each
step that it follows before its own script runs. The counts of ``GradientUse`` travel with them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau

from elastic_train.config import ConfigError
from elastic_train.data.own_dataset import seed_generators
from elastic_train.diloco.gradients.hooks import Clipping, PassResult
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.gradient_use import GradientUse
from elastic_train.replica.script.data import ScriptData
from elastic_train.replica.script.gradients import EarlierGradients
from elastic_train.replica.script.model import SharedModel
from elastic_train.replica.script.optimizers import (
    ScriptOptimizers,
    as_tallies,
    averages_each_pass,
    mean_settings,
    parameters_outside,
)
from elastic_train.replica.steps import StepResult
from elastic_train.tensors.shards import reshard

if TYPE_CHECKING:
    from elastic_train.data.loader import Batch

_OTHER_RATES = (
    "the script has set different learning rates for the batches of step {}: step a schedule only under "
    "`if run.step(loss):`, or compute the rate from run.step_number, and not from your own count, a clock or a loss"
)
_clip_grads_with_norm = nn.utils.clip_grads_with_norm_
"""As it is before ``ScriptOptimizers.reserved`` watches it."""
_RATE_ROUNDING = 1e-6
"""Hosts may compute a cosine differently."""


class ScriptStep:
    """Implements ``StepParts``. It is also the part of the script's state that is the run's own."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        state: Mapping[str, Any],
        *,
        data: ScriptData,
        clip: float | None,
        group: ReplicaGroup,
        as_release_0_4: bool = False,
    ) -> None:
        self.passes, self.divisible_rows = data.passes, data.divisible_rows
        self._group, self._ranks = group, group.ranks
        outside = parameters_outside(model, optimizers, self._ranks)
        teachers = [] if as_release_0_4 else _teachers(model, state.values())
        self.model = SharedModel(model, outside, teachers, passes=self.passes, as_release_0_4=as_release_0_4)
        self.optimizers = ScriptOptimizers(optimizers, self.model)
        self._ddp = [each for each in model.modules() if isinstance(each, nn.parallel.DistributedDataParallel)]
        self.changes_finished_gradients = any(map(averages_each_pass, self._ddp))
        """Whether DDP averages a gradient after autograd has reported it as finished."""
        self.clipping = Clipping(clip or math.inf, self._ranks)
        self.on_step: Callable[[float, float], None] = lambda loss, grad_norm: None
        """Gets the loss and the gradient norm of each step for which ``is_logged`` holds."""
        self.is_logged: Callable[[], bool] = lambda: False
        self.data = data
        self.optimizers.carry_numbers()
        self._all_parameters = list(self.model.parameters())
        self._parameters = [parameter for parameter in self._all_parameters if parameter.requires_grad]
        self._trained = self._describe_trained()
        if not self._parameters:
            raise ConfigError("the model has no parameter with requires_grad = True, so there is nothing to train")
        self.gradients = EarlierGradients(self._parameters)
        self.schedules = list(_with_optimizer(state.values()))
        if not self.schedules and self.optimizers.has_schedule:
            raise ConfigError(
                "the optimizer has a schedule that join has not got, so a restarted replica would begin it anew: pass "
                'state={"schedule": schedule}'
            )
        self._steps_told = 0
        """The step after which the script was last told that the optimizer has stepped."""
        self._is_alone = False
        """Whether the replica makes the running step alone."""
        self._was_alone = False
        """Whether it has made the last one so."""
        self._has_stepped = False
        self._may_clip_batches = as_release_0_4
        self._use = GradientUse([] if as_release_0_4 else self._parameters)
        self._counts = [0] * (1 + 2 * len(self.optimizers.settings()))
        """The passes since the last ``take_tallies``, and the sum of their settings."""
        self._statistics: torch.Tensor | None = None
        """The sum of what those passes have left of them."""
        self._statistics_group = None if as_release_0_4 else group
        """The ranks that share them. In a run of release 0.4 each has its own."""
        self._teacher_numbers = b""
        """From the beginning of the running pass, if that is checked."""
        self._slot: int | None = None
        """Of the running pass."""
        self._own_settings: list[float] | None = None
        """Of this replica's last pass."""
        self._own_step = 0
        """The run's step of that pass. A replica that is left out of it applies later ones as it heals."""
        self.first_step = 0
        """The run's step after which this stage begins."""
        self._rate_problem = ""

    @property
    def problem(self) -> str:
        """Why the run cannot go on; empty if it can."""
        return self._rate_problem or self.data.problem

    # -- for the script

    def begin_pass(self, step: int, micro_batch: MicroBatch | None) -> None:
        """Prepare the model and the schedules for a pass of that step. Without a micro-batch, it will be discarded."""
        model, self._slot = self.model, None if micro_batch is None else micro_batch.slot
        self.gradients.begin_pass()
        self._own_step, self._own_settings = self.first_step + step, None
        if micro_batch is None:
            model.write_buffers()
        elif not self._is_alone:
            model.statistics.write()
            model.other_buffers.begin_pass(micro_batch)
            # All ranks have the same buffers. Each then changes its own in turn, as under DDP's no_sync.
            for module in self._ddp:
                module.require_forward_param_sync = False
        elif micro_batch.number == 0:
            model.statistics.write()
            model.other_buffers.begin_passes(None)
        # Ever more rarely, as it waits for the device.
        if step.bit_count() == 1:
            model.check_constants()
            self._teacher_numbers = model.look_at_teachers()
        # With DiLoCo a replica that is slow or has just joined skips steps. Its schedule must not stay behind for that.
        if 0 < self._steps_told < step - 1:
            for schedule in [each for each in self.schedules if _steps_of(each) == self._steps_told]:
                for _ in range(self._steps_told, step - 1):
                    schedule.step()
            self._steps_told = step - 1

    def end_pass(self, loss: torch.Tensor, weight: int) -> PassResult:
        """Take what a pass has left.

        Raises:
            ConfigError: it has left no gradients, or not those that the replicas can average.
        """
        if self._describe_trained() != self._trained:
            raise ConfigError(
                "the script has changed requires_grad or the optimizer's groups in its loop: train all such parameters "
                "from the start, with a learning rate of 0 for as long as they are to stay"
            )
        if not self._has_stepped and any(p.grad is not None and p.grad.is_sparse for p in self._parameters):
            raise ConfigError("the model has sparse gradients, which cannot be averaged: set sparse=False")
        if weight and all(parameter.grad is None for parameter in self._parameters):
            raise ConfigError(
                "the model has no gradients: call loss.backward() before run.step(loss), and no zero_grad() between"
            )
        may_clip = self._may_clip_batches or (self._is_alone and self.passes == weight == 1)
        if self.optimizers.clipping_mistake and not may_clip:
            raise ConfigError(self.optimizers.clipping_mistake)
        numbers, self._teacher_numbers = self._teacher_numbers, b""
        if numbers and numbers != self.model.look_at_teachers():
            raise ConfigError(
                "the script changes a frozen module of its state with each batch, and a replica may get any number of "
                "those in a step: change it under `if run.step(loss):`"
            )
        self.gradients.add_back(may_be_replaced=self.changes_finished_gradients)
        if not self._is_alone:
            self._own_settings = self.optimizers.settings()
            self._use.count_pass()
            self._counts = [sum(pair) for pair in zip(self._counts, [1, *as_tallies(self._own_settings)], strict=True)]
            self.model.other_buffers.check(is_thorough=False)
            if self.model.statistics:
                group = self._statistics_group
                tally = self.model.statistics.tally(is_of_first_reader=self._slot == 0 and not (group and group.rank))
                self._statistics = tally if self._statistics is None else tally + self._statistics
        return PassResult(loss.detach().float().reshape(()) / self._ranks, weight)

    def after_step(self) -> None:
        """Take what the script has done to the buffers since the optimizer has stepped."""
        if self._was_alone:
            self._share_buffers()
        else:
            self.model.statistics.keep()
            self.model.other_buffers.keep()

    def discard_pass(self) -> None:
        """Undo a pass that belongs to no step."""
        self._teacher_numbers = b""
        self.gradients.drop()
        self.model.other_buffers.wake()
        self.model.write_buffers()

    def end(self) -> None:
        """Leave the script's objects as a plain loop would, once the run needs them no more.

        Raises:
            ConfigError: a buffer has changed unseen.
        """
        if not self._was_alone:
            self.model.other_buffers.check(is_thorough=True)
        self.model.write_buffers()
        self.optimizers.release_numbers()

    def tell_step(self, step: int) -> bool:
        """Return whether the script is to hear of this step. With DiLoCo a fast replica repeats steps."""
        is_new, self._steps_told = step > self._steps_told, max(step, self._steps_told)
        return is_new

    def live_objects(self) -> dict[str, Any]:
        """Return what the run carries itself, by name. The script may have the same in its state."""
        optimizers = {f"optimizer {number}": each for number, each in enumerate(self.optimizers)}
        parameters = dict(self.model.named_parameters())
        return optimizers | parameters | self.model.live_buffers() | self.optimizers.state_dict()

    def state_dict(self) -> dict[str, Any]:
        model, buffers = self.model, self.model.other_buffers.state_dict()
        return {
            **self.data.state_dict(),
            "steps_told": self._steps_told,
            "groups": self.optimizers.export_groups(),
            **buffers,
            "buffers": model.statistics.counts() | buffers["buffers"],
            "after_step": model.statistics.after_step,
            "extra": {name: module.get_extra_state() for name, module in model.extra_states.items()},
        }

    @torch.no_grad()
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        model = self.model
        self.data.load_state_dict(state)
        self._steps_told, model.statistics.after_step = state["steps_told"], state["after_step"]
        # A peer or a checkpoint may have brought other values.
        model.forget_frozen()
        if "groups" in state:
            self.optimizers.load_groups(state["groups"])
        else:
            self.optimizers.load_settings_of_release_0_4(state["settings"])
        model.statistics.load_counts(state["buffers"])
        model.other_buffers.load_state_dict(state)
        for name, extra in state.get("extra", {}).items():
            model.extra_states[name].set_extra_state(extra)

    # -- for the training loop

    def read(self, batches: Iterable[Batch]) -> list[list[Batch]]:
        return [[batch] for batch in islice(batches, self.passes)]

    def begin_step(self, by_pass: Sequence[Sequence[Batch]]) -> torch.Tensor:
        self._is_alone = True
        self.gradients.drop()
        return torch.tensor(self._ranks)

    @torch.no_grad()
    def finish_step(self, results: Sequence[PassResult]) -> StepResult:
        self._is_alone, self._was_alone, is_logged = False, True, self.is_logged()
        weight = sum(self._group.gather_int(sum(result.labels for result in results)))
        factor = self._ranks / (weight or self._ranks)
        gradients = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        if gradients and factor != 1:
            torch._foreach_mul_(gradients, factor)
        norm = None
        if is_logged or math.isfinite(self.clipping.max_norm):
            norm = nn.utils.get_total_norm(gradients)
            norm = norm.full_tensor() if isinstance(norm, DTensor) else norm
            if math.isfinite(self.clipping.max_norm):
                _clip_grads_with_norm(self._parameters, self.clipping.max_norm, norm)
        # An engine may sync inside the optimizer's step.
        self._share_buffers()
        self._step_optimizers()
        self.gradients.drop()
        loss = torch.stack([result.loss for result in results if result.loss is not None]).sum() * factor * self._ranks
        if not is_logged or norm is None:
            return StepResult(loss)
        self.on_step(float(loss), float(norm))
        return StepResult(loss, float(norm))

    def divisor(self) -> int:
        return self._ranks

    def take_tallies(self) -> torch.Tensor:
        counts, statistics = [*self._counts, *self._use.take_counts()], self._statistics
        self._counts, self._statistics = [0] * len(self._counts), None
        if not self.model.statistics:
            return torch.tensor(counts)
        if statistics is None:
            statistics = torch.zeros(len(self.model.statistics), dtype=torch.float64, device=self.model.device)
        tallies = torch.tensor(counts, dtype=torch.float64)
        return torch.cat([tallies.to(statistics.device, non_blocking=True), statistics])

    def optimize(self, step: int, tallies: torch.Tensor, *, moves_buffers: bool) -> None:
        self.gradients.forget()
        counts = tallies[: len(self._counts) + len(self._use)].long().tolist()
        passes, *halves = counts[: len(self._counts)]
        self._use.drop_unused(counts[len(self._counts) :])
        settings, own = mean_settings(halves, passes), self.optimizers.settings()
        pairs = zip(self._own_settings or settings, settings, strict=True)
        if step == self._own_step and not all(math.isclose(*pair, rel_tol=_RATE_ROUNDING) for pair in pairs):
            self._rate_problem = self._rate_problem or _OTHER_RATES.format(step)
        self._own_settings, self._was_alone = None, False
        if moves_buffers and self.model.statistics:
            total, group = tallies[len(counts) :], self._statistics_group
            self.model.statistics.move(group.sum(total) if group else total, passes * (group.ranks if group else 1))
            self.model.statistics.write()
        # An optimizer may draw numbers, as to round, and all replicas must get the same.
        seed_generators("optimizer", step)
        self.optimizers.load_settings(settings)
        self._step_optimizers()
        self.optimizers.load_settings(own)

    def log(self, loss: float, max_loss: float, grad_norm: float) -> None:
        if self.is_logged():
            self.on_step(loss, grad_norm)

    def _describe_trained(self) -> tuple[list[bool], list[int]]:
        groups = [len(optimizer.param_groups) for optimizer in self.optimizers]
        return [parameter.requires_grad for parameter in self._all_parameters], groups

    def _step_optimizers(self) -> None:
        self.optimizers.step()
        if not self._has_stepped:
            self._has_stepped = True
            self.optimizers.check_moments()

    def _share_buffers(self) -> None:
        self.model.statistics.read()
        self.model.other_buffers.share()


def _steps_of(schedule: Any) -> int | None:
    """Return how often one of torch's schedules has stepped; None for any other, and for one that needs a loss."""
    if isinstance(schedule, ChainedScheduler):
        return _steps_of(schedule._schedulers[0])
    is_known = isinstance(schedule, LRScheduler) and not isinstance(schedule, ReduceLROnPlateau)
    return schedule.last_epoch if is_known else None


def _teachers(model: nn.Module, state: Iterable[Any]) -> list[nn.Parameter]:
    """Return the parameters of the model's frozen parts that are in the state too, such as MoCo's key encoder."""
    inside = set(model.parameters())
    modules = (list(each.parameters()) for each in state if isinstance(each, nn.Module))
    return [p for own in modules if not any(each.requires_grad for each in own) for p in own if p in inside]


def _with_optimizer(values: Iterable[Any], depth: int = 3) -> Iterator[Any]:
    """Yield the schedules among the values, also those in lists and dicts, or in the attributes of a wrapper."""
    for value in values:
        if isinstance(value, Mapping | list | tuple):
            inner: Iterable[Any] = value.values() if isinstance(value, Mapping) else value
        elif isinstance(value, nn.Module | torch.optim.Optimizer) or not hasattr(value, "state_dict"):
            continue
        elif hasattr(value, "optimizer"):
            yield value
            continue
        else:
            inner = getattr(value, "__dict__", {}).values()
        yield from _with_optimizer(inner, depth - 1) if depth else ()


def run_evaluation(model: nn.Module, evaluate: Callable[[], Any]) -> float:
    """Call a script's function with its model ready for inference, and return the loss.

    Raises:
        ConfigError: it returns something else.
    """
    modes = {module: module.training for module in model.modules()}
    model.eval()
    try:
        with torch.no_grad():
            loss = evaluate()
    finally:
        for module, mode in modes.items():
            module.training = mode
        reshard(model)
    try:
        value = float(loss)
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(f"`evaluate` has returned a {type(loss).__name__}: return the held-out loss") from None
    # The log holds the range of float32, as for the training loss.
    return value if abs(value) <= torch.finfo(torch.float32).max else math.nan
