"""Repeat `run --auto_resume`, kill it at random moments, and compare the result with a run that was left alone."""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import click

from elastic_train.config import load_config
from elastic_train.events import read_all
from elastic_train.replica.checkpoint.storage import has_resumable
from elastic_train.run_state.job_record import runs_of
from scripts.check_samples import differences, read_run
from scripts.testbed.command_line import CONFIG, CONTEXT, FAILED, FLAGS, JSON, PASSED, main
from scripts.testbed.launched_run import LaunchedRun

_STEPS_FOR_A_KILL = 12
_FIXED_FLAGS = (
    *("--diloco.sync_every", "4", "--orchestrator.replicas", "2", "--debug.seed", "1"),
    *("--checkpoint.enable", "--checkpoint.interval", "8", "--checkpoint.keep_latest_k", "0"),
    *("--checkpoint.last_save_model_only", "false", "--checkpoint.last_save_in_hf"),
    *("--training.dataloader.log_samples", "--recovery.standby", "false"),
)
_WAIT_S = 300.0
_REFUSED = 2
_ROUNDING = 1e-3


class Kill(NamedTuple):
    """When a command is killed, and how much of it."""

    event: str
    """That it waits for, at ``step`` or later; empty: none, so it strikes the start."""
    step: int
    delay_s: float
    hits_all: bool
    """Whether the replicas die too. Otherwise they write their last commit."""
    has_twin: bool
    """Whether the command was given twice at once."""


@click.command(context_settings=CONTEXT)
@click.option("--kills", default=20, show_default=True, type=click.IntRange(min=3), help="How many commands die.")
@click.option("--seed", default=0, show_default=True, help="Decides the moments.")
@CONFIG
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), required=True, help="A new folder.")
@JSON
@FLAGS
def kill_loop(kills: int, seed: int, config: str, out: Path, as_json: bool, flags: tuple[str, ...]) -> int:
    """Give one command again and again, and kill -9 its controller, or all its processes.

    A third of the kills strike the start, the last two the last checkpoint and the export, and the others the training.
    Every fourth command is given twice at once, and one of the two must be refused.

    In the end each sample must be in the model once, and there must be one exported model. With
    `-- --diloco.averaging gradients` its weights must also be those of the run that was left alone.

    The figures are: kills (by what they struck), refused (twins), runs, samples, largest_difference (of a
    weight), failed (what is wrong). Exit code 0: nothing is; 1: something is; 2: wrong use; 130: interrupted.
    """
    if out.exists():
        raise click.UsageError(f"{out} exists already: choose another --out")
    figures = play(config, out.absolute(), flags, kills=kills, seed=seed)
    click.echo(json.dumps(figures) if as_json else "\n".join(f"{name}: {value}" for name, value in figures.items()))
    return FAILED if figures["failed"] else PASSED


def play(config: str, out: Path, flags: Sequence[str], *, kills: int, seed: int) -> dict[str, Any]:
    """Return the figures of ``kill_loop``."""
    steps, run_dir = _STEPS_FOR_A_KILL * kills, out / "run"
    flags = (*_FIXED_FLAGS, "--training.steps", str(steps), *flags)
    began = time.monotonic()
    with LaunchedRun(config, out / "calm", flags) as calm:
        calm.wait_for_event("first_step", _WAIT_S)
        start_s = time.monotonic() - began
        failed = [] if calm.wait(_WAIT_S) == 0 else [f"the run without kills has failed: {calm.tail()}"]
    drawn = list(_draw_kills(random.Random(seed), kills, steps, start_s))
    with ExitStack() as commands:

        def launch(name: str) -> LaunchedRun:
            console = out / f"{name}.console"
            return commands.enter_context(LaunchedRun(config, run_dir, (*flags, "--auto_resume"), console=console))

        for number, kill in enumerate(drawn):
            command = launch(f"{number}")
            if kill.has_twin:
                command = _survivor_of(command, launch(f"{number}-twin"), failed)
            _strike(command, kill, failed)
        for name in ("last", "again"):
            runs_before = runs_of(run_dir)
            if (command := launch(name)).wait(_WAIT_S):
                failed.append(f"a command that was left alone has failed: {command.tail()}")
    if runs_before != runs_of(run_dir):
        failed.append("the finished run was started again")
    figures = _compare(run_dir, out / "calm", failed)
    struck = Counter(f"{kill.event or 'start'}, {'all' if kill.hits_all else 'controller'}" for kill in drawn)
    return {"kills": struck, "refused": sum(kill.has_twin for kill in drawn), **figures, "failed": failed}


