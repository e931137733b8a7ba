"""Measure a recovery and an overlapped sync with a rank's state at realistic size."""

from __future__ import annotations

import json
import mmap
import socket
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import click

from elastic_train.config import DilocoConfig
from elastic_train.events import Record
from elastic_train.machine_limits import usable_memory
from elastic_train.replica.memory_files import MemoryFiles
from scripts.benchmarks.bare_run import HOST, BareRun, BareSettings
from scripts.benchmarks.scale_replica import run_replica
from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main

_STATE_BYTES, _HELD_BYTES = 16, 40
"""For each parameter: of the state, and of all that a replica holds here."""
_STEPS = 20
_WAIT_S = 300.0


@click.command(context_settings=CONTEXT)
@click.option("--state_gb", default=4.0, show_default=True, type=click.FloatRange(min=0.001), help="State of a rank.")
@click.option("--step_s", default=1.0, show_default=True, type=click.FloatRange(min=0.01), help="An inner step.")
@click.option(
    "--overlap_steps", default=8, show_default=True, type=click.IntRange(0, _STEPS - 1), help="As diloco.overlap_steps."
)
@click.option("--rounds", default=3, show_default=True, type=click.IntRange(min=1), help="Recoveries and syncs.")
@JSON
def bench_scale(state_gb: float, step_s: float, overlap_steps: int, rounds: int, as_json: bool) -> int:
    """Run two replicas of one rank with the real engine, and kill one of them after each recovery. A sleep stands for
    the inner steps, 20 of which make an interval. It takes five times the state in memory.

    \b
    heal_s              from the first request to a verified state in place; always from the peer
    first_heal_s        the same for the first incarnation, which makes its host's memory
    plain_s             plain sockets carry as many bytes into memory that was used before
    plain_new_s         the same into new memory
    heal_ratio          heal_s to plain_s; heal_ratio_new: to plain_new_s
    start_s             making parameters and engine, before the heal
    throw_away_step_s   the optimizer's step that makes its moments; there is no model to compile
    blocked_s           the training thread is held up in one interval of both replicas
    blocked_share       of the interval
    survivor_wait_s     the most that it was held up beyond that, in an interval with a return

    Figures are medians. Nothing else should use the machine meanwhile.

    Exit code 0: measured; 1: a replica failed; 2: wrong use; 130: interrupted.
    """
    numel = round(state_gb * 1e9 / _STATE_BYTES)
    if 2 * _HELD_BYTES * numel > usable_memory().available:
        raise click.UsageError(f"it takes {2 * _HELD_BYTES * numel / 1e9:.0f} GB of free memory: lower --state_gb")
    plain_new_s, plain_s = map(
        statistics.median, zip(*(_time_plain_sockets(_STATE_BYTES * numel) for _ in range(rounds)), strict=True)
    )
    diloco = DilocoConfig(sync_every=_STEPS, overlap_steps=overlap_steps)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        settings = BareSettings(diloco=diloco, steps=10**6, numel=numel, folder=folder, snapshots=1)
        figures = _measure(_Pair(settings, step_s, stack), rounds)
    figures |= {
        "plain_s": plain_s,
        "plain_new_s": plain_new_s,
        "heal_ratio": figures["heal_s"] / plain_s,
        "heal_ratio_new": figures["heal_s"] / plain_new_s,
        "blocked_share": figures["blocked_s"] / (_STEPS * step_s),
    }
    figures = {name: round(value, 4) for name, value in figures.items()}
    click.echo(json.dumps(figures) if as_json else "\n".join(f"{name:20}{value}" for name, value in figures.items()))
    return PASSED


def _measure(pair: _Pair, rounds: int) -> dict[str, float]:
    pair.start(0, 0)
    pair.await_event("built", replica=0)
    builds, heals, returns = [], [], []
    for incarnation in range(rounds + 1):
        pair.start(1, incarnation)
        builds.append(pair.await_event("built", replica=1, incarnation=incarnation))
        heals.append(pair.await_event("heal_finished", incarnation=incarnation))
        back = pair.await_event("interval", replica=1, incarnation=incarnation, members=2)["outer_step"]
        returns.append(pair.await_event("interval", replica=0, outer_step=back)["blocked_s"])
    blocked_s = statistics.median(
        pair.await_event("interval", replica=0, outer_step=back + 1 + turn)["blocked_s"] for turn in range(rounds)
    )
    return {
        "bytes": heals[-1]["bytes"],
        "first_heal_s": heals[0]["duration_s"],
        "heal_s": statistics.median(heal["duration_s"] for heal in heals[1:]),
        **{name: statistics.median(built[name] for built in builds[1:]) for name in ("start_s", "throw_away_step_s")},
        "blocked_s": blocked_s,
        "survivor_wait_s": max(0.0, max(returns[1:]) - blocked_s),
    }


def _time_plain_sockets(size: int) -> tuple[float, float]:
    """Return the seconds of plain sockets into new memory, and into the same memory again."""
    content, target = b"x" * size, mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    with (
        ThreadPoolExecutor(1) as pool,
        socket.create_server((HOST, 0)) as server,
        socket.create_connection(server.getsockname()) as outgoing,
        server.accept()[0] as incoming,
    ):

        def carry() -> float:
            began, room = time.perf_counter(), memoryview(target)
            pool.submit(outgoing.sendall, content)
            while room:
                room = room[incoming.recv_into(room) :]
            return time.perf_counter() - began

        return carry(), carry()


class _Pair:
    """Both replicas with their memory, until ``stack`` is closed."""

    def __init__(self, settings: BareSettings, step_s: float, stack: ExitStack) -> None:
        self._step_s = step_s
        self._memory = [stack.enter_context(closing(MemoryFiles())) for _ in range(2)]
        self._run = BareRun(settings, stack)

    def start(self, slot: int, incarnation: int) -> None:
        """Kill the incarnation before, and start this one. Replica 1 joins."""
        if incarnation:
            self._run.kill(slot, incarnation - 1)
            self._memory[slot].forget()
        self._run.start(slot, incarnation, run_replica, self._step_s, slot == 1, *self._memory[slot].paths(1))

    def await_event(self, name: str, **fields: int) -> Record:
        event = self._run.await_event(name, _WAIT_S, **fields)
        click.echo(json.dumps(event), err=True)
        return event


if __name__ == "__main__":
    main(bench_scale)
