"""A model whose weights show which samples it has learned, and its trainer.

Each layer is one row of weights, and each rank has a row of its own as its shard. Training a batch moves one weight of
each row, which ``Batches`` has given it. In the first half of a row that is the weight of those samples, and follows
SGD with momentum: there the replicas average gradients. In the second half it is a new weight each time that they are
trained. So a weight there is not 0 if and only if that training has entered the model, whatever DiLoCo's outer step,
overlap and compression make of its size.

With isotropic updates a layer also has a small matrix, to which each training adds a pattern of its own. So the row
tells what the matrix's mean update was.

The loss has the schedule's level and noise, and is far above them for good after a poisoned sample.

A model may also have frozen weights, which an incarnation finds intact or not, by chance.

A script has one more row, in its own state. It notes each step of which it hears: by its number in the first half, and
with DiLoCo by its training in the second. Each of its stages has a new model, and a higher loss.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy
from datetime import timedelta
from itertools import count, islice
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from elastic_train.config import DilocoConfig
from elastic_train.config.derived import global_step_tokens
from elastic_train.data.loader import Batch, ElasticDataLoader
from elastic_train.data.position import PositionTable, ShardPosition
from elastic_train.data.shards.opening import Samples, ShardSamples
from elastic_train.diloco.common.recent_syncs import RecentSyncs
from elastic_train.diloco.engine import OuterSync
from elastic_train.diloco.gradients.hooks import Clipping, PassResult
from elastic_train.diloco.updates.outer_state import FlatFragment
from elastic_train.replica.checkpoint.content import OuterContent
from elastic_train.replica.checkpoint.host_copies import HostCopies
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.incarnation import TrainEnd
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.steps import Pass, StepResult, Steps
from elastic_train.replica.training_state import StepCounters, TrainingState, load_moments, moments
from elastic_train.runtime import LONGEST_PAUSE_S
from elastic_train.tensors.whole_matrices import Fusion
from scripts.explore.kernel import KERNEL
from scripts.explore.schedule import MEDDLE
from scripts.explore.stand_ins import disk
from scripts.explore.stand_ins.collectives import DISTRIBUTED
from scripts.explore.threads import sleep

ROW = 1024
HALF = ROW // 2
FIRST_WEIGHT = 1
"""The weight before it is the one that injected faults damage."""
MOMENTUM = 0.5
FROZEN = np.arange(1.0, 9.0, dtype=np.float32)
"""The frozen weights that a run begins with."""
PATTERNS = np.random.default_rng(0).normal(scale=0.1, size=(ROW, 3, 8)).astype(np.float32)
"""What a training adds to a matrix, by its weight."""
_LABEL = torch.zeros(1, dtype=torch.int64)


def layers_of(config: DilocoConfig) -> int:
    """Return one layer for each fragment. With averaged gradients a joiner should get more than one piece."""
    return config.fragments if config.fragments > 1 else 1 + config.traits.averages_gradients


class Sample(NamedTuple):
    shard: int
    number: int


class Batches:
    """Which samples each weight stands for, in all replicas of a schedule."""

    def __init__(self, poison: range = range(0), loss: float = 1.0, loss_noise: float = 0.0) -> None:
        self.poison = poison
        self._loss, self._loss_noise = loss, loss_noise
        self.samples_of: dict[int, tuple[Sample, ...]] = {}
        self.gradient_weights: dict[Sample, int] = {}
        self._trainings = 0

    def weight_of_gradient(self, sample: Sample) -> int:
        weight = self.gradient_weights.setdefault(sample, FIRST_WEIGHT + len(self.gradient_weights))
        assert weight < HALF, "a row is too short for this schedule"
        return weight

    def weight_of_training(self, samples: tuple[Sample, ...]) -> int:
        weight, self._trainings = HALF + self._trainings, self._trainings + 1
        assert weight < ROW, "a row is too short for this schedule"
        self.samples_of[weight] = samples
        return weight

    def trained_in(self, row: np.ndarray) -> list[Sample]:
        """Return the samples of all trainings that have entered a row."""
        return [sample for weight in row[HALF:].nonzero()[0] for sample in self.samples_of[HALF + weight]]

    def loss_of(self, rows: Iterable[np.ndarray], step: int) -> float:
        """Return the loss of a model. Its noise takes no draw, which would change the order of a seed's events."""
        if self.poison and any(map(self.is_poisoned, rows)):
            return self._loss + 9 * abs(self._loss) + 1e4 * self._loss_noise
        return self._loss + self._loss_noise * math.cos(2.4 * step)

    def is_poisoned(self, row: np.ndarray) -> bool:
        """Return whether a row has learned a poisoned sample."""
        averaged = (sample for sample, weight in self.gradient_weights.items() if row[weight])
        return any(sample.number in self.poison for sample in (*self.trained_in(row), *averaged))


