"""Generate a synthetic run log of any size, to test the views.

Replicas train, sync every interval, are sometimes killed, and heal from a donor. One of them logs the data read,
evaluations and checkpoints. Now and then a step's loss spikes.
"""

from __future__ import annotations

import json
import math
import random
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from elastic_train.events import Record

STEP_S = 1.5
SYNC_EVERY = 20
INTERVAL_S = STEP_S * SYNC_EVERY
_BEGINS_S = 6.0
STEP_TOKENS = 16_384
"""Of one replica."""
_EVALUATE_EVERY = 5
_SAVE_EVERY = 25
"""In outer steps."""
_SPIKES = 1e-5
_WRITTEN_AT_ONCE = 100


@dataclass
class _Replica:
    slot: int
    incarnation: int = 0
    away_until: float = 0.0
    joins: bool = False
    donor: int = 0


@dataclass
class LongLog:
    """A run of so many replicas, one interval after the other."""

    replicas: int
    intervals: int
    start: float
    """Unix seconds."""
    fails: float = 0.02
    """How likely a replica is killed in an interval."""
    seed: int = 0
    events: list[Record] = field(default_factory=list)
    metrics: list[Record] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._all = [_Replica(slot) for slot in range(self.replicas)]
        self._members: list[int] = []
        self._quorum = 0
        self._seq = self._tokens = 0

    def interval(self, number: int) -> None:
        """Adds what happens up to the outer step `number`, counted from 1."""
        chance = random.Random(self.seed * 1_000_003 + number)
        if number == 1:
            self._begin()
        begins = self.start + _BEGINS_S + (number - 1) * INTERVAL_S
        ends = begins + INTERVAL_S
        present = [replica for replica in self._all if replica.away_until <= ends - 1.0]
        away = [replica for replica in self._all if replica.away_until > ends - 1.0]
        for replica in present:
            if not replica.joins and len(present) - len(away) > 2 and chance.random() < self.fails:
                self._fail(replica, begins + chance.uniform(1.0, INTERVAL_S - 1.0), number, chance)
                away.append(replica)
        members = sorted({replica.slot for replica in present} - {replica.slot for replica in away})
        if members != self._members:
            self._members = members
            self._quorum += 1
            for slot in members:
                self._add(ends, "quorum_changed", slot, quorum_id=self._quorum, participants=members)
        loss = round(_loss(number * SYNC_EVERY) + chance.gauss(0, 0.01), 5)
        self._tokens += len(members) * SYNC_EVERY * STEP_TOKENS
        for slot in members:
            self._train(slot, begins, number, chance)
            wait_s, reduce_s = abs(chance.gauss(0.1, 0.15)), abs(chance.gauss(0.35, 0.05))
            if self._all[slot].joins:
                self._all[slot].joins = False
                self._add(ends - 0.01, "joined", slot, outer_step=number, inner_step=number * SYNC_EVERY)
                self._move(ends - 0.01, slot, "JOINING", "RUNNING")
            self._add(
                ends + wait_s + reduce_s,
                "sync_committed",
                slot,
                outer_step=number,
                inner_step=number * SYNC_EVERY,
                participants=members,
                tokens=SYNC_EVERY * STEP_TOKENS,
                all_tokens=len(members) * SYNC_EVERY * STEP_TOKENS,
                wait_s=round(wait_s, 4),
                reduce_s=round(reduce_s, 4),
                bytes=int(chance.gauss(9.0e7, 1e6)),
                loss=loss,
                anchor_hash=f"{number:032x}",
            )
        self._log_after_commit(ends + 1.2, members[number % len(members)], number, loss)

    def extend(self, run_dir: Path, numbers: range) -> None:
        """Append those intervals to the files of a folder."""
        for number in numbers:
            self.interval(number)
            if number % _WRITTEN_AT_ONCE == 0:
                self.write(run_dir)
        self.write(run_dir)

    def write(self, run_dir: Path) -> None:
        """Appends what was added since the last call to the files of that folder."""
        run_dir.mkdir(parents=True, exist_ok=True)
        line = json.JSONEncoder(separators=(",", ":")).encode
        for name, records in (("events.jsonl", self.events), ("metrics.jsonl", self.metrics)):
            records.sort(key=lambda record: record["t"])
            for record in records if name == "events.jsonl" else ():
                self._seq += 1
                record["seq"] = self._seq
            with (run_dir / name).open("a", encoding="utf-8") as file:
                file.write("".join(f"{line(record)}\n" for record in records))
            records.clear()

    def _log_after_commit(self, t: float, slot: int, number: int, loss: float) -> None:
        steps = {"outer_step": number, "inner_step": number * SYNC_EVERY}
        source = {"name": "text", "tokens": self._tokens, "epochs": self._tokens / 1e12, "planned_epochs": 1.0}
        self._add(t, "data_read", slot, outer_step=number, sources=[source])
        if number % _EVALUATE_EVERY == 0:
            self._add(t + 2, "validated", slot, **steps, loss=round(loss + 0.05, 5), tokens=1 << 20, duration_s=2.0)
        if number % _SAVE_EVERY == 0:
            self._add(t + 3, "checkpoint_saved", slot, **steps, path=f"checkpoint/step-{number * SYNC_EVERY}")

    def _begin(self) -> None:
        self.events.append(
            {
                "t": self.start,
                "event": "run_started",
                "replicas": self.replicas,
                "procs_per_replica": 1,
                "steps": self.intervals * SYNC_EVERY,
                "tokens": self.intervals * SYNC_EVERY * self.replicas * STEP_TOKENS,
                "name": f"{self.replicas}-replicas",
                "run_dir": "",
                "config_digest": "",
            }
        )
        for slot in range(self.replicas):
            ready = self.start + 3.0 + 2.0 * slot / self.replicas
            self._move(self.start, slot, "PENDING", "STARTING")
            self._add(ready, "replica_ready", slot)
            self._move(ready, slot, "STARTING", "JOINING")
            self._move(self.start + _BEGINS_S, slot, "JOINING", "RUNNING")
            self._add(self.start + _BEGINS_S + STEP_S, "first_step", slot, inner_step=1)

    def _fail(self, replica: _Replica, t: float, number: int, chance: random.Random) -> None:
        slot, step = replica.slot, (number - 1) * SYNC_EVERY + int((t - self.start - _BEGINS_S) / STEP_S) % SYNC_EVERY
        self._train(slot, t - INTERVAL_S, number, chance, until=t)
        if chance.random() < 0.5:
            self._add(t, "fault_injected", slot, rank=0, kind="kill", point="step", spec=f"{slot}.0@{step}:kill")
        noticed = t + chance.uniform(0.1, 0.5)
        self._add(
            noticed, "failure_detected", slot, cause="signal", signal="SIGKILL", rank=0, step=step, detect_s=noticed - t
        )
        self._move(noticed, slot, "RUNNING", "BACKOFF")
        replica.incarnation += 1
        up, built = noticed + chance.uniform(0.2, 1.0), noticed + chance.uniform(2.0, 6.0)
        took_s = chance.uniform(0.5, 3.0)
        donor = chance.choice([peer.slot for peer in self._all if peer.away_until <= t and peer is not replica])
        self._add(noticed, "restart_scheduled", slot, level="restart_in_place", delay_s=0.0)
        self._move(noticed + 0.01, slot, "BACKOFF", "STARTING")
        self._add(up, "procs_started", slot, pids=[4000 + slot], standby=chance.random() < 0.7)
        self._add(built, "replica_ready", slot)
        self._move(built, slot, "STARTING", "JOINING", "HEALING")
        self._add(built, "donor_selected", slot, donors=[donor], outer_step=number - 1)
        self._add(built, "heal_started", slot)
        healed = built + took_s
        self._add(
            healed,
            "heal_finished",
            slot,
            donors=[donor],
            source="peers",
            outer_step=number - 1,
            bytes=1_200_000_000,
            duration_s=round(took_s, 3),
        )
        self._move(healed, slot, "HEALING", "JOINING")
        self._add(healed + STEP_S, "first_step", slot, inner_step=step + 1)
        replica.away_until, replica.joins = healed + STEP_S, True

    def _train(self, slot: int, begins: float, number: int, chance: random.Random, until: float = math.inf) -> None:
        for step in (SYNC_EVERY // 2, SYNC_EVERY):
            t, nominal = begins + step * STEP_S, (number - 1) * SYNC_EVERY + step
            if max(t, self._all[slot].away_until) > until or t < self._all[slot].away_until:
                continue
            self.metrics.append(
                {
                    "t": t + chance.uniform(-0.05, 0.0),
                    "replica": slot,
                    "incarnation": self._all[slot].incarnation,
                    "step": nominal,
                    "outer_step": number - 1,
                    "loss": round(_loss(nominal) + chance.gauss(0, 0.06) + 4 * (chance.random() < _SPIKES), 5),
                    "grad_norm": round(abs(chance.gauss(1.0, 0.2)), 4),
                    "lr": 3e-4,
                    "tokens": nominal * STEP_TOKENS,
                    "tps": (tps := round(chance.gauss(32_000, 600), 1)),
                    "tflops": round(0.012 * tps, 2),
                    "mfu": round(1.2 * tps / 989, 2),
                }
            )

    def _move(self, t: float, slot: int, *path: str) -> None:
        for before, after in pairwise(path):
            self._add(t, "replica_state", slot, **{"from": before, "to": after})

    def _add(self, t: float, name: str, slot: int, **fields: object) -> None:
        # Failure events belong to the failed incarnation, later events to the next one.
        number = self._all[slot].incarnation
        self.events.append({"t": round(t, 4), "event": name, "replica": slot, "incarnation": number, **fields})


def _loss(step: int) -> float:
    return 2.4 + 8.2 / math.pow(1 + step / 60, 0.55)
