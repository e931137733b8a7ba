"""Which events are worth a call, in the console's words, and how repeats are summed up.

The first alert of a kind goes out at once. Those that follow within ``REPEATS_S`` go out as one when that time is over,
so a night of failures makes four messages an hour.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from elastic_train.clock import Clock, SystemClock
from elastic_train.config import Loaded
from elastic_train.config.errors import WARNING
from elastic_train.config.webhook import missing_url_note
from elastic_train.events import Record
from elastic_train.observe import headline, messages
from elastic_train.observe.alert_hooks import Hook, post, run_command
from elastic_train.observe.terminal import printable
from elastic_train.run_state.records import is_drain
from elastic_train.run_state.state import RunState
from elastic_train.site_command import missing_program

REPEATS_S = 900.0
LAST_ALERTS_S = 20.0
"""How long the end of a run waits for its hooks."""
_TICK_S = 1.0
_LONGEST_TEXT = 2000
_HOSTS_NAMED = 5

_KINDS = {
    "failure_detected": "failure",
    "lighthouse_lost": "failure",
    "link_broken": "failure",
    "fenced": "failure",
    "run_split": "failure",
    "replica_slow": "slow",
    "replica_retired": "retired",
    "loss_spiked": "spike",
    "run_went_back": "went_back",
    "checkpoint_failed": "checkpoint_missed",
}
"""By the event's name."""


@dataclass
class _Repeats:
    """The alerts of one kind that are held back."""

    since: float
    count: int = 0
    last: Record = field(default_factory=dict)
    hosts: Counter[str] = field(default_factory=Counter)


class Alerts:
    """Follows a run's events, and passes alerts to `send`, which must not block. Any thread may call its methods."""

    def __init__(
        self,
        name: str,
        send: Callable[[Record], None],
        clock: Clock,
        no_progress_s: float,
        lost_run: Path | None = None,
    ) -> None:
        """`lost_run` is the job's previous run if its controller has died, and so could not tell of that itself."""
        self._lost_run = lost_run
        self._name = name
        self._send = send
        self._clock = clock
        self._no_progress_s = no_progress_s
        self._lock = threading.Lock()
        self._run_state = RunState()
        self._repeats: dict[str, _Repeats] = {}
        self._progress_at = clock.monotonic()
        self._standstills = 0
        """How many alerts have told of the present standstill. Each comes after twice the time of the last."""
        self._last_note = ""

    def on_event(self, event: Record) -> None:
        with self._lock:
            self._run_state.apply(event)
            name = event["event"]
            if name == "sync_committed":
                self._on_progress(event)
            elif name == "run_started" and self._lost_run is not None:
                takeover = f"the controller of {self._lost_run} has died, and another takes over"
                self._send(self._alert("controller_lost", takeover))
            elif name == "note":
                self._last_note = event["text"]
            elif (kind := _KINDS.get(name)) is not None and (text := self._text_of(event)) is not None:
                self._add(kind, text, event)

    def tick(self) -> None:
        """Send what has become due by time alone."""
        with self._lock:
            now = self._clock.monotonic()
            for kind in [kind for kind, repeats in self._repeats.items() if now - repeats.since >= REPEATS_S]:
                self._sum_up(kind)
            idle_s = now - self._progress_at
            if self._run_state.ended_t is None and idle_s >= self._no_progress_s * 2**self._standstills:
                self._standstills += 1
                self._send(self._alert("no_progress", self._standstill_text(idle_s)))

    def on_end(self, status: str, reason: str | None, run_dir: Path | None = None) -> None:
        """Send what was held back, and then the run's end. `run_dir` is for a run that has not started."""
        with self._lock:
            for kind in list(self._repeats):
                self._sum_up(kind)
            run_state = self._run_state
            parts = [f"the run has {'been ' * (status == 'interrupted')}{status}"]
            if run_state.steps is not None:
                parts[0] += f" at step {run_state.inner_step} of {run_state.steps}"
            parts += filter(None, [reason, run_state.learning.held_out and headline.held_out(run_state)])
            fields = {"status": status, "run_dir": str(run_dir or run_state.run_dir)}
            self._send(self._alert("end", "; ".join(parts)) | fields)

    def _text_of(self, event: Record) -> str | None:
        """Return None for an event that is no trouble, or no news."""
        if self._run_state.is_echo or event.get("cause") == "behind":
            return None
        if event["event"] == "checkpoint_failed":
            still_writing = f"no checkpoint of step {event['inner_step']}: the previous one is still being written"
            return str(event.get("error", still_writing))
        is_planned = event["event"] == "failure_detected" and is_drain(event)
        return None if is_planned else messages.event_message(event, self._run_state)

    def _on_progress(self, event: Record) -> None:
        if self._standstills:
            self._send(self._alert("progress", f"the replicas have synced again, at step {event['inner_step']}"))
        self._progress_at, self._standstills, self._last_note = self._clock.monotonic(), 0, ""

    def _standstill_text(self, idle_s: float) -> str:
        run_state = self._run_state
        since = f"since step {run_state.committed_step}" if run_state.tokens_committed else "since the start"
        parts = [f"no sync for {messages.seconds(idle_s)}, {since}", *messages.waits(run_state, None)]
        return "; ".join([*parts, *([f"the last note: {self._last_note}"] if self._last_note else [])])

    def _add(self, kind: str, text: str, event: Record) -> None:
        alert = self._alert(kind, text) | {"event": {key: event[key] for key in event if key != "traceback"}}
        if (repeats := self._repeats.get(kind)) is None:
            self._repeats[kind] = _Repeats(self._clock.monotonic())
            self._send(alert)
            return
        repeats.count, repeats.last = repeats.count + 1, alert
        repeats.hosts.update(filter(None, [event.get("host")]))

    def _sum_up(self, kind: str) -> None:
        repeats = self._repeats.pop(kind)
        if not repeats.count:
            return
        text, now = repeats.last["text"], self._clock.monotonic()
        if repeats.count > 1:
            worst = [f"{count} on {host}" for host, count in repeats.hosts.most_common(_HOSTS_NAMED)]
            where = f" ({', '.join(worst)})" if worst and set(repeats.hosts) != {"localhost"} else ""
            span = messages.seconds(now - repeats.since)
            text = f"{repeats.count} more of this kind in {span}{where}; the last: {text}"
        self._repeats[kind] = _Repeats(now)
        self._send(repeats.last | {"text": printable(text), "count": repeats.count})

    def _alert(self, kind: str, text: str) -> Record:
        return {
            "kind": kind,
            "text": printable(text)[:_LONGEST_TEXT],
            "count": 1,
            "t": self._clock.now(),
            "run": self._name,
            "run_dir": self._run_state.run_dir,
        }


