"""Stress test: repeat each kind of fault at points drawn from a seed. A run must survive every time."""

from __future__ import annotations

import json
import random
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource
from rich.table import Table

from elastic_train.config import ConfigError, digest
from elastic_train.config.fault_spec import check_kind
from scripts.faults.check_run import CAUSE_OF_KIND
from scripts.faults.checkpoint.scenario import TROUBLES as DURABLE_TROUBLES
from scripts.faults.fault_plan import draw_plan
from scripts.faults.faulted_run import Target, make_target, run_under, stall_steps
from scripts.faults.outages import OUTAGES, left_out
from scripts.faults.results import OtherSettings, Result, Results, summarize
from scripts.faults.trials import Trial, repeat, sum_up
from scripts.testbed.command_line import (
    CONFIG,
    CONTEXT,
    FAILED,
    FLAGS,
    INTERRUPTED,
    JSON,
    PASSED,
    main,
    seconds,
    show_table,
)

RESULTS = "results.jsonl"
ALL = "all"
"""Selects every fault."""
# A hang is detected after this timeout. All replicas wait until then.
_SOON_SILENT = ("--recovery.silence_timeout_s", "5")


class KindList(click.ParamType[tuple[str, ...]]):
    """Kinds of faults with commas between them."""

    name = "kinds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        kinds = value if isinstance(value, tuple) else tuple(kind.strip() for kind in value.split(","))
        try:
            for kind in kinds:
                if kind not in OUTAGES:
                    check_kind(kind)
        except ConfigError as error:
            self.fail(f"{error}, {', '.join(OUTAGES)}", param, ctx)
        return kinds


class TroubleList(click.ParamType[tuple[str, ...]]):
    """Troubles of a checkpoint writer with commas between them."""

    name = "troubles"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        names = value if isinstance(value, tuple) else tuple(name.strip() for name in value.split(","))
        known = (ALL, *DURABLE_TROUBLES)
        if unknown := [name for name in names if name not in known]:
            self.fail(f"no troubles are called {', '.join(unknown)}; there are {', '.join(known)}", param, ctx)
        return names


