"""``join``: a user's own training loop as a replica of a run, or without ``elastic-train launch`` by itself."""

from __future__ import annotations

import copy
import math
import operator
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from elastic_train import runtime
from elastic_train.api.accelerate_objects import accumulation_steps, taking_over_accumulation, unwrapped
from elastic_train.api.alone import LoopAlone
from elastic_train.config import ConfigError
from elastic_train.config.script import reads_own_dataset
from elastic_train.data import read_monitor
from elastic_train.data.own.given import GivenData, is_stream
from elastic_train.data.own_dataset import Places, seed_generators
from elastic_train.diloco.engine import Passes
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.incarnation import TrainEnd
from elastic_train.replica.script.data import OwnData, ScriptData, StepShape
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep, run_evaluation
from elastic_train.replica.steps import Pass, Steps

if TYPE_CHECKING:
    from elastic_train.data.loader import Batch
    from elastic_train.replica.script.thread import ScriptThread
    from elastic_train.replica.script.trainer import ScriptTrainer

_Made = TypeVar("_Made")

_ALONE_TIMEOUT_S = 1800.0
"""As torch's own for gloo."""
_RELEASE_STEPS = 16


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
    return ScriptRun(model, optimizers, state, clip, evaluate, length, epochs)


class ScriptRun:
    """One process's part of a run, or of one of its stages, as ``join`` returns it."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        state: dict[str, Any],
        clip: float | None,
        evaluate: Callable[[], float | torch.Tensor] | None,
        steps: int | None,
        epochs: float | None,
    ) -> None:
        self.state = state
        """As given to ``join``. More can be added before the first batch, such as a schedule for ``steps``."""
        self._model = model
        self._optimizers = optimizers
        self._clip = clip
        self._evaluate = evaluate
        self._seed = torch.initial_seed()
        self._thread = _launched_thread()
        self._own_length, self._epochs = steps, epochs
        self._has_batches = False
        self._length = (self._thread and self._thread.given_steps) or steps
        self._first_step = 0
        """The run's step after which this stage begins."""
        self._default_device = torch.get_default_device()
        self._group: ReplicaGroup
        self._data: OwnData | None = None
        self._parts: ScriptStep | None = None
        self._state: ScriptState | None = None
        self._trainer: ScriptTrainer | None = None
        self._alone: LoopAlone | None = None
        self._steps: Steps | None = None
        self._pass: Pass | None = None
        """None while the script has a batch that does not count."""
        self._places: Places = ()
        """Of the last batch, if that is of the script's own data."""
        self._made: dict[tuple[int, ...], Any] = {}
        """The results of ``once``."""
        self._epoch_of_ranks: int | None = None
        self._fixed_step: int | None = None
        """The step number before and after the loop."""
        self._is_warming_up = False
        self._has_stepped = False
        """Whether the optimizer has made the step ``step_number``."""
        self._has_ended = False
        self._is_left = False
        """Whether the script has left its loop before ``batches`` has ended."""

    @property
    def steps(self) -> int | None:
        """The length of this stage. One in epochs is None until ``batches`` was called."""
        return self._length if self._trainer is None else self._trainer.context.schedule.steps - self._first_step

    @property
    def step_number(self) -> int:
        """The step of the last batch, from 1 on in each stage. A count of batches would begin anew with a restart."""
        if self._fixed_step is not None:
            return self._fixed_step
        if self._trainer is not None:
            return self._trainer.loop.step - self._first_step
        return 0 if self._alone is None else self._alone.step

    @property
    def samples(self) -> int:
        """Those of the steps so far, in all replicas. A repeated batch counts once, and a loader's as a full one."""
        places = self._trained_places()
        return places if self._data is None else self._data.first_time(places) * self._data.samples_of_place

    @property
    def epoch(self) -> int:
        """How often the steps so far have gone through the whole dataset."""
        if self._epoch_of_ranks is not None:
            return self._epoch_of_ranks
        return 0 if self._data is None else self._data.epoch_at(self._trained_places())

    @property
    def repetition(self) -> int:
        """With ``repeat``: how many steps before this one have had the last batch."""
        return self._data.repetition(self._places[0]) if self._data and self._places else 0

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
        if self._has_batches:
            raise ConfigError("run.batches goes on to the end of the run: remove the loop over epochs around it")
        self._has_batches, self._default_device = True, torch.get_default_device()
        rows = None if batch_size is None else _count("batch_size", batch_size)
        given = self._given(dataset, rows, collate_fn, _count("num_workers", num_workers, least=0))
        passes = accumulation_steps() if accumulate is None else _count("accumulate", accumulate)
        data = self._open(given, rows, passes, _count("repeat", repeat))
        if data.samples and (self._epochs or not self._length):
            self._own_length = math.ceil((self._epochs or 1) * data.samples / data.step_places) * data.shape.repeat
            self._length = self._length or self._own_length
        return self._train(given, data)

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
            raise ConfigError(
                "run.step(loss) has no batch: call it once for each batch of run.batches, which gives a batch to "
                "several steps with repeat=STEPS"
            )
        if not hasattr(loss, "numel") or loss.numel() != 1:
            raise ConfigError("run.step takes the loss of the batch, as a tensor of one number")
        with self._on_host():
            result = None
            if self._pass is None:
                self._parts.discard_pass()
            else:
                result = self._parts.end_pass(loss, _count("weight", weight, least=0))
            self._has_stepped = self._steps.step(result) and not self._is_warming_up
            if not self._has_stepped:
                self._parts.gradients.set_aside()
                return False
            self._agree_on_epoch()
            if not self._is_of_release_0_4:
                # What the script draws after a step is then the same in all replicas.
                seed_generators(self._seed, "stepped", self.step_number)
            return self._parts.tell_step(self.step_number)

    def once(self, make: Callable[[], _Made]) -> _Made:
        """With ``repeat``: return what ``make`` has returned when this batch first came, such as PPO's rollouts.

        A replica that takes a batch over calls ``make`` itself, with the same random numbers. So let it use nothing
        that the repetitions change, but a copy of the old policy in ``state``.
        """
        if self._data is None or not self._places:
            return make()
        key = tuple(map(self._data.first_time, self._places))
        if key not in self._made or self._pass is None:
            seed_generators(self._seed, "once", key[0])
            made = make()
        else:
            made = self._made[key]
        if self._pass is not None:
            steps_of = self._data.step_places
            self._made = {
                each: value for each, value in self._made.items() if each[0] // steps_of == key[0] // steps_of
            }
            self._made[key] = made
        seed_generators(self._seed, "after once", self._places[0])
        return made

    def log(self, **figures: float | torch.Tensor) -> None:
        """Add numbers to the metrics of this replica. Its next logged step has the mean of each. Alone, do nothing."""
        tensors = {name: torch.as_tensor(value).detach().float().reshape(()) for name, value in figures.items()}
        if self._trainer is not None and not self._is_warming_up:
            self._trainer.add_figures(tensors)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self._end_after_break()
        elif self._data and self._pass and self._steps and self._steps.is_pending and kind is not ConfigError:
            # The batch may be the cause, and would then end each replica that takes it over.
            read_monitor.current().report_reading(self._data.record_at(self._places) if self._places else "")

    @property
    def _is_of_release_0_4(self) -> bool:
        return self._thread is not None and self._thread.services.incarnation.gradients_as_release_0_4

    def _on_host(self) -> AbstractContextManager[object]:
        """The run's own tensors belong there, whatever ``torch.set_default_device`` says."""
        return nullcontext() if self._default_device.type == "cpu" else torch.device("cpu")

    def _trained_places(self) -> int:
        made = max(0, self.step_number - (not self._has_stepped))
        if self._trainer is not None:
            return self._trainer.samples_after(self._first_step + made)
        return 0 if self._parts is None else made * self._parts.data.step_places

    # -- before the loop

    def _given(self, dataset: Any, rows: int | None, collate: Any, workers: int) -> GivenData | None:
        wants_dataset = self._thread is None or reads_own_dataset(self._thread.services.incarnation.config)
        if dataset is None and wants_dataset:
            raise ConfigError("run.batches has no dataset: pass one, or give `elastic-train launch` --training.dataset")
        if dataset is not None and not wants_dataset:
            raise ConfigError("both run.batches and training.dataset name the data: leave out one of them")
        return None if dataset is None else GivenData.of(dataset, rows, collate, workers)

    def _open(self, given: GivenData | None, rows: int | None, accumulate: int, repeat: int) -> ScriptData:
        config = None if self._thread is None else self._thread.services.incarnation.config
        with self._on_host():
            self._group = group = ReplicaGroup(_ALONE_TIMEOUT_S if config is None else runtime.LONGEST_PAUSE_S)
        shape = StepShape(accumulate, repeat, first_replicas(), group.ranks)
        if given is None and repeat > 1:
            raise ConfigError("repeat needs a dataset of the script's own, and not training.dataset")
        if given is None:
            return ScriptData(rows or 1, shape)

        def gather(text: str) -> list[str]:
            with self._on_host():
                return group.gather_texts(text)

        order_seed = config.training.shuffle_seed if config else 0
        # Alone the script is being debugged, so a sample's error must show.
        self._data = OwnData(given, shape, gather, seed=self._seed, order_seed=order_seed, skips=config is not None)
        return self._data

    def _begin(self, given: GivenData | None, data: ScriptData) -> ScriptStep:
        """Build this stage's loop. If the run has finished the stage, load what that has left instead."""
        thread, objects = self._thread, _carried(self.state, given)
        if self._length is None:
            raise ConfigError("the data of run.batches has no length, so an epoch has none: give join its steps")
        finished = None if thread is None else thread.enter_stage(self._length)
        self._parts = parts = ScriptStep(
            self._model,
            self._optimizers,
            objects,
            data=data,
            clip=self._clip,
            group=self._group,
            as_release_0_4=self._is_of_release_0_4,
        )
        # Also alone, so that a mistake shows before the first launch.
        stand_ins = {
            name: objects.get(name, {}) for name, value in self.state.items() if objects.get(name) is not value
        }
        self._state = state = ScriptState(
            {"run": parts},
            parts.model.device,
            entries=self.state,
            stand_ins=stand_ins,
            shared=parts.live_objects,
            group=self._group,
        )
        if thread is None:
            self._alone = LoopAlone(parts, self._group.rank)
            return parts
        incarnation = thread.services.incarnation
        if self._data is not None:
            self._data.is_resumed = finished is not None or not (incarnation.joining or incarnation.resume is None)
        if finished is not None:
            finished.load(parts, state)
            self._length = self._fixed_step = finished.steps
            self._has_ended = True
            return parts
        from elastic_train.replica.script.trainer import ScriptTrainer

        self._first_step = thread.first_step
        evaluate = self._evaluate and self._evaluate_as_the_script
        self._trainer = ScriptTrainer(thread.services, self._group, self._model, parts, state, evaluate)
        if self._own_length not in (None, self._length):
            self._trainer.note(f"--training.steps {self._length} replaces the script's own {self._own_length} steps")
        return parts

    def _evaluate_as_the_script(self) -> float | torch.Tensor:
        assert self._evaluate is not None
        with nullcontext() if self._default_device.type == "cpu" else self._default_device:
            return self._evaluate()

    def _warm_up(self, trainer: ScriptTrainer, parts: ScriptStep) -> Iterator[Any]:
        """Give a joiner's script one batch, so that it compiles and allocates while its peers still train."""
        reached = max(0, trainer.context.incarnation.reached_step - self._first_step)
        self._is_warming_up, self._fixed_step = True, min(reached + 1, self.steps or 1)
        self._steps = steps = Steps(_no_passes())
        with trainer.context.heartbeat.during(Phase.FIRST_STEP):
            next(passes := iter(steps))
            with self._on_host():
                parts.model.write_buffers()
            yield self._read_first(trainer)
            next(passes)
            if self._data is not None:
                trainer.approach_peers(self._data, self._first_step)
        self._is_warming_up, self._fixed_step = False, None

    # -- the loop

    def _train(self, given: GivenData | None, data: ScriptData) -> Iterator[Any]:
        with closing(data), taking_over_accumulation():
            with self._on_host():
                parts = self._begin(given, data)
            if not self._has_ended:
                with parts.optimizers.reserved(self._model):
                    yield from self._hand_out(parts)
        self._end()

    def _hand_out(self, parts: ScriptStep) -> Iterator[Any]:
        trainer = self._trainer
        if trainer is not None and trainer.context.incarnation.joining:
            yield from self._warm_up(trainer, parts)
        with self._on_host():
            if self._thread is not None and trainer is not None:
                self._steps = self._thread.begin(trainer)
            else:
                assert self._alone is not None
                self._steps = Steps(self._alone.run(self._length or 0))
        passes, spare, is_first = iter(self._steps), None, True
        while True:
            with self._on_host():
                if self._has_stepped:
                    self._after_step()
                self._pass, self._has_stepped = next(passes, None), False
                if self._steps.end is not None:
                    return
                parts.begin_pass(self.step_number, self._pass.micro_batch if self._pass else None)
                if self._data and trainer and (is_first or self.step_number % _RELEASE_STEPS == 0):
                    self._data.release(trainer.first_untrained())
            if self._pass is not None:
                read = self._read(self._pass.batches[0])
                spare = read if trainer is None else copy.copy(read)
            else:
                # A replica without any pass gets its last batch again, so that its script hears of each step.
                assert trainer is not None, "alone, each step has passes"
                spare = self._read_first(trainer) if is_first else spare
                read = copy.copy(spare)
                if self._data is not None:
                    self._data.keep_up(self._trained_places())
            if is_first:
                self._agree_on_epoch()
            self._seed_pass()
            is_first = False
            try:
                yield read
            except GeneratorExit:
                self._is_left = True
                raise

    def _read(self, batch: Batch) -> Any:
        (inputs, labels), data, began = batch, self._data, runtime.monotonic()
        if data is None:
            return {**inputs, "labels": labels}
        self._places, steps_ahead = _places(inputs), -(-data.ahead // data.passes)
        with self._on_host():
            upcoming = self._pass.upcoming(steps_ahead) if self._pass and steps_ahead else ()
        read = data.read(self._places, [_places(later) for later, _ in upcoming])
        if self._trainer is not None:
            self._trainer.reading_s += runtime.monotonic() - began
        return read

    def _read_first(self, trainer: ScriptTrainer) -> Any:
        with self._on_host():
            batch = trainer.first_batch()
        return self._read(batch)

    def _seed_pass(self) -> None:
        """Whichever replica trains a batch, it gets the same dropout."""
        if self._places and not self._is_of_release_0_4:
            seed_generators(self._seed, "pass", self._places[0])
        else:
            micro_batch = self._pass.micro_batch if self._pass else ()
            seed_generators(self._seed, self._first_step + self.step_number, self._group.rank, *micro_batch)

    def _agree_on_epoch(self) -> None:
        """Ranks that set their rates by epochs of their own would drift apart."""
        if self._data and self._data.has_own_epochs:
            own = self._data.epoch_at(self._trained_places())
            with self._on_host():
                self._epoch_of_ranks = min(self._group.gather_int(own))

    def _after_step(self) -> None:
        """Take what the script has done since the optimizer has stepped."""
        assert self._parts is not None
        assert self._state is not None
        self._parts.after_step()
        if problem := self._state.find_problem() or self._parts.data.problem:
            if self._trainer is None:
                raise ConfigError(problem)
            self._trainer.stop_for(problem)

    # -- after the loop

    def _end_after_break(self) -> None:
        """The last sync is still to come then, without which the script would save other weights than the run's."""
        if self._steps is None or self._has_ended or self._thread is None:
            return
        step, is_early = self.step_number, self._steps.is_pending or self._is_warming_up
        with self._on_host():
            if self._has_stepped:
                self._after_step()
            if self._thread.services.drain_request.warned and not self._is_warming_up:
                # The script's own handler of SIGTERM has ended its loop, and the run's would do so a step later.
                self._steps.leave()
            elif is_early or any(True for _ in self._steps):
                raise ConfigError(
                    f"the script has left its loop at step {step} of {self.steps}, which the other replicas cannot "
                    "know: let run.batches end by itself, and use --training.steps or `elastic-train stop`"
                )
        self._end()

    def _end(self) -> None:
        """Wait until this replica is to go on with the script. Any other ends here."""
        assert self._parts is not None
        self._has_ended = self._has_stepped = True
        self._made = {}
        with self._on_host():
            if self._thread is not None and self._trainer is not None:
                self._trainer.report_problem()
                self._thread.pause()
                # The samples of a later stage have the same names.
                read_monitor.current().skipped = frozenset()
            self._parts.end()
        if self._alone is not None and self._evaluate is not None:
            run_evaluation(self._model, self._evaluate)
        # A later stage may begin with new layers, which must be the same in all replicas and after each restart.
        seed_generators(self._seed, "ended")


def first_replicas() -> int:
    """Return the replicas that the run has begun with, each of which adds its batches to a step."""
    thread = _launched_thread()
    return 1 if thread is None else thread.services.incarnation.config.orchestrator.replicas


def _launched_thread() -> ScriptThread | None:
    # A process that was not launched has no reason to import that module.
    launcher = sys.modules.get("elastic_train.replica.script.thread")
    return launcher.ScriptThread.current if launcher else None


def _carried(state: Mapping[str, Any], given: GivenData | None) -> dict[str, Any]:
    """Return the objects of a script's state, without those whose position the run keeps itself."""
    own = [] if given is None else given.ordering
    objects = {name: unwrapped(value) for name, value in state.items() if not any(value is each for each in own)}
    for name, value in objects.items():
        if isinstance(value, DataLoader) or (is_stream(value) and not isinstance(value, nn.Module)):
            raise ConfigError(
                f"state[{name!r}] is a {type(value).__name__}, from which all replicas would take the same samples: "
                "pass it to run.batches instead"
            )
    return objects


def _no_passes() -> Passes[TrainEnd]:
    """Stands for the loop while a joiner warms up."""
    while True:
        yield None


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
