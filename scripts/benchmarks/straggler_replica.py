"""A replica of one rank with a tiny state, whose inner steps only wait. It may be slow, or hang once."""

from __future__ import annotations

import signal
import time
from multiprocessing.synchronize import Barrier
from typing import NamedTuple

import torch

from elastic_train.diloco.interval import Trained
from scripts.benchmarks.bare_run import BareHooks, BareReplica

_HANGS_AT = 3


class Pace(NamedTuple):
    """How long a replica's inner steps take."""

    step_s: float
    hang_s: float = 0.0
    """Added to the first step after the third commit. The replica's other threads go on meanwhile."""


def run_replica(replica: BareReplica, pace: Pace, start: Barrier) -> None:
    """Train to the end, and then serve the peers. It logs ``committed`` for each commit, and ``finished``."""
    torch.set_num_threads(1)
    log, hooks, settings = replica.open_log(), BareHooks(replica.settings.numel), replica.settings
    engine = replica.make_engine(hooks)
    engine.open_membership()
    start.wait()
    engine.enter()
    steps, hang_s = 0, pace.hang_s
    while engine.outer_step < settings.steps // settings.diloco.sync_every:
        while not engine.due:
            began = time.monotonic()
            if hang_s and engine.outer_step >= _HANGS_AT:
                time.sleep(hang_s)
                hang_s = 0.0
            engine.before_optimizer()
            hooks.optimizer.step()
            steps += 1
            time.sleep(max(0.0, began + pace.step_s - time.monotonic()))
            engine.step_ended(Trained(tokens=1, seconds=time.monotonic() - began))
        if (sync := engine.sync()).committed:
            log("committed", steps=steps, tokens=sync.tokens)
        engine.settled()
    log("finished", anchor_hash=engine.anchor_hash(lambda own: [own]))
    signal.pause()
