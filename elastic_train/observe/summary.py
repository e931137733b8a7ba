"""The summary at the end of a run: the loss, the failures, and what they cost."""

from __future__ import annotations

import shlex
import statistics
from pathlib import Path

from elastic_train.observe import messages, places
from elastic_train.observe.terminal import printable
from elastic_train.observe.vocabulary import ACTIVITIES, PHASES
from elastic_train.recovery_times import Recovery
from elastic_train.run_state import RunState

# With more recoveries, the first lines of the summary would scroll off the screen.
_RECOVERIES_SHOWN = 10


def summary_lines(run_state: RunState) -> list[str]:
    """Summarize the run, one sentence per line."""
    lines = [
        *_outcome(run_state),
        *messages.waited(run_state),
        *_recoveries(run_state),
        *_retired(run_state),
        *_places(run_state),
    ]
    return [printable(line) for line in lines]


def recovery_lines(recovery: Recovery, run_state: RunState) -> list[str]:
    """Describe one failure: its cause, the donor, the duration of each phase, and the cost."""
    injected = f" (injected: {recovery.fault})" if recovery.fault else ""
    lines = [f"{messages.failure_message(recovery)}{injected}"]
    if recovery.stacks:
        lines.append(f"  stack traces: {Path(places.folder(run_state)) / recovery.stacks}")
    if recovery.t_healed is not None:
        lines.append(f"  state from {messages.origin(recovery.source, recovery.donors)}{_transfer(recovery)}")
    reached = ", ".join(f"{PHASES[name]} {messages.seconds(after)}" for name, after in recovery.phases().items())
    how = ", in its standby" if recovery.standby else ""
    lines.append(f"  after its failure{how}: {reached}")
    lines.append(f"  cost: {_cost(recovery, run_state)}")
    return [printable(line) for line in lines]


def _outcome(run_state: RunState) -> list[str]:
    named = f"run {run_state.name}" if run_state.name else "run"
    why = f" ({messages.cause(run_state.cause)})" if run_state.cause else ""
    of_steps = "" if run_state.steps is None else f" of {run_state.steps}"
    lines = [
        f"{named} {run_state.status}{why}: {run_state.inner_step}{of_steps} steps, {run_state.outer_step} outer steps, "
        f"{messages.seconds(run_state.wall_s())}"
    ]
    if shown := messages.tokens_in_model(run_state):
        lines.append(shown)
    if run_state.losses is not None:
        first_loss, last_loss = run_state.losses
        lines.append(
            f"loss {first_loss:.4f} -> {last_loss:.4f}" if first_loss != last_loss else f"loss {last_loss:.4f}"
        )
    validations = run_state.validations
    if validations:
        first, last = validations[0], validations[-1]
        since = f"{first.loss:.4f} -> " if len(validations) > 1 else ""
        lines.append(f"validation loss {since}{last.loss:.4f} (outer step {last.outer_step})")
    if figures := messages.training_figures(run_state):
        lines.append(figures)
    return [*lines, *_times(run_state)]


def _times(run_state: RunState) -> list[str]:
    if run_state.started_t is None:
        return []
    started, shares = f"started {messages.date_and_time(run_state.started_t)}", run_state.shares()
    if run_state.training_t is None or not shares:
        return [started]
    # What would print as 0.0% is left out, so that a healthy run does not mention downtime.
    rest = [f"{ACTIVITIES[name]} {share:.1%}" for name, share in shares.items() if name != "train" and share >= 0.0005]
    return [
        f"{started}; training began after {messages.seconds(run_state.training_t - run_state.started_t)}",
        f"since then {shares['train']:.1%} of the replicas' time went into training"
        + (f" ({', '.join(rest)})" if rest else ""),
    ]


def _recoveries(run_state: RunState) -> list[str]:
    recoveries = run_state.recoveries
    if not recoveries:
        return ["nothing failed"]
    lines = [f"{len(recoveries)} {'failure' if len(recoveries) == 1 else 'failures'}:"]
    shown = recoveries[-_RECOVERIES_SHOWN:]
    if len(shown) < len(recoveries):
        lines.append(f"  (the last {len(shown)}; the log has all of them)")
    for recovery in shown:
        lines += [f"  {line}" for line in recovery_lines(recovery, run_state)]
    back = [recovery.recovered_s for recovery in recoveries if recovery.recovered_s is not None]
    if len(back) > 1:
        median, worst = messages.seconds(statistics.median(back)), messages.seconds(max(back))
        lines.append(f"  from failure to first step: median {median}, worst {worst}")
    return lines


def _transfer(recovery: Recovery) -> str:
    moved = [messages.size(recovery.bytes)] if recovery.bytes else []
    if recovery.heal_s is not None:
        moved.append(f"in {messages.seconds(recovery.heal_s)}")
    return f", {' '.join(moved)}" if moved else ""


def _cost(recovery: Recovery, run_state: RunState) -> str:
    down_s = _down_until(recovery, run_state) - recovery.t_origin
    total_s = run_state.wall_s() * len(run_state.replicas)
    share = down_s / total_s if total_s > 0 else 0.0
    parts = [f"replica {recovery.replica} down for {messages.seconds(down_s)}, {share:.1%} of the replicas' time"]
    if recovery.outage_wait_s is not None:
        parts.append(f"others waited at most {messages.seconds(recovery.outage_wait_s)} at a sync without it")
    if recovery.survivor_wait_s is not None:
        parts.append(f"others waited {messages.seconds(recovery.survivor_wait_s)} at the sync in which it joined")
    if recovery.t_failed_again is not None:
        parts.append("it failed again while recovering")
    elif recovery.t_first_step is None:
        parts.append(_never_back(recovery, run_state))
    return "; ".join(parts)


def _never_back(recovery: Recovery, run_state: RunState) -> str:
    if recovery.replica in run_state.retired:
        return "it did not come back"
    return "it is not back yet" if run_state.ended_t is None else "it was not back when the run ended"


def _down_until(recovery: Recovery, run_state: RunState) -> float:
    """Return the time of the replica's first step, else of its next failure, else of the end of the log."""
    for t in (recovery.t_first_step, recovery.t_failed_again):
        if t is not None:
            return t
    return (run_state.started_t or 0.0) + run_state.wall_s()


def _retired(run_state: RunState) -> list[str]:
    retired = sorted(run_state.retired.items())
    return [f"replica {slot} was given up: {messages.cause(name)}" for slot, name in retired]


def _places(run_state: RunState) -> list[str]:
    lines = []
    if folder := places.folder(run_state):
        lines.append(f"log: {Path(folder) / 'events.jsonl'}")
        lines.append(f"for charts: elastic-train report {shlex.quote(folder)}")
    if (checkpoint := run_state.checkpoint) is not None:
        path = places.located(checkpoint.path, run_state)
        lines.append(f"last checkpoint: {path} (outer step {checkpoint.outer_step})")
    return lines
