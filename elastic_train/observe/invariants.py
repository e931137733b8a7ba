"""Invariants of every run, checked on its log.

Each check takes the events in log order and yields one sentence per violation. Tests, the stress script and the soak
run share these checks, and they apply to a user's run too.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from elastic_train.event_types import CAUSES
from elastic_train.events import Record
from elastic_train.run_state.commit_hashes import CommitHashes, LoggedCommit
from elastic_train.run_state.records import IncarnationKey, is_own_state

_CLOCK_SKEW_S = 1.0
"""By how much the clocks of two hosts may differ."""


def violations(events: Sequence[Record]) -> dict[str, list[str]]:
    """Return the violations by name of the check; an empty list means that the invariant holds."""
    return {name: list(check(events)) for name, check in _CHECKS.items()}


def anchors_agree(events: Sequence[Record]) -> Iterator[str]:
    """I1: all commits of an outer step have one anchor, unless the earlier one's replica had ended by the later."""
    ends = {_key(e): float(e["t"]) for e in reversed(events) if e["event"] in ("failure_detected", "replica_removed")}

    def is_replaced(earlier: LoggedCommit, later: LoggedCommit) -> bool:
        return ends.get(IncarnationKey(earlier.replica, earlier.incarnation), math.inf) <= later.t + _CLOCK_SKEW_S

    hashes = CommitHashes()
    for event in events:
        if event["event"] == "sync_committed" and not event.get("anchor_hash"):
            yield f"outer step {event['outer_step']}: replica {event['replica']} committed without an anchor_hash"
        if (commit := hashes.apply(event)) is None:
            continue
        if rival := next((other for other in hashes.rivals(commit) if not is_replaced(*sorted((other, commit)))), None):
            yield (
                f"outer step {commit.outer_step}: replica {commit.replica} has anchor {commit.anchor_hash}, "
                f"replica {rival.replica} has {rival.anchor_hash}"
            )


def no_step_is_lost(events: Sequence[Record]) -> Iterator[str]:
    """I3: all tokens of a replica that never failed are in the model, whichever other replicas died.

    This covers first incarnations that trained to the end, never failed, were never fenced, and logged their token
    count.
    """
    failed: set[int] = set()
    counted: dict[int, int] = {}
    finished: dict[int, int] = {}
    for event in events:
        name = event["event"]
        if name in ("failure_detected", "fenced"):
            failed.add(event["replica"])
        elif name in ("sync_committed", "caught_up") and event["replica"] not in finished:
            counted[event["replica"]] = counted.get(event["replica"], 0) + event.get("tokens", 0)
        elif name == "replica_finished" and _key(event).incarnation == 0 and "tokens" in event:
            finished[event["replica"]] = event["tokens"]
    for replica, trained in finished.items():
        committed = counted.get(replica, 0)
        if replica not in failed and committed != trained:
            yield f"replica {replica} never failed and trained {trained} tokens, but its commits add up to {committed}"


def one_heal_per_join(events: Sequence[Record]) -> Iterator[str]:
    """I4: a joiner heals exactly once before it joins. Going back to its own last commit may replace that heal."""
    heals: dict[IncarnationKey, int] = {}
    for event in events:
        if event["event"] == "heal_finished":
            heals[_key(event)] = heals.get(_key(event), 0) + (not is_own_state(event))
        elif event["event"] == "joined":
            healed = heals.pop(_key(event), None)
            if healed is None or healed > 1:
                yield f"{_named(event)} joined after {healed or 0} heals"


def no_joiner_starts_from_scratch(events: Sequence[Record]) -> Iterator[str]:
    """I6: an incarnation started after the start barrier has a peer's state or a common checkpoint before it trains."""
    released = False
    late: dict[IncarnationKey, bool] = {}
    healed: set[IncarnationKey] = set()
    for event in events:
        name = event["event"]
        if name == "procs_started":
            late.setdefault(_key(event), released)
        elif name == "heal_finished" and not is_own_state(event):
            healed.add(_key(event))
        elif name == "stage_began":
            released = False
        elif name == "run_restored":
            newest = dict(sorted(late))
            healed |= {IncarnationKey(slot, newest[slot]) for slot in newest if slot in event.get("replicas", ())}
        elif name == "first_step":
            # If the start of an incarnation was not logged, its number decides.
            if late.get(_key(event), _key(event).incarnation > 0):
                if _key(event) not in healed:
                    yield f"{_named(event)} made its first step without a peer's state"
                if event["inner_step"] <= 0:
                    yield f"{_named(event)} trained from step 0"
            released = True
        elif name == "sync_committed":
            released = True