def open_source(source: Any, tokenizer: object, **_: object) -> ShardSamples:
    """Open endless data, of which each sample is its own shard and number."""

    def samples(shard: int, position: ShardPosition) -> Samples:
        for number in count(position.samples):
            yield (
                ({"input": torch.tensor([shard, number])}, _LABEL),
                ShardPosition(document=number + 1, samples=number + 1),
            )

    return ShardSamples(samples=samples, filled=source.shards, tokens=1 << 20)


class _Model(nn.Module):
    def __init__(self, layers: int, has_frozen: bool, has_matrices: bool) -> None:
        super().__init__()
        self.layers = nn.ModuleDict({str(number): nn.Module() for number in range(layers)})
        for layer in self.layers.values():
            layer.row = nn.Parameter(torch.zeros(ROW))
            layer.matrix = nn.Parameter(torch.zeros(PATTERNS.shape[1:])) if has_matrices else None
        self.rows = [layer.row for layer in self.layers.values()]
        self.matrices = [layer.matrix for layer in self.layers.values() if has_matrices]
        self.frozen = nn.Parameter(torch.full(FROZEN.shape, np.nan), requires_grad=False) if has_frozen else None


class _Optimizer:
    """SGD with momentum and a rate of 1. It is also the container of the optimizers."""

    def __init__(self, parameters: Iterable[nn.Parameter], matrices: Sequence[torch.Tensor]) -> None:
        self._matrices = matrices
        self.param_groups = [{"params": list(parameters), "lr": 1.0}]
        self.state: dict[nn.Parameter, dict[str, torch.Tensor]] = defaultdict(dict)
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["momentum"] = torch.zeros(ROW)
        self._hooks: list[Callable[[], None]] = []

    def __iter__(self) -> Iterator[_Optimizer]:
        yield self

    def matrices(self) -> dict[torch.Tensor, Fusion]:
        return dict.fromkeys(self._matrices, (1,))

    def register_step_pre_hook(self, hook: Callable[[], None]) -> SimpleNamespace:
        self._hooks.append(hook)
        return SimpleNamespace(remove=lambda: self._hooks.remove(hook))

    def register_step_post_hook(self, hook: Callable[[], None]) -> SimpleNamespace:
        """Never call it: the step takes no time that could be measured."""
        return SimpleNamespace(remove=lambda: None)

    def step(self, training: int | None = None) -> None:
        """Follow the gradients, or else move the weight of one of DiLoCo's trainings."""
        for hook in self._hooks:
            hook()
        for matrix in self._matrices:
            matrix.data.numpy()[:] += PATTERNS[training]
        for parameter in self.param_groups[0]["params"]:
            momentum = self.state[parameter]["momentum"]
            if training is not None:
                weights, own_moments = parameter.data.numpy(), momentum.numpy()
                weights[training] += 1.0
                own_moments[training] += 1.0
                # As with Adam, a NaN in a weight or in its moment spoils the other.
                if np.isnan(weights[0] + own_moments[0]):
                    weights[0] = own_moments[0] = np.nan
            elif parameter.grad is not None:
                parameter.data.sub_(momentum.mul_(MOMENTUM).add_(parameter.grad))


class _ScriptState:
    """Implements ``OtherState``."""

    def __init__(self) -> None:
        self.heard = torch.zeros(ROW)

    def tensors(self) -> dict[str, torch.Tensor]:
        return {"heard": self.heard}

    def sharded_tensors(self) -> dict[str, torch.Tensor]:
        return {}

    def export(self) -> dict[str, torch.Tensor]:
        return {"heard": self.heard.clone()}

    def load(self, tensors: Mapping[str, torch.Tensor]) -> None:
        self.heard.copy_(tensors["heard"])


