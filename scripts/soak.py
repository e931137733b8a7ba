"""Soak test: run under continuous faults, and check survival, goodput and leaks."""

from __future__ import annotations

import contextlib
import json
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import click
import psutil
from rich.table import Table

from elastic_train.config import ConfigError
from elastic_train.events import Record
from elastic_train.observe.report.figures import spread
from elastic_train.run_state.state import RunState
from scripts.benchmarks.goodput import Goodput, goodput, goodput_of_whole_intervals
from scripts.check_samples import differences, read_run
from scripts.check_samples import faults as sample_faults
from scripts.faults.faulted_run import Target, make_target
from scripts.faults.lives import Lives, broken_invariants, full_restarts, missing_from_storage, resume_phases
from scripts.faults.outages import CONTROLLER, STALL, left_out
from scripts.faults.random_faults import FaultEvent, draw_faults, inject_fault, timetable
from scripts.faults.run_storage import RunStorage, run_storage
from scripts.testbed.command_line import CONFIG, CONTEXT, FAILED, FLAGS, JSON, PASSED, main, seconds, show_table
from scripts.testbed.launched_run import LaunchedRun

_FIXED_FLAGS = (
    *("--training.steps", "100000000"),
    *("--training.dataloader.log_samples", "true"),
    *("--checkpoint.last_save_model_only", "false"),
    *("--checkpoint.enable", "true"),
    *("--checkpoint.interval", "500"),
)
_FORGIVING = (
    *("--recovery.forgive_after_s", "5"),
    *("--recovery.silence_timeout_s", "5"),
    *("--recovery.backoff_max_s", "2"),
    *("--lighthouse.heartbeat_timeout_ms", "2000"),
)
"""Cluster defaults assume a fault every few hours. At this rate the restart budgets would run out, and hang timeouts
would dominate the lost time.
"""
_GRACE = ("--diloco.grace_s", "0.3")
"""The cluster configs have a grace window too. Theirs is 5 s, in far longer intervals."""
_OUTAGE_SHARE = 0.01
"""The controller has one host among dozens, and a file system fails over far less often than an accelerator fails."""
_START_S = 300.0
_POLL_S = 0.2
_END_S = 180.0
_SHARED_MEMORY = Path("/dev/shm")
_BUCKET_SLACK_S = 1.0


class _Usage(NamedTuple):
    """What a controller holds at one moment."""

    fds: int
    rss_mib: float


