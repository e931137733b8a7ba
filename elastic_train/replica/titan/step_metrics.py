"""Logs torchtitan's metrics under their own names, also to ``metrics.jsonl`` and Weights & Biases.

torchtitan's W&B logger connects while the trainer is built, which delays every start and recovery. ``WandbLog``
connects and sends in the background instead.
"""

from __future__ import annotations

import copy
import logging
import math
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.distributed as dist
import xxhash
from torchtitan.components.metrics import BaseLogger, LoggerContainer, MetricsProcessor, _get_metrics_rank
from torchtitan.distributed import ParallelDims

from elastic_train.config.parallelism import SCHEDULES

logger = logging.getLogger(__name__)

_QUEUE_SIZE = 10_000
"""Maximum number of steps queued for the service."""
_RETRY_S = 60.0
_CLOSE_S = 10.0
"""Timeout for sending the last metrics when a replica ends."""

StepSink = Callable[[dict[str, Any]], None]


def logging_rank(dims: ParallelDims, schedule: str) -> int:
    """Return the rank that logs: the first with the last pipeline stage, which has the loss."""
    if dims.pp_enabled and SCHEDULES[schedule].turns:
        # torchtitan handles only one of the two V schedules.
        return 0
    return _get_metrics_rank(parallel_dims=dims, pp_schedule=schedule)


class StepMetrics(MetricsProcessor):
    """Logs to console, TensorBoard and W&B as torchtitan does, below a folder of the replica."""

    @dataclass(kw_only=True, slots=True)
    class Config(MetricsProcessor.Config):
        replica: int = 0
        """Slot, for ``tb/<time>/replica_<slot>``."""

    ntokens_since_last_log: int
    time_last_log: float
    sink: StepSink | None = None
    """Also receives each logged step. The trainer sets it on the rank that logs."""
    note: Callable[[str], None] = logger.warning
    """Writes a note to the event log; set by the trainer."""
    validation_loss = math.nan
    """The loss of the last evaluation."""

    def _build_metric_logger(self, *, config: Config, **settings: Any) -> BaseLogger:
        settings |= {"ft_enable": True, "ft_replica_id": config.replica}
        first = logging_rank(settings["parallel_dims"], settings["pp_schedule"])
        if first == 0:
            # This schedule makes torchtitan log on rank 0.
            settings["pp_schedule"] = "ZBVZeroBubble"
        without_wandb = copy.copy(config)
        without_wandb.enable_wandb = False
        theirs = super()._build_metric_logger(config=without_wandb, **settings)
        rank = dist.get_rank()
        if not config.enable_wandb or not (config.save_for_all_ranks or rank == first):
            return theirs
        identity = run_settings(
            Path(settings["dump_folder"]),
            replica=config.replica,
            rank=rank if config.save_for_all_ranks else None,
            environ=os.environ,
        )
        loggers = LoggerContainer()
        loggers.add_logger(theirs)
        loggers.add_logger(WandbLog(identity | {"config": settings.get("config_dict")}, self._write_note))
        return loggers

    def _write_note(self, text: str) -> None:
        self.note(text)

    def log(
        self,
        step: int,
        global_avg_loss: float,
        global_max_loss: float,
        grad_norm: float,
        extra_metrics: dict[str, Any] | None = None,
    ) -> None:
        elapsed = time.perf_counter() - self.time_last_log
        tps = self.ntokens_since_last_log / (elapsed * self.parallel_dims.non_data_parallel_size)
        super().log(step, global_avg_loss, global_max_loss, grad_norm, extra_metrics)
        if self.sink is not None:
            rates = [value for name, value in (extra_metrics or {}).items() if name.startswith("lr/")]
            self.sink(
                {
                    "step": step,
                    "loss": global_avg_loss,
                    "grad_norm": grad_norm,
                    "lr": rates[0] if rates else None,
                    "tps": round(tps, 2),
                }
            )

    @contextmanager
    def apart(self) -> Iterator[None]:
        """Measure an evaluation's throughput separately, and exclude the block from the training throughput."""
        tokens, elapsed = self.ntokens_since_last_log, time.perf_counter() - self.time_last_log
        self.ntokens_since_last_log, self.time_last_log = 0, time.perf_counter()
        try:
            yield
        finally:
            self.ntokens_since_last_log, self.time_last_log = tokens, time.perf_counter() - elapsed

    def log_validation(self, loss: float, step: int, extra_metrics: dict[str, Any] | None = None) -> None:
        self.validation_loss = loss
        super().log_validation(loss, step, extra_metrics)


