"""Events and figures as sentences: one wording for the live view, the status and the summary.

Their reader knows the field, but has not read the glossary. So they count in training steps, and a test keeps the
project's own terms out of them.
"""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import PurePath
from typing import Any

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.live import CHANGING_KEYS, settings_text, with_settings
from elastic_train.event_types import IMPORT_WAIT, LINK_WAIT, PREEMPTED, SUPERVISOR
from elastic_train.events import Record
from elastic_train.observe import headline, vocabulary
from elastic_train.observe.terminal import printable
from elastic_train.run_state.changes import Change
from elastic_train.run_state.learning import FenceRecord, Return, Spike, Split
from elastic_train.run_state.records import Recovery, Slowdown, Wait, is_drain, is_own_state
from elastic_train.run_state.state import RunState, script_facts

_CAUSES: Mapping[str, str] = {
    "proc_exit": "a process ended",
    "signal": "a process was killed",
    "exception": "an exception",
    "device_error": "the GPU failed",
    "comm_error": "communication broke",
    "hang": "no progress",
    "heartbeat_lost": "no heartbeat",
    "host_lost": "the host is gone",
    "preempted": "its host is being reclaimed",
    "unhealthy": "its host failed a check",
    "start_timeout": "not started in time",
    "heal_failed": "no other replica sent it the state",
    "diverged": "parameters differ from the others'",
    "behind": "the others have synced without it",
    "non_finite": "values are not finite",
    "loss_spike": "the loss stays high",
    "outlier": "its update is far larger than usual",
    "split": "the run had split into two models",
    "data_error": "the data cannot be read",
    "config_error": "the configuration, the script or the installation is wrong",
}

_HOSTS_SHOWN = 10
_NAMED = 8
"""Above this number, replicas are counted instead of listed."""

_AWAITED: Mapping[str, str] = {
    "the quorum": "the other replicas",
    "the commit": "the result of the sync",
    "the Lighthouse": "the sync coordinator",
    LINK_WAIT: "a link to return",
}
"""What a replica waits for, where the log has a term of the project."""

_DETAILS = frozenset(
    {
        "allocation_lost",
        "standby_ready",
        "prefetch_started",
        "donor_selected",
        "doubt_settled",
        "caught_up",
        "replica_finished",
        "run_finished",
    }
)
"""Stages on the way, and what the line of a failure or the summary says already."""

_MOVES: Mapping[str, str] = {
    "host": ", as its host is to be emptied",
    "time_limit": ", as its job nears its time limit",
    "slow": ", as it is slow",
}

_LEVELS: Mapping[str, str] = {
    "restart_in_place": "restarts in place",
    "reallocate": "gives back its hosts and restarts",
    "restore": "restarts with all others",
}


def cause(name: str, detail: str = "") -> str:
    """Describe a cause: `signal`, `SIGKILL` becomes `killed by SIGKILL`."""
    if name == "signal" and detail:
        return f"killed by {detail}"
    words = _CAUSES.get(name, name)
    return f"{words}: {detail}" if detail else words


def seconds(value: float) -> str:
    """Format a duration: `0.04 s`, `12.3 s`, `5 min 20 s`, `3 h 07 min`."""
    value = max(0.0, value)
    if value < 9.995:
        return f"{value:.2f} s"
    if value < 59.95:
        return f"{value:.1f} s"
    minutes, rest = divmod(round(value), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02} s"
    return f"{minutes // 60} h {minutes % 60:02} min"


def approximate(value: float) -> str:
    """Format an estimated duration without false precision: `40 s`, `5 min`, `3 h 10 min`."""
    if value < 55:
        return f"{max(5, 5 * round(value / 5))} s"
    minutes = max(1, round(value / 60))
    if minutes < 60:
        return f"{minutes} min"
    hours, rest = divmod(10 * round(minutes / 10), 60)
    return f"{hours} h {rest:02} min" if hours < 48 else f"{round(hours / 24)} days"


def time_of_day(t: float) -> str:
    """Format unix seconds in the local time zone: `14:03:07`."""
    return _local(t, "%H:%M:%S")


def date_and_time(t: float) -> str:
    """Format unix seconds in the local time zone: `2026-03-01 14:03:07 CET`."""
    return _local(t, "%Y-%m-%d %H:%M:%S %Z")


def _local(t: float, form: str) -> str:
    try:
        return datetime.fromtimestamp(t, UTC).astimezone().strftime(form)
    except (OverflowError, ValueError, OSError):
        return "?"


