"""``bench_goodput resize``: what it costs to grow a run, to shrink it, and to move a replica."""

from __future__ import annotations

import contextlib
import json
import shlex
import statistics
import time
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import click
from rich.table import Table

from elastic_train.config.derived import tokens_of_step
from elastic_train.events import Record
from scripts.benchmarks.comparisons import RUN_DIR, arms_option, as_flags, new_folder, ratio, report
from scripts.benchmarks.live_changes import RUN_FAILURES, WAIT_S, ask, carry_out, stop, wait_for_commit
from scripts.faults.faulted_run import Target, make_target
from scripts.testbed.command_line import CONFIG, CONTEXT, FLAGS, JSON, seconds, show_table
from scripts.testbed.launched_run import LaunchedRun

AVERAGINGS = ("updates", "gradients")
SIZES = (2, 6, 3)
CHANGES = {"grow": SIZES[:2], "shrink": SIZES[1:]}
LIVE, RESUME = "live", "stop_and_resume"
SUCCESSOR_FIRST, LEAVE_FIRST = "successor_first", "leave_first"

_DEFAULTS = {
    "debug.min_step_s": 1,
    "diloco.sync_every": 5,
    # With averaged gradients, 2, 3 and 6 replicas then get equal shares.
    "training.local_batch_size": 3,
}
_FIXED = {
    "orchestrator.replicas": SIZES[0],
    "training.steps": 1_000_000,
    "metrics.log_freq": 1,
    "validation.holdout": 0,
    "validation.enable": "false",
    "faults.at": "[]",
    "faults.every_s": 0,
    "checkpoint.enable": "false",
}
_CALM_INTERVALS = 2
_HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
_MOVED = 1
_SLOW_SHELL = 'if test -e "$0"; then sleep {host_s:g}; fi; exec sh -c "$2"'
"""Stands for ssh. Its arguments are a file that makes it slow, the host, and the command."""


class Span(NamedTuple):
    """From one unix time to another."""

    start: float
    end: float


class Gap(NamedTuple):
    """The time between two logged steps of a replica."""

    replica: int
    span: Span
    idle_s: float
    """The part that is no stand-in for an accelerator's work."""
    has_sync: bool


class Pauses(NamedTuple):
    """What a change has cost the replica that it has cost most."""

    longest: float
    """Between two steps."""
    behind: float
    """Over any consecutive steps."""