@click.command(context_settings=CONTEXT)
@click.option(
    "--minutes", default=30.0, show_default=True, type=click.FloatRange(min=0.1), help="How long the faults go on."
)
@click.option(
    "--mtbf_s",
    default=15.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="Mean seconds from one fault to the next, over all replicas.",
)
@click.option(
    "--calm_minutes",
    default=5.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="Duration of the reference run without faults.",
)
@click.option(
    "--controller_share",
    type=click.FloatRange(min=0, max=1),
    help=f"Kills of the controller, for each other fault. [default: {_OUTAGE_SHARE}]",
)
@click.option(
    "--stall_share",
    type=click.FloatRange(min=0, max=1),
    help=f"Stalls of the disk likewise; they need root and bindfs. [default: {_OUTAGE_SHARE}, if possible]",
)
@click.option(
    "--stall_s", default=60.0, show_default=True, type=click.FloatRange(min=0.1), help="How long a stall lasts."
)
@click.option("--seed", default=0, show_default=True, help="Decides which faults come, when, and where.")
@CONFIG
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder for all runs, which must not exist. [default: a new one, outputs/soak-<time>]",
)
@JSON
@FLAGS
def soak(
    minutes: float,
    mtbf_s: float,
    calm_minutes: float,
    controller_share: float | None,
    stall_share: float | None,
    stall_s: float,
    seed: int,
    config: str,
    out: Path | None,
    as_json: bool,
    flags: tuple[str, ...],
) -> int:
    """Train under random faults, then stop the run with SIGTERM. A reference run without faults comes first.

    Of the faults 80 % end a process, 10 % stop or hang one, 10 % end a ReplicaActor, the Lighthouse or, with a
    scheduler.kind that has several hosts (`-- --scheduler.kind process`), a host. Every fifth death is a SIGKILL from
    outside, whatever the replica is doing; the other faults need a replica that trains, and where they find none
    nothing happens (missed).

    The time between these faults is exponentially distributed. Two more kinds come on top, each once in a period of
    MTBF_S / share, and change no other fault of a seed. The controller is killed, and the run is resumed at once in
    the folder struck-2, and so on. The file system of the runs stalls, while the other faults go on.

    Budgets are more forgiving than by default, and diloco.grace_s is set: see flags in the output.

    \b
    efficiency            tokens that came into the global model, a minute, to those of the run without faults;
                          the time without a controller counts
    invariants            those of the log (name -> ok), I2 by the log of the samples, I5 by the processes,
                          last_commit across all resumes and by the storage at the end
    leaked                processes, files in /dev/shm and listening sockets that are left
    recovered_s           from a death to the end of the first inner step (median_s, worst_s)
    resumed_s             the same from the kill of a controller
    full_restarts         how often all replicas went back to a checkpoint; a resume from the last commit is none
    commits_lost          outer steps that these gave up
    left_out              kinds of faults that are not possible here, and why
    retired               replicas that were given up
    false_alarms          how often a replica was called slow, without faults and with them; no fault slows one down
    controller            file descriptors and resident MiB of the controller that lived longest, early and late

    Exit code 0: the run went on to the end, without a full restart or a false alarm, every invariant held and nothing
    is left; 1: not so; 2: wrong use; 130: interrupted.
    """
    folder = out or Path("outputs") / time.strftime("soak-%Y%m%d-%H%M%S")
    if folder.exists():
        raise click.UsageError(f"{folder} exists already: choose another --out")
    target = _target(config, flags)
    if target.replicas < 2:
        raise click.UsageError("a single replica has no peer to recover from: set orchestrator.replicas")
    given = {CONTROLLER: controller_share, STALL: stall_share}
    shares = {kind: _OUTAGE_SHARE if share is None else share for kind, share in given.items()}
    impossible = left_out(
        [kind for kind in shares if shares[kind]], target.resolved, asked_for=[kind for kind in given if given[kind]]
    )
    shares |= dict.fromkeys(impossible, 0.0)
    faults = draw_faults(seed, mtbf_s=mtbf_s, replicas=target.replicas, ranks=target.ranks, hosts=target.has_hosts)
    # The reference run has the same file system.
    with run_storage(folder, stalls=bool(shares[STALL])) as storage:
        calm, calm_alarms = _run_calm(target, storage, 60 * calm_minutes)
        figures = _run_struck(
            target, storage, timetable(faults, seed, mtbf_s=mtbf_s, shares=shares), 60 * minutes, stall_s
        )
    figures |= {
        "false_alarms": len(calm_alarms) + figures["false_alarms"],
        "failed": [*(f"without faults, {alarm}" for alarm in calm_alarms), *figures["failed"]],
        "tokens_a_minute_calm": round(calm.per_minute),
        "efficiency": round(figures["tokens_a_minute"] / calm.per_minute, 4) if calm.tokens else None,
        "minutes": minutes,
        "mtbf_s": mtbf_s,
        "shares": shares,
        "stall_s": stall_s,
        "left_out": impossible,
        "seed": seed,
        "config": Path(config).name,
        "flags": list(target.flags),
        "note": target.note,
        "folder": str(folder),
    }
    if as_json:
        click.echo(json.dumps(figures))
    else:
        _show(figures)
    return FAILED if figures["failed"] else PASSED


def _target(config: str, flags: Sequence[str]) -> Target:
    """Return what to run: with a grace window, unless the user has set one or the config allows none."""
    target = make_target(config, [*_FIXED_FLAGS, *_FORGIVING, *flags])
    if target.resolved.diloco.grace_s is None:
        with contextlib.suppress(ConfigError):
            return make_target(config, [*_FIXED_FLAGS, *_FORGIVING, *_GRACE, *flags])
    return target


def _run_calm(target: Target, storage: RunStorage, span_s: float) -> tuple[Goodput, list[str]]:
    with Lives(target.config, storage, "calm", target.flags) as lives:
        run = lives.present.run
        run.wait_for_event("first_step", _START_S)
        if not _sleep_until(time.monotonic() + span_s, lives):
            raise ConfigError(f"the run without faults ended by itself: {run.tail(1)}")
        _terminate(run, _END_S)
    (log,) = lives.logs()
    return goodput_of_whole_intervals(log, span_s), _false_alarms(log)


def _false_alarms(events: Iterable[Record]) -> list[str]:
    return [
        f"replica {event['replica']} was called slow at step {event['step']}"
        for event in events
        if event["event"] == "replica_slow"
    ]