def rate(tokens_per_s: float, unit: str = "tokens") -> str:
    """Format a throughput: `1,234 tokens/s`."""
    return f"{tokens_per_s:,.0f} {unit}/s"


def speed(figures: Mapping[str, float | None]) -> dict[str, str]:
    """Format those of `tps`, `tflops` and `mfu` that are known, with the digits of torchtitan's console."""
    forms = {"tps": "{:,.0f}", "tflops": "{:,.2f}", "mfu": "{:.2f}%"}
    known = {name: form.format(figures[name]) for name, form in forms.items() if figures.get(name) is not None}
    # A toy model has no tflops to speak of.
    return {name: text for name, text in known.items() if text != "0.00"}


def device_speed(figures: Mapping[str, float | None]) -> str:
    """Return `per device: tps 6,590, tflops 381.56, mfu 38.58%`; empty if none of them is known."""
    known = ", ".join(f"{name} {text}" for name, text in speed(figures).items())
    return known and f"per device: {known}"


def size(count: int) -> str:
    """Format bytes in decimal units, as network links are measured."""
    value = float(count)
    for unit in ("B", "kB", "MB", "GB"):
        if value < 1000:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1000
    return f"{value:.1f} TB"


def amount(count: int) -> str:
    """Format a number with three digits: `850`, `63.5 k`, `1.84 M`, `15 T`."""
    if count < 1000:
        return str(count)
    value = float(count)
    for unit in ("k", "M", "B"):
        value /= 1000
        if value < 999.5:
            return f"{value:.3g} {unit}"
    return f"{value / 1000:.3g} T"


def tokens(trained: int, planned: int | None, which: str = "", unit: str = "tokens") -> str:
    """Return `1.84 M of 2.21 M tokens (83 %)`, or `1.84 M tokens` if the plan is unknown."""
    if not planned:
        return f"{amount(trained)} {unit}"
    # Round down, so that 100 % means complete.
    return f"{amount(trained)} of {amount(planned)} {unit}{which} ({100 * trained // planned} %)"


def tokens_trained(run_state: RunState) -> str:
    """Compare the tokens that the model was trained on with the plan; empty if there are none yet."""
    trained, step = run_state.tokens_in_model, run_state.committed_step
    if not trained:
        return ""
    if run_state.steps is None or step >= run_state.steps or not run_state.tokens_planned:
        since = " since the run was resumed" if run_state.tokens_before is None else ""
        return f"trained on {tokens(trained, run_state.tokens_planned, unit=run_state.unit)}{since}"
    due = run_state.tokens_planned_until(step)
    so_far = f" planned up to step {step}" if due else ""
    share = tokens(trained, due, so_far, run_state.unit)
    return f"trained on {share}; the whole run plans {amount(run_state.tokens_planned)}"


def training_figures(run_state: RunState) -> str:
    """Describe throughput, learning rate, gradient norm and memory, as far as the log has them."""
    views = run_state.replicas.values()
    parts = [] if run_state.tokens_per_s is None else [rate(run_state.tokens_per_s, run_state.unit)]
    ahead = max((view for view in views if view.lr is not None), key=lambda view: view.step, default=None)
    if ahead is not None:
        parts.append(f"learning rate {ahead.lr:.3g}")
    if norms := [view.grad_norm for view in views if view.grad_norm is not None]:
        parts.append(f"gradient norm {sum(norms) / len(norms):.3g}")
    if memory := [view.memory_bytes for view in views if view.memory_bytes and math.isfinite(view.memory_bytes)]:
        parts.append(f"memory {size(round(max(memory)))}")
    return ", ".join(parts)


def origin(slot: int, source: str, donors: Collection[int]) -> str:
    """Describe where the state of a slot's replica came from."""
    if source == "memory":
        return "its host's memory, confirmed by the sync coordinator"
    if slot not in donors:
        return slots(donors)
    peers = [donor for donor in donors if donor != slot]
    return f"its predecessor and {slots(peers)}" if peers else "its predecessor"


def replica_count(count: int) -> str:
    """`1 replica`, or `3 replicas`."""
    return f"{count} replica{'s' * (count != 1)}"


def slots(numbers: Iterable[int]) -> str:
    """`replica 1`, or `replicas 0, 1 and 2`."""
    if not (names := [str(number) for number in dict.fromkeys(numbers)]):
        return "no replica"
    return f"replicas {', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else f"replica {names[0]}"


def _at(step: int | None, word: str = "at") -> str:
    return "" if step is None else f" {word} step {step}"


