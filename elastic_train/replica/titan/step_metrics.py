"""Logs torchtitan's metrics under their own names, also to ``metrics.jsonl``.

TensorBoard's files are written in the background, so that a full or slow disk neither delays nor ends a replica. The
controller sends to Weights & Biases (``orchestrator.wandb_run``), from ``metrics.jsonl``.
"""

from __future__ import annotations

import copy
import functools
import json
import logging
import math
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from torchtitan.components.metrics import BaseLogger, MetricsProcessor, _get_metrics_rank
from torchtitan.distributed import ParallelDims

from elastic_train import runtime
from elastic_train.clock import SystemClock
from elastic_train.config.parallelism import SCHEDULES
from elastic_train.device import detect
from elastic_train.replica.resource_use import ResourceMeter
from elastic_train.replica.wrapped.model import WrappedModel
from elastic_train.storage.line_file import to_json_value

logger = logging.getLogger(__name__)

_QUEUE_SIZE = 10_000
"""Maximum number of steps that wait for TensorBoard's disk."""
_RETRY_S = 30.0
_CLOSE_S = 5.0
"""Timeout for writing the last steps when a replica ends."""

_PEAK_TFLOPS = {
    "A100": 312,
    "A6000": 154.85,
    "H[12]00 NVL": 835,
    "H100 PCIe": 756,
    "H100|G?H200": 989,
    "H20": 148,
    "B[23]00": 2250,
    "GB[23]00|MI355X": 2500,
    "MI300X|MI325X": 1300,
    "MI250X": 191.5,
}
"""Of dense bfloat16, by the first pattern that matches whole words of a GPU's name."""
_SPEED_NAMES = {"tps": "throughput(tps)", "tflops": "tflops", "mfu": "mfu(%)"}
"""torchtitan's names on its console, which are those in ``metrics.jsonl``, and in TensorBoard."""

StepSink = Callable[[dict[str, Any]], None]


def logging_rank(dims: ParallelDims, schedule: str) -> int:
    """Return the rank that logs: the first with the last pipeline stage, which has the loss."""
    if dims.pp_enabled and SCHEDULES[schedule].turns:
        # torchtitan handles only one of the two V schedules.
        return 0
    return _get_metrics_rank(parallel_dims=dims, pp_schedule=schedule)


def is_peak_of(device_name: str, flops: float) -> bool:
    """Return whether torchtitan has found the true peak of a device.

    It takes an A100's for a CPU and for each GPU that it does not know, and a whole GPU's for a slice of one (MIG).
    It takes an H100's for any device of a host whose ``lspci`` names that chip, as it does for an H20.
    """
    peaks = (peak for pattern, peak in _PEAK_TFLOPS.items() if re.search(rf"\b({pattern})\b", device_name))
    return "MIG" not in device_name and math.isclose(next(peaks, 0) * 1e12, flops)