@click.command("resize", context_settings=CONTEXT)
@CONFIG
@click.option(
    "--host_s", default=30.0, show_default=True, type=click.FloatRange(min=0), help="Seconds until a new host comes."
)
@click.option(
    "--only", type=click.Choice(["pauses", "moves"]), help="Measure only the first two rows, or only the last two."
)
@arms_option(AVERAGINGS)
@RUN_DIR
@JSON
@FLAGS
def resize(
    config: str,
    host_s: float,
    only: str | None,
    arms: tuple[str, ...],
    run_dir: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Measure what a run loses when it grows, shrinks, or moves a replica. The arms are values of diloco.averaging.

    \b
    live             `scale` takes a run from 2 replicas to 6 (grow), and then to 3 (shrink)
    stop_and_resume  the same run goes back to 2; then it is stopped and at once resumed with 6, and again with 3
    successor_first  `drain` moves one of 2 replicas to a host that takes --host_s to come
    leave_first      the same with orchestrator.successor_timeout_s = 0

    A step takes debug.min_step_s = 1, the sleep that stands for an accelerator, and an interval has 5 steps. With
    averaged gradients that is the step of 2 replicas: more of them share its batch. Nothing is evaluated.

    A pause is the time between two steps of a replica that stays, less the sleep, and less what such a step or sync
    takes beyond its sleep in two calm intervals at the start. The figure is the longest pause of any such replica, from
    the request until an interval after the first sync of the new replicas. Its unit is debug.min_step_s.

    A move loses the tokens that two calm intervals promise, less those that were committed, from the last sync before
    the request until an interval after the moved replica's first sync. Its unit is the tokens of one replica in one
    interval. The hosts are loopback addresses of the scheduler "ssh", whose remote shell is a script that waits. Both
    runs train at the same time, and the second is drained when the first has waited half of --host_s, so that their
    new hosts do not start together.

    FLAGS are flags of `elastic-train run` for all runs. Nothing else should use the machine meanwhile.

    \b
    With --json the last line has:
    pause_steps     for each arm, for live and stop_and_resume: grow, shrink
    behind_steps    the same for consecutive pauses together: the most that such a replica fell behind
    lost_intervals  for each arm: successor_first, leave_first
    ratios          for each arm: grow and shrink (stop_and_resume by live), move (leave_first by successor_first)
    took_s          for each arm: grow and shrink, from the request `scale` to its end
    and step_s, sync_every, host_s, config, flags, note, failed (why a figure cannot be trusted), run_dir.

    Exit code 0: measured; 1: a run failed; 2: wrong use; 130: interrupted.
    """
    targets = {
        arm: make_target(config, [*as_flags(_DEFAULTS), *flags, *as_flags({**_FIXED, "diloco.averaging": arm})])
        for arm in arms
    }
    first = targets[arms[0]]
    if not first.resolved.debug.min_step_s:
        raise click.UsageError("it counts in steps of debug.min_step_s: give that a value above 0")
    folder = new_folder(run_dir, "bench_goodput-resize")
    pauses, took, lost, failed = {}, {}, {}, []
    for arm, target in targets.items():
        problems: list[str] = []
        (folder / arm).mkdir(parents=True)
        try:
            if only != "moves":
                pauses[arm], took[arm] = _measure_pauses(target, folder / arm, problems)
                click.echo(f"{arm}: pauses in steps: {pauses[arm]}", err=True)
            if only != "pauses":
                lost[arm] = _measure_moves(target, folder / arm, host_s, problems)
                click.echo(f"{arm}: intervals lost by a move: {lost[arm]}", err=True)
        except RUN_FAILURES as error:
            problems.append(str(error))
        failed += [f"{arm}: {problem}" for problem in problems]
    figures = {
        "pause_steps": _select(pauses, "longest"),
        "behind_steps": _select(pauses, "behind"),
        "lost_intervals": lost,
        "ratios": {arm: _ratios(pauses.get(arm), lost.get(arm)) for arm in arms},
        "took_s": took,
        "step_s": first.resolved.debug.min_step_s,
        "sync_every": first.resolved.diloco.sync_every,
        "host_s": host_s,
        "config": Path(config).name,
        "flags": list(flags),
        "note": first.note,
        "failed": failed,
        "run_dir": str(folder),
    }
    return report(figures, _show, as_json=as_json)


def gaps_of(metrics: Sequence[Record], replicas: int, *, token_s: float, keeps_batch: bool) -> list[Gap]:
    """Return the gaps between the steps of the first ``replicas`` replicas.

    DiLoCo logs a step before its sleep, and averaged gradients log it after. That decides whose sleep a gap has.

    Args:
        metrics: of a run, and of those that have resumed it.
        token_s: the sleep for one token.
        keeps_batch: the replicas average gradients. Each step is then a sync, and lasts as long as its largest share.
    """
    steps: dict[int, list[tuple[Record, int]]] = {}
    largest: dict[int, int] = {}
    for record in sorted(metrics, key=lambda record: record["t"]):
        earlier = steps.setdefault(record["replica"], [])
        # The count begins anew in each process.
        before = earlier[-1][0]["tokens"] if earlier and earlier[-1][0]["tokens"] < record["tokens"] else 0
        earlier.append((record, record["tokens"] - before))
        largest[record["step"]] = max(largest.get(record["step"], 0), record["tokens"] - before)
    return [
        Gap(
            replica,
            Span(record["t"], after["t"]),
            after["t"] - record["t"] - token_s * (largest[after["step"]] if keeps_batch else tokens),
            keeps_batch or after["outer_step"] != record["outer_step"],
        )
        for replica in range(replicas)
        for (record, tokens), (after, _) in pairwise(steps.get(replica, ()))
    ]


def pauses_of(gaps: Sequence[Gap], calm: Span, change: Span) -> Pauses:
    """Return the seconds by which the gaps that overlap the change exceed the calm ones of their kind."""
    calm_gaps = [gap for gap in gaps if calm.start < gap.span.end <= calm.end]
    usual_s = {
        has_sync: statistics.median([gap.idle_s for gap in calm_gaps if gap.has_sync == has_sync] or [0.0])
        for has_sync in (False, True)
    }
    most, behind = Pauses(0.0, 0.0), dict[int, float]()
    for gap in gaps:
        if gap.span.end > change.start and gap.span.start < change.end:
            excess = gap.idle_s - usual_s[gap.has_sync]
            behind[gap.replica] = max(0.0, behind.get(gap.replica, 0.0) + excess)
            most = Pauses(max(most.longest, excess), max(most.behind, behind[gap.replica]))
    return most


def lost_tokens(commits: Sequence[Record], calm: Span, move: Span) -> float:
    """Return the tokens that a move has cost. Both spans begin and end with one of ``commits``, a replica's own."""

    def tokens(span: Span) -> int:
        return sum(commit["all_tokens"] for commit in commits if span.start < commit["t"] <= span.end)

    return tokens(calm) * (move.end - move.start) / (calm.end - calm.start) - tokens(move)


def _measure_pauses(
    target: Target, folder: Path, problems: list[str]
) -> tuple[dict[str, dict[str, Pauses]], dict[str, float]]:
    """Return the pauses in steps, and the seconds that each request ``scale`` took."""
    config, interval = target.resolved, target.resolved.diloco.sync_every
    spans: dict[str, dict[str, Span]] = {LIVE: {}, RESUME: {}}
    took: dict[str, float] = {}
    with contextlib.ExitStack() as stack:
        runs = [run := stack.enter_context(LaunchedRun(target.config, folder / "live", target.flags))]
        calm = _wait_for_steps(run, 0.0, SIZES[0], _CALM_INTERVALS * interval)
        for name, (_, replicas) in CHANGES.items():
            asked = time.time()
            ended = carry_out(run, "scale", replicas=replicas)["t"]
            took[name] = round(ended - asked, 2)
            spans[LIVE][name] = Span(asked, max(ended, _wait_for_steps(run, asked, replicas, interval).end))
        carry_out(run, "scale", replicas=SIZES[0])
        for name, (_, replicas) in CHANGES.items():
            asked = time.time()
            problems += stop(run)
            words = [*target.flags, "--resume", str(run.run_dir), "--orchestrator.replicas", str(replicas)]
            runs.append(run := stack.enter_context(LaunchedRun(target.config, folder / f"resumed_{replicas}", words)))
            spans[RESUME][name] = Span(asked, _wait_for_steps(run, asked, replicas, 1).end)
        problems += stop(run)
    metrics = [record for run in runs for record in run.metrics()]
    step_s, keeps_batch = config.debug.min_step_s, config.diloco.averaging == "gradients"

    def pauses(name: str, span: Span) -> Pauses:
        gaps = gaps_of(metrics, min(CHANGES[name]), token_s=step_s / tokens_of_step(config), keeps_batch=keeps_batch)
        return Pauses(*(round(value / step_s, 3) for value in pauses_of(gaps, calm, span)))

    return {way: {name: pauses(name, span) for name, span in named.items()} for way, named in spans.items()}, took


def _measure_moves(target: Target, folder: Path, host_s: float, problems: list[str]) -> dict[str, float]:
    """Return the intervals of one replica that each kind of move loses."""
    config, slow = target.resolved, folder / "hosts_are_slow"
    interval = config.diloco.sync_every
    hosts = {
        "scheduler.kind": "ssh",
        "scheduler.hosts": json.dumps(_HOSTS),
        "scheduler.replicas_per_host": 1,
        "scheduler.ssh_command": shlex.join(["sh", "-c", _SLOW_SHELL.format(host_s=host_s), str(slow)]),
        "scheduler.start_timeout_s": host_s + WAIT_S,
    }
    timeouts = {LEAVE_FIRST: 0, SUCCESSOR_FIRST: host_s + WAIT_S}
    with contextlib.ExitStack() as stack:
        runs: dict[str, LaunchedRun] = {}
        for way, timeout_s in timeouts.items():
            words = [*target.flags, *as_flags({**hosts, "orchestrator.successor_timeout_s": timeout_s})]
            runs[way] = stack.enter_context(LaunchedRun(target.config, folder / way, words))
        trains = max(_wait_for_steps(run, 0.0, SIZES[0], 0).end for run in runs.values())
        calm = {way: _wait_for_steps(run, trains, SIZES[0], _CALM_INTERVALS * interval) for way, run in runs.items()}
        slow.touch()
        asked: dict[str, float] = {}
        for way, run in runs.items():
            time.sleep(host_s / 2 if asked else 0.0)
            asked[way] = time.time()
            ask(run, "drain", replica=_MOVED)
        ends = {}
        for way, run in runs.items():
            joined = run.wait_for_event("joined", host_s + WAIT_S, lambda event: event["replica"] == _MOVED)
            ends[way] = _wait_for_steps(run, joined["t"], SIZES[0], interval).end
        for run in runs.values():
            problems += stop(run)

    def lost(way: str) -> float:
        commits = [e for e in runs[way].events() if e["event"] == "sync_committed" and e["replica"] == 0]
        move = Span(max(commit["t"] for commit in commits if commit["t"] <= asked[way]), ends[way])
        return round(lost_tokens(commits, calm[way], move) / (interval * tokens_of_step(config)), 3)

    return {way: lost(way) for way in (SUCCESSOR_FIRST, LEAVE_FIRST)}


def _wait_for_steps(run: LaunchedRun, after: float, replicas: int, steps: int) -> Span:
    """Wait for the first commit of so many replicas after a time, and for one that many steps later.

    Return when replica 0 logged the two. With averaged gradients it logs commits at uneven distances.
    """

    def is_joint(commit: Record) -> bool:
        return commit["replica"] == 0 and commit["t"] > after and len(commit["participants"]) == replicas

    first = wait_for_commit(run, is_joint)
    last = wait_for_commit(run, lambda commit: is_joint(commit) and commit["inner_step"] >= first["inner_step"] + steps)
    return Span(first["t"], last["t"])


def _select(pauses: Mapping[str, Mapping[str, Mapping[str, Pauses]]], field: str) -> dict[str, Any]:
    return {
        arm: {way: {name: getattr(pause, field) for name, pause in named.items()} for way, named in ways.items()}
        for arm, ways in pauses.items()
    }


def _ratios(pauses: Mapping[str, Mapping[str, Pauses]] | None, lost: Mapping[str, float] | None) -> dict[str, Any]:
    return {
        **{
            name: ratio(pauses[RESUME][name].longest, pauses[LIVE][name].longest) if pauses else None
            for name in CHANGES
        },
        "move": ratio(lost[LEAVE_FIRST], lost[SUCCESSOR_FIRST]) if lost else None,
    }


def _show(figures: Mapping[str, Any]) -> None:
    arms = list(figures["ratios"])
    table = Table(title=f"Growing, shrinking and moving ({figures['note']})", box=None)
    for name in ("", *arms):
        table.add_column(name, justify="right" if name else "left")
    for way in (LIVE, RESUME):
        for name, (before, after) in CHANGES.items():
            pauses = (figures["pause_steps"].get(arm, {}).get(way, {}).get(name) for arm in arms)
            table.add_row(f"steps of pause, {before} to {after} replicas, {way}", *map(seconds, pauses))
    for name, (before, after) in CHANGES.items():
        behind = (figures["behind_steps"].get(arm, {}).get(LIVE, {}).get(name) for arm in arms)
        table.add_row(f"steps of all pauses together, {before} to {after} replicas, {LIVE}", *map(seconds, behind))
    for way in (SUCCESSOR_FIRST, LEAVE_FIRST):
        lost = (figures["lost_intervals"].get(arm, {}).get(way) for arm in arms)
        table.add_row(f"intervals of one replica lost by a move, {way}", *map(seconds, lost))
    show_table(table)