def _step_of(event: Record, run_state: RunState) -> int | None:
    """Return the training step of an event, which may name only its outer step; None if it is unknown."""
    step: int | None = event.get("inner_step", run_state.outer_steps.step_of(event.get("outer_step")))
    return step


def acting(numbers: Sequence[int], singular: str, plural: str) -> str:
    """`replica 1 waits`, `replicas 0 and 1 wait`, or `60 replicas wait`."""
    subject = slots(numbers) if len(numbers) <= _NAMED else replica_count(len(numbers))
    return f"{subject} {singular if len(numbers) == 1 else plural}"


def failure_message(recovery: Recovery) -> str:
    """Describe which replica failed or was drained, where and why. Callers append to the sentence."""
    where = f"replica {recovery.replica}"
    if recovery.rank is not None:
        where += f" rank {recovery.rank}"
    if recovery.host not in ("", "localhost"):
        where += f" on {recovery.host}"
    when = _at(recovery.step)
    if recovery.is_drain:
        return f"{where} was drained{when}{', as it was told to end (SIGTERM)' * (recovery.detail == PREEMPTED)}"
    record_text = f", while it read {recovery.record}" if recovery.record else ""
    # With other causes, the detail has these words.
    subject = f"{SUPERVISOR} was " if recovery.is_supervisor and recovery.cause == "signal" else ""
    return f"{where} failed{when}: {subject}{cause(recovery.cause, recovery.detail)}{record_text}"


def fence_message(fence: FenceRecord) -> str:
    """Describe which replica was excluded from the average, and why."""
    reason_text = cause(fence.cause)
    if fence.norm is not None and fence.usual_norm:
        times = fence.norm / fence.usual_norm
        reason_text = f"its update was {times:{',.0f' if 100 <= times < 1e9 else '.3g'}} times the usual size"
    if fence.cause == "split":
        reason_text += "; its branch is discarded, and those samples are trained again"
    return f"replica {fence.replica} was excluded from the average{_at(fence.inner_step, 'after')}: {reason_text}"


def slowdown_message(slowdown: Slowdown) -> str:
    """Describe which replica is slow, where, and by how much."""
    where = f"replica {slowdown.replica}" + ("" if slowdown.rank is None else f" rank {slowdown.rank}")
    if slowdown.hosts not in ((), ("localhost",)):
        where += f" on {vocabulary.listed(slowdown.hosts)}"
    than = "before" if slowdown.than == "past" else "those of the other replicas"
    return f"{where} is slow{_at(slowdown.step)}: its steps take {slowdown.times_as_long:.1f} times as long as {than}"


def troubled_hosts(run_state: RunState, most: int) -> list[str]:
    """List the failures and the slowness by host, over all resumes. A run on one machine has no host to single out."""
    hosts = [troubles for troubles in run_state.hosts.worst_first if troubles.host != "localhost"]
    lines = ["by host:"] if hosts else []
    for host in hosts[:most]:
        causes = ", ".join(
            f"{count} {name}" for name, count in sorted(host.failures.items(), key=lambda pair: -pair[1])
        )
        parts = [f"{troubles(failures=sum(host.failures.values()))} ({causes})"] if causes else []
        lines.append(f"  {host.host}: {', '.join(parts + [f'slow {_times(host.slow)}'] * bool(host.slow))}")
    if len(hosts) > most:
        lines.append(f"  and {len(hosts) - most} more; `elastic-train status --json` has all")
    return [printable(line) for line in lines]


def split_message(split: Split) -> str:
    """Describe a split of the run."""
    return (
        f"the run has split: {slots(split.replicas)} have different models{_at(split.inner_step)}; "
        "unless one of them is now excluded for damaged parameters, this is a bug: please report it with events.jsonl"
    )


def spike_message(spike: Spike, run_state: RunState) -> str:
    """Describe a spike of the loss, and the way back."""
    text = f"the loss of all replicas spiked at step {spike.inner_step}"
    if spike.loss is not None:
        before = "" if spike.usual_loss is None else f"from {headline.loss_figure(spike.usual_loss)} "
        text += f", {before}to {headline.loss_figure(spike.loss)}"
    if spike.is_undone:
        return f"{text}; the run has since gone back to a checkpoint before it"
    if not spike.checkpoint:
        return (
            f"{text}; no checkpoint from before the rise was found: none was written (checkpoint.enable, "
            "checkpoint.interval), or checkpoint.keep_latest_k has removed it"
        )
    path = vocabulary.current_path(spike.checkpoint, run_state)
    # Only the latest spike's checkpoint is sure to be spared.
    if spike.checkpoint != next(
        other_spike.checkpoint for other_spike in reversed(run_state.learning.spikes) if other_spike.checkpoint
    ):
        return f"{text}; the last good checkpoint was {path}, which checkpoint.keep_latest_k may have removed"
    # Without CONFIG, an earlier run's checkpoint would bring that run's settings, such as a length that is reached.
    folder = vocabulary.run_folder(run_state)
    config = [f"{folder}/config.toml"] if folder and not PurePath(path).is_relative_to(folder) else []
    command = f"elastic-train run {shlex.join([*config, '--resume', path])}"
    if run_state.goes_back and run_state.ended_t is None:
        return f"{text}; if it lasts, the run goes back by itself, unless its controller ends first; by hand: {command}"
    return (
        f"{text}; the same optimizer.lr and data may cause it again; to go back to the last good checkpoint: {command}"
    )


