"""The benchmarks behind the published figures, and how one is run."""

from __future__ import annotations

import json
import os
import platform
import shlex
import shutil
import subprocess
import sys
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

import click
import psutil

from elastic_train.machine_limits import usable_cores
from scripts.testbed.launched_run import ROOT

Result = dict[str, Any]

# The default engine chooses this beta2 for that interval, and the other methods gain from it too.
_QUALITY = "bench_quality --intervals 20 --steps 600 --set optimizer.beta2 0.987"
_COMPRESSED = f"{_QUALITY} --replicas 4 --methods ours --no_search --set diloco.compression"
_SHARDS = "--set training.dataloader.virtual_shards"

COMMANDS = {
    "long": "bench_quality long --picture learning.png",
    "long_shuffled": "bench_quality long --arms tiny_data_parallel,tiny --shuffled",
    "long_512": f"bench_quality long --arms tiny_data_parallel,tiny {_SHARDS} 512",
    "trials": "bench_quality trials",
    "learning": f"{_QUALITY} --replicas 4 --methods data_parallel,ours,averaging,torchft",
    "int8": f"{_COMPRESSED} int8",
    "int4": f"{_COMPRESSED} int4",
    "few_shards": f"{_QUALITY} --replicas 4 --methods ours,averaging --rate 2.4e-2 {_SHARDS} 68",
    "overlap": f"{_QUALITY} --replicas 4 --methods ours,not_isotropic --no_search --rate 1.2e-2 --seeds 1,2 "
    "--set diloco.overlap_steps 10",
    "experts": f"{_QUALITY} --replicas 4 --methods data_parallel,ours,not_isotropic --seeds 1,2 --flavor tiny_moe "
    "--set model.name qwen3",
    "gradients": "bench_quality kills",
    "continuing": "bench_continuing --replicas 2 --intervals 4 --held_out 8192 --rates 1.5e-3,3e-3,6e-3,1.2e-2",
    "start": "bench_start",
    "picture": "bench_picture --replicas 2 --scale 80 6 --scale 280 3 --steps 400 --every_s 12 --seed 1 "
    "--picture kills.png -- --diloco.averaging gradients --training.local_batch_size 3 --debug.min_step_s 0.2 "
    "--recovery.forgive_after_s 5",
    "recovery": "bench_recovery --kills 20 --first_step 100 --gap_steps 60 -- --recovery.forgive_after_s 5",
    "goodput": "bench_goodput --every_s 30 --minutes 3 --calm_minutes 1 --seed 1",
    "time_to_loss": "bench_goodput time_to_loss",
    "resize": "bench_goodput resize",
    "loss_at_changes": "bench_goodput loss_at_changes",
    "soak": "soak --minutes 10 --mtbf_s 10 --calm_minutes 1 --seed 3 --controller_share 0.02 --stall_share 0.02",
    "straggler": "bench_straggler",
    "kill_loop": "kill_loop --kills 20 --out kill_loop -- --diloco.averaging gradients",
    "poison": "bench_poison",
    "overhead": "bench_overhead --rounds 18 --batch 2",
    "step": "bench_goodput step --rounds 20",
    "own_loop": "bench_own_loop",
    "own_data": "bench_own_data",
    "sync": "bench_sync --replicas 2 --millions 200 --rounds 5 --long_syncs 0 --connection_mbit 0",
    "device": "bench_device",
    "host_memory": "bench_host_memory",
    "large_state": "bench_scale",
    "many_replicas": "bench_replicas --replicas 4 --replicas 64 --kills 0",
    "data": "bench_data --scale 0.5",
    "store": "bench_store",
    "simulator": "explore --seconds 60",
}
"""What follows ``python -m scripts.`` for each name."""

_NOT_KEPT = ("run_dir", "folder", "picture", "recoveries", "joins", "events")
"""Paths of this machine, and long lists that the other figures sum up."""


def run_benchmark(name: str, folder: Path, images: Path) -> Result:
    """Run a benchmark in ``folder``, and return its figures with their conditions. Move its pictures to ``images``.

    Raises:
        ClickException: it failed.
    """
    script, *arguments = shlex.split(COMMANDS[name])
    own_flags = arguments.index("--") if "--" in arguments else len(arguments)
    arguments.insert(own_flags, "--json")
    conditions, began = _conditions(), time.monotonic()
    with subprocess.Popen(
        [sys.executable, "-m", f"scripts.{script}", *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            output, _ = process.communicate()
        except KeyboardInterrupt:
            # SIGTERM lets it end the runs that it has started.
            process.terminate()
            process.communicate()
            raise
    if process.returncode:
        # Or the next benchmark would publish them.
        for picture in folder.glob("*.png"):
            picture.unlink()
        raise click.ClickException(f"{name} ended with exit code {process.returncode}: {output[-2000:]}")
    for picture in folder.glob("*.png"):
        shutil.move(picture, images / picture.name)
    figures = json.loads(output.splitlines()[-1])
    if isinstance(figures, dict):
        figures = {key: value for key, value in figures.items() if key not in _NOT_KEPT}
    minutes = round((time.monotonic() - began) / 60, 1)
    return {"command": command_of(name), **conditions, "minutes": minutes, "figures": figures}


def command_of(name: str) -> str:
    """Return a benchmark's command as a user types it."""
    return f"python -m scripts.{COMMANDS[name]}"


def _conditions() -> Result:
    models = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    processor = models[0].partition(":")[2].strip() if models else platform.machine()
    # Empty in a source archive.
    commit = subprocess.getoutput(f"git -C {shlex.quote(str(ROOT))} rev-parse --short HEAD 2> /dev/null")
    return {
        "hardware": f"{usable_cores()} cores ({processor}), {psutil.virtual_memory().total / 2**30:.0f} GiB of memory",
        "software": f"Python {platform.python_version()}, torch {version('torch')}",
        "date": time.strftime("%Y-%m-%d"),
        "commit": commit,
    }