def _draw_kills(chance: random.Random, count: int, steps: int, start_s: float) -> Iterator[Kill]:
    for number, step in enumerate(sorted(chance.randrange(steps - _STEPS_FOR_A_KILL) for _ in range(count - 2))):
        hits_all, has_twin = chance.random() < 0.5, number % 4 == 0
        if chance.random() < 1 / 3:
            yield Kill("", 0, chance.uniform(0, start_s), hits_all, has_twin)
        else:
            yield Kill("sync_committed", step, chance.uniform(0, 0.4), hits_all, has_twin)
    yield Kill("replica_finished", 0, chance.uniform(0, 0.1), hits_all=True, has_twin=False)
    yield Kill("run_finished", 0, chance.uniform(0, 2), hits_all=True, has_twin=False)


def _survivor_of(one: LaunchedRun, other: LaunchedRun, failed: list[str]) -> LaunchedRun:
    one.wait_until(lambda: one.process.poll() is not None or other.process.poll() is not None, _WAIT_S)
    ended, survivor = (one, other) if one.process.poll() is not None else (other, one)
    if ended.process.poll() != _REFUSED or "is being trained already" not in ended.tail():
        failed.append(f"of two commands at once, none was refused: {ended.tail()}")
    return survivor


def _strike(command: LaunchedRun, kill: Kill, failed: list[str]) -> None:
    earlier = {run for run in runs_of(command.run_dir) if (run / "controller.json").exists()}

    def is_due() -> bool:
        newest = runs_of(command.run_dir)[0]
        events = () if newest in earlier else read_all(newest / "events.jsonl")
        return any(event["event"] == kill.event and event["inner_step"] >= kill.step for event in events)

    command.wait_until(lambda: not kill.event or command.process.poll() is not None or is_due(), _WAIT_S)
    time.sleep(kill.delay_s)
    if command.process.poll():
        failed.append(f"a command has failed before its kill: {command.tail()}")
    command.kill() if kill.hits_all else command.process.kill()


def _compare(run_dir: Path, calm_dir: Path, failed: list[str]) -> dict[str, Any]:
    from safetensors.torch import load_file

    folders = runs_of(run_dir)[::-1]
    runs, calm = [read_run(folder) for folder in folders if has_resumable(folder / "checkpoint")], read_run(calm_dir)
    if any(runs[0].first) or any(list(before.committed) != list(after.first) for before, after in pairwise(runs)):
        failed.append("a run has not begun where the one before it had ended")
    for run in runs:
        shards = enumerate(zip(run.first, run.committed, strict=True))
        if not {(shard, index) for shard, ends in shards for index in range(*ends)} <= run.hashes.keys():
            failed.append(f"the checkpoint of outer step {run.outer_step} counts samples that its run never drew")
        failed += differences(run, calm)
    if list(runs[-1].committed) != list(calm.committed):
        failed.append("the model has other samples than that of the run without kills")
    models = [path for folder in folders for path in folder.glob("*hf*")]
    if models != [folders[-1] / "hf"]:
        failed.append(f"the exports are {list(map(str, models))}")
        return {"runs": len(folders)}
    weights, expected = (load_file(folder / "model.safetensors") for folder in (models[0], calm_dir / "hf"))
    difference = max(float((weights[name] - expected[name]).abs().max()) for name in expected)
    if load_config(calm_dir / "config.toml", {}, {}).config.diloco.averaging == "gradients" and difference > _ROUNDING:
        failed.append(f"a weight differs by {difference} from that of the run without kills")
    return {"runs": len(folders), "samples": sum(runs[-1].committed), "largest_difference": difference}


if __name__ == "__main__":
    main(kill_loop)