def return_message(back: Return) -> str:
    """Describe why the run has gone back by itself, and what it skips."""
    trouble = "was not finite at" if back.cause == "non_finite" else "stayed high until"
    return (
        f"the loss {trouble} step {back.step}, so the run goes back to step {back.inner_step}, and skips the data of "
        f"the next {back.steps} steps ({amount(back.tokens)} tokens)"
    )


def incidents(run_state: RunState, latest: int) -> list[str]:
    """Describe the `latest` splits, spikes, fences and slowdowns, other losses, and the troubles before a resume."""
    learning = run_state.learning
    # A fence may be the only sign of a split, so other fences must not displace it.
    fences = [fence for fence in learning.fences if fence.cause == "split"][-latest:]
    fences += [fence for fence in learning.fences if fence.cause != "split"][-latest:]
    splits, spikes = learning.splits[-latest:], learning.spikes[-latest:]
    lines = [*map(split_message, splits), *(spike_message(spike, run_state) for spike in spikes)]
    lines += map(return_message, learning.returns[-latest:])
    lines += [*map(fence_message, fences), *map(slowdown_message, run_state.slowdowns[-latest:])]
    if more := troubles(
        fences=len(learning.fences) - len(fences),
        spikes=len(learning.spikes) - len(spikes),
        splits=len(learning.splits) - len(splits),
    ):
        lines.append(f"the log has more: {more}")
    if steps := run_state.went_back_to:
        how_often = f" {_times(len(steps))}, last" if len(steps) > 1 else ""
        lines.append(f"the run went back{how_often} to step {steps[-1]}, as the syncs after it were lost")
    if losses := run_state.lighthouse_losses:
        lines.append(f"the sync coordinator was lost {_times(losses)}")
    if learning.earlier is not None and (before := troubles(**learning.earlier.counts())):
        lines.append(f"before the run was resumed: {before}")
    return [*map(printable, lines), *troubled_hosts(run_state, _HOSTS_SHOWN)]


def change_message(change: Change) -> str:
    """Describe the settings of a change."""
    settings = ", ".join(_setting(key, value) for key, value in change.settings.items())
    return printable(f"changed at step {change.inner_step}: {settings}")


def _setting(key: str, value: Any) -> str:
    # A later release may have logged another key, or another kind of value.
    with suppress(ConfigError):
        if key in CHANGING_KEYS:
            return settings_text(with_settings(RunConfig(), {key: value}), [key])
    return f"{key} = {json.dumps(value)}"


def changes(run_state: RunState, latest: int) -> list[str]:
    """Describe the `latest` changes of settings, and each earlier one of which a value still holds."""
    made = run_state.changes.made
    in_force = {key: index for index, change in enumerate(made) for key in change.settings}.values()
    lines = [change_message(change) for k, change in enumerate(made) if k >= len(made) - latest or k in in_force]
    if left_out := len(made) - len(lines):
        lines.insert(0, f"unlisted changes that no longer hold: {left_out} (`elastic-train status --json` has all)")
    return lines


def requests(run_state: RunState, now: float | None) -> list[str]:
    """Describe the requests that the run has not carried out yet. `now` is None if it is no longer live."""
    if now is None or run_state.ended_t is not None:
        return []
    texts = [request.text or request.request for request in run_state.changes.requests.values()]
    texts += [f"the move of replica {replica}" for replica in sorted(run_state.changes.moving)]
    return [printable(f"requested, and not done yet: {text}") for text in texts]


def catch_ups(run_state: RunState) -> list[str]:
    """Say which replicas have missed syncs although they had not failed, in one line or none."""
    if not (counts := run_state.catch_ups):
        return []
    return [f"{acting(sorted(counts), 'was', 'were')} left out of syncs and caught up, {_times(sum(counts.values()))}"]


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"