def failures_are_explained(events: Sequence[Record]) -> Iterator[str]:
    """I7: every failure has a cause and the details that a user needs to act on it."""
    for event in events:
        if event["event"] != "failure_detected":
            continue
        cause = event.get("cause")
        if cause not in CAUSES:
            yield f"{_named(event)} failed with the unknown cause {cause!r}"
        missing = [field for field in _NEEDED.get(str(cause), ()) if not event.get(field)]
        if missing:
            yield f"{_named(event)} failed by {cause} without {' and '.join(missing)}"
        elif not event.get("signal") and not event.get("error"):
            yield f"{_named(event)} failed by {cause} without a signal or an error"


def quorum_ids_rise(events: Sequence[Record]) -> Iterator[str]:
    """A quorum id stands for one set of members, and no replica ever sees it fall."""
    members: dict[int, list[int]] = {}
    last: dict[int | None, int] = {}
    for event in events:
        if event["event"] != "quorum_changed":
            continue
        quorum_id, participants, replica = event["quorum_id"], event["participants"], event.get("replica")
        if sorted(participants) != sorted(members.setdefault(quorum_id, participants)):
            yield f"quorum {quorum_id} has members {members[quorum_id]} and also {participants}"
        if quorum_id <= last.get(replica, -1):
            yield f"replica {replica} saw quorum {quorum_id} after {last[replica]}"
        last[replica] = quorum_id


def one_evaluates_for_all(events: Sequence[Record]) -> Iterator[str]:
    """The global model of an outer step is evaluated once at most, by a replica that has it. All have step 0."""
    evaluated: dict[int, str] = {}
    holds: set[tuple[IncarnationKey, int]] = set()
    for event in events:
        if event["event"] == "run_restored":
            evaluated = {step: name for step, name in evaluated.items() if step <= event["outer_step"]}
        elif event["event"] in ("sync_committed", "heal_finished", "caught_up"):
            holds.add((_key(event), event["outer_step"]))
        elif event["event"] == "validated":
            outer_step = event["outer_step"]
            if outer_step in evaluated:
                yield f"outer step {outer_step}: {_named(event)} evaluated it, as {evaluated[outer_step]} did"
            elif outer_step and (_key(event), outer_step) not in holds:
                yield f"outer step {outer_step}: {_named(event)} evaluated it without having it"
            evaluated[outer_step] = _named(event)


def requests_end_once(events: Sequence[Record]) -> Iterator[str]:
    """A request with a number is carried out or refused once, by the end of the run at the latest."""
    waiting: dict[int, str] = {}
    for event in events:
        match event["event"]:
            case "run_started":
                waiting = {}
            case "control" if "number" in event:
                waiting[event["number"]] = event["request"]
            case "request_ended" if waiting.pop(event["number"], None) is None:
                yield f"request {event['number']} ended twice, or was never made"
            case "run_finished":
                yield from (f"request {number} ({request}) never ended" for number, request in waiting.items())


def last_commit_is_kept(events: Sequence[Record]) -> Iterator[str]:
    """No restore goes on from below the last commit, unless all its holders were killed before it was written.

    The same holds for `--resume`, if `events` has the logs of a run and of those that resumed it, one after the other.
    Commits that the run has given up by `recovery.on_spike` do not count.
    """
    holders = _Holders()
    for event in events:
        if event["event"] == "run_restored" and (lost := holders.above(event["outer_step"])):
            yield f"the run went on from outer step {event['outer_step']}, although {lost}"
        holders.apply(event)


def last_commit_is_stored(events: Sequence[Record], stored: int) -> Iterator[str]:
    """A run that has ended has left its last commit on storage, unless all its holders were killed first.

    `stored` is the outer step of the newest valid checkpoint there, or 0. The log alone cannot tell, so `violations`
    lacks this check. It does not apply after a second Ctrl-C, which gives the state up.
    """
    holders = _Holders()
    for event in events:
        holders.apply(event)
    if lost := holders.above(stored):
        yield f"the run ended with {f'outer step {stored}' if stored else 'no checkpoint'} on storage, although {lost}"


class _HeldCommit(NamedTuple):
    outer_step: int
    holder: IncarnationKey


