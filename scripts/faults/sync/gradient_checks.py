"""The invariants that averaged gradients add to those of every world. Pure: reads only the world's output."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import pairwise

import numpy as np

from elastic_train.events import Record
from scripts.faults.sync.batches import PASS_TOKENS
from scripts.faults.sync.gradient_oracle import GradientOracle
from scripts.faults.sync.model import Arrays, parameters, shard
from scripts.faults.sync.oracle import Inconsistent, Oracle
from scripts.faults.sync.spec import WorldSpec

Events = Mapping[int, list[Record]]

_TOLERANCES = {"none": 1e-4, "bf16": 2e-2}
_DISTURBANCES = ("sync_retried", "doubt_settled", "fenced", "heal_finished")


def step_violations(spec: WorldSpec, events: Events) -> Iterator[str]:
    """Return the violations that the log shows by itself."""
    steps = _steps(events)
    for record in _all(events, "step_committed"):
        for key in ("participants", "retired", "loss", "grad_norm"):
            if record[key] != (other := steps[record["outer_step"]])[key]:
                yield f"{_name(record)} and {_name(other)} differ in the {key} of step {record['outer_step']}"
    yield from _logged_tokens_add_up(spec, events)
    yield from _nothing_trained_twice(events)
    yield from _one_is_spared(spec, events)
    yield from _no_needless_quorum(spec, events)
    yield from _damage_is_fenced(spec, events)


class Expectation:
    """What the replicas of a world must end with: ``GradientOracle``, and after a change to DiLoCo ``Oracle``."""

    def __init__(self, spec: WorldSpec, events: Events) -> None:
        """
        Raises:
            Inconsistent: the log contradicts itself.
        """
        self._spec = spec
        self._steps = steps = _steps(events)
        self.outer_step = max(steps, default=0) if spec.stops else spec.schedule.diloco_from
        numbers = range(1, self.outer_step + 1)
        if missing := [number for number in numbers if number not in steps]:
            raise Inconsistent(f"no replica has committed the steps {missing}")
        everyone, is_constant = range(spec.replicas), spec.keeps_batch
        oracle = GradientOracle(spec, (everyone if is_constant else steps[n]["participants"] for n in numbers))
        self._metrics, self._state, self._start = oracle.metrics, oracle.state, parameters(spec.width)
        self._tolerance = math.inf if spec.has_finite_damage else _TOLERANCES[spec.diloco.compression]
        self.read = {slot: [samples * PASS_TOKENS, samples] for slot, samples in enumerate(oracle.samples)}
        """By slot: tokens and samples that are in the model."""
        if spec.changes_to_diloco:
            later = Oracle(spec, events, start={name: self._state[name] for name in self._start})
            self.outer_step, self._state = later.outer_step, self._state | later.anchors[-1]
            self.read = {
                slot: [a + b for a, b in zip(self.read[slot], later.read[slot], strict=True)] for slot in everyone
            }

    def metrics_violations(self) -> Iterator[str]:
        """Return the first step with another loss or gradient norm."""
        for number, metrics in enumerate(self._metrics, 1):
            for key, expected in metrics.items():
                if not abs((value := self._steps[number][key]) - expected) <= self._tolerance * expected:
                    yield f"the {key} of step {number} is {value:.6g}, not {expected:.6g}"
                    return

    def expected(self, rank: int) -> Arrays:
        """Return a rank's shards. DiLoCo leaves each replica its own moments."""
        return {
            name: shard(array, rank, self._spec.ranks)
            if array.ndim and name.partition(":")[0] in self._start
            else array
            for name, array in self._state.items()
            if not (self._spec.changes_to_diloco and ":" in name)
        }

    def allowed(self, name: str) -> float:
        """Return how far a tensor may be off: a share of how far it has moved."""
        return self._tolerance * float(np.abs(self._state[name] - self._start.get(name, 0.0)).max())