def troubles(*, failures: int = 0, drains: int = 0, fences: int = 0, spikes: int = 0, splits: int = 0) -> str:
    """Return `2 failures, 1 drain`; empty if all counts are 0. As in the log, `failures` includes the `drains`."""
    counts = {"split": splits, "failure": failures - drains, "excluded update": fences, "loss spike": spikes}
    counts["drain"] = drains
    return ", ".join(f"{count} {noun}{'s' * (count > 1)}" for noun, count in counts.items() if count)


def event_message(event: Record, run_state: RunState) -> str | None:
    """Return the message for an event that was just applied to `run_state`; None if the event is not shown."""
    formatter = FORMATTERS.get(event["event"])
    text = None if formatter is None else formatter(event, run_state)
    return None if text is None else printable(text)


def is_detail(event: Record, run_state: RunState) -> bool:
    """Return whether only a verbose console shows an event: it is neither progress, nor a failure, nor a result."""
    match event["event"]:
        case "procs_started" | "joined":
            return _since_failure(event, run_state) is not None
        case "restart_scheduled":
            return event["level"] == "restart_in_place" and not event.get("delay_s")
        case "quorum_changed":
            # Later, a full quorum is the only news of a replica that was left out.
            return run_state.outer_step == 0 and set(event["participants"]) >= set(run_state.slots)
    return event["event"] in _DETAILS


def _is_of_successor(event: Record, run_state: RunState) -> bool:
    """Return whether an incarnation has logged the event while its predecessor still trained."""
    if run_state.changes.successors.get(event["replica"]) != event.get("incarnation", 0):
        return False
    recovery = run_state.recovery(event["replica"], event["incarnation"])
    return recovery is not None and event["t"] < recovery.t_origin


def _subject(event: Record, run_state: RunState) -> str:
    return "the successor of " * _is_of_successor(event, run_state) + f"replica {event['replica']}"


def _since_failure(event: Record, run_state: RunState) -> str | None:
    """Describe the time since the replica's failure or drain; None if it had none, or that recovery is over."""
    recovery = run_state.recovery(event["replica"], event.get("incarnation", 0))
    if recovery is None or recovery.is_over_before(event["t"]) or recovery.has_failed_before(event["t"]):
        return None
    end = "it left" if recovery.is_drain else "its failure"
    if _is_of_successor(event, run_state):
        return f"{seconds(recovery.t_origin - event['t'])} before {end}"
    return f"{seconds(event['t'] - recovery.t_origin)} after {end}"


def _failure_detected(event: Record, run_state: RunState) -> str | None:
    if is_drain(event):
        # The lines of drain_started and replica_left have said it.
        return None
    recovery = run_state.recovery(event["replica"], event.get("incarnation", 0) + 1)
    if recovery is None:
        return f"replica {event['replica']} failed: {cause(event['cause'])}"
    t_fault = None if recovery.cause == "unhealthy" else recovery.t_fault
    noticed = "" if t_fault is None else f", noticed after {seconds(event['t'] - t_fault)}"
    stacks = f"; stack traces: {recovery.stacks}" if recovery.stacks else ""
    return failure_message(recovery) + noticed + stacks


def _allocation_lost(event: Record, run_state: RunState) -> str | None:
    recovery = run_state.recovery(event["replica"], event.get("incarnation", 0) + 1)
    if recovery is not None and recovery.is_drain:
        return None
    return f"replica {event['replica']} lost its hosts: {cause(event['cause'])}"


def awaited_words(awaited: str) -> str:
    """Name what a replica waits for."""
    return _AWAITED.get(awaited, awaited)


def _wait_started(event: Record, run_state: RunState) -> str | None:
    if event["what"] == IMPORT_WAIT and not _is_of_successor(event, run_state):
        waiting = sum(wait.what == IMPORT_WAIT for view in run_state.replicas.values() for wait in view.waits)
        return "PyTorch is still being imported" if waiting == 1 else None
    reason_text = f": {event['reason']}" if event.get("reason") else ""
    return f"{_subject(event, run_state)} waits for {awaited_words(event['what'])}{reason_text}"


def _wait_ended(event: Record, run_state: RunState) -> str | None:
    if event["what"] == IMPORT_WAIT:
        return None
    duration_text = f" after {seconds(event['duration_s'])}" if "duration_s" in event else ""
    return f"{_subject(event, run_state)} no longer waits for {awaited_words(event['what'])}{duration_text}"


