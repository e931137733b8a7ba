"""``bench_quality kills``: the loss with averaged gradients and kills, against one process without faults."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from elastic_train.config import RunConfig
from elastic_train.config.derived import tokens_of_step
from elastic_train.events import Record, read_all
from scripts.benchmarks.comparisons import OVERRIDES, RUN_DIR, as_flags, new_folder, report
from scripts.benchmarks.quality_trials import CONFIG, DATA_PARALLEL, OURS, Trial, kill_flags
from scripts.check_samples import sample_files
from scripts.faults.faulted_run import Target, make_target
from scripts.testbed.command_line import CONTEXT, JSON, show_table
from scripts.testbed.launched_run import LaunchedRun

ONE_PROCESS, WITHOUT_KILLS, WITH_KILLS = "one_process", "without_kills", "with_kills"
_POINTS = ("", "/reduce", "/vote", "/commit")
"""As the event of a fault writes them: without the default, ``step``."""

_RUN_S = 24 * 3600

Sample = tuple[int, int, str]
"""A virtual shard, the index in it, and the hash of the tokens."""


@dataclass(frozen=True, kw_only=True)
class Trained:
    """What a run has logged."""

    held_out_loss: float
    losses: Mapping[int, float]
    """The training loss of the whole batch, by step."""
    draws: Sequence[Sequence[Sample]]
    """The samples that each reader drew, in order."""
    kills: Sequence[str] = ()
    """The faults that fired."""


@click.command("kills", context_settings=CONTEXT)
@click.option("--replicas", default=4, show_default=True, type=click.IntRange(min=2))
@click.option("--steps", default=600, show_default=True, type=click.IntRange(min=2))
@click.option("--every", default=60, show_default=True, type=click.IntRange(min=1), help="Steps between two kills.")
@click.option("--seed", default=1, show_default=True, help="debug.seed.")
@click.option("--flavor", default="tiny", show_default=True, help="The size of Llama 3, such as 20M.")
@click.option("--rate", default=6e-3, show_default=True, help="The learning rate.")
@OVERRIDES
@RUN_DIR
@JSON
def loss_under_kills(
    replicas: int,
    steps: int,
    every: int,
    seed: int,
    flavor: str,
    rate: float,
    overrides: tuple[tuple[str, str], ...],
    run_dir: Path | None,
    as_json: bool,
) -> int:
    """Train three times with the sizes of `bench_quality`, and compare the losses.

    \b
    one_process    one process with the sequences of all replicas, and without the engine for gradients
    without_kills  replicas with diloco.averaging = "gradients"
    with_kills     the same with a SIGKILL every --every steps; replicas and points (step, reduce, vote, commit) rotate

    The logs of samples must show that the first two runs train the same samples at each step, and that the third draws
    just these. For that, training.dataloader.virtual_shards must be a multiple of --replicas, and no shard may end.

    \b
    With --json the last line has:
    held_out_loss       for each run, at its end
    ratios              with_kills_to_one_process, without_kills_to_one_process, with_kills_to_without_kills
    largest_difference  for the same pairs: the loss and step at which their training losses differ most
    and kills (those that fired), same_samples, steps, note, failed (why a figure cannot be trusted), run_dir.

    Exit code 0: measured; 1: a run failed, missed a kill or trained other samples; 2: wrong use; 130: interrupted.
    """
    trial = Trial(
        method=OURS,
        flavor=flavor,
        replicas=replicas,
        interval=20,
        steps=steps,
        rate=rate,
        seed=seed,
        overrides=overrides,
    )
    kills = plan_kills(steps=steps, every=every, replicas=replicas)
    targets = make_targets(trial, kills)
    folder = new_folder(run_dir, "bench_quality-kills")
    runs: dict[str, Trained] = {}
    figures: dict[str, Any] = {"steps": steps, "note": targets[WITH_KILLS].note, "run_dir": str(folder)}
    for name, target in targets.items():
        with LaunchedRun(CONFIG, folder / name, target.flags) as run:
            if (trained := _finish(run, steps)) is None:
                failed = [f"{name}: it has no held-out loss at step {steps}: {run.tail(3)}"]
                return report({**figures, "failed": failed}, lambda _: None, as_json=as_json)
        runs[name] = trained
        click.echo(f"{name}: {trained.held_out_loss:.6f}", err=True)
    failed = sample_problems(runs, steps=steps, batch=_sequences(targets[ONE_PROCESS].resolved))
    figures |= {**compare(runs), "kills": list(runs[WITH_KILLS].kills), "same_samples": not failed}
    if missed := [kill for kill in kills if kill not in runs[WITH_KILLS].kills]:
        failed.append(f"these kills did not fire: {' '.join(missed)}")
    for name, trained in runs.items():
        if unlogged := sorted(set(range(1, steps + 1)).difference(trained.losses)):
            failed.append(f"{name}: {len(unlogged)} steps have no loss, first step {unlogged[0]}")
    return report({**figures, "failed": failed}, _show, as_json=as_json)


def plan_kills(*, steps: int, every: int, replicas: int) -> list[str]:
    """Return ``faults.at``. The replicas take turns, and each meets another point in its next turn."""
    return [
        f"{number % replicas}.0@{step}{_POINTS[(number % replicas + number // replicas) % len(_POINTS)]}:kill"
        for number, step in enumerate(range(every, steps, every))
    ]


def make_targets(trial: Trial, kills: Sequence[str]) -> dict[str, Target]:
    """Return the three runs.

    Raises:
        ConfigError: an override is wrong.
    """
    logs = {"training.dataloader.log_samples": "true"}
    calm = {**trial.flags(), **logs, "diloco.averaging": "gradients"}
    values = {
        # A run that could grow would get more shards, and so other samples.
        ONE_PROCESS: {
            **replace(trial, method=DATA_PARALLEL).canonical().flags(),
            **logs,
            "orchestrator.max_replicas": "1",
        },
        WITHOUT_KILLS: calm,
        WITH_KILLS: {**calm, **kill_flags(kills)},
    }
    return {name: make_target(CONFIG, as_flags(keys)) for name, keys in values.items()}


def compare(runs: Mapping[str, Trained]) -> dict[str, Any]:
    """Return the figures of the held-out losses and the curves."""
    ratios, differences = {}, {}
    for name, other in ((WITH_KILLS, ONE_PROCESS), (WITHOUT_KILLS, ONE_PROCESS), (WITH_KILLS, WITHOUT_KILLS)):
        run, reference = runs[name], runs[other]
        gaps = {
            step: abs(loss - reference.losses[step]) for step, loss in run.losses.items() if step in reference.losses
        }
        step = max(gaps, key=gaps.__getitem__)
        ratios[f"{name}_to_{other}"] = round(run.held_out_loss / reference.held_out_loss, 8)
        differences[f"{name}_to_{other}"] = {"loss": gaps[step], "step": step}
    return {
        "held_out_loss": {name: run.held_out_loss for name, run in runs.items()},
        "ratios": ratios,
        "largest_difference": differences,
    }


def sample_problems(runs: Mapping[str, Trained], *, steps: int, batch: int) -> list[str]:
    """Return how the runs' samples differ. With kills a log does not tell the step, as samples are drawn again.

    Args:
        batch: the samples of a step, over all replicas.
    """
    expected, calm = (_by_step(runs[name].draws, steps, batch) for name in (ONE_PROCESS, WITHOUT_KILLS))
    problems = []
    if differing := [step + 1 for step in range(steps) if len(calm[step]) != batch or calm[step] != expected[step]]:
        problems.append(f"{WITHOUT_KILLS} has other samples than {ONE_PROCESS} at step {differing[0]}")
    drawn = {sample for draws in runs[WITH_KILLS].draws for sample in draws}
    if others := drawn.symmetric_difference(set().union(*expected)):
        problems.append(f"{len(others)} samples are in only one of {WITH_KILLS} and {ONE_PROCESS}")
    return problems


def _by_step(readers: Sequence[Sequence[Sample]], steps: int, batch: int) -> list[set[Sample]]:
    share = batch // max(1, len(readers))
    return [
        {sample for draws in readers for sample in draws[step * share : (step + 1) * share]} for step in range(steps)
    ]


def _sequences(config: RunConfig) -> int:
    return tokens_of_step(config) // config.training.seq_len


def _finish(run: LaunchedRun, steps: int) -> Trained | None:
    """Wait for the run's end, and read its logs; None if it failed."""
    code, events = run.wait(_RUN_S), run.events()
    last = [event for event in events if event["event"] == "validated" and event["inner_step"] == steps]
    if code or not last or last[-1].get("loss") is None:
        return None
    return Trained(
        held_out_loss=last[-1]["loss"],
        losses={record["step"]: record["loss"] for record in run.metrics() if record.get("loss") is not None},
        draws=[list(map(_sample, read_all(file))) for file in sample_files(run.run_dir)],
        kills=[event["spec"] for event in events if event["event"] == "fault_injected"],
    )


def _sample(draw: Record) -> Sample:
    return draw["shard"], draw["index"], draw["hash"]


def _show(figures: Mapping[str, Any]) -> None:
    table = Table(title=f"{figures['steps']} steps, {len(figures['kills'])} SIGKILLs ({figures['note']})", box=None)
    for name in ("", "held-out loss", "to one process", "largest difference of a step's loss"):
        table.add_column(name, justify="right" if name else "left")
    for name, loss in figures["held_out_loss"].items():
        pair, cells = f"{name}_to_{ONE_PROCESS}", []
        if pair in figures["ratios"]:
            cells = [
                f"{100 * (figures['ratios'][pair] - 1):+.4f} %",
                f"{figures['largest_difference'][pair]['loss']:.1e}",
            ]
        table.add_row(name, f"{loss:.6f}", *cells)
    show_table(table)
