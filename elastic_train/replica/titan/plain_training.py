"""Trains a config with torchtitan's own trainer and loop, as the baseline of ``check-device`` and the benchmarks.

Model, optimizer, loss and data loader are those of a run, so that only the loop and the exchange differ.
"""

from __future__ import annotations

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from dataclasses import replace
from pathlib import Path
from typing import Any

from torchtitan.tools.logging import init_logger
from torchtitan.trainer import Trainer

from elastic_train.config import RunConfig
from elastic_train.data.run_data import RunData, data_of
from elastic_train.replica.compilation.compiler_fixes import adapt_compiler
from elastic_train.replica.titan.translate import translate


def data_parallel_config(config: RunConfig, run_dir: Path, data: RunData | None = None) -> Trainer.Config:
    """Return torchtitan's config for the ranks of all replicas, as one job with their whole batch (HSDP)."""
    one_replica, replicas = translate(config, slot=0, run_dir=run_dir, data=data), config.orchestrator.replicas
    batch, degrees = one_replica.training.global_batch_size, one_replica.parallelism
    return replace(
        one_replica,
        training=replace(one_replica.training, global_batch_size=batch * replicas if batch > 0 else batch),
        parallelism=replace(degrees, data_parallel_replicate_degree=degrees.data_parallel_replicate_degree * replicas),
        dataloader=replace(one_replica.dataloader, replicas=1),
    )


def train_plainly(config: RunConfig, run_dir: Path) -> list[dict[str, Any]]:
    """Train all steps as the rank that torchrun's variables describe. Return the steps that it has logged.

    Args:
        run_dir: of a run of the config. Data that is only found by its name would be read in another, slower way.
    """
    init_logger()
    trainer, steps = Trainer(data_parallel_config(config, run_dir, data_of(run_dir))), list[dict[str, Any]]()
    adapt_compiler(trainer.model_parts, config)
    trainer.metrics_processor.sink = steps.append
    trainer.train()
    trainer.close()
    return steps