def waits(run_state: RunState, now: float | None) -> list[str]:
    """Describe the ongoing external waits, one sentence per thing waited for."""
    waiting: dict[str, list[tuple[int, Wait]]] = {}
    for slot, view in run_state.replicas.items():
        for wait in view.waits:
            waiting.setdefault(awaited_words(wait.what), []).append((slot, wait))
    return [printable(_waiting(awaited, waiters, now)) for awaited, waiters in waiting.items()]


def _waiting(awaited: str, waiters: Sequence[tuple[int, Wait]], now: float | None) -> str:
    replicas_wait = acting([slot for slot, _ in waiters], "waits", "wait")
    since = min(wait.since for _, wait in waiters)
    lasts = "" if now is None else f", for {seconds(max(0.0, now - since))} now"
    reason = next((wait.reason for _, wait in waiters if wait.reason), "")
    return f"{replicas_wait} for {awaited}{lasts}{f': {reason}' if reason else ''}"


def waited(run_state: RunState) -> list[str]:
    """Describe the finished external waits, one sentence per thing waited for."""
    return [
        f"replicas waited for {awaited_words(awaited)} {_times(wait.times)}, "
        f"{seconds(wait.seconds)} in all, {seconds(wait.longest_s)} at worst"
        for awaited, wait in run_state.waited.items()
        if awaited != IMPORT_WAIT
    ]


def _restart_scheduled(event: Record, run_state: RunState) -> str:
    delay_s = event.get("delay_s", 0.0)
    when = f"in {seconds(delay_s)}" if delay_s else "now"
    return f"replica {event['replica']} {_LEVELS.get(event['level'], event['level'])} {when}"


def _procs_started(event: Record, run_state: RunState) -> str | None:
    if event.get("first_rank"):
        return None
    if (after := _since_failure(event, run_state)) is None:
        view = run_state.replicas[event["replica"]]
        where = f" on {' '.join(view.hosts)}" if view.hosts else ""
        return f"replica {view.slot} is starting{where}, pid {' '.join(map(str, view.pids))}"
    how = "switches to its spare processes" if event.get("standby") else "has processes again"
    return f"replica {event['replica']} {how}, {after}"


def _standby_ready(event: Record, run_state: RunState) -> str:
    duration_text = f", started in {seconds(event['duration_s'])}" if "duration_s" in event else ""
    return f"replica {event['replica']} has spare processes for a quick restart{duration_text}"


def _compiled(event: Record, run_state: RunState) -> str | None:
    if event.get("rank"):
        return None
    cache = "with" if event["cached"] else "without"
    return f"replica {event['replica']} has compiled for {seconds(event['duration_s'])}, {cache} a cache"


def _prefetch_started(event: Record, run_state: RunState) -> str:
    return f"{_gets_state(event, run_state)}, while it starts"


def _donor_selected(event: Record, run_state: RunState) -> str | None:
    # A replica that goes back to its own last sync names itself. The line of heal_finished says so.
    is_own = set(event["donors"]) == {event["replica"]} and not _is_of_successor(event, run_state)
    return None if is_own else _gets_state(event, run_state)


def _gets_state(event: Record, run_state: RunState) -> str:
    step_text = _at(_step_of(event, run_state), "of")
    source = origin(event["replica"], "peers", event["donors"])
    return f"{_subject(event, run_state)} gets the state{step_text} from {source}"


def _transfer_progress(event: Record, run_state: RunState) -> str:
    share = 100 * event["bytes"] // event["total_bytes"]
    return f"replica {event['replica']} has {share} % of {size(event['total_bytes'])}"


def _heal_finished(event: Record, run_state: RunState) -> str:
    if is_own_state(event):
        return f"replica {event['replica']} got no state from a peer, and goes on from its own last sync"
    source = origin(event["replica"], event.get("source", ""), event["donors"])
    text = f"replica {event['replica']} has its state from {source}"
    if event.get("bytes") and "duration_s" in event:
        text += f": {size(event['bytes'])} in {seconds(event['duration_s'])}"
    return text


def _joined(event: Record, run_state: RunState) -> str:
    after = _since_failure(event, run_state)
    again = "has joined the averaging" if after is None else f"is averaging again, {after}"
    return f"replica {event['replica']} {again}"


def _first_step(event: Record, run_state: RunState) -> str | None:
    after = _since_failure(event, run_state)
    if after is None:
        return None
    return f"replica {event['replica']} trains again at step {event['inner_step']}, {after}"