@click.command(context_settings=CONTEXT)
@click.option(
    "--seeds", default=10, show_default=True, type=click.IntRange(min=1), metavar="N", help="How many runs, one a seed."
)
@click.option(
    "--first_seed",
    default=0,
    show_default=True,
    type=click.IntRange(min=0),
    metavar="N",
    help="The first of the seeds.",
)
@click.option(
    "--kinds",
    type=KindList(),
    # Its runs have this machine alone.
    default=",".join(kind for kind in (*CAUSE_OF_KIND, *OUTAGES) if kind != "host"),
    show_default=True,
    metavar="KIND,...",
    help="The faults of each run; a kind listed twice is injected twice. Of the default, those that are not "
    "possible here are left out.",
)
@CONFIG
@click.option(
    "--replicas", type=click.IntRange(min=2), metavar="N", help="Replicas of each run. [default: what the config says]"
)
@click.option(
    "--gap_steps",
    default=150,
    show_default=True,
    type=click.IntRange(min=1),
    metavar="N",
    help="Minimum inner steps between faults; must be enough for a recovery.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder for results and failed runs. Seeds already in it are skipped. [default: outputs/stress-<time>]",
)
@click.option("--keep", is_flag=True, help="Keep the folders of all runs, not only of those that failed.")
@click.option(
    "--durable",
    type=TroubleList(),
    default=(),
    metavar="TROUBLE,...",
    help="Test only checkpoint writers instead of runs, by the write phase in which they die or by "
    f"the damage to the newest checkpoint afterwards: {', '.join(DURABLE_TROUBLES)}; or {ALL}.",
)
@click.option(
    "--repeat",
    "repeats",
    default=50,
    show_default=True,
    type=click.IntRange(min=1),
    metavar="N",
    help="With --durable: trials of each kind, one per seed.",
)
@JSON
@FLAGS
def stress(
    seeds: int,
    first_seed: int,
    kinds: tuple[str, ...],
    config: str,
    replicas: int | None,
    gap_steps: int,
    out: Path | None,
    keep: bool,
    durable: tuple[str, ...],
    repeats: int,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Run a training once for each seed. Every run takes all the faults, one after the other, in an order and at
    replicas, ranks and steps that are drawn from the seed.

    Two kinds strike the whole run. With controller, that process gets SIGKILL and the run is resumed at once. With
    stall, the file system of the run's folder answers nothing for three times recovery.host_timeout_s, while the
    next faults come; it needs root and bindfs.

    A run passes if it trains to the last step with exit code 0; if every fault happened, was reported with its
    cause, and its replica trained again; if nothing else failed; if the invariants hold on its logs, so that a resume
    went on from the last commit; if commits went on in a stall; if its last commit is on storage; and if it left no
    process behind. A fault whose replica was still recovering when the others finished is counted apart.

    FLAGS are further flags of `elastic-train run`. The script itself decides training.steps, debug.seed and
    faults.at; recovery.silence_timeout_s is 5 unless FLAGS say otherwise.

    Results are written to OUT/results.jsonl run by run. Ctrl-C ends the present run and sums up the others. With
    --json the last line has: runs, passed, failed (seed: reasons), unfinished (seed: faults), kinds (count,
    recovered, median_s and worst_s from the fault to the first inner step after it, median of each phase),
    left_out (kind: reason).

    With --durable two ranks write checkpoints of a small sharded state, and one of them is killed with SIGKILL at a
    file operation, or once so much of its tensors is written, as it is drawn from the seed; the other one is ended a
    moment later, as its ReplicaActor would. The same or another replica writes on in the same folder. A trial passes if
    after each of these a run that resumes would go on from the newest checkpoint that is in its place, exactly as it
    was written, or from the one before if that was damaged, and nothing half written is left at the end. Only
    --first_seed, --repeat, --out, --keep and --json apply; results are written to OUT/durable.jsonl. The last line
    counts for each fault also in which part of a write the writers died.

    Exit code 0: all passed; 1: one failed; 2: wrong use; 130: interrupted.
    """
    folder = out or Path("outputs") / time.strftime("stress-%Y%m%d-%H%M%S")
    if durable:
        troubles = tuple(DURABLE_TROUBLES) if ALL in durable else durable
        return _stress_durable(troubles, range(first_seed, first_seed + repeats), folder, keep=keep, as_json=as_json)
    shape = () if replicas is None else ("--orchestrator.replicas", str(replicas))
    target = make_target(config, [*_SOON_SILENT, *shape, *flags])
    if target.replicas < 2:
        raise click.UsageError("a single replica has no peer to recover from: use --replicas")
    is_default = click.get_current_context().get_parameter_source("kinds") is ParameterSource.DEFAULT
    impossible = left_out(kinds, target.resolved, asked_for=() if is_default else kinds)
    kinds = tuple(kind for kind in kinds if kind not in impossible)
    settings = {
        "config": Path(config).name,
        "config_digest": digest(target.resolved),
        "replicas": target.replicas,
        "flags": list(target.flags),
        "kinds": list(kinds),
        "gap_steps": gap_steps,
    }
    try:
        results = Results(folder / RESULTS, settings)
    except OtherSettings as error:
        raise click.UsageError(str(error)) from error

    seed_range = range(first_seed, first_seed + seeds)
    interrupted = False
    try:
        for seed in seed_range:
            if seed not in results:
                results.add(_run(seed, kinds, gap_steps, target, folder))
            (result,) = results.of([seed])
            _print_result(result, folder)
            if result.passed and not keep:
                shutil.rmtree(_folder_of(seed, folder), ignore_errors=True)
    except KeyboardInterrupt:
        interrupted = True
    finally:
        results.close()

    summary = summarize(results.of(seed_range)) | {
        "interrupted": interrupted,
        "note": target.note,
        "folder": str(folder),
    }
    summary["left_out"] = impossible
    if as_json:
        click.echo(json.dumps(summary))
    else:
        _show(summary)
    if interrupted:
        return INTERRUPTED
    return FAILED if summary["failed"] else PASSED


def _run(seed: int, kinds: Sequence[str], gap_steps: int, target: Target, folder: Path) -> Result:
    plan = draw_plan(
        random.Random(seed),
        kinds,
        replicas=target.replicas,
        ranks=target.ranks,
        gap_steps=gap_steps,
        stall_steps=stall_steps(target),
    )
    seed_folder = _folder_of(seed, folder)
    # A run that was interrupted has left its folder.
    shutil.rmtree(seed_folder, ignore_errors=True)
    click.echo(f"seed {seed}: {' '.join(plan.listed)}, {plan.steps} steps", err=True)
    outcome = run_under(plan, target, seed_folder / "run", seed=seed)
    return Result(seed=seed, faults=plan.listed, outcome=outcome)


def _stress_durable(troubles: Sequence[str], seeds: Sequence[int], folder: Path, *, keep: bool, as_json: bool) -> int:
    # The harness imports torch, which --help does not need.
    from scripts.faults.checkpoint import harness

    def make(trouble: str, seed: int) -> Trial:
        return harness.make(trouble, seed, folder, keep=keep)

    trials, interrupted = repeat(troubles, seeds, folder / harness.RESULTS, make=make, on_trial=_print_trial)
    return _conclude(trials, folder, interrupted=interrupted, as_json=as_json)


def _print_trial(trial: Trial) -> None:
    click.echo(f"{trial.name}: {trial.fault} {'FAILED' if trial.reasons else 'passed'} in {trial.wall_s} s", err=True)
    for reason in trial.reasons:
        click.echo(f"  {reason}", err=True)


def _conclude(trials: Sequence[Trial], folder: Path, *, interrupted: bool, as_json: bool) -> int:
    """Print the trials' results and return the exit code."""
    summary = sum_up(trials)
    if as_json:
        click.echo(json.dumps(summary | {"interrupted": interrupted, "folder": str(folder)}))
    else:
        for name, figures in summary["troubles"].items():
            click.echo(f"{name}: {figures['passed']} of {figures['runs']} trials passed")
        click.echo(f"results: {folder}")
    if interrupted:
        return INTERRUPTED
    return FAILED if summary["failed"] else PASSED


def _folder_of(seed: int, folder: Path) -> Path:
    return folder / f"seed_{seed}"


def _print_result(result: Result, folder: Path) -> None:
    outcome = result.outcome
    verdict = "passed" if result.passed else "FAILED"
    click.echo(f"seed {result.seed}: {verdict}, {len(result.faults)} faults in {outcome.wall_s:.0f} s", err=True)
    for text in outcome.unfinished:
        click.echo(f"  {text}: its replica was still on its way at the end", err=True)
    for reason in outcome.reasons:
        click.echo(f"  {reason}", err=True)
    if not result.passed:
        click.echo(f"  see {_folder_of(result.seed, folder)}", err=True)


def _show(summary: Mapping[str, Any]) -> None:
    click.echo(f"{summary['passed']} of {summary['runs']} runs passed ({summary['note']})")
    kinds = summary["kinds"]
    phases = list(dict.fromkeys(phase for figures in kinds.values() for phase in figures["phases"]))
    table = Table(title="Seconds from the fault, medians", box=None)
    for name in ("fault", "times", "back", *phases, "worst"):
        table.add_column(name, justify="left" if name == "fault" else "right")
    for kind, figures in kinds.items():
        medians = [seconds(figures["phases"].get(phase)) for phase in phases]
        table.add_row(kind, str(figures["count"]), str(figures["recovered"]), *medians, seconds(figures["worst_s"]))
    show_table(table)
    for kind, reason in summary["left_out"].items():
        click.echo(f"left out: {kind}: {reason}")
    for seed, faults in summary["unfinished"].items():
        click.echo(f"seed {seed}: still on the way back at the end: {', '.join(faults)}")
    for seed, reasons in summary["failed"].items():
        for reason in reasons:
            click.echo(f"seed {seed}: {reason}")
    click.echo(f"results: {Path(summary['folder']) / RESULTS}")


if __name__ == "__main__":
    main(stress)
