"""Check that reconfiguring the outer sync's process group leaks neither memory nor descriptors."""

from __future__ import annotations

import json
import multiprocessing
import random
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

import click
import psutil

from scripts.testbed import children
from scripts.testbed.command_line import CONTEXT, FAILED, JSON, PASSED, main

_HOST = "127.0.0.1"
_WARM = 50
"""Reconfigurations after which nothing may grow any more."""
_CONNECT_S = 60.0
_SETUP_S = 10.0
_ANSWER_S = 1800.0
_FLAT_MIB = 16.0
_FLAT_FDS = 0
_NUMEL = 1 << 16
_ABANDON_S = 0.02
"""For each member: about twice its share of a set-up's time."""


@dataclass(frozen=True, kw_only=True)
class Resources:
    """A process's resources after a reconfiguration."""

    rss: int
    """Bytes."""
    fds: int
    threads: int


@click.command(context_settings=CONTEXT)
@click.option("--times", default=500, show_default=True, type=click.IntRange(min=_WARM + 1), metavar="N")
@click.option("--replicas", default=3, show_default=True, type=click.IntRange(min=2), metavar="N")
@JSON
def bench_reconfigure(times: int, replicas: int, as_json: bool) -> int:
    """Set up the process group of the outer sync again and again, as after every change of the quorum, and reduce a
    tensor of 64 Ki numbers in each. Beside each, prepare another group, which every member abandons at a random moment.

    \b
    rss_growth_mib   the most that a process grew from the 50th time to the last
    fd_growth        the same of its file descriptors
    thread_growth    and of its threads
    seconds          median of one reconfiguration with its reduction

    Exit code 0: flat; 1: something grew; 2: wrong use; 130: interrupted.
    """
    context = multiprocessing.get_context("spawn")
    pipes, processes = [], []
    try:
        for rank in range(replicas):
            parent_end, child_end = context.Pipe()
            process = context.Process(target=_run_member, args=(rank, replicas, times, child_end), daemon=True)
            process.start()
            child_end.close()
            pipes.append(parent_end)
            processes.append(process)
        port = _receive(pipes[0])
        for pipe in pipes:
            pipe.send(port)
        reports = [_receive(pipe) for pipe in pipes]
    finally:
        children.end(processes, pipes)
    figures = _figures(reports, times, replicas)
    click.echo(json.dumps(figures, indent=None if as_json else 2))
    return FAILED if figures["failed"] else PASSED


def _receive(pipe: Connection) -> Any:
    if not pipe.poll(_ANSWER_S):
        raise TimeoutError(f"a member did not answer in {_ANSWER_S:.0f} s")
    return pipe.recv()


def _figures(reports: Sequence[tuple[Resources, Resources, float]], times: int, replicas: int) -> dict[str, Any]:
    growth_mib = max((last.rss - warm.rss) / 2**20 for warm, last, _ in reports)
    fds = max(last.fds - warm.fds for warm, last, _ in reports)
    threads = max(last.threads - warm.threads for warm, last, _ in reports)
    failed = []
    if growth_mib > _FLAT_MIB:
        failed.append(f"a process grew by {growth_mib:.1f} MiB")
    if fds > _FLAT_FDS:
        failed.append(f"a process has {fds} file descriptors more")
    if threads > 0:
        failed.append(f"a process has {threads} threads more")
    return {
        "times": times,
        "replicas": replicas,
        "rss_growth_mib": round(growth_mib, 2),
        "fd_growth": fds,
        "thread_growth": threads,
        "seconds": round(max(seconds for _, _, seconds in reports), 4),
        "failed": failed,
    }


def _run_member(rank: int, world: int, times: int, pipe: Connection) -> None:
    import statistics

    import torch
    import torch.distributed as dist
    from torch.distributed.distributed_c10d import AllreduceOptions

    from elastic_train.exchange.reconfigurable_group import Group
    from elastic_train.exchange.store import open_store

    torch.set_num_threads(1)
    bound = timedelta(seconds=_CONNECT_S)
    store = dist.TCPStore(_HOST, 0, is_master=True, wait_for_workers=False, timeout=bound) if rank == 0 else None
    if store is not None:
        pipe.send(store.port)
    port = pipe.recv()
    group = Group(connect_s=_SETUP_S, timeout_s=_CONNECT_S)
    process, warm, durations_s = psutil.Process(), None, []
    for number in range(times):
        began = time.monotonic()
        group.configure(f"{_HOST}:{port}/{number}", f"replica_{rank}", rank, world)
        tensor = torch.full((_NUMEL,), float(rank + number))
        group.allreduce([tensor], AllreduceOptions()).wait()
        expected = float(sum(range(world)) + world * number)
        if not bool((tensor == expected).all()):
            raise AssertionError(f"the sum is {tensor[0].item()}, not {expected}")
        durations_s.append(time.monotonic() - began)
        planned = open_store(_HOST) if rank == 0 else None
        planned_port = torch.tensor([0 if planned is None else planned.port])
        group.allreduce([planned_port], AllreduceOptions()).wait()
        address = f"{_HOST}:{planned_port.item()}/{number}"
        group.prepared.start(address, [str(member) for member in range(world)], rank, lambda: None)
        time.sleep(random.uniform(0, _ABANDON_S * world))
        group.prepared.abandon(address)
        del planned
        if number == _WARM - 1:
            warm = _measure_resources(process)
            # The members' waits differ by up to a set-up's timeout.
            group.allreduce([planned_port], AllreduceOptions()).wait()
    assert warm is not None
    pipe.send((warm, _measure_resources(process), statistics.median(durations_s)))
    # Rank 0 hosts the store, which the others may need until they exit.
    pipe.recv()


def _measure_resources(process: psutil.Process) -> Resources:
    # An abandoned set-up may wait for its timeout. The present group keeps one thread.
    end = time.monotonic() + _CONNECT_S
    while sum(thread.name.startswith("exchange") for thread in threading.enumerate()) > 1 and time.monotonic() < end:
        time.sleep(_ABANDON_S)
    return Resources(rss=process.memory_info().rss, fds=process.num_fds(), threads=process.num_threads())


if __name__ == "__main__":
    main(bench_reconfigure)
