"""Measure the host memory that DiLoCo takes for each parameter, in real runs that write a checkpoint."""

from __future__ import annotations

import json
import os
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import click

from elastic_train.config.model.parameter_count import total
from elastic_train.config.model.schema import shape_of
from elastic_train.tools.planning.memory import memory_of
from scripts.faults.faulted_run import make_target
from scripts.testbed.command_line import CONTEXT, FLAGS, JSON, PASSED, main
from scripts.testbed.launched_run import LaunchedRun, process_of_rank
from scripts.testbed.stalling_disk import stalling_disk

_CONFIG = "llama3_tiny.toml"
_LAYERS = (4, 12)
"""Both models fill the buffers of a sync, whose size is fixed."""
_RANKS = 2
_POLL_S = 0.1
_ON_A_GPU = 16
"""Bytes for each parameter that a rank without a GPU has on its host too: weight, gradient and two moments."""
_END_S = 600
_SAVED_AT = 3
_RUN = {
    "orchestrator.replicas": 1,
    "lighthouse.min_replicas": 1,
    "recovery.standby": "false",
    "orchestrator.procs_per_replica": _RANKS,
    "model.dim": 1024,
    "training.local_batch_size": 1,
    "training.seq_len": 16,
    "diloco.sync_every": 1,
    "metrics.log_freq": 1,
    "checkpoint.enable": "true",
    "checkpoint.interval": _SAVED_AT,
    "training.steps": 2 * _SAVED_AT,
}


class _Peak(NamedTuple):
    parameters: int
    before_checkpoint: int
    measured: int
    planned: int


@click.command(context_settings=CONTEXT)
@click.option("--step_s", default=27.0, show_default=True, help="Seconds in which the larger checkpoint is written.")
@JSON
@FLAGS
def bench_host_memory(step_s: float, as_json: bool, flags: tuple[str, ...]) -> int:
    """A replica of two ranks trains a small and a larger model on the CPU, and writes checkpoints on the way and at
    the end. The difference of the ranks' peak resident memory, over that of the parameters, leaves Python and the
    libraries out. The 16 bytes that a GPU would hold are subtracted. All figures are bytes for each parameter:

    \b
    training       the peak before the first checkpoint
    fast_storage   the checkpoint is written within one interval between syncs
    slow_storage   the disk stalls for two intervals; this needs root
    planned        the most that the dry run expects

    FLAGS are further flags of `elastic-train run`. With --json the figures are on one line.
    """
    # glibc would keep freed gradients and activations in its heap, which on a GPU are not on the host at all.
    os.environ |= {"MALLOC_MMAP_THRESHOLD_": "65536", "OMP_NUM_THREADS": "1"}
    figures = {}
    for name, stalls in (("slow_storage", True), ("fast_storage", False)):
        small, large = (
            _peak(layers, ("--debug.min_step_s", str(0 if stalls else step_s * layers / max(_LAYERS)), *flags), stalls)
            for layers in _LAYERS
        )
        parameters = large.parameters - small.parameters
        figures[name] = round((large.measured - small.measured) / parameters - _ON_A_GPU, 1)
        figures["training"] = round((large.before_checkpoint - small.before_checkpoint) / parameters - _ON_A_GPU, 1)
        figures["planned"] = round((large.planned - small.planned) / parameters, 1)
    click.echo(json.dumps(figures, indent=None if as_json else 2))
    return PASSED


def _peak(layers: int, flags: tuple[str, ...], stalls: bool) -> _Peak:
    words = [word for key, value in (_RUN | {"model.n_layers": layers}).items() for word in (f"--{key}", str(value))]
    config = make_target(_CONFIG, [*words, *flags]).resolved
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench_host_memory-")))
        disk = stack.enter_context(stalling_disk(folder)) if stalls else None
        words += ["--checkpoint.folder", str(disk.path / "checkpoints")] if disk else []
        run = stack.enter_context(LaunchedRun(_CONFIG, folder / "run", [*words, *flags]))
        _await_sync(run, 1)
        pids = [process.pid for rank in range(_RANKS) if (process := process_of_rank(run.events(), 0, rank))]
        if disk:
            with disk.stalled():
                _await_sync(run, _SAVED_AT + 2)
        measured = _peaks_at_exit(pids)
        if run.wait(_END_S):
            raise click.ClickException(f"a run has failed:\n{run.tail()}")
        # On a CPU this metric is the peak so far of the rank that logs, and the shards are equal.
        before_checkpoint = _RANKS * run.metrics()[_SAVED_AT - 1]["memory_bytes"]
        events = [event["event"] for event in run.events() if event["event"] in ("sync_committed", "checkpoint_saved")]
    if len(pids) != _RANKS or events.count("checkpoint_saved") != 2:
        raise click.ClickException("a run has not logged all its ranks, or has given up a checkpoint")
    syncs_meanwhile = events.index("checkpoint_saved") - _SAVED_AT
    if syncs_meanwhile < 2 if stalls else syncs_meanwhile > 0:
        raise click.ClickException(f"the write has lasted for {syncs_meanwhile} syncs: on a slow disk, raise --step_s")
    plan = memory_of(config, accelerated=False)
    return _Peak(total(shape_of(config.model)), before_checkpoint, measured, _RANKS * (plan.on_host + plan.spare))


def _await_sync(run: LaunchedRun, outer_step: int) -> None:
    run.wait_for_event("sync_committed", _END_S, lambda event: event["outer_step"] >= outer_step)


def _peaks_at_exit(pids: list[int]) -> int:
    """Return the sum of the processes' peak resident bytes. Linux keeps each peak, but only until its process ends."""
    peaks, living = dict.fromkeys(pids, 0), set(pids)
    while living:
        for pid in list(living):
            try:
                status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
                peaks[pid] = int(status.partition("VmHWM:")[2].split()[0]) << 10
            except (OSError, IndexError):
                living.remove(pid)
        time.sleep(_POLL_S)
    return sum(peaks.values())


if __name__ == "__main__":
    main(bench_host_memory)