def _run_struck(
    target: Target, storage: RunStorage, faults: Iterable[tuple[float, FaultEvent | str]], span_s: float, stall_s: float
) -> dict[str, Any]:
    before = _files()
    struck: Counter[str] = Counter()
    missed: Counter[str] = Counter()
    controllers: dict[int, list[_Usage]] = {}
    listening: set[Any] = set()
    failed: list[str] = []
    with Lives(target.config, storage, "struck", target.flags) as lives:
        lives.present.run.wait_for_event("first_step", _START_S)
        began = time.monotonic()
        for at_s, fault in faults:
            if not _sleep_until(began + min(at_s, span_s), lives) or time.monotonic() >= began + span_s:
                break
            if lives.present.trains:
                process = psutil.Process(lives.present.run.process.pid)
                controllers.setdefault(process.pid, []).append(
                    _Usage(process.num_fds(), process.memory_info().rss / 2**20)
                )
            if fault == CONTROLLER:
                listening |= _listening(lives.present.run)
            _count(fault, _inject(fault, lives, storage, target.flags, stall_s), struck, missed)
        run = lives.present.run
        try:
            # A resume may be under way.
            run.wait_until(lambda: not lives.poll() or lives.present.trains, _START_S + stall_s)
            listening |= _listening(run)
            if not lives.poll():
                failed.append(f"the run ended by itself after {time.monotonic() - began:.0f} s: {run.tail(1)}")
            elif (exit_code := _terminate(run, _END_S + stall_s)) not in (0, 130):
                failed.append(f"exit code {exit_code} after SIGTERM: {run.tail(1)}")
        except TimeoutError:
            failed.append(f"the run did not {'end' if lives.present.trains else 'resume'} in time: {run.tail(1)}")
        leaks = lives.end()
    leaks += [f"file {name}" for name in sorted(_files() - before)]
    still_listening = listening & _listening_addresses(psutil.net_connections(kind="tcp"))
    leaks += [f"socket {ip}:{port}" for ip, port in sorted(still_listening)]
    return _judge(lives, target, span_s, failed, leaks) | {
        "controller": _growth(max(controllers.values(), key=len, default=[_Usage(0, 0.0)])),
        "faults": dict(struck),
        "missed": dict(missed),
        "leaked": leaks,
    }


def _inject(
    fault: FaultEvent | str, lives: Lives, storage: RunStorage, flags: Sequence[str], stall_s: float
) -> str | None:
    """Return None, or why the fault missed."""
    if isinstance(fault, FaultEvent):
        return inject_fault(fault, lives.present.folder, lives.present.events)
    if fault == CONTROLLER:
        if (reason := lives.why_not_kill()) is None:
            lives.kill_and_resume(flags)
        return reason
    if storage.is_stalled:
        return "the disk is stalled already"
    storage.stall(stall_s)
    return None


def _judge(lives: Lives, target: Target, span_s: float, failed: list[str], leaks: Sequence[str]) -> dict[str, Any]:
    logs, run_dirs = lives.logs(), [life.run.run_dir for life in lives.all]
    events = [event for log in logs for event in log]
    run_states = [RunState.of(log) for log in logs]
    recoveries = [recovery for run_state in run_states for recovery in run_state.recoveries]
    retired = {replica: cause for run_state in run_states for replica, cause in run_state.retired.items()}
    broken = broken_invariants(logs)
    broken["last_commit"] += missing_from_storage(logs, run_dirs, target.resolved.checkpoint.folder)
    broken |= {
        "I2": _check_samples(run_dirs, logs),
        "I5": list(leaks),
        "I8": [text for run_state in run_states for text in _check_buckets(run_state)],
    }
    restarts, alarms = list(full_restarts(logs)), _false_alarms(events)
    resumed_s = [resume_phases(t, log).get("first step") for t, log in zip(lives.kills, logs[1:], strict=True)]
    return {
        "tokens_a_minute": round(goodput(events, span_s).per_minute),
        "recoveries": len(recoveries),
        "recovered_s": asdict(spread(recovery.recovered_s for recovery in recoveries)),
        "resumed_s": asdict(spread(resumed_s)),
        "outer_steps": run_states[-1].outer_step,
        "sync_retries": sum(run_state.sync_retries for run_state in run_states),
        "full_restarts": len(restarts),
        "commits_lost": sum(last - step for last, step in restarts),
        "retired": retired,
        "false_alarms": len(alarms),
        "invariants": {name: not texts for name, texts in sorted(broken.items())},
        "failed": [
            *failed,
            *(f"{name}: {text}" for name, texts in broken.items() for text in texts),
            *(f"all replicas went back to outer step {step}" for _, step in restarts),
            *(f"replica {replica} was given up: {cause}" for replica, cause in retired.items()),
            *alarms,
        ],
    }


