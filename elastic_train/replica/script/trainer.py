"""Builds a rank around the model that its script has made, and gives the training loop what it needs of that."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import psutil
import torch
from torch import nn
from torch.distributed.tensor import DTensor

from elastic_train import runtime
from elastic_train.clock import SystemClock
from elastic_train.config import ConfigError
from elastic_train.config.derived import global_step_tokens
from elastic_train.config.script import with_batch
from elastic_train.data.position import ShardPosition
from elastic_train.device import read_scalars
from elastic_train.diloco.int_record import float_bits, float_of
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.net.tls import tls_of
from elastic_train.replica.drain_request import DrainRequest
from elastic_train.replica.evaluation.evaluator import Evaluator, MeanLoss
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.incarnation import GaveUp, TrainResult
from elastic_train.replica.loop import TrainingLoop
from elastic_train.replica.rank_services import RankServices
from elastic_train.replica.rank_setup import lift_collective_timeouts
from elastic_train.replica.resource_use import ResourceMeter
from elastic_train.replica.script.data import OwnData
from elastic_train.replica.script.deputy import await_first
from elastic_train.replica.script.loader import ScriptLoader
from elastic_train.replica.script.state import ScriptState
from elastic_train.replica.script.step import ScriptStep, run_evaluation
from elastic_train.replica.steps import StepParts, Steps
from elastic_train.replica.training_state import StepCounters, TrainingState

Evaluate = Callable[[], "float | torch.Tensor"]

_NEAR_S = 1.0
"""What a joiner may still have to read while its peers wait."""
_CHANGED_IN_EVALUATION = (
    "warning: `evaluate` has changed the script's state, but only on one replica, and the next evaluation may be "
    "another's: keep a value such as the best loss in a file instead"
)


class ScriptTrainer:
    """Implements ``ModelTrainer``, and builds the rank's ``loop``."""

    counts_data = True

    def __init__(
        self,
        services: RankServices,
        replica_group: ReplicaGroup,
        model: nn.Module,
        step_parts: ScriptStep,
        state: ScriptState,
        evaluate: Evaluate | None,
    ) -> None:
        """
        Raises:
            ConfigError: the script does not fit the run's config.
        """
        config = with_batch(services.incarnation.config, step_parts.divisible_rows, step_parts.passes)
        ranks = config.orchestrator.procs_per_replica
        if step_parts.changes_finished_gradients:
            config = replace(config, diloco=replace(config.diloco, overlap_backward=False))
        elif ranks > 1 and not any(isinstance(p, DTensor) for p in step_parts.model.parameters()):
            raise ConfigError(
                f"the {ranks} ranks of a replica would each train a model of their own: pass join the "
                "model as DDP or FSDP wraps it, or launch more replicas with orchestrator.procs_per_replica = 1"
            )
        step_parts.gradients.stay_in_place = config.diloco.overlap_backward
        if config.validation.enable and evaluate is None:
            raise ConfigError("validation.freq asks for evaluations: pass each join a function as `evaluate`")
        self._services = services = services._replace(incarnation=replace(services.incarnation, config=config))
        self._model = model
        self._problem = ""
        self._script_state = state
        self._evaluate = evaluate
        self._is_evaluating = False
        self._figures: dict[str, list[torch.Tensor]] = defaultdict(list)
        self._logged_at, self._logged_tokens = runtime.monotonic(), 0
        self.reading_s = 0.0
        """Spent on batches since the last logged step."""
        self.steps: Steps | None = None
        self.put_back_timeouts = lift_collective_timeouts()
        self._parts = step_parts
        self.step_parts: StepParts = step_parts
        device = step_parts.model.device
        if device.type == "cuda":
            # A script need not have chosen it, and then the run's streams and pinned memory would be those of GPU 0.
            torch.cuda.set_device(device)
        self.context = context = services.make_context(device, replica_group)
        # DiLoCo reads and writes the parameters as flat memory. A run with no step left gets its engine too.
        if config.diloco.traits.outer_state or context.schedule.diloco_from == context.schedule.first:
            for parameter in step_parts.model.parameters():
                step_parts.optimizers.make_contiguous(parameter)
        incarnation = context.incarnation
        self.loader = ScriptLoader(incarnation, step_parts.data, replica_group)
        self.state = TrainingState(
            model_parts=[step_parts.model],
            optimizers=step_parts.optimizers,
            lr_schedulers=None,
            dataloader=self.loader.build(),
            counters=StepCounters(),
            live=context.live,
            is_loaded=not incarnation.joining,
            other=state,
        )
        on_device = None if device.type == "cpu" else partial(torch.cuda.mem_get_info, device)
        self._resources = ResourceMeter(incarnation.run_dir, SystemClock(), on_device)
        step_parts.on_step, step_parts.is_logged = self._write_metrics, self._is_logged
        self.loop = TrainingLoop(self, services)
        self._log_joined()

    @property
    def is_first(self) -> bool:
        """As ``ScriptRun.is_first``."""
        return self.context.rank == 0 and self.loop.is_first

    @property
    def speaks(self) -> bool:
        """Whether what the script prints now belongs on the run's console."""
        return self.is_first or (self._is_evaluating and self.context.rank == 0)

    def await_first(self, *, has_stepped: bool) -> None:
        """As ``deputy.await_first``."""
        await_first(self.loop, has_stepped=has_stepped)

    def samples_after(self, step: int) -> int:
        """Return the samples that all replicas have trained up to that step, if none fails before the next sync."""
        live, committed = self.context.live, self.state.dataloader.committed.samples
        since = step - live.schedule.start(self.loop.applied_outer_step)
        config = live.first_config if live.config.diloco.keeps_batch_after(step - 1) else live.config
        return committed + since * global_step_tokens(config) // config.training.seq_len

    def first_untrained(self) -> int:
        """Return a place in the script's own data before which the run has committed all."""
        shards = self.state.dataloader.committed.to_list()
        return len(shards) * min(ShardPosition(*row).samples for row in shards)

    def approach_peers(self, data: OwnData) -> None:
        """On a joiner: read up to its peers, which train on meanwhile, for as long as that shortens the gap."""
        incarnation = self.context.incarnation
        step, took_s = incarnation.reached_step, math.inf
        while True:
            began = runtime.monotonic()
            data.approach(max(0, step - self._parts.first_step) * data.step_places)
            before_s, took_s = took_s, runtime.monotonic() - began
            if not _NEAR_S < took_s < 0.9 * before_s:
                return
            registry = RegistryClient(incarnation.registry, incarnation.token, tls=tls_of(incarnation.config.peer_ckpt))
            step = max(step, self.context.schedule.start(registry.fetch_holdings().head_step))

    def stop_for(self, problem: str) -> None:
        """End the run for a mistake of its script, but first let it write the last commit. Any rank may call it."""
        self._problem = self._problem or problem
        self._services.drain_request.request(0.0)

    def report_problem(self) -> None:
        """After the loop: make the reason of ``stop_for`` its result."""
        assert self.steps is not None
        if self._problem and self.steps.end is TrainResult.LEFT:
            failure = ReplicaFailure(cause="config_error", rank=0, step=self.loop.step, error=self._problem)
            self.steps.end = GaveUp(failure)
        elif self._problem:
            # The loop has ended first, and a further stage must not leave for it.
            self._services.drain_request.withdraw()
            self.note(f"warning: {self._problem}")

    def add_figures(self, figures: Mapping[str, torch.Tensor]) -> None:
        """As ``ScriptRun.log``."""
        for name, value in figures.items():
            self._figures[name].append(value)

    def load_initial_weights(self) -> None:
        """Do nothing: the script has made them."""

    def load_frozen_weights(self) -> None:
        """Likewise."""

    def warm_up(self) -> None:
        """Do nothing: only the script can run its model, and it has done so before the loop begins."""

    def make_evaluator(self, drain_request: DrainRequest, has_trained: Callable[[], bool]) -> Evaluator | None:
        if self._evaluate is None or not self.context.config.validation.enable:
            return None
        return Evaluator(self.context, self.state.model_parts, self._measure, drain_request, has_trained=has_trained)

    def _measure(self, step: int, abort_reason: Callable[[], str]) -> MeanLoss:
        assert self._evaluate is not None
        self._parts.model.write_buffers()
        self._is_evaluating, before = True, self._script_state.plain_values()
        try:
            loss = run_evaluation(self._model, self._evaluate)
        finally:
            self._is_evaluating = False
        if self._script_state.plain_values() != before:
            self.note(_CHANGED_IN_EVALUATION)
        return MeanLoss(self._mean_of_ranks(loss), tokens=None)

    def _log_joined(self) -> None:
        context, parts = self.context, self._parts
        if context.rank:
            return
        parameters, first_step = list(parts.model.parameters()), context.schedule.first_step
        to_come = context.live.batches_after(first_step)
        trained = self.state.dataloader.committed.samples * context.config.training.seq_len
        self._services.events.emit(
            "script_joined",
            stage=context.incarnation.stage.number,
            steps=context.schedule.steps,
            parameters=sum(parameter.numel() for parameter in parameters),
            trained_parameters=sum(parameter.numel() for parameter in parameters if parameter.requires_grad),
            samples=parts.data.samples or None,
            batch_size=parts.divisible_rows,
            accumulate=parts.passes,
            repeat=parts.data.shape.repeat if parts.data.shape.repeat > 1 else None,
            unit="batches" if parts.data.is_counted_in_batches else None,
            data_digest=parts.data.digest or None,
            step_tokens=to_come[0].step_tokens if to_come else 0,
            tokens=trained + sum((last - first) * tokens for first, last, tokens in to_come),
        )
        if self._evaluate is not None and not context.config.validation.enable:
            self.note("the script's `evaluate` is never called: give --validation.freq, such as 100")

    def note(self, text: str) -> None:
        self.context.sync_events.note_once(text, self.context.schedule.first, text)

    def _is_logged(self) -> bool:
        step = self.state.counters.step
        return step in (1, self.context.schedule.steps) or step % self.context.config.metrics.log_freq == 0

    def _mean_of_ranks(self, value: float) -> float:
        group = self.context.replica_group
        return sum(map(float_of, group.gather_int(float_bits(value)))) / group.ranks

    def _write_metrics(self, loss: float, grad_norm: float) -> None:
        """All ranks must call this."""
        context, loop, now = self.context, self.loop, runtime.monotonic()
        pace = loop.pace.take(context.replica_group.gather, self.reading_s)
        loss = self._mean_of_ranks(loss)
        # Only rank 0 can begin a drain.
        if context.replica_group.any(bool(self._problem)):
            self.stop_for(next(filter(None, context.replica_group.gather_texts(self._problem))))
        tps = (loop.tokens_trained - self._logged_tokens) / context.replica_group.ranks / (now - self._logged_at)
        figures = {name: sum(read_scalars(values)) / len(values) for name, values in self._figures.items()}
        self._figures.clear()
        self._logged_at, self._logged_tokens, self.reading_s = now, loop.tokens_trained, 0.0
        if context.rank:
            return
        on_cpu = context.device.type == "cpu"
        record: dict[str, Any] = {
            "loss": loss,
            "grad_norm": grad_norm,
            "lr": float(next(iter(self.state.optimizers)).param_groups[0]["lr"]),
            "tps": float(f"{tps:.8g}"),
        }
        if context.config.metrics.enable_wandb:
            record["torchtitan"] = record | figures
        memory = psutil.Process().memory_info().rss if on_cpu else torch.cuda.max_memory_reserved(context.device)
        record |= {**pace, "memory_bytes": memory, **self._resources.take()}
        record |= {"figures": figures} if figures else {}
        loop.write_metrics({"step": self.state.counters.step, **record})
