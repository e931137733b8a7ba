"""The baseline: torchtitan's synchronous data parallel trainer with periodic checkpoints, or without.

torchrun starts this module, and restarts all ranks when one dies. Model, data, tokens per rank and step, and minimum
step time match the run's config.
"""

from __future__ import annotations

import dataclasses
import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.checkpoint import CheckpointManager
from torchtitan.distributed.utils import set_pg_timeouts
from torchtitan.trainer import Trainer

from elastic_train.config import RunConfig
from elastic_train.data.loader import ElasticDataLoader
from elastic_train.replica.titan.plain_training import data_parallel_config
from scripts.benchmarks.baseline_trainer import BaselineTrainer, in_order_of_run
from scripts.benchmarks.checkpoint_progress import RESUMED, SAVED, TRAINED
from scripts.faults.faulted_run import make_target
from scripts.testbed.command_line import CONTEXT


class RankDataLoader(ElasticDataLoader):
    """A loader whose positions are saved beside those of the other ranks, each of which has its own."""

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(ElasticDataLoader.Config):
        """As that of the loader."""

        def build(self, **settings: Any) -> RankDataLoader:
            return RankDataLoader(self, **settings)

    def state_dict(self) -> dict[str, Any]:
        return {self._name: super().state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict[self._name])

    @property
    def _name(self) -> str:
        return f"reader_{self.reader}"


class CheckpointTrainer(BaselineTrainer):
    """One rank."""

    def __init__(self, config: Trainer.Config, run_config: RunConfig, *, run_dir: Path) -> None:
        super().__init__(config, run_config, run_dir=run_dir, reports=os.environ["RANK"] == "0")
        training = config.training
        self._tokens_a_step = training.local_batch_size * training.seq_len * self.gradient_accumulation_steps
        if self.parallel_dims.dp_enabled:
            self._tokens_a_step *= self.parallel_dims.get_mesh("batch").size()

    def run(self) -> None:
        """Train from the last checkpoint, or from the start, until something ends the process."""
        self.checkpointer.load()
        first = self.step + 1
        self._report(RESUMED)
        batches = self.batch_generator(self.dataloader)
        while self.should_continue_training():
            self.step += 1
            with self.lasting_a_step():
                self.gc_handler.run(self.step)
                self.train_step(batches)
            self._report(TRAINED)
            if self.checkpointer.save(self.step):
                self._report(SAVED)
            self.evaluate_if_due()
            if self.step == first:
                set_pg_timeouts(timedelta(seconds=self.config.comm.train_timeout_seconds), self.parallel_dims)

    def _report(self, kind: str) -> None:
        self.write_progress(kind, self.step * self._tokens_a_step)


def trainer_config(config: RunConfig, *, run_dir: Path, checkpoints: Path, interval: int) -> Trainer.Config:
    """Build torchtitan's config from one replica's settings, for the ranks of all replicas.

    Args:
        checkpoints: an absolute path.
        interval: steps from one checkpoint to the next; each is waited for. 0: there are none.
    """
    plain = data_parallel_config(config, run_dir)
    loader_fields = {
        field.name: getattr(plain.dataloader, field.name) for field in dataclasses.fields(plain.dataloader)
    }
    return dataclasses.replace(
        plain,
        dataloader=RankDataLoader.Config(**loader_fields),
        checkpoint=CheckpointManager.Config(
            enable=interval > 0, folder=str(checkpoints), interval=interval or 1, keep_latest_k=2, async_mode="disabled"
        ),
    )


@click.command(context_settings=CONTEXT)
@click.argument("config")
@click.option("--run_dir", required=True, type=click.Path(path_type=Path), help="Folder for progress and metrics.")
@click.option("--checkpoints", required=True, type=click.Path(path_type=Path), help="Folder for checkpoints.")
@click.option("--interval", required=True, type=click.IntRange(min=0), help="Steps between checkpoints; 0: none.")
@click.argument("flags", nargs=-1, type=click.UNPROCESSED)
def checkpoint_trainer(config: str, run_dir: Path, checkpoints: Path, interval: int, flags: tuple[str, ...]) -> None:
    """Train CONFIG with FLAGS as one torchrun rank, from the last checkpoint until stopped."""
    resolved = make_target(config, flags).resolved
    titan_config = trainer_config(resolved, run_dir=run_dir, checkpoints=checkpoints.resolve(), interval=interval)
    CheckpointTrainer(in_order_of_run(titan_config, resolved), resolved, run_dir=run_dir).run()


if __name__ == "__main__":
    # SIGTERM ends it at once, so that torchrun need not wait for those that live on.
    checkpoint_trainer()
