"""Explain from the log whether the next quorum is ready, or what it waits for, as torchft's Lighthouse page does."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from elastic_train.config import RunConfig
from elastic_train.event_types import LINK_WAIT
from elastic_train.lifecycle import ReplicaState
from elastic_train.observe import messages
from elastic_train.observe.history import RunHistory
from elastic_train.observe.messages import acting
from elastic_train.run_state.records import ReplicaView

Part = Literal["there", "trains", "joins", "missed", "away", "ended"]

_AWAY = {
    ReplicaState.PENDING: "waits for hosts",
    ReplicaState.STARTING: "is restarting",
    ReplicaState.HEALING: "is fetching state",
    ReplicaState.BACKOFF: "is about to restart",
}


@dataclass(frozen=True, kw_only=True)
class QuorumStatus:
    """The status of one replica with respect to the next quorum."""

    replica: int
    part: Part
    """there: has finished its interval; trains: requests the quorum when its interval ends; joins: trains, and enters
    any quorum that forms; missed: was in the last quorum and failed, so the others may still wait for it;
    away: no replica waits for it; ended: no longer takes part.
    """
    text: str
    since: float | None = None
    """When this status began, in unix seconds, if known."""


@dataclass(frozen=True, kw_only=True)
class NextQuorum:
    """The next quorum, according to the log."""

    ready: bool
    """Whether every replica that it waits for is there."""
    text: str
    at_step: int | None
    """The nominal step of the next outer sync."""
    replicas: tuple[QuorumStatus, ...]


def next_quorum(history: RunHistory, config: RunConfig | None, now: float | None) -> NextQuorum:
    """Describe the next quorum. Without `config` the interval's end is unknown. `now` is None if the run is over."""
    run_state = history.run_state
    at_step = _next_sync(history, config)
    statuses = tuple(_status(history, view, at_step, config, now) for view in run_state.replicas.values())
    if run_state.ended_t is not None:
        text = f"No sync follows: the run has {'been ' if run_state.status == 'interrupted' else ''}{run_state.status}."
        return NextQuorum(ready=False, text=text, at_step=None, replicas=statuses)
    arrived, training, joining, missed, away = (
        [status.replica for status in statuses if status.part == part]
        for part in ("there", "trains", "joins", "missed", "away")
    )
    min_replicas = 1 if config is None else config.lighthouse.min_replicas
    coming = len(arrived) + len(training) + len(joining)
    ready = coming >= min_replicas and not training and not missed
    waiting = f" {acting(arrived, 'waits', 'wait').capitalize()}." if arrived else ""
    if not coming:
        text = "Not ready: no replica trains." if run_state.outer_step else "Training has not begun."
    elif coming < min_replicas:
        there = f"{messages.replica_count(coming)} {'is' if coming == 1 else 'are'} there"
        text = f"Not ready: {there}, and lighthouse.min_replicas requires {min_replicas}."
    elif training and not missed and _averages_gradients(history, config):
        text = f"None is needed: {acting(training, 'averages', 'average')} gradients at every step."
    elif ready:
        text = f"Ready: {acting(arrived or joining, 'is', 'are')} there."
    elif training:
        last = min(run_state.replicas[slot].step for slot in training)
        where = "" if at_step is None else f" it comes at step {at_step}, and"
        text = f"Not yet:{where} {acting(training, 'trains', 'train')} towards it, the last at step {last}.{waiting}"
    else:
        text = f"Not yet: {acting(missed, 'has', 'have')} failed, but the sync may not know that yet.{waiting}"
    if coming and away:
        text += f" The sync does not wait for {messages.slots(away)}."
    return NextQuorum(ready=ready, text=text, at_step=at_step, replicas=statuses)


def _averages_gradients(history: RunHistory, config: RunConfig | None) -> bool:
    return config is not None and config.diloco.averages_gradients_after(history.run_state.committed_step)


def _next_sync(history: RunHistory, config: RunConfig | None) -> int | None:
    if config is None or _averages_gradients(history, config):
        return None
    step = history.run_state.committed_step
    last_step = history.run_state.steps or config.training.steps
    return min(step + max(1, config.diloco.sync_every_at(step) // config.diloco.fragments), last_step)


def _status(
    history: RunHistory, view: ReplicaView, at_step: int | None, config: RunConfig | None, now: float | None
) -> QuorumStatus:
    slot, quorum = view.slot, history.run_state.quorum
    if view.state.is_end:
        text = "trained to the end" if view.finished else "was removed" if view.is_removed else "no longer takes part"
        return QuorumStatus(replica=slot, part="ended", text=text)
    if view.state in _AWAY:
        stretches = history.run_state.lane(slot)
        since = stretches[-1].start if stretches else history.run_state.started_t or 0.0
        silent_s = 0.0 if config is None else config.known_death_ms / 1000
        is_missed = now is not None and now - since < silent_s and quorum is not None and slot in quorum.participants
        is_missed = is_missed and not (history.run_state.is_drained(slot) or history.run_state.is_starting(slot))
        is_first_start = view.state is ReplicaState.STARTING and history.run_state.is_starting(slot)
        doing = "is starting" if is_first_start else _AWAY[view.state]
        text = f"waits for {messages.awaited_words(view.waits[0].what)}" if view.waits else doing
        return QuorumStatus(replica=slot, part="missed" if is_missed else "away", text=text, since=since)
    if cut_off := next((wait for wait in view.waits if wait.what == LINK_WAIT), None):
        return QuorumStatus(replica=slot, part="away", text=f"sits out: {cut_off.reason}", since=cut_off.since)
    if view.state is ReplicaState.JOINING:
        if view.step and (view.incarnation or view.added_t is not None):
            return QuorumStatus(replica=slot, part="joins", text=f"trains at step {view.step}, and joins")
        return QuorumStatus(replica=slot, part="away", text="is ready, and waits for the start")
    leaves = ", and leaves then" if view.state is ReplicaState.DRAINING else ""
    logged = history.steps.get(slot)
    if at_step is not None and logged and logged[-1].step >= at_step and view.step >= at_step:
        return QuorumStatus(replica=slot, part="there", text=f"has finished its interval{leaves}", since=logged[-1].t)
    if view.waits:
        wait = view.waits[0]
        text = f"waits for {messages.awaited_words(wait.what)} at step {view.step}{leaves}"
        return QuorumStatus(replica=slot, part="trains", text=text, since=wait.since)
    return QuorumStatus(replica=slot, part="trains", text=f"trains at step {view.step}{leaves}")
