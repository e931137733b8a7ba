"""The baseline: torchft's fault-tolerant HSDP, with a quorum and a vote at every step.

Manager, group and all-reduce hook are those of torchtitan's ``experiments/torchft``. That trainer itself is not used,
as it would cost this arm time and loss. It writes a distributed checkpoint of the data position at every step, advances
the LR schedule in failed steps, and leaves a joiner's first LR stale.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import torch
import torch.distributed as dist
import torchft
from torch.distributed.fsdp import FSDPModule
from torchft.process_group import ManagedProcessGroup
from torchtitan.components.checkpoint_utils import init_optim_state
from torchtitan.trainer import Trainer

from elastic_train.config import RunConfig
from elastic_train.diloco.model_tensors import synced_tensors
from elastic_train.replica.engines.torchft.manager import listen_at
from elastic_train.replica.engines.torchft.transport import MeteredHTTPTransport
from elastic_train.replica.titan.translate import translate
from elastic_train.replica.training_state import lr_step, set_lr_step
from elastic_train.tensors.shards import local
from scripts.benchmarks.baseline_trainer import BaselineTrainer, in_order_of_run
from scripts.benchmarks.checkpoint_progress import RESUMED, TRAINED
from scripts.faults.faulted_run import make_target
from scripts.testbed.command_line import CONTEXT

_HOST = "127.0.0.1"
_GROUP_TIMEOUT = timedelta(seconds=10)
"""torchtitan's default."""
_TRANSFER_TIMEOUT_S = 60.0
"""torchft's default."""
_POLL_S = 0.02


class TorchftTrainer(BaselineTrainer):
    """One rank of one replica."""

    def __init__(
        self, config: Trainer.Config, run_config: RunConfig, *, run_dir: Path, scratch: Path, lighthouse: str, slot: int
    ) -> None:
        """
        Args:
            scratch: a folder of all replicas that outlives them.
        """
        rank = int(os.environ["RANK"])
        super().__init__(config, run_config, run_dir=run_dir, reports=rank == 0)
        self._scratch, self._slot, self._replicas = scratch, slot, run_config.orchestrator.replicas
        self._position_file = scratch / f"position_{slot}_{rank}"
        self._batch_tokens = (
            config.training.local_batch_size
            * config.training.seq_len
            * self.gradient_accumulation_steps
            * run_config.data_parallel_degree
        )
        self._state = list(self._state_tensors())
        with listen_at(_HOST):
            self._manager = torchft.Manager(
                pg=torchft.ProcessGroupGloo(timeout=_GROUP_TIMEOUT),
                min_replica_size=1,
                load_state_dict=self._load_state,
                state_dict=lambda: self._state,
                use_async_quorum=True,
                replica_id=f"torchtitan_ft_{slot}",
                lighthouse_addr=lighthouse,
                hostname=_HOST,
                # torchft's own transport, on loopback.
                checkpoint_transport=MeteredHTTPTransport(
                    timeout_s=_TRANSFER_TIMEOUT_S, chunks=0, advertise_host=_HOST, on_receive=lambda: None
                ),
                # All replicas draw the same weights.
                init_sync=False,
            )
        group = ManagedProcessGroup(self._manager)
        group.register("dp_replicate")

        def all_reduce(gradients: torch.Tensor) -> None:
            dist.all_reduce(gradients, group=group, op=dist.ReduceOp.AVG)

        for part in self.model_parts:
            for module in part.modules():
                if isinstance(module, FSDPModule):
                    module.set_all_reduce_hook(all_reduce)
        # Its zero_grad starts the quorum, and its step votes.
        self.optimizers: Any = torchft.Optimizer(self._manager, self.optimizers)

    def run(self) -> None:
        """Train until something ends the process. A restarted replica heals in its first step."""
        if self._position_file.exists():
            self.dataloader.load_state_dict(torch.load(self._position_file))
        self._wait_for_first_start()
        batches = self.batch_generator(self.dataloader)
        has_trained = False
        while True:
            self._move_to_next_step()
            with self.lasting_a_step():
                self.gc_handler.run(self.step)
                self.train_step(batches)
            self._save_position()
            if not self._has_committed:
                continue
            tokens = self._manager.batches_committed() * self._batch_tokens
            if not has_trained and int(os.environ["TORCHELASTIC_RESTART_COUNT"]):
                self.write_progress(RESUMED, tokens)
            has_trained = True
            self.write_progress(TRAINED, tokens)
            if self._manager.participating_rank() == 0:
                self.evaluate_if_due()

    def write_metrics(self, record: dict[str, Any]) -> None:
        if self._has_committed:
            super().write_metrics(record)

    @property
    def _has_committed(self) -> bool:
        return bool(self._manager.current_step() == self.step)

    def _move_to_next_step(self) -> None:
        """Follow the Manager's count, which a failed step does not advance and a heal sets."""
        committed = self._manager.current_step()
        self.step = committed + 1
        if lr_step(self.lr_schedulers) != committed:
            set_lr_step(self.lr_schedulers, committed)

    def _state_tensors(self) -> Iterator[torch.Tensor]:
        """Yield this rank's shards of model and optimizers. A donor's thread must not ask a model that is running."""
        for part in self.model_parts:
            yield from (local(tensor.detach()) for _, tensor in synced_tensors(part))
        for optimizer in self.optimizers:
            init_optim_state(optimizer)
            # That made a step, which Adam must not count.
            yield from (local(tensor).zero_() for state in optimizer.state.values() for tensor in state.values())

    def _load_state(self, tensors: list[torch.Tensor]) -> None:
        for own, donors in zip(self._state, tensors, strict=True):
            own.copy_(donors)
        self._move_to_next_step()

    def _save_position(self) -> None:
        unfinished = self._position_file.with_suffix(".new")
        torch.save(self.dataloader.state_dict(), unfinished)
        unfinished.replace(self._position_file)

    def _wait_for_first_start(self) -> None:
        """Wait until every replica has had a Manager, so that none begins alone."""
        (self._scratch / f"started_{self._slot}").touch()
        while not all((self._scratch / f"started_{slot}").exists() for slot in range(self._replicas)):
            time.sleep(_POLL_S)


@click.command(context_settings=CONTEXT)
@click.argument("config")
@click.option("--run_dir", required=True, type=click.Path(path_type=Path), help="Folder for progress and metrics.")
@click.option("--scratch", required=True, type=click.Path(path_type=Path), help="Folder for the data positions.")
@click.option("--lighthouse", required=True, envvar="TORCHFT_LIGHTHOUSE", help="The Lighthouse's address.")
@click.argument("flags", nargs=-1, type=click.UNPROCESSED)
def torchft_trainer(config: str, run_dir: Path, scratch: Path, lighthouse: str, flags: tuple[str, ...]) -> None:
    """Train CONFIG with FLAGS as one torchrun rank of the replica REPLICA_GROUP_ID, until stopped."""
    resolved, slot = make_target(config, flags).resolved, int(os.environ["REPLICA_GROUP_ID"])
    titan_config = in_order_of_run(translate(resolved, slot=slot, run_dir=run_dir), resolved)
    TorchftTrainer(titan_config, resolved, run_dir=run_dir, scratch=scratch, lighthouse=lighthouse, slot=slot).run()


if __name__ == "__main__":
    torchft_trainer()