class WandbLog(BaseLogger):
    """Sends one rank's metrics from a thread, which connects at the first logged step."""

    def __init__(self, settings: Mapping[str, Any], note: Callable[[str], None]) -> None:
        """
        Args:
            settings: arguments of ``wandb.init``.
            note: writes a connection failure to the event log.
        """
        self._settings = settings
        self._note = note
        self._records: queue.Queue[tuple[dict[str, Any], int] | None] = queue.Queue(_QUEUE_SIZE)
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._send, name="wandb", daemon=True)

    def log(self, metrics: dict[str, Any], step: int) -> None:
        if self._thread.ident is None:
            self._thread.start()
        try:
            self._records.put_nowait((metrics, step))
        except queue.Full:
            logger.debug("step %d is not sent to Weights & Biases, which has been unreachable for too long", step)

    def close(self) -> None:
        self._closing.set()
        if self._thread.ident is not None:
            try:
                self._records.put_nowait(None)
            except queue.Full:
                return
            self._thread.join(_CLOSE_S)

    def _send(self) -> None:
        run = self._connect()
        if run is None:
            return
        while (record := self._records.get()) is not None:
            metrics, step = record
            run.log(metrics, step=step)
        run.finish()

    def _connect(self) -> Any:
        """Retry until connected, and return the W&B run; None if the replica ends first."""
        noted = False
        while True:
            try:
                import wandb

                return wandb.init(**self._settings)
            except Exception as error:  # a failure of an external service must not end the training
                logger.warning("no connection to Weights & Biases: %s", error)
                if not noted:
                    reason = next(iter(str(error).splitlines()), "")
                    self._note(f"Weights & Biases gets no metrics yet: {type(error).__name__}: {reason}")
                    noted = True
                if self._closing.wait(_RETRY_S):
                    return None


def run_settings(run_dir: Path, *, replica: int, rank: int | None, environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the arguments of ``wandb.init``. A replica's incarnations share one W&B run; the replicas form a group.

    Args:
        rank: None: one rank logs for its replica.
        environ: may have torchtitan's variables. ``WANDB_RUN_ID`` is that of replica 0, and the others' begin with it.
    """
    own = "" if rank is None else f"-rank{rank}"
    # The folder distinguishes runs with the same name and start second.
    unique = f"{run_dir.name}-{xxhash.xxh3_64_hexdigest(str(run_dir).encode())[:8]}"
    given = environ.get("WANDB_RUN_ID")
    return {
        "entity": environ.get("WANDB_TEAM"),
        "project": environ.get("WANDB_PROJECT", "torchtitan"),
        "name": f"{environ.get('WANDB_RUN_NAME', run_dir.name)}-replica{replica}{own}",
        "id": f"{given}{f'-replica{replica}' if replica else ''}{own}" if given else f"{unique}-replica{replica}{own}",
        "group": environ.get("WANDB_RUN_GROUP", unique),
        "resume": "allow",
        "notes": environ.get("WANDB_RUN_NOTES"),
        "tags": environ["WANDB_RUN_TAGS"].split(",") if environ.get("WANDB_RUN_TAGS") else None,
        "job_type": environ.get("WANDB_RUN_JOB_TYPE"),
        "dir": str(run_dir),
    }
