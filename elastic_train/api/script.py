"""``join``: a user's own training loop as a replica of a run, or without ``elastic-train launch`` by itself."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar

import torch
from torch import nn

from elastic_train.api.accelerate_objects import accumulation_steps, unwrapped
from elastic_train.api.script_loop import ScriptLoop
from elastic_train.config import ConfigError

_Made = TypeVar("_Made")


def join(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    *,
    state: Mapping[str, Any] | None = None,
    clip: float | None = None,
    evaluate: Callable[[], float | torch.Tensor] | None = None,
    steps: int | None = None,
    epochs: float | None = None,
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

    Without ``launch`` the same loop trains alone. A script may call it again, for a further stage of training. See
    docs/own-loop.md.

    Args:
        model: on its device, and as DDP or FSDP2 has wrapped it. Parameters that need no gradient do not travel.
        optimizer: or several, which each step then calls in turn.
        state: by name, whatever else a restarted replica and a checkpoint must have: dicts, and objects with
            ``state_dict`` and ``load_state_dict``. They are loaded before the first batch.
        clip: the largest norm of a step's gradient, after the average.
        evaluate: returns the held-out loss of ``model``. One replica calls it every ``validation.freq`` steps, with the
            shared weights, in eval mode and without gradients. Alone it is called after the last step.
        steps: the length of this stage, unless ``launch`` is given ``--training.steps``.
        epochs: that length in epochs, in place of ``steps``. With neither it is one epoch.

    Raises:
        ConfigError: an argument is of the wrong kind.
    """
    optimizers = [unwrapped(each) for each in (optimizer if isinstance(optimizer, Sequence) else [optimizer])]
    if not (hasattr(model, "parameters") and optimizers and all(hasattr(each, "param_groups") for each in optimizers)):
        raise ConfigError("join takes a torch.nn.Module, and then its optimizer or a list of them")
    if clip is not None and not clip > 0:
        raise ConfigError(f"clip is {clip}: give a norm above 0, or None")
    if epochs is not None and not (steps is None and 0 < epochs < math.inf):
        raise ConfigError(f"epochs is {epochs}: give a number above 0, and leave out steps")
    length = None if steps is None else _count("steps", steps)
    state = state if isinstance(state, dict) else dict(state or {})
    return ScriptRun(ScriptLoop(model, optimizers, state, clip, evaluate, length, epochs))


class ScriptRun:
    """One process's part of a run, or of one of its stages, as ``join`` returns it."""

    def __init__(self, loop: ScriptLoop) -> None:
        self._loop = loop

    @property
    def state(self) -> dict[str, Any]:
        """As given to ``join``. More can be added before the first batch, such as a schedule for ``steps``."""
        return self._loop.state

    @state.setter
    def state(self, state: dict[str, Any]) -> None:
        self._loop.state = state

    @property
    def steps(self) -> int | None:
        """The length of this stage. One in epochs is None until ``batches`` was called."""
        return self._loop.steps

    @property
    def step_number(self) -> int:
        """The step of the last batch, from 1 on in each stage. A count of batches would begin anew with a restart."""
        return self._loop.step_number

    @property
    def samples(self) -> int:
        """Those of the steps so far, in all replicas. A repeated batch counts once, and a loader's as a full one."""
        return self._loop.samples

    @property
    def epoch(self) -> int:
        """How often the steps so far have gone through the whole dataset."""
        return self._loop.epoch

    @property
    def repetition(self) -> int:
        """With ``repeat``: how many steps before this one have had the last batch."""
        return self._loop.repetition

    @property
    def is_first(self) -> bool:
        """True on one process of the run, in place of ``rank == 0``. When its replica fails, another takes over."""
        return self._loop.is_first

    def batches(
        self,
        dataset: Any = None,
        batch_size: int | None = None,
        *,
        accumulate: int | None = None,
        repeat: int = 1,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        num_workers: int = 0,
    ) -> Iterator[Any]:
        """Yield this process's batches until the stage ends, over any number of epochs. Call ``step`` for each.

        Each epoch has every sample once. After the last loop only one replica goes on with the script, and only once
        the run has reached its last step and has written its checkpoint.

        Args:
            dataset: anything with a length and an index, which each epoch shuffles anew; a stream; or a ``DataLoader``,
                whose batches and order are kept. None: the texts that the config names, as dicts with the tensors
                ``input``, ``positions`` and ``labels``, of shape ``[batch_size, training.seq_len]``.
            batch_size: of one rank; by default 1. If the run grows, the batches of a dataset are divided.
            accumulate: the batches of one rank in a step, while no replica is missing; by default 1, or accelerate's
                ``gradient_accumulation_steps``.
            repeat: how many steps in a row have the same batches. See ``once``.
            collate_fn: as for ``DataLoader``.
            num_workers: likewise.

        Raises:
            ConfigError: the script cannot be part of the run, or breaks a rule of the loop.
        """
        return self._loop.batches(
            dataset,
            None if batch_size is None else _count("batch_size", batch_size),
            accumulate=accumulation_steps() if accumulate is None else _count("accumulate", accumulate),
            repeat=_count("repeat", repeat),
            collate=collate_fn,
            workers=_count("num_workers", num_workers, least=0),
        )

    def step(self, loss: torch.Tensor, weight: int | torch.Tensor = 1) -> bool:
        """Take a batch's gradients, in place of ``optimizer.step()`` and ``zero_grad()``.

        Args:
            loss: on which ``backward`` was called.
            weight: the number of terms that ``loss`` is the sum of, such as tokens. A step's gradient is the sum over
                its batches in all replicas, divided by the sum of their weights.

        Returns:
            Whether the run has made a step. If not, it needs more batches first.
        """
        if not hasattr(loss, "numel") or loss.numel() != 1:
            raise ConfigError("run.step takes the loss of the batch, as a tensor of one number")
        return self._loop.step(loss, _count("weight", weight, least=0))

    def once(self, make: Callable[[], _Made]) -> _Made:
        """With ``repeat``: return what ``make`` has returned when this batch first came, such as PPO's rollouts.

        A replica that takes a batch over calls ``make`` itself, with the same random numbers. So let it use nothing
        that the repetitions change, but a copy of the old policy in ``state``.
        """
        return self._loop.once(make)

    def log(self, **figures: float | torch.Tensor) -> None:
        """Add numbers to the metrics of this replica. Its next logged step has the mean of each. Alone, do nothing."""
        self._loop.log({name: torch.as_tensor(value).detach().float().reshape(()) for name, value in figures.items()})

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self._loop.end_after_break()
        elif kind is not ConfigError:
            self._loop.suspect_batch()


def _count(name: str, value: Any, least: int = 1) -> int:
    try:
        count = operator.index(value)
    except TypeError:
        count = least - 1
    if count < least:
        raise ConfigError(f"{name} is {value!r}: give a whole number of at least {least}")
    return count