class _Holders:
    """The commit that each incarnation has, since the last restore or resume."""

    def __init__(self) -> None:
        self._steps: dict[IncarnationKey, int] = {}
        self._unwritten: list[_HeldCommit] = []
        """Commits whose last holder has ended without being killed."""
        self._stored = 0
        self._left: set[IncarnationKey] = set()
        self._ended: set[IncarnationKey] = set()
        self._faulted: set[IncarnationKey] = set()
        """Hit by an injected fault that the controller may not live to detect."""
        self._alone: dict[IncarnationKey, int] = {}
        """The commits of failed incarnations that no other one has had since."""
        self._orphans: set[IncarnationKey] = set()
        """Whose ReplicaActor was killed. Its successor reports that, so after the failure."""
        self._orphans_write = False

    def apply(self, event: Record) -> None:
        match event["event"]:
            case "run_restored" | "run_went_back":
                self._begin_from(event["outer_step"])
            case "run_started":
                # A resumed run numbers its incarnations anew.
                self._steps, self._unwritten = {}, self._writable_commits()
                self._left, self._ended, self._faulted = set(), set(), set()
                self._alone, self._orphans = {}, set()
                # The releases without this field killed the ranks of a dead ReplicaActor.
                self._orphans_write = "step_tokens" in event
            case "checkpoint_found" if event["outer_step"] < self._stored:
                # It could not go back once more, and has removed the checkpoints of the bad stretch.
                self._begin_from(event["outer_step"])
            case "checkpoint_saved" | "checkpoint_found" if event.get("resumable", True):
                self._stored = max(self._stored, event["outer_step"])
            case "sync_committed" | "caught_up" | "heal_finished" if _key(event) not in self._ended:
                self._steps[_key(event)] = event["outer_step"]
                self._alone = {key: step for key, step in self._alone.items() if step > event["outer_step"]}
            case "fenced" | "state_dropped":
                self._steps.pop(_key(event), None)
            case "replica_left":
                self._left.add(_key(event))
            case "fault_injected" if event.get("kind") == "replica_actor" and self._orphans_write:
                self._orphans.add(_key(event))
            case "fault_injected" if event.get("kind") not in _SURVIVED:
                self._faulted.add(_key(event))
            case "replica_removed":
                self._end(_key(event), gracefully=True)
            case "failure_detected":
                self._end(_key(event), gracefully=event.get("cause") == "preempted" and not event.get("signal"))

    def above(self, outer_step: int) -> str:
        """Name a later commit that could have been kept, with its holder; empty if there is none."""
        no_commit = _HeldCommit(0, IncarnationKey(0, 0))
        step, (replica, incarnation) = max(
            self._writable_commits(), key=lambda commit: commit.outer_step, default=no_commit
        )
        if step > max(outer_step, self._stored):
            return f"replica {replica} incarnation {incarnation} held outer step {step} and was not killed"
        return f"outer step {self._stored} was written" if self._stored > outer_step else ""

    def _begin_from(self, stored: int) -> None:
        self._steps, self._unwritten, self._alone, self._stored = {}, [], {}, stored

    def _writable_commits(self) -> list[_HeldCommit]:
        living = self._steps | {key: step for key, step in self._alone.items() if key in self._orphans}
        return [*self._unwritten, *(_HeldCommit(step, key) for key, step in living.items() if key not in self._faulted)]

    def _end(self, key: IncarnationKey, *, gracefully: bool) -> None:
        """End an incarnation. If it drained or is an orphan, it must write a commit that no living peer has."""
        self._ended.add(key)
        step = self._steps.pop(key, 0)
        if all(other < step for other in self._steps.values()):
            self._alone[key] = step
            if gracefully and key in self._left:
                self._unwritten.append(_HeldCommit(step, key))


_CHECKS = {
    "I1": anchors_agree,
    "I3": no_step_is_lost,
    "I4": one_heal_per_join,
    "I6": no_joiner_starts_from_scratch,
    "I7": failures_are_explained,
    "quorum": quorum_ids_rise,
    "evaluation": one_evaluates_for_all,
    "requests": requests_end_once,
    "last_commit": last_commit_is_kept,
}

_SURVIVED = frozenset({"nan", "garbage", "bitflip", "slow", "lighthouse"})
"""Kinds of faults that end no incarnation."""

_NEEDED: Mapping[str, tuple[str, ...]] = {"signal": ("signal",), "exception": ("error", "traceback")}


def _key(event: Record) -> IncarnationKey:
    return IncarnationKey(event["replica"], event.get("incarnation", 0))


def _named(event: Record) -> str:
    replica, incarnation = _key(event)
    return f"replica {replica} incarnation {incarnation}"
