"""Invariants of a world under any fault. Pure: reads only the world's output."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from elastic_train.config import FaultSpec
from elastic_train.events import Record
from scripts.faults.sync.gradient_checks import Expectation, step_violations
from scripts.faults.sync.oracle import Inconsistent, Oracle
from scripts.faults.sync.positions import read_by
from scripts.faults.sync.spec import WorldSpec
from scripts.faults.sync.world import WorldResult


def violations_of(spec: WorldSpec, result: WorldResult) -> list[str]:
    """Return all violations, one sentence each."""
    violations = [result.unfinished] if result.unfinished else []
    violations += [f"left behind: {process}" for process in result.left]
    violations += _no_other_deaths(result)
    violations += _same_anchors(_without_damaged(spec, result.events))
    violations += _same_groups(result.events)
    violations += _nothing_lost(result.events)
    violations += _no_idle_commits(spec, result.events)
    if spec.averages_gradients:
        violations += step_violations(spec, result.events)
    last_events = {"replica_finished", "replica_left"} if spec.stops else {"replica_finished"}
    finished = {
        slot: record for slot, records in result.events.items() for record in records if record["event"] in last_events
    }
    expected = set(range(spec.replicas)).difference(spec.foreign, *(outage.retired for outage in spec.outages))
    if spec.stops:
        expected -= {end.slot for end in result.ends}
        violations += _no_commit_of_latecomers(result.events)
    violations += [f"replica {slot} did not finish" for slot in sorted(expected - finished.keys())]
    if not violations:
        violations += _same_as_oracle(spec, result, finished)
    return violations


def _no_other_deaths(result: WorldResult) -> Iterator[str]:
    """Check that only killed or refused replicas ended."""
    for end in result.ends:
        own_records = [record for record in result.events[end.slot] if record["incarnation"] == end.incarnation]
        if any(
            record["event"] == "refused" or (record["event"] == "fault_injected" and _kills(record["fault"]))
            for record in own_records
        ):
            continue
        error = next((record["error"] for record in own_records if record["event"] == "rank_failed"), "")
        yield f"nothing struck it, and it ended: {end} {error}"


def _kills(fault: str) -> bool:
    return FaultSpec.parse(fault).kind in ("kill", "stop")


def _without_damaged(spec: WorldSpec, events: dict[int, list[Record]]) -> dict[int, list[Record]]:
    """Leave out what a replica logs between finite damage and its fence. Averaged gradients find that late."""
    if not spec.has_finite_damage:
        return events
    sound: dict[int, list[Record]] = {slot: [] for slot in events}
    for slot, records in events.items():
        is_damaged = False
        for record in records:
            is_damaged = record["event"] == "fault_injected" or (is_damaged and record["event"] != "fenced")
            if not is_damaged:
                sound[slot].append(record)
    return sound


def _same_anchors(events: dict[int, list[Record]]) -> Iterator[str]:
    """Check that all replicas at an outer step have the same anchor, momentum and participants."""
    states: dict[int, tuple[str, str]] = {}
    members: dict[int, Sequence[int]] = {}
    for slot, records in events.items():
        for record in records:
            if "anchor_hash" not in record:
                continue
            step, label = record["outer_step"], f"replica {slot}.{record['incarnation']}"
            other, state = states.setdefault(step, (label, record["anchor_hash"]))
            if state != record["anchor_hash"]:
                yield f"{label} and {other} have different anchors at outer step {step}"
            if (
                record["event"] == "sync_committed"
                and members.setdefault(step, record["participants"]) != (record["participants"])
            ):
                yield f"{label} says that {record['participants']} committed outer step {step}, not {members[step]}"


def _same_groups(events: dict[int, list[Record]]) -> Iterator[str]:
    """Check that all members of a quorum took a prepared group, or none did."""
    first: dict[tuple[int, int], Record] = {}
    for setup in (record for records in events.values() for record in records if record["event"] == "group_made"):
        other = first.setdefault((setup["key"], setup["rank"]), setup)
        if other["prepared"] != setup["prepared"]:
            yield f"only one of replicas {other['replica']} and {setup['replica']} took the prepared group of a quorum"


def _nothing_lost(events: dict[int, list[Record]]) -> Iterator[str]:
    """Replicas that were never unfit have given all that they trained."""
    for slot, records in events.items():
        for incarnation in sorted({record["incarnation"] for record in records}):
            own_records = [record for record in records if record["incarnation"] == incarnation]
            names = {record["event"] for record in own_records}
            if "replica_finished" not in names or "fenced" in names:
                continue
            contributed = sum(
                record["tokens"] for record in own_records if record["event"] in ("sync_committed", "caught_up")
            )
            trained = next(record["tokens"] for record in own_records if record["event"] == "replica_finished")
            if contributed != trained:
                yield f"replica {slot}.{incarnation} trained {trained} tokens and gave {contributed}"


def _no_idle_commits(spec: WorldSpec, events: dict[int, list[Record]]) -> Iterator[str]:
    """Check that an outer step which stands for inner steps has tokens."""
    for commit in _commits(events):
        if not commit["all_tokens"] and spec.schedule.quota(commit["outer_step"] - 1):
            yield f"{commit['participants']} committed outer step {commit['outer_step']} without a token"


def _no_commit_of_latecomers(events: dict[int, list[Record]]) -> Iterator[str]:
    """Check that no commit of a world that stops lacks all members of the one before."""
    members = {commit["outer_step"]: set(commit["participants"]) for commit in _commits(events)}
    for step, slots in members.items():
        if slots.isdisjoint(members.get(step - 1, slots)):
            yield f"{sorted(slots)} committed outer step {step} after all members of the last had left"


def _commits(events: dict[int, list[Record]]) -> Iterator[Record]:
    return (record for records in events.values() for record in records if record["event"] == "sync_committed")


def _same_as_oracle(spec: WorldSpec, result: WorldResult, finished: dict[int, Record]) -> Iterator[str]:
    try:
        oracle = Expectation(spec, result.events) if spec.averages_gradients else Oracle(spec, result.events)
    except Inconsistent as error:
        yield str(error)
        return
    if isinstance(oracle, Expectation):
        yield from oracle.metrics_violations()
    last = oracle.outer_step
    if not spec.stops and last != spec.schedule.outer_steps:
        yield f"{last} outer steps were committed, not {spec.schedule.outer_steps}"
    finished = {slot: record for slot, record in finished.items() if record["outer_step"] == last}
    if not finished:
        yield f"no replica has ended with outer step {last}"
    bits: dict[tuple[int, str], tuple[int, bytes]] = {}
    for (slot, rank), arrays in sorted(result.states.items()):
        if slot not in finished:
            continue
        for name, expected in oracle.expected(rank).items():
            if (array := arrays.get(name)) is None:
                yield f"rank {rank} of replica {slot} lacks {name}"
                continue
            other, same = bits.setdefault((rank, name), (slot, array.tobytes()))
            if same != array.tobytes():
                yield f"{name} of rank {rank} is not the same on replicas {other} and {slot}"
            off, allowed = float(np.abs(array - expected).max()), oracle.allowed(name)
            if not off <= allowed:
                yield f"{name} of rank {rank} of replica {slot} is off by {off:.2e}; {allowed:.2e} is allowed"
    tables = {slot: record["positions"] for slot, record in finished.items()}
    for slot, positions in tables.items():
        if positions != next(iter(tables.values())):
            yield f"replica {slot} has other data positions than replica {next(iter(tables))}"
        for reader, (tokens, samples) in oracle.read.items():
            if read_by(positions, reader) != (tokens, samples):
                contributed = read_by(positions, reader)
                yield f"replica {slot} has {contributed} tokens and samples of slot {reader}, not {(tokens, samples)}"
