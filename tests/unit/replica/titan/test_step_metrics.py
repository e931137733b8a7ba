"""A record has torchtitan's own figures of speed, and TensorBoard's disk neither delays nor ends a replica."""

import errno
import logging
import os
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

import pytest
from torchtitan.components import metrics as titan_metrics
from torchtitan.components.metrics import BaseLogger

from elastic_train.replica.titan import step_metrics
from elastic_train.replica.titan.step_metrics import BackgroundLog, StepMetrics
from elastic_train.replica.wrapped.model import WrappedModel

END_S = 30.0
H100 = "NVIDIA H100 80GB HBM3"


@pytest.fixture
def log_step(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Any:
    """Logs a step of Llama 3 8B on a device of some name. Gives its record, and the line that torchtitan prints."""

    def log_step(device: str, *, lspci: str = "", model: object = None, **settings: Any) -> tuple[Any, str]:
        (program := tmp_path / "lspci").write_text(f"#!/bin/sh\necho '{lspci}'\n")
        program.chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        monkeypatch.setattr(titan_metrics.device_module, "get_device_name", lambda _: device)
        config = StepMetrics.Config(disable_color_printing=True)
        dims = SimpleNamespace(pp_enabled=False, non_data_parallel_size=2)
        metrics = config.build(parallel_dims=dims, dump_folder=str(tmp_path), pp_schedule="1F1B", **settings)
        metrics.model_parts = [model]
        records: list[dict[str, Any]] = []
        metrics.sink, metrics.num_flops_per_token, metrics.data_loading_times = records.append, 57_900_000_000, [0.0]
        metrics.ntokens_since_last_log, metrics.time_last_log = 20 * 6667, 0.0
        with monkeypatch.context() as patch, caplog.at_level(logging.INFO):
            patch.setattr(titan_metrics, "time", SimpleNamespace(perf_counter=lambda: 10.0))
            metrics.log(10, 1.0, 1.0, 1.0)
        return records[0], caplog.messages[-1]

    return log_step


def test_a_record_has_the_speed_that_torchtitan_prints(log_step) -> None:
    record, line = log_step(H100, lspci="NVIDIA Corporation GH100 [H100 SXM5 80GB]")

    assert line.endswith("tps: 6,667  tflops: 386.02  mfu: 39.03%")
    assert line.endswith("tps: {tps:,.0f}  tflops: {tflops:.2f}  mfu: {mfu:.2f}%".format(**record))


@pytest.mark.parametrize(
    "device",
    [
        *("NVIDIA A100-SXM4-80GB", "NVIDIA RTX A6000", "NVIDIA H100 PCIe", "NVIDIA H100 NVL", "NVIDIA H200"),
        *("NVIDIA GH200 480GB", "NVIDIA H20", "NVIDIA B200", "NVIDIA B300 SXM6 AC", "NVIDIA GB200"),
        *("AMD Instinct MI250X/MI250", "AMD Instinct MI300X", "AMD Instinct MI325X", "AMD Instinct MI355X"),
    ],
)
def test_gpus_that_torchtitan_knows_have_an_mfu(log_step, device: str) -> None:
    assert log_step(device)[0]["mfu"] > 0


@pytest.mark.parametrize(
    ("device", "settings"),
    [
        ("CPU", {}),
        ("CPU", {"lspci": "NVIDIA Corporation GH100 [H100 SXM5 80GB]"}),
        ("NVIDIA H20", {"lspci": "NVIDIA Corporation GH100 [H20]"}),
        ("NVIDIA L40S", {}),
        ("NVIDIA RTX A1000", {}),
        ("NVIDIA H200 NVL", {}),
        (f"{H100} MIG 1g.10gb", {}),
        (H100, {"has_quantization": True}),
    ],
)
def test_there_is_no_mfu_against_a_wrong_peak(log_step, device: str, settings: dict[str, Any]) -> None:
    record, line = log_step(device, **settings)

    assert ("mfu" in record, round(record["tflops"])) == (False, 386)
    assert line.endswith("mfu: N/A")


def test_a_model_whose_operations_are_not_known_has_only_its_tokens(log_step) -> None:
    record, _ = log_step(H100, model=Mock(spec=WrappedModel))

    assert record.keys() & {"tps", "tflops", "mfu"} == {"tps"}


class Board(BaseLogger):
    """A logger whose first writes find the disk full."""

    def __init__(self, refusals: int) -> None:
        self.refusals = refusals
        self.steps: list[int] = []
        self.has_written = threading.Event()

    def log(self, metrics: dict[str, Any], step: int) -> None:
        if self.refusals:
            self.refusals -= 1
            raise OSError(errno.ENOSPC, "No space left on device")
        self.steps.append(step)
        self.has_written.set()


def test_steps_wait_for_a_slow_and_then_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_metrics, "_RETRY_S", 0.0)
    board, answers, notes = Board(refusals=2), threading.Event(), list[str]()

    def make() -> Board:
        assert answers.wait(END_S)
        return board

    log = BackgroundLog(make, notes.append)
    log.log({}, 1)
    log.log({}, 2)
    answers.set()
    assert board.has_written.wait(END_S)
    log.close()

    assert board.steps == [1, 2]
    assert ["No space left on device" in note for note in notes] == [True]


def test_a_disk_that_stays_full_does_not_keep_the_thread_alive() -> None:
    log = BackgroundLog(lambda: Board(refusals=1), lambda text: None)
    log.log({}, 1)
    log.close()

    assert log._thread is not None
    assert not log._thread.is_alive()
