"""The process beside a joiner's build: when there is one, and that the rank never waits for it in vain."""

import os
import signal
import threading
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from elastic_train.config import RunConfig
from elastic_train.replica.engines.elastic.prefetch_process import PrefetchProcess, finish_on_all_ranks, prefetches
from tests.support.ranks import make_incarnation

TIMEOUT_S = 30.0


def test_the_rank_waits_for_the_work_and_hears_of_its_progress() -> None:
    (heard_in, heard_out), (done_in, done_out) = os.pipe(), os.pipe()

    def work(built: threading.Event, alive: Callable[[], None]) -> None:
        built.wait()
        alive()
        os.write(done_out, os.read(heard_in, 1))

    process = PrefetchProcess(work)
    os.close(done_out)
    process.finish(TIMEOUT_S, lambda: os.write(heard_out, b"x"), lambda: False)

    assert os.read(done_in, 2) == b"x"
    assert not psutil.pid_exists(process.pid)
    for descriptor in (heard_in, heard_out, done_in):
        os.close(descriptor)


def test_a_drain_of_rank_0_ends_another_ranks_transfer_that_makes_progress() -> None:
    def work(built: threading.Event, alive: Callable[[], None]) -> None:
        while True:
            alive()

    process, heard = PrefetchProcess(work), threading.Event()
    context = SimpleNamespace(
        config=RunConfig(),
        heartbeat=SimpleNamespace(record_progress=lambda phase: heard.set()),
        replica_group=SimpleNamespace(any=bool, broadcast_bool=lambda own: heard.is_set()),
    )

    finish_on_all_ranks(process, context, is_draining=lambda: False)

    assert (heard.is_set(), psutil.pid_exists(process.pid)) == (True, False)


@pytest.mark.parametrize("end", ["raises", "is killed", "stops"])
def test_a_process_that_fails_is_no_progress_and_no_failure_of_the_rank(
    end: str, caplog: pytest.LogCaptureFixture
) -> None:
    def work(built: threading.Event, alive: Callable[[], None]) -> None:
        if end == "raises":
            raise OSError("no store")
        os.kill(os.getpid(), signal.SIGKILL if end == "is killed" else signal.SIGSTOP)

    process = PrefetchProcess(work)
    process.finish(0.1 if end == "stops" else TIMEOUT_S, lambda: pytest.fail("it showed no progress"), lambda: False)

    assert not psutil.pid_exists(process.pid)
    assert ("given up" in caplog.text) == (end == "stops")


@pytest.mark.parametrize(
    ("flavor", "section", "change", "expected"),
    [
        ("tiny", "compile", {}, False),
        ("tiny", "compile", {"enable": True}, True),
        ("8B", "compile", {}, True),
        ("8B", "peer_ckpt", {"shared_memory": False}, False),
        ("8B", "peer_ckpt", {"transport": "process_group"}, False),
    ],
)
def test_only_slow_builds_with_shared_memory_prefetch(
    flavor: str, section: str, change: dict[str, Any], expected: bool
) -> None:
    config = RunConfig()
    config = replace(config, model=replace(config.model, flavor=flavor))

    config = replace(config, **{section: replace(getattr(config, section), **change)})

    assert prefetches(make_incarnation(config=config, joining=True)) == expected
    assert not prefetches(make_incarnation(config=config))
    # A successor has time however fast it builds.
    assert prefetches(make_incarnation(config=config, joining=True, is_successor=True)) == (section != "peer_ckpt")