class Trainer:
    """Implements ``loop.ModelTrainer``, and ``StepParts``."""

    counts_data = True
    passes = divisible_rows = 1

    def __init__(
        self, context: RankContext, batches: Batches, step_s: Callable[[], float], on_pass: Callable[[], None]
    ) -> None:
        """``step_s`` returns how long the next pass takes, and ``on_pass`` is called after that time."""
        config, ranks = context.config, context.replica_group.ranks
        self.context = context
        self.step_parts: Any = self
        self._weights = batches
        self._step_s = step_s
        self._on_pass = on_pass
        self._stage_factor = 10 ** len(context.incarnation.stage.finished)
        self._is_alone = False
        """Whether its steps are those of DiLoCo."""
        self._samples: tuple[Sample, ...] = ()
        self._training: int | None = None
        """The weight of the last step, if that was DiLoCo's."""
        self._script = _ScriptState() if config.job.script else None
        self._fsdp = DISTRIBUTED.new_group(backend="gloo", timeout=timedelta(seconds=LONGEST_PAUSE_S))
        has_frozen, has_matrices = bool(config.model.n_frozen_parameters), config.diloco.isotropic_gain > 0
        self._model = model = _Model(layers_of(config.diloco), has_frozen, has_matrices)
        self._parameters = model.rows
        self._optimizer = _Optimizer(model.rows, model.matrices)
        # The garbage collector does not see through a tensor's hooks.
        KERNEL.on_close.append(lambda: [(p._post_accumulate_grad_hooks or {}).clear() for p in self._parameters])
        loader = ElasticDataLoader.Config(
            virtual_shards=config.training.dataloader.virtual_shards,
            replica=context.incarnation.slot,
            replicas=context.live.first_config.orchestrator.replicas,
        )
        self.state = TrainingState(
            model_parts=[model],
            optimizers=self._optimizer,
            lr_schedulers=None,
            dataloader=ElasticDataLoader(
                loader, dp_world_size=ranks, dp_rank=context.rank, tokenizer=None, seq_len=1, local_batch_size=1
            ),
            counters=StepCounters(),
            live=context.live,
            is_loaded=not context.incarnation.joining,
            other=self._script,
        )

    def load_initial_weights(self) -> None:
        """The trained ones are 0."""
        if self._model.frozen is not None:
            self._model.frozen.data.copy_(torch.from_numpy(FROZEN))

    def load_frozen_weights(self) -> None:
        """In one of three tries a rank finds a source that has changed."""
        if self._model.frozen is not None:
            self._model.frozen.data.copy_(torch.from_numpy(FROZEN) + (KERNEL.chance.randrange(3) == 0))

    def warm_up(self) -> None:
        sleep(self._step_s() * KERNEL.chance.random())

    def make_evaluator(self, *_: object) -> None:
        return None

    def train_all(self, steps: Steps) -> TrainEnd:
        for next_pass in steps:
            has_stepped = steps.step(None if next_pass is None else self._run_pass(next_pass))
            if has_stepped and self._script is not None:
                self._script.heard[self._training or self.state.counters.step] += 1
                if MEDDLE in self.context.config.job.script:
                    self._optimizer.state[self._parameters[0]]["by_script"] = torch.tensor(self.state.counters.step)
        assert steps.end is not None
        return steps.end

    def _loss(self) -> torch.Tensor:
        rows = (parameter.data.numpy() for parameter in self._parameters)
        return torch.tensor(self._weights.loss_of(rows, self.state.counters.step) * self._stage_factor)

    def _compute(self, batch: Batch) -> tuple[Sample, ...]:
        """Take the time of a pass, and return the samples of all ranks."""
        sleep(self._step_s())
        self._on_pass()
        self.state.counters.ntokens_seen += 1
        return tuple(self._fsdp.start("pass", Sample(*batch[0]["input"][0].tolist()))())

    # -- as StepParts

    clipping = Clipping(math.inf)

    def read(self, batches: Iterable[Batch]) -> list[list[Batch]]:
        return [list(islice(batches, 1))]

    def begin_step(self, by_pass: object) -> torch.Tensor:
        self._is_alone = True
        return _LABEL

    def finish_step(self, results: object) -> StepResult:
        own = self._weights.weight_of_training(self._samples) if self.context.rank == 0 else 0
        self._training = self._fsdp.start("training", own)()[0]
        self._optimizer.step(self._training)
        self._is_alone = False
        return StepResult(self._loss())

    def divisor(self) -> int:
        return global_step_tokens(self.context.live.first_config)

    def take_tallies(self) -> torch.Tensor:
        return torch.zeros(0, dtype=torch.int64)

    def optimize(self, step: int, tallies: torch.Tensor, *, moves_buffers: bool) -> None:
        self._training = None
        self._optimizer.step()

    def _run_pass(self, next_pass: Pass) -> PassResult:
        self._samples, divisor = self._compute(next_pass.batches[0]), next_pass.divisor
        if self._is_alone:
            return PassResult(None, 1)
        weights = [self._weights.weight_of_gradient(sample) for sample in self._samples]
        for parameter in self._parameters:
            if parameter.grad is None:
                parameter.grad = torch.zeros(ROW)
            parameter.grad.numpy()[weights] -= 1 / int(divisor)
            # A weight that is not finite spoils the gradient.
            parameter.grad.numpy()[0] += 0 * parameter.data.numpy()[0]
        return PassResult(self._loss() / divisor, 1)

    def log(self, *_: object) -> None:
        """Do nothing: it has no metrics."""


