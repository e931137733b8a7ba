"""``join``: a user's own training loop as a replica of a run, or without ``elastic-train launch`` by itself."""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, nullcontext
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import IterableDataset, default_collate

from elastic_train import runtime
from elastic_train.config import ConfigError
from elastic_train.config.script import reads_own_dataset
from elastic_train.data.own_dataset import DatasetReader, Places, seed_generators
from elastic_train.diloco.engine import Passes
from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.incarnation import TrainResult
from elastic_train.replica.script.data import ScriptData
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep, run_evaluation
from elastic_train.replica.steps import Pass, Steps

if TYPE_CHECKING:
    from elastic_train.data.loader import Batch
    from elastic_train.replica.script.thread import ScriptThread
    from elastic_train.replica.script.trainer import ScriptTrainer

_ALONE_TIMEOUT_S = 1800.0
"""As torch's own for gloo."""


def join(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    *,
    state: Mapping[str, Any] | None = None,
    clip: float | None = None,
    evaluate: Callable[[], float | torch.Tensor] | None = None,
    steps: int | None = None,
) -> ScriptRun:
    """Make a training loop part of the run that ``elastic-train launch`` has started. Experimental.

        with elastic_train.join(model, optimizer, state={"schedule": schedule}) as run:
            for batch in run.batches(dataset, batch_size=8):
                loss = compute_loss(model, batch)
                loss.backward()
                if run.step(loss):
                    schedule.step()
            if run.is_first:
                save(model)

    Without ``launch`` the same loop trains alone. See docs/own-loop.md.

    Args:
        model: on its device, and as DDP or FSDP2 has wrapped it. Parameters that need no gradient do not travel.
        optimizer: or several, which each step then calls in turn.
        state: by name, whatever else a restarted replica and a checkpoint must have: dicts, and objects with
            ``state_dict`` and ``load_state_dict``. They are loaded before the first batch.
        clip: the largest norm of a step's gradient, after the average.
        evaluate: returns the held-out loss of ``model``. One replica calls it every ``validation.freq`` steps, with the
            shared weights, in eval mode and without gradients. Alone it is called after the last step.
        steps: the length of the training without ``launch``; None: one epoch.

    Raises:
        ConfigError: an argument is of the wrong kind.
    """
    optimizers = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
    if not (hasattr(model, "parameters") and optimizers and all(hasattr(each, "param_groups") for each in optimizers)):
        raise ConfigError("join takes a torch.nn.Module, and then its optimizer or a list of them")
    if clip is not None and not clip > 0:
        raise ConfigError(f"clip is {clip}: give a norm above 0, or None")
    length = None if steps is None else _count("steps", steps)
    return ScriptRun(model, optimizers, dict(state or {}), clip, evaluate, length)


