"""Hands a script its batches and takes its passes, from ``join`` to the end of that stage."""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from elastic_train import runtime
from elastic_train.api.accelerate_objects import taking_over_accumulation, tell_accelerate, unwrapped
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
from elastic_train.replica.script.guards import Guards
from elastic_train.replica.script.loader import ScriptLoader
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep, run_evaluation
from elastic_train.replica.script.variables import script_frames
from elastic_train.replica.steps import Pass, Steps

if TYPE_CHECKING:
    from elastic_train.data.loader import Batch
    from elastic_train.replica.script.stages import FinishedStage
    from elastic_train.replica.script.thread import ScriptThread
    from elastic_train.replica.script.trainer import ScriptTrainer

_Made = TypeVar("_Made")

_ALONE_TIMEOUT_S = 1800.0
"""As torch's own for gloo."""
_RELEASE_STEPS = 16
_MOST_NAMES = 8


class ScriptLoop:
    """One stage of a script in one process. ``ScriptRun`` describes the members that it has too."""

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
        self._model = model
        self._optimizers = optimizers
        self._clip = clip
        self._evaluate = evaluate
        self._joined_at = {id(each): each.f_lineno for each in script_frames(with_trainer=True)}
        self._seed = torch.initial_seed()
        self._thread = _launched_thread()
        self._own_length, self._epochs = steps, epochs
        self._has_batches = False
        self._length = (self._thread and self._thread.given_steps) or steps
        self._default_device = torch.get_default_device()
        self._group: ReplicaGroup
        self._data: OwnData | None = None
        self._parts: ScriptStep | None = None
        self._state: ScriptState | None = None
        self._guards: Guards
        self._finished: FinishedStage | None = None
        """None unless the run has trained this stage before the process came to it."""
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
        self._has_ended = self._is_lent = False
        self._is_left = False
        """Whether the script has left its loop before ``batches`` has ended."""

    @property
    def steps(self) -> int | None:
        return self._length if self._trainer is None else self._trainer.context.schedule.steps - self._first_step

    @property
    def step_number(self) -> int:
        if self._fixed_step is not None:
            return self._fixed_step
        if self._trainer is not None:
            return self._trainer.loop.step - self._first_step
        return 0 if self._alone is None else self._alone.step

    @property
    def samples(self) -> int:
        places = self._trained_places()
        return places if self._data is None else self._data.first_time(places) * self._data.samples_of_place

    @property
    def epoch(self) -> int:
        if self._epoch_of_ranks is not None:
            return self._epoch_of_ranks
        return 0 if self._data is None else self._data.epoch_at(self._trained_places())

    @property
    def repetition(self) -> int:
        return self._data.repetition(self._places[0]) if self._data and self._places else 0

    @property
    def is_first(self) -> bool:
        if self._is_left and sys.exception() is None:
            self.end_after_break()
        if self._trainer and self._is_in_step and self._guards.remembered.asks_to_save():
            self._trainer.await_first(has_stepped=self._has_stepped)
        if self._thread is not None:
            return self._thread.is_first
        return not dist.is_initialized() or dist.get_rank() == 0

    def batches(
        self, dataset: Any, rows: int | None, *, accumulate: int, repeat: int, collate: Any, workers: int
    ) -> Iterator[Any]:
        if self._has_batches:
            raise ConfigError("run.batches goes on to the end of the run: remove the loop over epochs around it")
        self._has_batches, self._default_device = True, torch.get_default_device()
        given = self._given(dataset, rows, collate, workers)
        data = self._open(given, rows, accumulate, repeat)
        if data.samples and (self._epochs or not self._length):
            self._own_length = math.ceil((self._epochs or 1) * data.samples / data.step_places) * data.shape.repeat
            self._length = self._length or self._own_length
        return self._train(given, data)

    def step(self, loss: torch.Tensor, weight: int) -> bool:
        if self._steps is None or self._parts is None or not self._steps.is_pending:
            raise ConfigError(
                "run.step(loss) has no batch: call it once for each batch of run.batches, which gives a batch to "
                "several steps with repeat=STEPS"
            )
        with self._on_host(), self._guards.other_optimizers.in_the_run():
            self._guards.remembered.before_step()
            is_new = self._take_pass(loss, weight)
            if not (is_new or self._is_warming_up):
                self._guards.once_a_step.watch(self.step_number)
                self._guards.remembered.after_no_step(self._parts.passes)
        tell_accelerate(ends_step=is_new)
        return is_new

    def once(self, make: Callable[[], _Made]) -> _Made:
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

    def log(self, figures: Mapping[str, torch.Tensor]) -> None:
        if self._trainer is not None and not self._is_warming_up:
            self._trainer.add_figures(figures)

    def suspect_batch(self) -> None:
        """After an exception. The batch may be the cause, and would then end each replica that takes it over."""
        if self._data and self._pass and self._steps and self._steps.is_pending:
            read_monitor.current().report_reading(self._data.record_at(self._places) if self._places else "")

    @property
    def _first_step(self) -> int:
        return 0 if self._parts is None else self._parts.first_step

    @property
    def _is_in_step(self) -> bool:
        """Whether the script has a batch of a step that the first runs the same lines for."""
        return self._is_lent and not self._is_warming_up and (self._has_stepped or self._pass is not None)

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
        """Build this stage's loop. If the run has finished the stage, only the parts that can load its result."""
        thread, objects = self._thread, _carried(self.state, given)
        if self._length is None:
            raise ConfigError("the data of run.batches has no length, so an epoch has none: give join its steps")
        self._finished = finished = None if thread is None else thread.enter_stage(self._length)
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
        state_with = partial(
            ScriptState,
            device=parts.model.device,
            group=self._group,
            entries=self.state,
            stand_ins=stand_ins,
            shared=parts.live_objects,
        )
        self._state = state = state_with({"run": parts}, before_export=data.find_changed_entries)
        self._guards = Guards(
            self._model,
            parts,
            self.state,
            state_with({}),
            self._group,
            data=() if given is None else (given.dataset, given.loader),
            evaluate=self._evaluate if thread and thread.services.incarnation.config.validation.enable else None,
            joined_at=self._joined_at,
            is_alone=thread is None,
        )
        state.add_copies(self._guards.copies)
        state.add_remembered(remembered := self._guards.remembered)
        if thread is None:
            self._alone = LoopAlone(parts, self._group.rank)
            return parts
        incarnation = thread.services.incarnation
        if self._data is not None:
            self._data.is_resumed = finished is not None or not (incarnation.joining or incarnation.resume is None)
        if finished is not None:
            self._length = finished.steps
            return parts
        from elastic_train.replica.script.trainer import ScriptTrainer

        parts.first_step = thread.first_step
        evaluate = self._evaluate and self._evaluate_as_the_script
        self._trainer = ScriptTrainer(thread.services, self._group, self._model, parts, state, evaluate)
        if remembered.names:
            names = ", ".join(f"`{name}`" for name in remembered.names[:_MOST_NAMES])
            names += " and more" if remembered.names[_MOST_NAMES:] else ""
            self._trainer.note(f"the script's result depends on {names}, which the run carries as if in `state`")
        if self._own_length not in (None, self._length):
            self._trainer.note(f"--training.steps {self._length} replaces the script's own {self._own_length} steps")
        return parts

    def _evaluate_as_the_script(self) -> float | torch.Tensor:
        assert self._evaluate is not None
        on_device = nullcontext() if self._default_device.type == "cpu" else self._default_device
        # Only one replica evaluates, so a count in the model's forward must not move.
        with on_device, self._guards.remembered.taken_back():
            return self._evaluate()

    def _warm_up(self, trainer: ScriptTrainer, parts: ScriptStep) -> Iterator[Any]:
        """Give a joiner's script one batch, so that it compiles and allocates while its peers still train."""
        reached = max(0, trainer.context.incarnation.reached_step - self._first_step)
        self._fixed_step = min(reached + 1, self.steps or 1)
        with trainer.context.heartbeat.during(Phase.FIRST_STEP):
            yield from self._pass_once(parts, trainer.loader)
            if self._data is not None:
                trainer.approach_peers(self._data)
        self._is_warming_up, self._fixed_step = False, None

    def _pass_through(self, parts: ScriptStep) -> Iterator[Any]:
        """Give the loop of a finished stage its first batch, since the lines after it may use its variables."""
        assert self._thread is not None
        services, self._fixed_step = self._thread.services, 1
        with services.heartbeat.during(Phase.FIRST_STEP):
            yield from self._pass_once(parts, ScriptLoader(services.incarnation, parts.data, self._group))

    def _pass_once(self, parts: ScriptStep, loader: ScriptLoader) -> Iterator[Any]:
        """Yield a batch that does not count. A load then replaces all that the script has made of it."""
        self._is_warming_up, self._steps = True, Steps(_no_passes())
        next(passes := iter(self._steps))
        with self._on_host():
            parts.model.write_buffers()
        yield from self._lend(self._read_first(loader))
        next(passes)

    # -- the loop

    def _train(self, given: GivenData | None, data: ScriptData) -> Iterator[Any]:
        with closing(data), taking_over_accumulation():
            with self._on_host():
                parts = self._begin(given, data)
            with (
                parts.optimizers.reserved(self._model, parts.gradients.may_zero),
                parts.gradients.watching(),
                self._guards.other_optimizers.watching(),
            ):
                yield from self._hand_out(parts) if self._finished is None else self._pass_through(parts)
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
                self._after_pass()
                self._pass, self._has_stepped = next(passes, None), False
                if self._steps.end is not None:
                    return
                lacks_set_up = self._lacks_set_up()
                if self._data and trainer and (is_first or self.step_number % _RELEASE_STEPS == 0):
                    self._data.release(trainer.first_untrained())
            if self._pass is not None:
                read = self._read(self._pass.batches[0])
                spare = read if trainer is None else copy.copy(read)
            else:
                # A replica without any pass gets its last batch again, so that its script hears of each step.
                assert trainer is not None, "alone, each step has passes"
                spare = self._read_first(trainer.loader) if is_first else spare
                read = copy.copy(spare)
                if self._data is not None:
                    self._data.keep_up(self._trained_places())
            if is_first:
                self._agree_on_epoch()
            if lacks_set_up:
                read = yield from self._set_up(parts, read)
            with self._on_host():
                parts.begin_pass(self.step_number, self._pass.micro_batch if self._pass else None)
            self._seed_pass()
            is_first = False
            yield from self._lend(read)

    def _lacks_set_up(self) -> bool:
        """Return whether a state was loaded since the last batch, whose ``Switches`` are ahead of some rank's."""
        remembered = self._guards.remembered
        has_loaded, remembered.has_loaded = remembered.has_loaded, False
        return has_loaded and self._group.any(remembered.switches.are_behind)

    def _set_up(self, parts: ScriptStep, batch: Any) -> Generator[Any, None, Any]:
        """Yield a copy of the batch, which does not count, and load what the script had before it. Return the batch.

        It has this step's number, so the real one writes over any file that it saves.
        """
        lent = batch
        # A batch may have a graph, or a handle.
        with suppress(Exception):
            lent = copy.deepcopy(batch)
        assert self._state is not None
        remembered, own = self._guards.remembered, (self._steps, self._pass)
        with self._on_host():
            # It may step the schedules up to this step.
            parts.begin_pass(self.step_number, None)
            state, groups = self._state.export(), copy.deepcopy(parts.optimizers.export_groups())
        self._is_warming_up, self._steps, self._pass = True, Steps(_no_passes()), None
        next(passes := iter(self._steps))
        with remembered.switches.catching_up(), remembered.without_logs():
            yield from self._lend(lent)
        next(passes)
        self._is_warming_up, (self._steps, self._pass) = False, own
        with self._on_host():
            self._state.load(state, without=["run"])
            parts.optimizers.load_groups(groups)
        remembered.has_loaded = False
        # Within an epoch, what the script has set up may act on the reading. At its beginning that comes first.
        is_stale = lent is batch or not remembered.switches.are_behind
        return self._read(self._pass.batches[0]) if is_stale and self._pass is not None else batch

    def _lend(self, batch: Any) -> Iterator[Any]:
        tell_accelerate(ends_step=True)
        self._guards.remembered.begin_batch()
        self._is_lent = True
        try:
            with self._guards.other_optimizers.in_the_script():
                yield batch
        except GeneratorExit:
            self._is_left = True
            raise
        finally:
            self._is_lent = False

    def _take_pass(self, loss: torch.Tensor, weight: int) -> bool:
        """Return whether the script is to hear of a step."""
        assert self._steps is not None
        assert self._parts is not None
        result = None
        if self._pass is None:
            self._parts.discard_pass()
        else:
            result = self._parts.end_pass(loss, weight)
        self._has_stepped = self._steps.step(result) and not self._is_warming_up
        if not self._has_stepped:
            self._parts.gradients.set_aside()
            return self._finished is not None
        self._agree_on_epoch()
        if not self._is_of_release_0_4:
            # What the script draws after a step is then the same in all replicas.
            seed_generators(self._seed, "stepped", self.step_number)
        return self._parts.tell_step(self.step_number)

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

    def _read_first(self, loader: ScriptLoader) -> Any:
        with self._on_host():
            batch = loader.first_batch()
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

    def _after_pass(self) -> None:
        """Take what the script has done since ``run.step``."""
        assert self._parts is not None
        assert self._state is not None
        self._guards.once_a_step.settle(self.step_number)
        self._guards.remembered.end_batch(self._parts.passes)
        if not self._has_stepped:
            return
        self._parts.after_step()
        of_guards = self._guards.after_step(steps_left=(self.steps or 0) - self.step_number)
        if problem := self._state.find_problem() or self._parts.problem or of_guards:
            if self._trainer is None:
                raise ConfigError(problem)
            self._trainer.stop_for(problem)

    # -- after the loop

    def end_after_break(self) -> None:
        """The last sync is still to come then, without which the script would save other weights than the run's."""
        if self._steps is None or self._has_ended or self._thread is None:
            return
        if self._finished is not None:
            self._end()
            return
        step, is_early = self.step_number, self._steps.is_pending or self._is_warming_up
        with self._on_host():
            self._after_pass()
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
        tell_accelerate(ends_step=True)
        self._made = {}
        with self._on_host():
            if self._finished is not None and self._state is not None:
                self._finished.load(self._parts, self._state)
                self._fixed_step = self._finished.steps
            if self._thread is not None and self._trainer is not None:
                self._trainer.report_problem()
                self._thread.pause()
                # The samples of a later stage have the same names.
                read_monitor.current().skipped = frozenset()
            self._parts.end()
        self._guards.release()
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