def _growth(samples: Sequence[_Usage]) -> dict[str, list[float]]:
    early, late = samples[len(samples) // 4], samples[-1]
    return {"fds": [early.fds, late.fds], "rss_mib": [round(early.rss_mib, 1), round(late.rss_mib, 1)]}


def _check_samples(run_dirs: Sequence[Path], logs: Sequence[Sequence[Record]]) -> list[str]:
    """I2: every sample that is in the last checkpoint was trained on once, in whichever life."""
    try:
        runs = [
            replace(read_run(run_dir), events=log)
            for run_dir, log in zip(run_dirs, logs, strict=True)
            # A resumed run writes no checkpoint before its first commit.
            if run_dir == run_dirs[0] or any(event["event"] == "sync_committed" for event in log)
        ]
    except ConfigError as error:
        return [str(error)]
    return [
        *(text for run in runs for text in sample_faults(run)),
        *(text for earlier, later in pairwise(runs) for text in differences(earlier, later)),
    ]


def _check_buckets(run_state: RunState) -> list[str]:
    """I8: every second of a replica is in one bucket."""
    return [
        f"the time of replica {replica} adds up to {total:.1f} s of {run_state.wall_s():.1f}"
        for replica in run_state.replicas
        if abs((total := sum(run_state.buckets(replica).values())) - run_state.wall_s()) > _BUCKET_SLACK_S
    ]


def _count(fault: FaultEvent | str, missed_because: str | None, struck: Counter[str], missed: Counter[str]) -> None:
    kind, where = (
        (fault, "") if isinstance(fault, str) else (fault.kind, f" at replica {fault.replica} rank {fault.rank}")
    )
    (struck if missed_because is None else missed)[kind] += 1
    click.echo(f"{kind}{where}{'' if missed_because is None else f': {missed_because}'}", err=True)


def _terminate(run: LaunchedRun, within_s: float) -> int:
    run.process.terminate()
    return run.wait(within_s)


def _sleep_until(deadline: float, lives: Lives) -> bool:
    """Return False as soon as the run has ended."""
    while lives.poll():
        if (left := deadline - time.monotonic()) <= 0:
            return True
        time.sleep(min(left, _POLL_S))
    return False


def _files() -> set[str]:
    return {path.name for path in _SHARED_MEMORY.iterdir()} if _SHARED_MEMORY.is_dir() else set()


def _listening(run: LaunchedRun) -> set[Any]:
    """Return the listening addresses of the run's processes."""
    addresses: set[Any] = set()
    for process in run.processes():
        with contextlib.suppress(psutil.Error):
            addresses |= _listening_addresses(process.net_connections(kind="tcp"))
    return addresses


def _listening_addresses(connections: Iterable[Any]) -> set[Any]:
    return {tuple(connection.laddr) for connection in connections if connection.status == psutil.CONN_LISTEN}


def _show(figures: Mapping[str, Any]) -> None:
    click.echo(f"{sum(figures['faults'].values())} faults in {figures['minutes']:g} minutes ({figures['note']})")
    table = Table(box=None, show_header=False)
    table.add_row("efficiency", "-" if figures["efficiency"] is None else f"{figures['efficiency']:.1%}")
    table.add_row("tokens a minute", f"{figures['tokens_a_minute']} of {figures['tokens_a_minute_calm']}")
    table.add_row("recovered, median and worst", " ".join(map(seconds, figures["recovered_s"].values())))
    table.add_row("resumed, median and worst", " ".join(map(seconds, figures["resumed_s"].values())))
    table.add_row("commits lost", str(figures["commits_lost"]))
    table.add_row("faults", " ".join(f"{kind} {count}" for kind, count in figures["faults"].items()))
    table.add_row("missed", " ".join(f"{kind} {count}" for kind, count in figures["missed"].items()))
    table.add_row(
        "invariants", " ".join(f"{name} {'ok' if ok else 'BROKEN'}" for name, ok in figures["invariants"].items())
    )
    for kind, reason in figures["left_out"].items():
        table.add_row("left out", f"{kind}: {reason}")
    table.add_row("left behind", ", ".join(figures["leaked"]) or "nothing")
    show_table(table)
    for reason in figures["failed"]:
        click.echo(reason)


if __name__ == "__main__":
    main(soak)
