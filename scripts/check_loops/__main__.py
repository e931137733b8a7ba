"""``python -m scripts.check_loops``: the command."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from pathlib import Path

import click

from scripts.check_loops.recipe import PARTS, Recipe, draw
from scripts.check_loops.report import progress_line, summarize
from scripts.check_loops.trial import Trial, try_seed
from scripts.check_loops.warm import Servers, run_servers
from scripts.testbed import command_line

_PART = click.Choice(list(PARTS))
_TRAIT = click.Choice([*PARTS, *sorted({trait for part in PARTS.values() for trait in part.traits})])


@click.command(context_settings=command_line.CONTEXT)
@click.option("--first_seed", type=click.IntRange(min=0), default=0, show_default=True)
@click.option("--count", type=click.IntRange(min=1), default=10, show_default=True, help="Seeds to try.")
@click.option("--jobs", type=click.IntRange(min=1), help="Seeds at a time. Default: two for each core.")
@click.option("--with", "wanted", type=_PART, metavar="PART", multiple=True, help="Give each seed this part.")
@click.option("--without", "unwanted", type=_TRAIT, metavar="PART", multiple=True, help="Give no seed this part.")
@click.option(
    "--keep",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    help="Keep each seed's scripts, runs and results in a folder below this one.",
)
@command_line.JSON
def check(
    first_seed: int,
    count: int,
    jobs: int | None,
    wanted: tuple[str, ...],
    unwanted: tuple[str, ...],
    keep: Path | None,
    as_json: bool,
) -> int:
    """Compare generated training scripts under `launch` with the same loops in plain PyTorch, on the CPU.

    Each seed puts a script together from the parts in scripts/check_loops/parts/. Its run goes through two or three of
    a kill, a resize, and a stop with a resume. Then all its parameters, buffers, optimizer states, other state and
    files must be those of the plain loop. Or the run must have refused the script before it trained.

    `deviation` and `tolerance` are shares of a tensor's largest value, and each seed counts with its worst tensor. The
    tolerance is measured, by disturbing the plain loop's gradients as rounding does. bfloat16 and Muon make it wide
    for their own tensors. `faults` counts what the logs of the agreeing seeds confirm.

    To debug a seed, give --count 1 --keep FOLDER, read its train.py and plain.py, and leave out parts by --without.

    Exit code 1: a seed has failed, over about 5 % were refused, or over about 20 % have ended before their last fault.
    After Ctrl-C it sums up the seeds so far, and exits with 130.
    """
    recipes = [draw(seed, wanted=wanted, unwanted=unwanted) for seed in range(first_seed, first_seed + count)]
    if keep and (taken := [folder for recipe in recipes if (folder := _folder_of(recipe, keep)).exists()]):
        raise click.UsageError(f"{taken[0]} exists: remove it, or give --keep another folder")
    trials: list[Trial] = []
    libraries = sorted({name for recipe in recipes for part in recipe.parts for name in part.libraries})
    with suppress(KeyboardInterrupt), run_servers(libraries) as servers:
        _try_all(recipes, servers, jobs or 2 * len(os.sched_getaffinity(0)), keep, trials)
    summary = summarize(trials, count)
    verdicts = ", ".join(f"{summary[verdict]} {verdict}" for verdict in ("agreed", "refused", "failed"))
    faults = ", ".join(f"{name} {number}" for name, number in summary["faults"].items())
    click.echo("\n".join([f"{verdicts} ({faults})", *summary["problems"]]), err=as_json)
    if as_json:
        click.echo(json.dumps(summary))
    if len(trials) < count:
        return command_line.INTERRUPTED
    return command_line.PASSED if summary["passed"] else command_line.FAILED


def _try_all(recipes: list[Recipe], servers: Servers, jobs: int, keep: Path | None, trials: list[Trial]) -> None:
    """Add each trial to ``trials`` as it ends, so that an interrupt loses none."""
    stop = threading.Event()
    with tempfile.TemporaryDirectory(prefix="check_loops-", ignore_cleanup_errors=True) as temporary:

        def try_one(recipe: Recipe) -> Trial:
            folder = _folder_of(recipe, keep or Path(temporary))
            trial = try_seed(recipe, folder, servers, stop)
            if not keep:
                shutil.rmtree(folder, ignore_errors=True)
            return trial

        pool = ThreadPoolExecutor(jobs)
        try:
            for future in as_completed([pool.submit(try_one, recipe) for recipe in recipes]):
                trials.append(future.result())
                click.echo(f"[{len(trials)}/{len(recipes)}] {progress_line(trials[-1])}", err=True)
        finally:
            stop.set()
            pool.shutdown(cancel_futures=True)


def _folder_of(recipe: Recipe, parent: Path) -> Path:
    return parent / f"seed_{recipe.seed}"


if __name__ == "__main__":
    command_line.main(check)