def _logged_tokens_add_up(spec: WorldSpec, events: Events) -> Iterator[str]:
    """Check that each logged commit has the tokens of all steps since the last that any replica has logged."""
    steps, commits = _steps(events), list(_all(events, "sync_committed"))
    logged = sorted({0, *(commit["outer_step"] for commit in commits if commit["outer_step"] in steps)})
    if steps and logged[-1] != max(steps):
        yield f"no replica has logged the last step, {max(steps)}"
    for before, number in pairwise(logged):
        between = [steps[n]["participants"] for n in range(before + 1, number + 1) if n in steps]
        slots = sum(spec.replicas if spec.keeps_batch else len(participants) for participants in between)
        tokens = slots * spec.passes * PASS_TOKENS
        for commit in commits:
            if commit["outer_step"] == number and commit["all_tokens"] != tokens:
                yield f"{_name(commit)} has logged {commit['all_tokens']} tokens at step {number}, not {tokens}"


def _nothing_trained_twice(events: Events) -> Iterator[str]:
    """Check that a replica keeps its gradients when an attempt fails, unless it is fenced."""
    fenced = {_name(record) for record in _all(events, "fenced")}
    passes = Counter((_name(r), r["outer_step"], tuple(r["micro_batch"])) for r in _all(events, "trained"))
    for (name, number, micro_batch), count in passes.items():
        if count > 1 and name not in fenced:
            yield f"{name} has trained the micro-batch {micro_batch} of step {number} {count} times"


def _one_is_spared(spec: WorldSpec, events: Events) -> Iterator[str]:
    """Check that the lowest survivor trains no data that may be deadly, until that replica has trained again."""
    for slot in {fault.replica for fault in spec.faults if spec.blames_data}:
        spared = min(set(range(spec.replicas)) - {slot})
        later = [r["outer_step"] for r in events[slot] if r["event"] == "step_committed" and r["incarnation"]]
        for record in _all(events, "trained"):
            is_back = record["outer_step"] > min(later, default=math.inf)
            if record["replica"] == spared and record["micro_batch"][0] == slot and not is_back:
                yield f"{_name(record)} has trained the data of replica {slot} in step {record['outer_step']}"


def _no_needless_quorum(spec: WorldSpec, events: Events) -> Iterator[str]:
    """Check that a step has a new quorum only if its members have changed, or something has happened beside it."""
    steps = _steps(events)
    disturbed = {record["outer_step"] for name in _DISTURBANCES for record in _all(events, name)}
    disturbed |= {record["at"] for record in _all(events, "fault_injected")}
    # A replica that stops as it asks for a quorum makes the others offer some, at growing distances.
    has_silent = any((fault.point, fault.kind) == ("quorum", "stop") for fault in spec.faults)
    offers = spec.diloco.sync_every.bit_length() + len(steps) // spec.diloco.sync_every if has_silent else 0
    for before, step in ((steps[number - 1], steps[number]) for number in sorted(steps) if number - 1 in steps):
        number = step["outer_step"]
        is_same = all(before[key] == step[key] for key in ("members", "participants", "retired"))
        is_calm = disturbed.isdisjoint(range(number - 2, number + 1)) and not spec.pauses_at(number - 1)
        if step["quorums"] and is_same and is_calm and not spec.has_finite_damage and (offers := offers - 1) < 0:
            yield f"step {number} had a new quorum, though its members {step['members']} were those of the step before"


def _damage_is_fenced(spec: WorldSpec, events: Events) -> Iterator[str]:
    """Check that exactly the damaged replicas are fenced for it, at the latest by the next comparison of hashes."""
    fences = {record["replica"]: record for record in _all(events, "fenced") if record["cause"] != "behind"}
    for fault in spec.damage:
        fence = fences.pop(fault.replica, None)
        if fence is None or fence["outer_step"] > fault.step + spec.diloco.sync_every:
            yield f"replica {fault.replica} was not fenced in time after {fault}"
    yield from (f"nothing damaged {_name(fence)}, and it was fenced: {fence['cause']}" for fence in fences.values())


def _steps(events: Events) -> dict[int, Record]:
    """Return a record of each committed step, by its number."""
    return {record["outer_step"]: record for record in _all(events, "step_committed")}


def _all(events: Events, name: str) -> Iterator[Record]:
    return (record for records in events.values() for record in records if record["event"] == name)


def _name(record: Record) -> str:
    return f"replica {record['replica']}.{record['incarnation']}"