@contextmanager
def alerting(
    loaded: Loaded, name: str, say: Callable[[str], None], lost_run: Path | None = None
) -> Iterator[Alerts | None]:
    """Yield the alerts of a run, on their way to the config's hooks; None if it has none."""
    settings, hooks = loaded.config.alerts, list[Hook]()
    if settings.command:
        hooks.append(Hook("alerts.command", partial(run_command, settings.command), say))
    if loaded.webhook:
        hooks.append(Hook("alerts.webhook", partial(post, loaded.webhook), say))
    if not hooks:
        yield None
        return
    clock, has_ended = SystemClock(), threading.Event()
    alerts = Alerts(name, partial(_send_to_all, hooks), clock, settings.no_progress_s, lost_run)

    def keep_ticking() -> None:
        while not has_ended.wait(_TICK_S):
            alerts.tick()

    threading.Thread(target=keep_ticking, name="alerts", daemon=True).start()
    try:
        yield alerts
    finally:
        has_ended.set()
        deadline = clock.monotonic() + LAST_ALERTS_S
        for hook in hooks:
            hook.close(max(0.1, deadline - clock.monotonic()))


def alert_of_end(
    loaded: Loaded, name: str, run_dir: Path, status: str, reason: str | None, say: Callable[[str], None]
) -> None:
    """Tell of the end of a job while none of its runs is under way."""
    with alerting(loaded, name, say) as alerts:
        if alerts is not None:
            alerts.on_end(status, reason, run_dir)


def alert_notes(loaded: Loaded) -> Iterator[str]:
    """Yield what would keep a run on this machine from calling. It trains all the same."""
    settings = loaded.config.alerts
    if missing := missing_program("alerts.command", settings.command):
        yield f"{WARNING}{missing}"
    if settings.webhook and not loaded.webhook:
        yield missing_url_note(loaded.config)


def _send_to_all(hooks: Sequence[Hook], alert: Record) -> None:
    for hook in hooks:
        hook.send(alert)
