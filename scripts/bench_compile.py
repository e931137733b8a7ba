"""Measure what the compile cache saves after a restart, on a new host and in a resumed run."""

from __future__ import annotations

import json
import shutil
import tempfile
from pathlib import Path

import click

from elastic_train.events import Record
from scripts.testbed.command_line import CONFIG, CONTEXT, FLAGS, PASSED, main
from scripts.testbed.launched_run import LaunchedRun

_WAIT_S = 900.0
_FLAGS = (
    *("--compile.enable", "true", "--scheduler.kind", "process", "--orchestrator.replicas", "1"),
    *("--training.steps", "1000000", "--diloco.sync_every", "5", "--faults.at", "[]"),
    *("--checkpoint.enable", "true", "--checkpoint.interval", "5"),
)


@click.command(context_settings=CONTEXT)
@CONFIG
@FLAGS
def bench_compile(config: str, flags: tuple[str, ...]) -> int:
    """Train one replica with torch.compile, kill its rank, then its host, then stop and resume the run.

    Each host is a worker with a folder of its own, and torch's default cache is emptied before each new one. Prints one
    JSON object with cold, in_place, new_host and resumed, each with:

    \b
    compile_s       what torch counts as compilation in rank 0, Dynamo's tracing included
    first_step_s    from built trainers to the end of their first step
    ratio           first_step_s against that of cold
    compilations    steps in which rank 0 compiled; more than 1 is a recompilation

    Nothing else should use the machine meanwhile.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        prefix = ("env", "-u", "TORCHINDUCTOR_CACHE_DIR", "-u", "TRITON_CACHE_DIR", f"TMPDIR={folder}")
        with LaunchedRun(config, folder / "first", (*_FLAGS, *flags), prefix=prefix) as run:
            figures = {"cold": _measure_incarnation(run, 0)}
            run.command("inject", "--replica", "0", "--rank", "0", "--kind", "kill").check_returncode()
            figures["in_place"] = _measure_incarnation(run, 1)
            _empty_default_cache(folder)
            run.command("inject", "--replica", "0", "--rank", "0", "--kind", "host").check_returncode()
            figures["new_host"] = _measure_incarnation(run, 2)
            run.command("stop").check_returncode()
            run.process.wait(_WAIT_S)
        _empty_default_cache(folder)
        archive_bytes = sum(file.stat().st_size for file in (run.run_dir / "compile_cache").iterdir())
        with LaunchedRun(
            config, folder / "second", (*_FLAGS, *flags, "--resume", str(run.run_dir)), prefix=prefix
        ) as run:
            figures["resumed"] = _measure_incarnation(run, 0)
    for case in figures.values():
        case["ratio"] = round(case["first_step_s"] / figures["cold"]["first_step_s"], 3)
    click.echo(json.dumps({**figures, "archive_bytes": archive_bytes}))
    return PASSED


def _measure_incarnation(run: LaunchedRun, number: int) -> dict[str, float]:
    """Wait until an incarnation has a checkpoint and a standby, and return its figures."""

    def is_own(event: Record) -> bool:
        return bool(event.get("incarnation") == number and not event.get("rank"))

    names = ("replica_ready", "first_step", "compiled", "checkpoint_saved", "standby_ready")
    ready, stepped, *_ = (run.wait_for_event(name, _WAIT_S, is_own) for name in names)
    compiled = [event["duration_s"] for event in run.events() if event["event"] == "compiled" and is_own(event)]
    return {
        "compile_s": round(sum(compiled), 2),
        "first_step_s": round(stepped["t"] - ready["t"], 2),
        "compilations": len(compiled),
    }


def _empty_default_cache(temporary: Path) -> None:
    """torch keeps its precompiled C++ headers there, wherever the rest goes."""
    for cache in temporary.glob("torchinductor_*"):
        shutil.rmtree(cache)


if __name__ == "__main__":
    main(bench_compile)
