"""docs/events.md: the causes of failures, the events of the log, and the faults that can be injected."""

from __future__ import annotations

from collections.abc import Iterator

from elastic_train.config.fault_spec import DEFAULT_POINT, KIND_EFFECTS, POINT_PLACES
from elastic_train.event_types import CAUSE_TYPES, GROUPS, CauseType, EventType
from elastic_train.observe import messages
from scripts.reference.markdown import code, document, joined, paragraph, sentence, table

_INTRODUCTION = """\
`events.jsonl` in the [run folder](run-folder.md) records what happened in a run, one JSON object a line. Most lines
of the console come from these events: search this page for a line's words to learn what it means and what to do.
Without `--verbose`, `run` shows only the main ones."""

_CAUSES = """\
## Causes

Each failure has one cause. A single failure rarely needs you, as the replica recovers by itself. Repeated failures
[escalate](recovery.md#escalation)."""

_EVENTS = """\
## Events

Every event has `t` (Unix seconds, by the clock of the machine on which it happened), `seq` (1, 2, 3, ... in the
order of the file) and `event` (its name). `replica`, `incarnation` and `rank` name its subject, if it has one. A
field that is not known is left out, and a number that JSON cannot hold is null. Events of different replicas may be
slightly out of order in `t`, and the last events of a dead incarnation may follow the first of its successor."""

_GROUP_HEADS = {
    "run": "### The run",
    "replica": "### A replica",
    "sync": """\
### The outer sync

Rank 0 of each replica writes these. With `diloco.engine = "torchft"`, `sync_retried` means that the interval was lost.
That engine's commits lack `loss` and `grad_norm`, count the `bytes` that rank 0 gave to the reduction, include
rebuilding groups and serving joiners in `wait_s`, and hash the anchor alone. Its `replica_finished` lacks `tokens`.""",
    "joiner": """\
### A joiner and its donor

A joiner trains before it is in a quorum, so its `first_step` comes before `joined`, except at times with
`diloco.grace_s`.""",
    "faults": "### Injected faults",
}

_POINTS_ELSEWHERE = """\
With averaged gradients, `quorum` is passed only when a new one forms, and `snapshot` only when a joiner asks for the
state. The next comparison of hashes finds `garbage` and `bitflip`. With `diloco.engine = "torchft"`, `reduce` comes
after the reductions have started, `snapshot` only when a joiner asks, and `garbage` is averaged in."""


def page() -> str:
    causes = (_cause_row(name, cause) for name, cause in CAUSE_TYPES.items())
    return document(
        "Events",
        _INTRODUCTION,
        _CAUSES,
        table(("cause", "console", "what happened", "the replica", "what you do"), causes),
        _EVENTS,
        *_event_tables(),
        *_faults(),
    )


def _cause_row(name: str, cause: CauseType) -> tuple[str, ...]:
    console = messages.cause(name, "SIGKILL" if name == "signal" else "")
    return code(name), console, cause.meaning, cause.response, cause.remedy


def _event_tables() -> Iterator[str]:
    for group, events in GROUPS.items():
        yield _GROUP_HEADS[group]
        yield table(("event", "console", "meaning", "fields"), (_event_row(*item) for item in events.items()))


def _event_row(name: str, event: EventType) -> tuple[str, ...]:
    fields = (f"`{field}` ({meaning})" if meaning else code(field) for field, meaning in event.fields.items())
    return code(name), "; ".join(event.console), joined(sentence(event.when), event.remedy), ", ".join(fields)


def _faults() -> Iterator[str]:
    yield "## Faults"
    yield paragraph(
        f"""An [injected fault](operations.md#inject-faults) has a kind, and fires when its rank passes a point. The
        default point is `{DEFAULT_POINT}`."""
    )
    yield table(("kind", "what happens"), ((code(kind), effect) for kind, effect in KIND_EFFECTS.items()))
    yield table(("point", "passed"), ((code(point), place) for point, place in POINT_PLACES.items()))
    yield _POINTS_ELSEWHERE
