"""Measure what a rank asks of its GPU, without one."""

from __future__ import annotations

import json
import multiprocessing
import os
import tempfile
from collections.abc import Sequence
from concurrent.futures import FIRST_EXCEPTION, ProcessPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from elastic_train.config import RunConfig
from elastic_train.config.model.flavors import FLAVORS
from elastic_train.orchestrator.visible_devices import Accelerators
from elastic_train.replica.incarnation import Incarnation
from elastic_train.tools.planning.memory import memory_of
from scripts.benchmarks.overhead_replica import Services
from scripts.faults.faulted_run import make_target
from scripts.testbed.command_line import CONTEXT, FLAGS, JSON, PASSED, main
from scripts.testbed.null_device.machine import NoNullDevice, environment

_CONFIGS = {"diloco": "llama3_8b_slurm_h100.toml", "gradients": "llama3_8b_slurm_h100_gradients.toml"}
_RANK_MODULE = "scripts.benchmarks.null_rank"
_HOST = "127.0.0.1"
_INTERVAL = 2
_LOG_CHARACTERS = 10_000


@click.command(context_settings=CONTEXT)
@click.option("--averaging", type=click.Choice(list(_CONFIGS)), multiple=True, help="Measure only this way.")
@click.option("--replicas", default=4, show_default=True, type=click.IntRange(min=1))
@click.option("--passes/--no_passes", default=True, help="Whether to compile and run the forward and backward passes.")
@click.option(
    "--cache", type=click.Path(file_okay=False, path_type=Path), help="A folder that keeps the compile cache."
)
@JSON
@FLAGS
def bench_device(
    averaging: tuple[str, ...], replicas: int, passes: bool, cache: Path | None, as_json: bool, flags: tuple[str, ...]
) -> int:
    """The first rank of each replica trains the shipped configs of Llama 3 8B for H100s on the null device, for two
    intervals of two steps. Only the first replica runs the passes, and its figures are printed. They are counts, so
    they are the same on any machine. It needs torch's build for CUDA, 2.14 or newer, and g++.

    \b
    step          a step that logs nothing; with averaged gradients it includes their exchange
    sync          DiLoCo's second sync, with the copy of the snapshot
    state_hash    the hash of parameters and moments
    peak_bytes    the allocator's peaks, and the dry run's estimate of the same tensors
    compiler      the graphs and the kernels for sm_90 that were compiled, found in the cache, and loaded
    after_restart the same, for a new process that unpacks the first one's cache into another folder

    FLAGS are further flags of `elastic-train run`. With --json the figures are on one line.
    """
    try:
        os.environ |= environment()
    except NoNullDevice as reason:
        raise click.ClickException(str(reason)) from None
    os.environ |= Accelerators("CUDA_VISIBLE_DEVICES", ("0",)).allocator(os.environ)
    os.environ |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "RUST_LOG": "error"}
    figures = {}
    with tempfile.TemporaryDirectory(prefix="bench_device-") as folder:
        compile_folder = (cache or Path(folder) / "compile_cache").resolve() if passes else None
        for name in averaging or _CONFIGS:
            config = _short_run(_CONFIGS[name], replicas, flags)
            figures[name] = _measure(config, Path(folder) / name, compile_folder)
            estimate = (item.size for item in memory_of(config).device if not item.name.endswith("(assumed)"))
            figures[name]["peak_bytes"]["estimated"] = sum(estimate)
            if passes and name == "diloco":
                restarted = _measure(_short_run(_CONFIGS[name], 1, flags), Path(folder) / "restart", compile_folder)
                figures[name]["after_restart"] = restarted["compiler"]
    click.echo(json.dumps(figures, indent=None if as_json else 2))
    return PASSED


def _short_run(name: str, replicas: int, flags: Sequence[str]) -> RunConfig:
    settings = {
        # The embedded tokenizer and text stand in for those that a user downloads.
        "model.hf_assets_path": "",
        "model.vocab_size": FLAVORS["llama3"]["8B"].vocabulary,
        "training.dataset": "stdlib",
        "training.steps": 2 * _INTERVAL,
        "validation.holdout": 0,
        "checkpoint.enable": "false",
        "metrics.enable_tensorboard": "false",
        "diloco.sync_every": _INTERVAL,
        "orchestrator.replicas": replicas,
        "lighthouse.min_replicas": replicas,
    }
    words = [word for key, value in settings.items() for word in (f"--{key}", str(value))]
    config = make_target(name, [*words, *flags]).resolved
    # The others wait while the first compiles.
    return replace(config, diloco=replace(config.diloco, grace_s=None))


def _measure(config: RunConfig, folder: Path, compile_folder: Path | None) -> dict[str, Any]:
    """Return the figures of the first replica."""
    folder.mkdir()
    replicas, context = config.orchestrator.replicas, multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([_RANK_MODULE])
    services = Services(replace(config, orchestrator=replace(config.orchestrator, procs_per_replica=1)))
    first = Incarnation(
        config=config,
        run_dir=folder,
        slot=0,
        number=0,
        joining=False,
        lighthouse=services.lighthouses[0],
        hosts=(_HOST,),
        fired_faults=frozenset(),
        registry=services.registry,
        token=services.token,
    )
    with context.Manager() as manager, ProcessPoolExecutor(replicas, context) as pool:
        all_done = manager.Barrier(replicas)
        try:
            running = [
                pool.submit(_train, replace(first, slot=slot), None if slot else compile_folder, all_done)
                for slot in range(replicas)
            ]
            for ended in wait(running, return_when=FIRST_EXCEPTION).done:
                ended.result()
        except BaseException:
            for process in multiprocessing.active_children():
                process.kill()
            for log in sorted(folder.glob("*.log")):
                click.echo(f"{log.name} ends with:\n{log.read_text(errors='replace')[-_LOG_CHARACTERS:]}", err=True)
            raise
        finally:
            services.close()
    return running[0].result()


def _train(*arguments: Any) -> dict[str, Any]:
    """Import the rank's module only in its process, which has the device."""
    from scripts.benchmarks.null_rank import train

    return train(*arguments)


if __name__ == "__main__":
    main(bench_device)
