"""The logging rank measures its host, and no measurement can fail or hold up a step."""

import shutil
import threading
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace

import pytest

from elastic_train.events import FIELD_CHECKS
from elastic_train.replica import resource_use
from elastic_train.replica.resource_use import EVERY_S, ResourceMeter
from elastic_train.run_state.records import ResourceUse
from tests.support.clocks import ManualClock


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource_use, "_WAIT_S", 60.0)


def test_the_meter_periodically_returns_the_fields_that_readers_expect(tmp_path: Path) -> None:
    clock = ManualClock(0.0)
    meter = ResourceMeter(tmp_path, clock, lambda: (30, 80))
    figures = meter.take()
    assert set(figures) == {field.name for field in fields(ResourceUse)}
    assert all(FIELD_CHECKS[name](value) for name, value in figures.items())
    assert (figures["accelerator_memory_used_bytes"], figures["accelerator_memory_limit_bytes"]) == (50, 80)
    assert figures["disk_size_bytes"] == shutil.disk_usage(tmp_path).total
    assert meter.take() == {}
    clock.advance(EVERY_S)
    assert set(meter.take()) == set(figures)


def test_a_figure_that_cannot_be_measured_is_omitted(tmp_path: Path) -> None:
    def broken() -> tuple[int, int]:
        raise RuntimeError("CUDA error")

    figures = ResourceMeter(tmp_path / "missing", ManualClock(0.0), broken).take()
    assert set(figures) == {"host", "host_memory_used_bytes", "host_memory_limit_bytes", "host_load_ratio"}


def test_a_disk_that_hangs_holds_up_one_thread_and_no_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = threading.Event()
    monkeypatch.setattr(resource_use, "_WAIT_S", 0.0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: answers.wait(60) and SimpleNamespace(free=1, total=2))
    clock, before = ManualClock(0.0), set(threading.enumerate())
    meter = ResourceMeter(tmp_path, clock, None)
    for _ in range(3):
        clock.advance(EVERY_S)
        assert meter.take() == {}
    (thread,) = set(threading.enumerate()) - before
    answers.set()
    thread.join()
    assert meter.take()["disk_free_bytes"] == 1
