"""Why the next quorum is there, or what it waits for: torchft's Lighthouse page tells that of the moment, this tells it
from the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from elastic_train.config import RunConfig
from elastic_train.lifecycle import ReplicaState
from elastic_train.observe import messages
from elastic_train.observe.history import RunHistory
from elastic_train.run_state import ReplicaView

Part = Literal["there", "trains", "joins", "missed", "away", "ended"]

_NAMED = 8
"""More replicas than these are counted and not named."""

_AWAY = {
    ReplicaState.PENDING: "waits for hosts",
    ReplicaState.STARTING: "starts",
    ReplicaState.HEALING: "fetches its state",
    ReplicaState.BACKOFF: "is about to be started again",
}


@dataclass(frozen=True, kw_only=True)
class Standing:
    """How one replica stands to the next quorum."""

    replica: int
    part: Part
    """there: has finished its interval; trains: will ask at its end; joins: trains, and is taken in by whatever quorum
    comes; missed: was in the last quorum and has failed, so the others wait until the Lighthouse has long heard nothing
    of it; away: no replica waits for it; ended: takes no part any more."""
    text: str
    since: float | None = None
    """Unix seconds from which on it stands so, where the log tells."""


@dataclass(frozen=True, kw_only=True)
class NextQuorum:
    """The next quorum, as far as the log tells."""

    ready: bool
    """Whether every replica that it waits for is there."""
    text: str
    at_step: int | None
    """The nominal step of the next outer sync."""
    replicas: tuple[Standing, ...]


def next_quorum(history: RunHistory, config: RunConfig | None, now: float | None) -> NextQuorum:
    """`config` is that of the run: without it the end of an interval is not known. `now` is None if the run is over."""
    run_state = history.run_state
    at_step = _next_sync(history, config)
    standings = tuple(_standing(history, view, at_step, config, now) for view in run_state.replicas.values())
    if run_state.ended_t is not None:
        text = (
            f"No quorum follows: the run has {'been ' if run_state.status == 'interrupted' else ''}{run_state.status}."
        )
        return NextQuorum(ready=False, text=text, at_step=None, replicas=standings)
    there, trains, joins, missed, away = (
        [each for each in standings if each.part == part] for part in ("there", "trains", "joins", "missed", "away")
    )
    least = 1 if config is None else config.lighthouse.min_replicas
    coming = len(there) + len(trains) + len(joins)
    ready = coming >= least and not trains and not missed
    waiting = f" {_capital(_named(there, 'waits', 'wait'))}." if there else ""
    if not coming:
        text = "Not ready: no replica trains." if run_state.outer_step else "Training has not begun."
    elif coming < least:
        text = f"Not ready: {_are(coming)} there, and lighthouse.min_replicas asks for {least}."
    elif ready:
        text = f"Ready: {_named(there or joins, 'is', 'are')} there."
    elif trains:
        last = min(run_state.replicas[each.replica].step for each in trains)
        where = "" if at_step is None else f" it comes at step {at_step}, and"
        text = f"Not yet:{where} {_named(trains, 'trains', 'train')} towards it, the last at step {last}.{waiting}"
    else:
        text = f"Not yet: {_named(missed, 'has', 'have')} failed, and may still be alive to the Lighthouse.{waiting}"
    if coming and away:
        text += f" The quorum does not wait for {messages.slots(each.replica for each in away)}."
    return NextQuorum(ready=ready, text=text, at_step=at_step, replicas=standings)


def _next_sync(history: RunHistory, config: RunConfig | None) -> int | None:
    if config is None:
        return None
    interval = max(1, config.diloco.sync_every // config.diloco.fragments)
    last = history.latest_commit
    return min((0 if last is None else last.inner_step) + interval, config.training.steps)


def _standing(
    history: RunHistory, view: ReplicaView, at_step: int | None, config: RunConfig | None, now: float | None
) -> Standing:
    slot, quorum = view.slot, history.run_state.quorum
    if view.state.is_end:
        text = "trained to the end" if view.state is ReplicaState.SUCCEEDED else "takes no part any more"
        return Standing(replica=slot, part="ended", text=text)
    if view.state in _AWAY:
        stretches = history.run_state.stretches(slot)
        since = stretches[-1].start if stretches else history.run_state.started_t or 0.0
        silent_s = 0.0 if config is None else config.known_death_ms / 1000
        is_missed = now is not None and now - since < silent_s and quorum is not None and slot in quorum.participants
        text = f"waits for {view.waits[0].what}" if view.waits else _AWAY[view.state]
        return Standing(replica=slot, part="missed" if is_missed else "away", text=text, since=since)
    if view.state is ReplicaState.JOINING:
        if view.step and view.incarnation:
            return Standing(replica=slot, part="joins", text=f"trains at step {view.step}, and joins")
        return Standing(replica=slot, part="away", text="is ready, and waits for the start")
    leaves = ", and leaves then" if view.state is ReplicaState.DRAINING else ""
    logged = history.steps.get(slot)
    if at_step is not None and logged and logged[-1].step >= at_step and view.step >= at_step:
        return Standing(replica=slot, part="there", text=f"has finished its interval{leaves}", since=logged[-1].t)
    if view.waits:
        wait = view.waits[0]
        text = f"waits for {wait.what} at step {view.step}{leaves}"
        return Standing(replica=slot, part="trains", text=text, since=wait.since)
    return Standing(replica=slot, part="trains", text=f"trains at step {view.step}{leaves}")


def _named(standings: Sequence[Standing], one: str, several: str) -> str:
    """`replica 1 waits`, or `60 replicas wait`."""
    verb = one if len(standings) == 1 else several
    if len(standings) > _NAMED:
        return f"{len(standings)} replicas {verb}"
    return f"{messages.slots(each.replica for each in standings)} {verb}"


def _are(number: int) -> str:
    return "1 replica is" if number == 1 else f"{number} replicas are"


def _capital(text: str) -> str:
    return text[0].upper() + text[1:]