class StepMetrics(MetricsProcessor):
    """Logs to console and TensorBoard as torchtitan does, below a folder of the replica."""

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
    gather_texts: Callable[[str], list[str]]
    """Returns the text of each of the replica's ranks; set by the trainer."""
    take_pace: Callable[[float], dict[str, float]] | None = None
    """As ``Pace.take``, given the time spent on batches; set by the trainer."""
    validation_loss = math.nan
    """The loss of the last evaluation."""
    validates_one_source = False
    """Whether that is of one source of a mixture, which is logged with the others."""

    @property
    def _knows_flops(self) -> bool:
        """False for a wrapped model: six operations a parameter may be ten times too many, as with experts."""
        return not isinstance(self.model_parts[0], WrappedModel)

    def _build_metric_logger(self, *, config: Config, **settings: Any) -> BaseLogger:
        settings |= {"ft_enable": True, "ft_replica_id": config.replica}
        if logging_rank(settings["parallel_dims"], settings["pp_schedule"]) == 0:
            # This schedule makes torchtitan log on rank 0.
            settings["pp_schedule"] = "ZBVZeroBubble"
        without_wandb = copy.copy(config)
        without_wandb.enable_wandb = False
        make_logger = functools.partial(super()._build_metric_logger, config=without_wandb, **settings)
        self._log = BackgroundLog(make_logger if config.enable_tensorboard else None, self._write_note)
        device = detect()
        accelerator = None if device.kind == "cpu" else device.module.mem_get_info
        self._resources = ResourceMeter(Path(settings["dump_folder"]), SystemClock(), accelerator)
        return self._log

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
        if not (self._knows_flops and is_peak_of(self.device_memory_monitor.device_name, self.gpu_peak_flops)):
            # torchtitan's one switch against an MFU, which it sets itself for float8. It has no other effect.
            self.has_quantization = True
        # Read it first: torchtitan resets the peak.
        memory_gib = self.device_memory_monitor.get_peak_stats().max_reserved_gib
        pace = {} if self.take_pace is None else self.take_pace(sum(self.data_loading_times))
        super().log(step, global_avg_loss, global_max_loss, grad_norm, extra_metrics)
        figures = {"torchtitan": self._all_figures()} if self.config.enable_wandb else {}
        if self.sink is not None:
            rates = [value for name, value in (extra_metrics or {}).items() if name.startswith("lr/")]
            self.sink(
                {
                    "step": step,
                    "loss": global_avg_loss,
                    "grad_norm": grad_norm,
                    "lr": rates[0] if rates else None,
                    **self._speed(),
                    **pace,
                    "memory_bytes": round(memory_gib * 2**30),
                    **self._resources.take(),
                    **figures,
                }
            )

    def _speed(self) -> dict[str, float]:
        """Return this rank's speed, as torchtitan has just logged it."""
        names, logged = _SPEED_NAMES if self._knows_flops else ("tps",), self._log.last
        return {name: float(f"{logged[key]:.8g}") for name in names if (key := _SPEED_NAMES[name]) in logged}

    def _all_figures(self) -> dict[str, Any]:
        """Return all that torchtitan has logged for this step. All ranks must call this."""
        figures = dict(self._log.last)
        if self.config.save_for_all_ranks:
            for rank, text in enumerate(self.gather_texts(json.dumps(to_json_value(figures)))):
                figures |= {f"rank_{rank}/{name}": value for name, value in json.loads(text).items()}
        return figures

    @contextmanager
    def measure_separately(self) -> Iterator[None]:
        """Measure an evaluation's throughput separately, and exclude the block from the training throughput."""
        tokens, elapsed = self.ntokens_since_last_log, runtime.monotonic() - self.time_last_log
        self.ntokens_since_last_log, self.time_last_log = 0, runtime.monotonic()
        try:
            yield
        finally:
            self.ntokens_since_last_log, self.time_last_log = tokens, runtime.monotonic() - elapsed

    def log_validation(self, loss: float, step: int, extra_metrics: dict[str, Any] | None = None) -> None:
        self.validation_loss = loss
        if not self.validates_one_source:
            super().log_validation(loss, step, extra_metrics)


class _LoggedStep(NamedTuple):
    metrics: dict[str, Any]
    step: int


class BackgroundLog(BaseLogger):
    """Passes steps on to TensorBoard's logger in a thread, which makes that logger at the first step."""

    def __init__(self, make_logger: Callable[[], BaseLogger] | None, note: Callable[[str], None]) -> None:
        """
        Args:
            make_logger: makes the logger, and a new one after each failure; None: there is none.
            note: writes the first failure to the event log.
        """
        self.last: dict[str, Any] = {}
        """The metrics that were logged last."""
        self._note = note
        self._steps: runtime.SimpleQueue[_LoggedStep | None] = runtime.SimpleQueue()
        self._closing = runtime.Event()
        self._thread = (
            None if make_logger is None else runtime.Thread(target=self._write, args=(make_logger,), daemon=True)
        )

    def log(self, metrics: dict[str, Any], step: int) -> None:
        self.last = metrics
        if self._thread is None:
            return
        if self._thread.ident is None:
            self._thread.start()
        if self._steps.qsize() < _QUEUE_SIZE:
            self._steps.put(_LoggedStep(metrics, step))

    def close(self) -> None:
        self._closing.set()
        if self._thread is not None and self._thread.ident is not None:
            self._steps.put(None)
            self._thread.join(_CLOSE_S)

    def _write(self, make_logger: Callable[[], BaseLogger]) -> None:
        target: BaseLogger | None = None
        has_noted, entry = False, self._steps.get()
        while entry is not None:
            closing = self._closing.is_set()
            try:
                target = target or make_logger()
                target.log(entry.metrics, entry.step)
                entry = self._steps.get()
            except Exception as error:  # a viewer's failure must not end the training
                logger.warning("TensorBoard's files cannot be written: %s", error)
                if not has_noted:
                    self._note(f"TensorBoard's files cannot be written ({error}); training goes on, and it is retried")
                    has_noted = True
                _close(target)
                target = None
                if closing:
                    return
                self._closing.wait(_RETRY_S)
        _close(target)


def _close(target: BaseLogger | None) -> None:
    if target is not None:
        with suppress(OSError):
            target.close()
