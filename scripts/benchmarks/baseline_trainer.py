"""What the baselines share: torchtitan's trainer that logs and evaluates as a run of the product does."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torch.distributed.fsdp import FSDPModule
from torchtitan.trainer import Trainer

from elastic_train.config import RunConfig
from elastic_train.data.run_data import pin_data
from elastic_train.diloco.replica_group import ReplicaGroup
from elastic_train.replica.evaluation.batches import HeldOutData
from elastic_train.storage.line_file import LineFile
from scripts.benchmarks.checkpoint_progress import evaluations_path, progress_path


class BaselineTrainer(Trainer):  # type: ignore[misc]
    """One rank. A subclass has the loop."""

    def __init__(self, config: Trainer.Config, run_config: RunConfig, *, run_dir: Path, reports: bool) -> None:
        """
        Args:
            reports: whether this rank writes progress, metrics and evaluations into ``run_dir``.
        """
        super().__init__(config)
        self._least_step_s = run_config.debug.min_step_s
        self._run_dir = run_dir
        self._reports = reports
        self._files: dict[Path, LineFile] = {}
        if reports:
            self.metrics_processor.sink = self.write_metrics
        if config.validator.enable:
            group = ReplicaGroup(config.comm.init_timeout_seconds)
            self.validator.dl_config = HeldOutData(self.validator.dl_config, group)
            # One replica of the product reads all held-out batches. Sharing them would shorten only this arm's pause.
            self.validator.dp_world_size = run_config.data_parallel_degree
            self.validator.dp_rank %= run_config.data_parallel_degree

    def write_metrics(self, record: dict[str, Any]) -> None:
        self._append(self._run_dir / "metrics.jsonl", {"replica": self.config.metrics.replica, **record})

    def write_progress(self, kind: str, tokens: int) -> None:
        """Write a line of ``scripts.benchmarks.checkpoint_progress``."""
        self._append(progress_path(self._run_dir), {"kind": kind, "step": self.step, "tokens": tokens})

    def evaluate_if_due(self) -> None:
        """Log the held-out loss after every ``validation.freq`` steps. All ranks must call this."""
        if not self.config.validator.enable or self.step % self.config.validator.freq:
            return
        began = time.monotonic()
        with self.metrics_processor.measure_separately():
            self.validator.validate(self.model_parts, self.step)
        # A pass without gradients leaves parameters gathered.
        for part in self.model_parts:
            for module in part.modules():
                if isinstance(module, FSDPModule):
                    module.reshard()
        loss, seconds = self.metrics_processor.validation_loss, time.monotonic() - began
        self._append(evaluations_path(self._run_dir), {"inner_step": self.step, "loss": loss, "duration_s": seconds})

    @contextmanager
    def lasting_a_step(self) -> Iterator[None]:
        """Sleep after the block until it has lasted ``debug.min_step_s``."""
        began = time.monotonic()
        yield
        time.sleep(max(0.0, self._least_step_s - (time.monotonic() - began)))

    def _append(self, path: Path, record: dict[str, Any]) -> None:
        if not self._reports:
            return
        if path not in self._files:
            self._files[path] = LineFile(path)
        self._files[path].append({"t": round(time.time(), 6), **record})


def in_order_of_run(config: Trainer.Config, run_config: RunConfig) -> Trainer.Config:
    """Return the config with the shards and the shuffling that a run of the product has."""
    loader = dataclasses.replace(config.dataloader, sources=pin_data(run_config).training)
    return dataclasses.replace(config, dataloader=loader)
