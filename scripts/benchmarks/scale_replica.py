"""A replica of one rank with a large state: the real engine and optimizer, and a sleep in place of an accelerator."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import torch

from elastic_train.diloco.interval import Trained
from elastic_train.machine_limits import usable_cores
from scripts.benchmarks.bare_run import BareHooks, BareReplica

T = TypeVar("T")


def run_replica(replica: BareReplica, step_s: float, joining: bool, memory_path: str) -> None:
    """Train until the process is killed. Its events ``built`` and ``interval`` hold the timings."""
    log, timings = replica.open_log(), dict[str, float]()

    def timed(name: str, act: Callable[[], T]) -> T:
        began = time.monotonic()
        outcome = act()
        timings[name] = timings.get(name, 0.0) + time.monotonic() - began
        return outcome

    def emit(event: str, **fields: Any) -> None:
        log(event, **timings, **fields)
        timings.clear()

    hooks = timed("start_s", partial(BareHooks, replica.settings.numel))
    timed("throw_away_step_s", hooks.optimizer.step)
    engine = timed("start_s", partial(replica.make_engine, hooks, joining=joining, memory_path=memory_path))
    emit("built")
    if joining:
        engine.join()
        engine.settled()
    else:
        engine.open_membership()
        engine.enter()
    # Both replicas work at once from here on.
    torch.set_num_threads(max(1, usable_cores() // 2))
    while True:
        while not engine.due:
            time.sleep(step_s)
            timed("blocked_s", engine.before_optimizer)
            timed("blocked_s", partial(engine.step_ended, Trained(tokens=1, seconds=step_s)))
        sync = timed("blocked_s", engine.sync)
        timed("blocked_s", engine.settled)
        emit("interval", outer_step=sync.outer_step, members=len(sync.participants), wait_s=sync.wait_s)