def _quorum_changed(event: Record, run_state: RunState) -> str:
    members = set(event["participants"])
    # The others may meet without a replica that has left before the controller logs its removal.
    absent = [slot for slot in run_state.slots if slot not in members and slot not in run_state.changes.leaving]
    without = f", without {slots(absent)}" if 0 < len(absent) <= _NAMED else ""
    return f"{len(members)} of {len(members) + len(absent)} replicas take part{without}"


def _fault_injected(event: Record, run_state: RunState) -> str:
    where = f"replica {event['replica']}" if "replica" in event else "the run"
    if "rank" in event:
        where += f" rank {event['rank']}"
    point = "" if event.get("point", "step") == "step" else f', at the point "{event["point"]}"'
    return f"fault injected: {event['kind']} in {where}{point}"


def _control(event: Record, run_state: RunState) -> str:
    request = [
        event["request"],
        *(f"{name} {event[name]}" for name in ("replica", "rank", "kind") if name in event),
    ]
    asked_for = f" ({event['text']})" if event.get("text") and event["request"] != "checkpoint" else ""
    return f"control request: {' '.join(request)}{asked_for}"


def _replica_added(event: Record, run_state: RunState) -> str:
    return f"replica {event['replica']} is added{' again, as there are other hosts' * (event.get('reason') == 'hosts')}"


def _successor_requested(event: Record, run_state: RunState) -> str:
    reason_text = _MOVES.get(event.get("reason", ""), "")
    return f"replica {event['replica']} will move{reason_text}, and trains on until its successor is ready"


def _successor_started(event: Record, run_state: RunState) -> str:
    hosts = vocabulary.listed(tuple(event.get("hosts", ())))
    return f"replica {event['replica']} trains on, and its successor starts on {hosts}"


def _sync_retried(event: Record, run_state: RunState) -> str:
    late = event.get("late")
    late_replicas = "it" if late == [event["replica"]] else slots(late or ())
    reason = f"{late_replicas} kept the others waiting for diloco.grace_s" if late else cause(event["cause"])
    return f"replica {event['replica']} tries the sync again after try {event['attempt']}: {reason}"


def _doubt_settled(event: Record, run_state: RunState) -> str:
    outcome = {"commit": "it succeeded", "abort": "it failed"}.get(event["outcome"], event["outcome"])
    after = f" after {seconds(event['duration_s'])}" if "duration_s" in event else ""
    return f"replica {event['replica']} missed the result of a sync, and has learned{after} that {outcome}"


def _link_broken(event: Record, run_state: RunState) -> str:
    hosts = ", ".join(dict.fromkeys(filter(None, event.get("peer_hosts", ()))))
    peers = slots(event["peers"]) + (f" on {hosts}" if hosts else "")
    return f"replica {event['replica']} has no link with {peers}, and sits out until that is back"


def _drain_started(event: Record, run_state: RunState) -> str:
    reason_text = f" ({cause(event['cause'])})" if "cause" in event else ""
    return (
        f"replica {event['replica']} leaves {'now' if event.get('within_s') == 0 else 'at its next sync'}{reason_text}"
    )


def _caught_up(event: Record, run_state: RunState) -> str:
    source = f", with the state of replica {event['donor']}" if "donor" in event else ""
    return f"replica {event['replica']} caught up with the others{_at(_step_of(event, run_state))}{source}"


def _checkpoint(event: Record, run_state: RunState) -> str:
    what = "checkpoint" if event.get("resumable", True) else "weights"
    how = "saved to" if event["event"] == "checkpoint_saved" else "found in"
    return f"{what}{_at(_step_of(event, run_state), 'of')} {how} {vocabulary.relative_path(event['path'], run_state)}"


def _validated(event: Record, run_state: RunState) -> str:
    duration_text = f" in {seconds(event['duration_s'])}" if "duration_s" in event else ""
    point = run_state.learning.evaluation(event["outer_step"], None)
    is_comparable = run_state.learning.held_out is None or point.is_comparable(run_state.learning.held_out.first)
    parts = [f"held-out loss {headline.loss_at(point)}{'' if is_comparable else ', on other data than before'}"]
    if by_source := [f"{source.name} {headline.loss_figure(source.loss)}" for source in point.sources]:
        parts.append(f"by source: {', '.join(by_source)}")
    return "; ".join([*parts, f"evaluated by replica {event['replica']}{duration_text}"])


def _run_started(event: Record, run_state: RunState) -> str:
    began = f"run {'resumed' if event.get('tokens_before') else 'started'} with {replica_count(event['replicas'])}"
    return ": ".join(filter(None, [began, headline.subject(run_state)]))