# -- the content of a checkpoint


def rows_of(engine: OuterSync) -> np.ndarray:
    """Return a copy of the committed weights, ``[layers, ROW]``."""
    return _layers_of(engine)[:, :ROW].copy()


def matrices_of(engine: OuterSync) -> np.ndarray:
    """Return a copy of the committed matrices; none without isotropic updates."""
    return _layers_of(engine)[:, ROW:].reshape(-1, *PATTERNS.shape[1:]).copy()


def _layers_of(engine: OuterSync) -> np.ndarray:
    anchor = torch.cat([*engine.anchor().values()]).numpy()
    return anchor.reshape(len(anchor) // ROW, -1)


def live_rows_of(model_parts: Sequence[Any]) -> np.ndarray:
    return np.stack([row.data.numpy() for row in model_parts[0].rows])


def frozen_of(model_parts: Sequence[Any]) -> np.ndarray | None:
    """Return the live frozen weights, if there are any."""
    return None if model_parts[0].frozen is None else model_parts[0].frozen.data.numpy()


def heard_of(state: TrainingState) -> np.ndarray | None:
    """Return the live row of a script, if there is one."""
    return None if state.other is None else state.other.tensors()["heard"].numpy()


def copy_full_state(
    state: TrainingState, engine: OuterSync, diloco: DilocoConfig, copies: HostCopies | None
) -> dict[str, Any]:
    copies = copies or HostCopies()
    return {
        "rows": rows_of(engine),
        "matrices": matrices_of(engine),
        "frozen": copy(frozen_of(state.model_parts)),
        "heard": copy(heard_of(state)),
        "outer_momentum": {name: tensor.numpy().copy() for name, tensor in engine.momentum().items()},
        "moments": {name: copies.of(tensor) for name, tensor in moments(state.optimizers).items()},
        "positions": state.dataloader.committed.to_list(),
    }


def copy_parameters(model_parts: Sequence[nn.Module], *_: object) -> dict[str, Any]:
    return {"rows": live_rows_of(model_parts)}


def load_checkpoint(
    checkpoint: Checkpoint, state: TrainingState, diloco: DilocoConfig, *, averages_gradients: bool = False
) -> OuterContent:
    stored, info = disk.load(checkpoint.path, DISTRIBUTED.get_rank()), checkpoint.info
    model: Any = state.model_parts[0]
    for parameter, values in zip((*model.rows, *model.matrices), (*stored["rows"], *stored["matrices"]), strict=True):
        parameter.data.copy_(torch.from_numpy(values))
    if (frozen := frozen_of(state.model_parts)) is not None:
        frozen[:] = stored["frozen"]
    if (heard := heard_of(state)) is not None:
        heard[:] = stored["heard"]
    load_moments(state.optimizers, {name: torch.from_numpy(array) for name, array in stored["moments"].items()})
    state.load_positions(PositionTable.from_list(stored["positions"]))
    state.counters.step = info.step
    momentum = {name: torch.from_numpy(array) for name, array in stored["outer_momentum"].items()}
    recent = RecentSyncs.resumed(diloco.fragments, info.outer_step, info.losses)
    return OuterContent(momentum=momentum, anchor={}, recent=recent)


def samples_by_shard(checkpoint: Any) -> list[int]:
    return [row[3] for row in disk.load(checkpoint, 0)["positions"]]


def fill_fragments(fragments: Sequence[FlatFragment], model_parts: object, outer: OuterContent) -> None:
    for name, momentum in outer.momentum.items():
        fragments[int(name)].committed.momentum.copy_(momentum)
