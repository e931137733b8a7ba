"""``bench_goodput loss_at_changes``: whether DiLoCo's held-out loss jumps when the replicas or the interval change."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import click
import rich
from rich.table import Table

from elastic_train.config.live import REPLICAS, SYNC_EVERY
from elastic_train.events import Record
from scripts.benchmarks.comparisons import RUN_DIR, arms_option, as_flags, new_folder, report
from scripts.benchmarks.live_changes import RUN_FAILURES, WAIT_S, carry_out, stop, wait_for_step
from scripts.faults.faulted_run import Target, make_target
from scripts.testbed.command_line import CONFIG, CONTEXT, FLAGS, JSON, show_table
from scripts.testbed.launched_run import LaunchedRun


class Plan(NamedTuple):
    """The values that a key has one after the other, and the steps after which the changes are asked for."""

    key: str
    values: tuple[int, ...]
    steps: tuple[int, ...]


# The first change comes when the outer momentum has warmed up, which takes about 9 syncs.
PLANS = {"replicas": Plan(REPLICAS, (2, 6, 3), (200, 400)), "interval": Plan(SYNC_EVERY, (50, 5, 50), (450, 650))}
WINDOW = 100
"""The inner steps after a change in which its effect is measured."""

_DEFAULTS = {
    REPLICAS: 2,
    "training.steps": 1000,
    "training.local_batch_size": 4,
    "optimizer.lr": 6e-3,
    "lr_scheduler.warmup_steps": 30,
    "lr_scheduler.decay_ratio": 0,
    "debug.min_step_s": 0.05,
    "recovery.standby": "false",
    "validation.enable": "true",
    "validation.steps": 8,
}
_FIXED = {"diloco.averaging": "updates", "validation.freq": 1, "faults.at": "[]", "faults.every_s": 0}
_EXCERPT = 150
"""Characters from each module. The loss on a single document wanders as much as a jump."""

Curve = Mapping[int, float]
"""The held-out loss by inner step."""


@click.command("loss_at_changes", context_settings=CONTEXT)
@CONFIG
@click.option("--seed", default=0, show_default=True, help="The debug.seed of all runs.")
@arms_option(tuple(PLANS))
@RUN_DIR
@JSON
@FLAGS
def loss_at_changes(
    config: str, seed: int, arms: tuple[str, ...], run_dir: Path | None, as_json: bool, flags: tuple[str, ...]
) -> int:
    """Change a live DiLoCo run, and compare its held-out loss in the next 100 steps with that of a run without that
    change.

    \b
    replicas  `scale` from 2 replicas to 6 after step 200, and to 3 after step 400
    interval  `set` diloco.sync_every from 50 to 5 after step 450, and back to 50 after step 650

    Each arm has three runs: without a change, with the first, and with both. The runs choose their outer optimizer, as
    by default. The learning rate is constant after its warm-up, so that no decay hides a jump. Every sync is followed
    by an evaluation, for which the evaluating replica may leave out a step. It reads 2,048 tokens from many modules of
    the library rich, which is Python like the embedded corpus but no part of it.

    A change counts from the commit that takes it; new replicas join some syncs later. Runs differ a little before a
    change too, so each run's losses are given less its own loss at that step. Between two evaluations the loss is
    interpolated.

    FLAGS are flags of `elastic-train run` for all runs.

    \b
    With --json the last line has changes, a list with these fields:
    key, before, after, step  what has changed, and at which inner step
    with, without             for the run with that change and the run without it: loss (at that step), highest (of
                              the evaluations in the window, less loss; above 0 the loss rose), end (at the window's
                              end, less loss), curve (steps since the change and held-out loss, from a window before)
    and window, seed, config, flags, note, failed (why a figure cannot be trusted), run_dir.

    Exit code 0: measured; 1: a run failed; 2: wrong use; 130: interrupted.
    """
    folder = new_folder(run_dir, "bench_goodput-loss_at_changes")
    folder.mkdir(parents=True)
    held_out = folder / "held_out.txt"
    held_out.write_text(_held_out_text(), encoding="utf-8")
    defaults = {**_DEFAULTS, "validation.dataset": held_out}
    words = [*as_flags(defaults), *flags, *as_flags({**_FIXED, "debug.seed": seed})]
    targets = {arm: make_target(config, [*words, f"--{PLANS[arm].key}", str(PLANS[arm].values[0])]) for arm in arms}
    changes, failed = [], []
    for arm, target in targets.items():
        problems: list[str] = []
        try:
            changes += _measure(target, PLANS[arm], folder / arm, problems)
        except RUN_FAILURES as error:
            problems.append(str(error))
        failed += [f"{arm}: {problem}" for problem in problems]
    figures = {
        "changes": changes,
        "window": WINDOW,
        "seed": seed,
        "config": Path(config).name,
        "flags": list(flags),
        "note": targets[arms[0]].note,
        "failed": failed,
        "run_dir": str(folder),
    }
    return report(figures, _show, as_json=as_json)


def around(curve: Curve, step: int) -> dict[str, Any]:
    """Return what the loss does in the window after a step. The curve must cover that window."""
    loss, end = _loss_at(curve, step), _loss_at(curve, step + WINDOW)
    highest = max([end, *(value for at, value in curve.items() if step < at <= step + WINDOW)])
    return {
        "loss": round(loss, 4),
        "highest": round(highest - loss, 4),
        "end": round(end - loss, 4),
        "curve": [(at - step, round(curve[at], 4)) for at in sorted(curve) if abs(at - step) <= WINDOW],
    }


def _held_out_text() -> str:
    """An evaluation on ``validation.holdout`` opens 32 readers, which would cost most of a short interval."""
    sources = (path.read_text(encoding="utf-8") for path in sorted(Path(rich.__file__).parent.glob("[a-z]*.py")))
    return "\n".join(source[len(source) // 2 :][:_EXCERPT] for source in sources)


def _loss_at(curve: Curve, step: int) -> float:
    before, after = max(at for at in curve if at <= step), min(at for at in curve if at >= step)
    return curve[before] + (curve[after] - curve[before]) * (step - before) / (after - before or 1)


def _measure(target: Target, plan: Plan, stem: Path, problems: list[str]) -> list[dict[str, Any]]:
    """Return the figures of each change. The run with most changes goes first, and tells the others their length."""
    curves: dict[int, Curve] = {}
    steps: dict[int, list[int]] = {}
    for count in reversed(range(len(plan.steps) + 1)):
        with LaunchedRun(target.config, stem.with_name(f"{stem.name}_{count}_changes"), target.flags) as run:
            steps[count] = [_change(run, target, plan, number) for number in range(count)]
            _wait_for_evaluation(run, target, max([*steps[count], *steps.get(count + 1, ())]) + WINDOW)
            problems += stop(run)
            curves[count] = {event["inner_step"]: event["loss"] for event in run.events() if _has_loss(event)}
        click.echo(f"{run.run_dir.name}: changed at the steps {steps[count]}", err=True)
    return [
        {
            "key": plan.key,
            "before": before,
            "after": after,
            "step": steps[count][-1],
            "with": around(curves[count], steps[count][-1]),
            "without": around(curves[count - 1], steps[count][-1]),
        }
        for count, (before, after) in enumerate(pairwise(plan.values), start=1)
    ]


def _change(run: LaunchedRun, target: Target, plan: Plan, number: int) -> int:
    """Make a change when it is due. Return the inner step of the commit that took it."""
    value, seen = plan.values[number + 1], wait_for_step(run, plan.steps[number], target.resolved.debug.min_step_s)
    if plan.key == REPLICAS:
        carry_out(run, "scale", replicas=value)
    else:
        carry_out(run, "set", values={plan.key: str(value)}, weights={})
    taken = run.wait_for_event(
        "run_changed", WAIT_S, lambda event: event["seq"] > seen["seq"] and event["settings"].get(plan.key) == value
    )
    return int(taken["inner_step"])


def _wait_for_evaluation(run: LaunchedRun, target: Target, step: int) -> None:
    wait_for_step(run, step, target.resolved.debug.min_step_s)
    run.wait_for_event("validated", WAIT_S, lambda event: _has_loss(event) and event["inner_step"] >= step)


def _has_loss(event: Record) -> bool:
    """A log has no number for a loss that is not finite."""
    return event["event"] == "validated" and event.get("loss") is not None


def _show(figures: Mapping[str, Any]) -> None:
    table = Table(title=f"Held-out loss in the {figures['window']} steps after a change, less that at it", box=None)
    for name in ("", "step", "loss", "highest", "without the change", "at the end", "without the change"):
        table.add_column(name, justify="right" if name else "left")
    for change in figures["changes"]:
        table.add_row(
            f"{change['key']} from {change['before']} to {change['after']}",
            str(change["step"]),
            f"{change['with']['loss']:.3f}",
            *(f"{change[run][name]:+.3f}" for name in ("highest", "end") for run in ("with", "without")),
        )
    show_table(table)