def _script_joined(event: Record, run_state: RunState) -> str | None:
    facts, first = script_facts(event), run_state.script
    if differing := [name for name, value in facts.items() if value != first.get(name)]:
        values = ", ".join(f"{name} {facts[name]} instead of {first.get(name)}" for name in differing)
        return f"warning: replica {event['replica']} has built another model or batch than the first one: {values}"
    trained, parameters = event.get("trained_parameters", 0), event.get("parameters", 0)
    text = f"the script trains {f'{trained:,} of ' * (trained < parameters)}{parameters:,} parameters"
    if event.get("samples"):
        epochs = event["tokens"] / event["samples"] / event.get("repeat", 1)
        unit = event.get("unit", "samples")
        text += f" on {event['samples']:,} {unit}, {event['step_tokens']:,} in a step: {epochs:,.2f} epochs in all"
    return text


def _syncs_lost(event: Record, run_state: RunState) -> str:
    return (
        f"the run has gone back to step {event['inner_step']} and trains the later steps again: their syncs were lost "
        f"with replica {event['lost_with']}, as no living replica had them"
    )


def _run_resumed(event: Record, run_state: RunState) -> str | None:
    losses = run_state.learning.held_out
    return None if losses is None else f"before the resume, the last held-out loss was {headline.loss_at(losses.last)}"


FORMATTERS: Mapping[str, Callable[[Record, RunState], str | None]] = {
    "run_started": _run_started,
    "run_resumed": _run_resumed,
    "run_degraded": lambda e, _: f"continuing with {replica_count(e['live'])}",
    "run_restored": lambda e, state: f"all replicas restore the checkpoint{_at(_step_of(e, state), 'of')}",
    "run_went_back": lambda _, state: return_message(state.learning.returns[-1]),
    "syncs_lost": _syncs_lost,
    "run_split": lambda _, state: split_message(state.learning.splits[-1]),
    "run_finished": lambda e, _: f"run {e['status']}",
    "lighthouse_started": lambda e, _: "the sync coordinator has restarted" if e.get("restarts") else None,
    "lighthouse_lost": lambda e, _: f"the sync coordinator is lost: {cause(e['cause'], e.get('signal', ''))}",
    "allocation_lost": _allocation_lost,
    "failure_detected": _failure_detected,
    "wait_started": _wait_started,
    "wait_ended": _wait_ended,
    "restart_scheduled": _restart_scheduled,
    "replica_retired": lambda e, _: f"replica {e['replica']} is given up: {cause(e['cause'])}",
    "replica_added": _replica_added,
    "replica_removed": lambda e, _: f"replica {e['replica']} is removed, and gives its hosts back",
    "successor_requested": _successor_requested,
    "successor_started": _successor_started,
    "successor_withdrawn": lambda e, _: f"replica {e['replica']} has recovered its speed, and stays on its hosts",
    "replica_slow": lambda _, state: slowdown_message(state.slowdowns[-1]),
    "procs_started": _procs_started,
    "standby_ready": _standby_ready,
    "compiled": _compiled,
    "prefetch_started": _prefetch_started,
    "donor_selected": _donor_selected,
    "transfer_progress": _transfer_progress,
    "heal_finished": _heal_finished,
    "heal_failed": lambda e, _: f"replica {e['replica']} got no state: {e.get('error') or cause(e['cause'])}",
    "joined": _joined,
    "first_step": _first_step,
    "quorum_changed": _quorum_changed,
    "sync_retried": _sync_retried,
    "doubt_settled": _doubt_settled,
    "link_broken": _link_broken,
    "fenced": lambda _, state: fence_message(state.learning.fences[-1]),
    "loss_spiked": lambda _, state: spike_message(state.learning.spikes[-1], state),
    "caught_up": _caught_up,
    "checkpoint_saved": _checkpoint,
    "checkpoint_found": _checkpoint,
    "validated": _validated,
    "script_joined": _script_joined,
    "stage_began": lambda e, _: f"stage {e['stage']} of the script began after step {e['inner_step']}",
    "data_repeats": lambda e, _: f"{e['source']} begins its second epoch: its data repeats from here on",
    "fault_injected": _fault_injected,
    "drain_started": _drain_started,
    "replica_left": lambda e, state: f"replica {e['replica']} has left{_at(_step_of(e, state))}",
    "replica_finished": lambda e, _: f"replica {e['replica']} trained to the end",
    "control": _control,
    "request_ended": lambda e, _: f"{'' if e['ok'] else 'warning: '}{e['text']}",
    "note": lambda e, _: e["text"],
}