class ScriptRun:
    """One process's part of a run, as ``join`` returns it."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        state: dict[str, Any],
        clip: float | None,
        evaluate: Callable[[], float | torch.Tensor] | None,
        steps: int | None,
    ) -> None:
        self.state = state
        """As given to ``join``. More can be added until ``batches`` is called, such as a schedule for ``steps``."""
        self._model = model
        self._optimizers = optimizers
        self._clip = clip
        self._evaluate = evaluate
        self._length = steps
        self._seed = torch.initial_seed()
        # A process that was not launched has no reason to import that module.
        launcher = sys.modules.get("elastic_train.replica.script.thread")
        self._thread: ScriptThread | None = launcher.ScriptThread.current if launcher else None
        self._trainer: ScriptTrainer | None = None
        self._parts: ScriptStep | None = None
        self._steps: Steps | None = None
        self._pass: Pass | None = None
        self._has_stepped = False
        """Whether the optimizer has made the step ``step_number``."""
        self._has_ended = False
        self._is_left = False
        """Whether the script has left its loop before ``batches`` has ended."""
        self._step_alone = self._step_samples = 0

    @property
    def steps(self) -> int | None:
        """The length of the run. Alone it is None until ``batches``, unless it was given to ``join``."""
        if self._trainer is not None:
            return self._trainer.context.schedule.steps
        return self._length if self._thread is None else self._thread.services.incarnation.config.training.steps

    @property
    def step_number(self) -> int:
        """The step of the last batch, from 1 on. A count of batches would begin anew with each restart."""
        return self._step_alone if self._trainer is None else self._trainer.loop.step

    @property
    def samples(self) -> int:
        """Those of the steps so far, in all replicas."""
        made = max(0, self.step_number - (not self._has_stepped))
        return made * self._step_samples if self._trainer is None else self._trainer.samples_after(made)

    @property
    def epoch(self) -> int:
        """How often the steps so far have gone through the whole dataset."""
        return self.samples // self._parts.data.samples if self._parts and self._parts.data.samples else 0

    @property
    def is_first(self) -> bool:
        """True on one process of the run, in place of ``rank == 0``. When its replica fails, another takes over."""
        if self._is_left and sys.exception() is None:
            self._end_after_break()
        if self._thread is not None:
            return self._thread.is_first
        return not dist.is_initialized() or dist.get_rank() == 0

    def batches(
        self,
        dataset: Any = None,
        batch_size: int = 1,
        *,
        accumulate: int = 1,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        num_workers: int = 0,
    ) -> Iterator[Any]:
        """Yield this process's batches until the run ends, over any number of epochs. Call ``step`` for each.

        Each epoch has every sample once, in a new order. After the loop only one replica goes on with the script, and
        only once the run has reached its last step and has written its checkpoint.

        Args:
            dataset: anything with a length and an index. None: the texts that the config names, as dicts with the
                tensors ``input``, ``positions`` and ``labels``, of shape ``[batch_size, training.seq_len]``.
            batch_size: of one rank. If the run grows, its batches are divided.
            accumulate: the batches of one rank in a step, while no replica is missing.
            collate_fn: as for ``DataLoader``.
            num_workers: likewise.

        Raises:
            ConfigError: the script cannot be part of the run, or breaks a rule of the loop.
        """
        if self._parts is not None:
            raise ConfigError("run.batches goes on to the end of the run: remove the loop over epochs around it")
        batch_size, accumulate = _count("batch_size", batch_size), _count("accumulate", accumulate)
        reader = self._open(dataset, collate_fn or default_collate, _count("num_workers", num_workers, least=0))
        with nullcontext() if reader is None else closing(reader):
            parts, self._steps = self._begin(batch_size, accumulate, 0 if reader is None else reader.size)
            with parts.optimizers.reserved(self._model):
                spare: Pass | None = None
                rank = dist.get_rank() if dist.is_initialized() else 0
                for next_pass in self._steps:
                    self._pass, self._has_stepped = next_pass, False
                    parts.begin_pass(self.step_number)
                    spare = self._pass or spare
                    batch = self._read(reader, spare)
                    # Whichever replica trains a batch, it gets the same dropout.
                    seed_generators(self._seed, self.step_number, rank, *(spare.micro_batch if spare else ()))
                    try:
                        yield batch
                    except GeneratorExit:
                        self._is_left = True
                        raise
                    if self._has_stepped:
                        parts.after_step()
        self._end()

    def step(self, loss: torch.Tensor, weight: int | torch.Tensor = 1) -> bool:
        """Take a batch's gradients, in place of ``optimizer.step()`` and ``zero_grad()``.

        Args:
            loss: on which ``backward`` was called.
            weight: the number of terms that ``loss`` is the sum of, such as tokens. A step's gradient is the sum over
                its batches in all replicas, divided by the sum of their weights.

        Returns:
            Whether the run has made a step. If not, it needs more batches first.
        """
        if self._steps is None or self._parts is None or not self._steps.is_pending:
            raise ConfigError("run.step(loss) has no batch: call it once for each batch of run.batches")
        if not hasattr(loss, "numel") or loss.numel() != 1:
            raise ConfigError("run.step takes the loss of the batch, as a tensor of one number")
        result = None
        if self._pass is None:
            self._parts.discard_pass()
        else:
            result = self._parts.end_pass(loss, _count("weight", weight, least=0))
        self._has_stepped = self._steps.step(result)
        return self._has_stepped and self._parts.tell_step(self.step_number)

    def log(self, **figures: float | torch.Tensor) -> None:
        """Add numbers to the metrics of this replica. Its next logged step has the mean of each. Alone, do nothing."""
        tensors = {name: torch.as_tensor(value).detach().float().reshape(()) for name, value in figures.items()}
        if self._trainer is not None:
            self._trainer.add_figures(tensors)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self._end_after_break()

    def _end_after_break(self) -> None:
        """The last sync is still to come then, without which the script would save other weights than the run's."""
        if self._steps is None or self._parts is None or self._has_ended or self._thread is None:
            return
        step, is_pending = self.step_number, self._steps.is_pending
        if self._has_stepped:
            self._parts.after_step()
        if is_pending or any(True for _ in self._steps):
            raise ConfigError(
                f"the script has left its loop at step {step} of {self.steps}, which the other replicas cannot know: "
                "let run.batches end by itself, and use --training.steps or `elastic-train stop`"
            )
        self._end()

    def _open(self, dataset: Any, collate: Callable[[list[Any]], Any], workers: int) -> DatasetReader | None:
        config = None if self._thread is None else self._thread.services.incarnation.config
        wants_dataset = config is None or reads_own_dataset(config)
        if dataset is None and wants_dataset:
            raise ConfigError("run.batches has no dataset: pass one, or give `elastic-train launch` --training.dataset")
        if dataset is None:
            return None
        if not wants_dataset:
            raise ConfigError("both run.batches and training.dataset name the data: leave out one of them")
        if isinstance(dataset, IterableDataset) or not all(hasattr(dataset, it) for it in ("__len__", "__getitem__")):
            raise ConfigError(
                f"run.batches cannot tell which samples of a {type(dataset).__name__} a failed replica has left: pass "
                "a dataset with a length and an index, such as the `dataset` of a DataLoader"
            )
        if not len(dataset):
            raise ConfigError("the dataset of run.batches is empty")
        order_seed = 0 if config is None else config.training.shuffle_seed
        return DatasetReader(dataset, collate, workers=workers, order_seed=order_seed, seed=self._seed)

    def _begin(self, batch_size: int, accumulate: int, samples: int) -> tuple[ScriptStep, Steps]:
        thread = self._thread
        if thread is None:
            group = ReplicaGroup(_ALONE_TIMEOUT_S) if dist.is_initialized() else None
        else:
            from elastic_train.replica.script.trainer import ScriptTrainer, join_ranks

            thread.enter_stage(thread.given_steps or self._length or 1)
            group = join_ranks()
        self._parts = parts = ScriptStep(
            self._model,
            self._optimizers,
            self.state,
            data=ScriptData(batch_size, accumulate, samples),
            clip=self._clip,
            group=group,
            as_release_0_4=thread is not None and thread.services.incarnation.gradients_as_release_0_4,
        )
        # Also alone, so that a mistake shows before the first launch.
        objects = {f"state[{name!r}]": value for name, value in self.state.items()}
        state = ScriptState({**objects, "run": parts}, parts.model.device)
        if thread is None or group is None:
            return parts, Steps(self._train_alone(parts, *((group.rank, group.ranks) if group else (0, 1))))
        self._trainer = ScriptTrainer(thread.services, group, self._model, parts, state, self._evaluate)
        return parts, thread.begin(self._trainer)

    def _train_alone(self, parts: ScriptStep, rank: int, ranks: int) -> Passes[TrainResult]:
        """Stand for the training loop, with the batches that one replica of these ranks would get."""
        pass_samples = parts.divisible_rows * ranks
        self._step_samples = step_samples = pass_samples * parts.passes
        self._length = length = self._length or -(-parts.data.samples // step_samples)

        def batch_at(first: int) -> Batch:
            places = torch.arange(first + rank, first + pass_samples, ranks)
            return {"input": places}, places

        for self._step_alone in range(1, length + 1):
            divisor, results = parts.begin_step(()), []
            for number in range(parts.passes):
                first = (self._step_alone - 1) * step_samples + number * pass_samples

                def upcoming(steps: int, first: int = first) -> list[Batch]:
                    return [batch_at(first + later * step_samples) for later in range(1, steps + 1)]

                results.append((yield Pass(MicroBatch(0, number), [batch_at(first)], divisor, pass_samples, upcoming)))
            parts.finish_step(results)
            yield None
        if self._evaluate is not None:
            run_evaluation(self._model, self._evaluate)
        return TrainResult.FINISHED

    def _read(self, reader: DatasetReader | None, next_pass: Pass | None) -> Any:
        """Return a pass's batch. A replica without any pass gets a spare one, so that its script hears of each step."""
        trainer, began = self._trainer, runtime.monotonic()
        assert self._parts is not None
        if next_pass is None:
            assert trainer is not None, "alone, each step has passes"
            inputs, labels = trainer.state.dataloader.empty_batch()
        else:
            ((inputs, labels),) = next_pass.batches
        if reader is None:
            return {**inputs, "labels": labels}
        steps_ahead = -(-reader.ahead // self._parts.passes)
        upcoming = next_pass.upcoming(steps_ahead) if self._pass and next_pass and steps_ahead else ()
        # A replica may train the batches of others too.
        kept = 4 * steps_ahead * self._parts.passes
        batch = reader.read(_places(inputs), [_places(later) for later, _ in upcoming], kept=kept)
        if trainer is not None:
            trainer.reading_s += runtime.monotonic() - began
        return batch

    def _end(self) -> None:
        """Wait until this replica is to run the rest of the script. Any other ends here."""
        self._has_ended = self._has_stepped = True
        if self._thread is not None:
            self._thread.pause()
        assert self._parts is not None
        self._parts.model.write_buffers()


def _places(inputs: Mapping[str, torch.Tensor]) -> Places:
    return tuple(inputs["input"].view(-1).tolist())


def _count(name: str, value: Any, least: int = 1) -> int:
    try:
        count = operator.index(value)
    except TypeError:
        count = least - 1
    if count < least:
        raise ConfigError(f"{name} is {value!r}: give a whole number of at least {least}")
    return count
