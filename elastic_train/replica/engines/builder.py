"""What a rank needs to build an engine, and all that an engine gets from the rank."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist

from elastic_train.config import DilocoConfig
from elastic_train.data.loader import Batch
from elastic_train.device import Device, detect
from elastic_train.diloco.engine import FaultHook, OuterSync, Passes, Sync
from elastic_train.diloco.gradients.hooks import PassResult
from elastic_train.events import EventWriter
from elastic_train.exchange.libraries import accelerator_library
from elastic_train.exchange.reconfigurable_group import Ended, Group, none_ended
from elastic_train.replica.checkpoint.content import OuterContent
from elastic_train.replica.incarnation import Incarnation
from elastic_train.replica.rank_context import RankContext
from elastic_train.replica.steps import Pass, StepParts
from elastic_train.replica.training_state import TrainingState


@dataclass(frozen=True, kw_only=True)
class LoopCallbacks:
    """An engine's calls into the training loop."""

    on_fault_point: FaultHook
    data_progress: Callable[[], torch.Tensor]
    """Returns the data that the replica has read since the last commit. All ranks must call it."""
    check_drain: Callable[[], None]
    """Raises ``DrainNow`` if the replica must not wait any longer. All ranks must call it."""
    is_draining: Callable[[], bool]
    drop_state: Callable[[], None]
    """Records that the parameters are not those of the run, until the engine returns a heal."""
    log_commit: Callable[[Sync], None]
    """Logs the last commit, if the engine has returned it as not logged. All ranks must call it."""
    step_parts: StepParts
    run_pass: Callable[[Pass], Passes[PassResult]]
    """Has the trainer run a pass."""
    gate: Callable[[Iterable[Batch]], Iterable[Batch]]
    """Holds each batch back until all ranks have theirs (``DataGate``)."""
    counts_data: bool
    """False on all but one of the ranks that read the same batches."""


def make_group(config: DilocoConfig, device: Device, torch_device: torch.device, ended: Ended = none_ended) -> Group:
    """Make the group of one rank with its peers.

    Args:
        torch_device: the rank's own accelerator.
        ended: as for ``Group``.

    Raises:
        ConfigError: ``diloco.backend`` cannot be used here.
    """
    # Under torchft's engine no rendezvous comes before the set-up, so members may reach it late.
    connect_s = config.connect_timeout_s if not config.traits.heals_in_quorum else config.timeout_s
    group = partial(Group, connect_s=connect_s, timeout_s=config.timeout_s, ended=ended)
    if config.backend != "nccl":
        return group()
    library = accelerator_library(device.kind, torch_device, overlaps=config.overlaps)
    return group(library=library, device=torch_device, spare=True)


class EngineBuilder(ABC):
    """Builds the engine of one rank. The trainer calls each method once, in this order, on all ranks."""

    def prepare(self, incarnation: Incarnation, events: EventWriter) -> None:
        """Start work that overlaps with the build of the model. No process group exists yet."""
        return

    def make_group(self, context: RankContext) -> Group:
        """Make the group that connects this rank to the same rank of other replicas. The trainer may abort it."""
        return make_group(context.config.diloco, detect(), context.device)

    def await_prefetch(self, context: RankContext, is_draining: Callable[[], bool]) -> None:
        """On a joiner, after its throw-away step: wait for the transfer that ``prepare`` has begun."""
        return

    def begins_as_guest(self, context: RankContext) -> bool:
        """Return whether the engine is built for a successor that follows the replicas while its predecessor trains."""
        return False

    @abstractmethod
    def build(
        self,
        context: RankContext,
        state: TrainingState,
        callbacks: LoopCallbacks,
        *,
        group: Group,
        store: dist.TCPStore,
        restored: OuterContent | None,
    ) -> OuterSync:
        """Build the engine: before the start barrier opens, or on a joiner after its throw-away step.

        Args:
            store: the replica's own, in which peers rendezvous.
            restored: the outer state of the checkpoint that ``state`` was loaded from, if any.
        """
