"""Draw a checkpoint trial from a seed (writers, kill points, file damage), and judge its result."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from enum import Enum


class Phase(Enum):
    """The parts of a write in their order. All but ``TENSORS`` are the leading rank's."""

    LEFTOVERS = "leftovers"
    TENSORS = "tensors"
    METADATA = "metadata"
    MANIFEST = "manifest"
    RENAME = "rename"
    OLD = "old"


_DEATHS: Mapping[str, str] = {
    "leftovers": "a writer dies while it removes what the last one left half written",
    "tensors": "it dies while the ranks write their tensors",
    "metadata": "it dies while torch lists what the tensors are",
    "manifest": "it dies while the manifest is written",
    "rename": "it dies right before or after the checkpoint is put in its place",
    "old": "it dies while old checkpoints are removed",
}
TRUNCATE, FLIP = "truncate", "flip"
TROUBLES: Mapping[str, str] = {
    **_DEATHS,
    TRUNCATE: "a writer dies, and the newest checkpoint is cut short",
    FLIP: "a writer dies, and one bit of the newest checkpoint is flipped",
}
"""By name."""

RANKS = 2
"""Of the replica that writes."""
INTERVAL = 10
"""Inner steps from one checkpoint to the next."""

_MOST_KEPT = 3
_OPERATIONS: Mapping[Phase, int] = {
    Phase.LEFTOVERS: 5,
    Phase.METADATA: 1,
    Phase.MANIFEST: 2,
    Phase.RENAME: 2,
    Phase.OLD: 9,
}
"""File operations per phase; the minimum for the last phase. A kill planned for an operation that never comes happens
when the next phase begins.
"""
_LONGEST_LAG_S = 0.004
_LONGEST_ORPHANAGE_S = 0.15


@dataclass(frozen=True, kw_only=True)
class Moment:
    """When a rank dies."""

    phase: Phase
    operation: int
    """It dies before this file operation of the phase, counted from 0."""
    share: float = 0.0
    """Of its tensors' bytes that are in its file by then; in TENSORS, instead of an operation."""
    lag_s: float = 0.0
    """Seconds from there to its death."""
    rank: int = 0
    orphaned_s: float = 0.0
    """Seconds for which the other rank outlives it."""

    def __str__(self) -> str:
        where = f"{self.share:.0%}" if self.phase is Phase.TENSORS else f"operation {self.operation}"
        lag = f" + {1000 * self.lag_s:.1f} ms" if self.lag_s else ""
        return f"rank {self.rank} in {self.phase.value} at {where}{lag}"


@dataclass(frozen=True, kw_only=True)
class Life:
    """One incarnation that writes."""

    slot: int
    incarnation: int
    completed: tuple[int, ...] = ()
    """Steps whose checkpoints it writes to the end, one after the other."""
    doomed: int = 0
    """Step of the checkpoint in whose writing it dies."""
    death: Moment | None = None
    """None: it ends well."""

    def __str__(self) -> str:
        death = "" if self.death is None else f" dies: {self.death}"
        return f"replica {self.slot}.{self.incarnation}{death}"


@dataclass(frozen=True, kw_only=True)
class Damage:
    """Damage to one file of the newest checkpoint."""

    file: float
    """Which of its files, in the order of their names: a share of their number."""
    position: float
    """Where in it: a share of its bytes."""
    bit: int | None
    """The one that is flipped there; None: the file ends there."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """One trial: lives, one after the other."""

    trouble: str
    seed: int
    keep: int
    """Snapshots that stay."""
    lives: tuple[Life, ...]
    damage: Damage | None = None
    """After the last death."""

    def __str__(self) -> str:
        return f"keep {self.keep}; {'; '.join(map(str, self.lives))}"

    @property
    def deaths(self) -> int:
        return sum(life.death is not None for life in self.lives)


@dataclass(frozen=True, kw_only=True)
class ResumePoint:
    """The checkpoint from which a run would resume."""

    step: int
    """0: there is nothing."""
    differences: tuple[str, ...] = ()
    """Differences from the state written for that step."""
    skip_reasons: tuple[str, ...] = ()
    """Why newer ones were passed over."""


@dataclass(frozen=True, kw_only=True)
class Inspection:
    """The folder of the checkpoints, after a life or a damage."""

    after: Life
    listed: tuple[int, ...]
    """Steps of the checkpoints that are there, whole or not."""
    reported: tuple[int, ...]
    """Steps that any writer has reported as written, oldest first."""
    resume_point: ResumePoint
    stagings: tuple[int, ...]
    """Slots of the half written ones."""
    died: Phase | None = None
    """Phase in which the writer died."""
    damaged: str = ""
    """The file of the newest one that was damaged just now."""
    illegible: int = 0
    """Step of the one whose manifest was damaged, now or before."""


def draw(trouble: str, seed: int) -> Plan:
    """The trial of that seed."""
    chance = random.Random(f"{trouble} {seed}")
    damaging = trouble in (TRUNCATE, FLIP)
    keep = chance.randint(2 if damaging else 1, _MOST_KEPT)
    phase = chance.choice([phase for phase in Phase if phase is not Phase.LEFTOVERS]) if damaging else Phase(trouble)
    writers = _Writers(chance)
    # Damage needs two checkpoints, so that a valid one remains. Removing an old one needs ``keep``.
    before = keep if phase is Phase.OLD else chance.randint(2 if damaging else 0, keep)
    if phase is Phase.LEFTOVERS:
        # A writer that has begun a file leaves it behind.
        writers.die(0, before, chance.choice((Phase.METADATA, Phase.MANIFEST)))
        before = 0
    writers.die(0, before, phase)
    if chance.random() < 0.5:
        writers.die(chance.randrange(2), 0, chance.choice((Phase.TENSORS, Phase.METADATA, Phase.MANIFEST)))
    # Another replica may be the one that writes on, beside what the dead one has left.
    for slot in chance.sample((0, 1), 2):
        writers.write(slot)
    damage = None
    if damaging:
        bit = chance.randrange(8) if trouble == FLIP else None
        damage = Damage(file=chance.random(), position=chance.random(), bit=bit)
    return Plan(trouble=trouble, seed=seed, keep=keep, lives=tuple(writers.lives), damage=damage)


class _Writers:
    """The lives that were drawn so far."""

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance
        self._step = 0
        self.lives: list[Life] = []

    def die(self, slot: int, completed: int, phase: Phase) -> None:
        """One more life, which dies after so many whole checkpoints."""
        chance, by_size = self._chance, phase is Phase.TENSORS
        moment = Moment(
            phase=phase,
            operation=0 if by_size else chance.randrange(_OPERATIONS[phase]),
            share=chance.random() if by_size else 0.0,
            lag_s=0.0 if by_size else chance.choice((0.0, 0.0, chance.uniform(0.0, _LONGEST_LAG_S))),
            rank=chance.randrange(RANKS) if by_size else 0,
            orphaned_s=chance.choice((0.0, chance.uniform(0.0, _LONGEST_ORPHANAGE_S))),
        )
        self._add(slot, [self._next() for _ in range(completed)], moment)

    def write(self, slot: int) -> None:
        """One more life, which writes a checkpoint and ends well."""
        self._add(slot, [self._next()], None)

    def _add(self, slot: int, completed: Sequence[int], death: Moment | None) -> None:
        incarnation = sum(life.slot == slot for life in self.lives)
        doomed = 0 if death is None else self._next()
        life = Life(slot=slot, incarnation=incarnation, completed=tuple(completed), doomed=doomed, death=death)
        self.lives.append(life)

    def _next(self) -> int:
        self._step += INTERVAL
        return self._step


def judge(plan: Plan, inspections: Sequence[Inspection]) -> list[str]:
    """Return all violations, one sentence each. The inspections are in the order of the lives."""
    violations: list[str] = []
    for inspection in inspections:
        violations += [f"after {inspection.after}: {complaint}" for complaint in _complaints(inspection)]
    if inspections and inspections[-1].after == plan.lives[-1]:
        # Both slots have written once more since the last death.
        last = inspections[-1]
        if last.stagings:
            violations.append(f"half written checkpoints of slots {', '.join(map(str, last.stagings))} are left")
        left = _left({step for inspection in inspections for step in inspection.listed}, plan.keep, last.illegible)
        if last.listed != left:
            violations.append(f"the checkpoints of steps {left} should have stayed, and there are {last.listed}")
    return violations


def _left(steps: Set[int], keep: int, illegible: int) -> tuple[int, ...]:
    """Return the steps that should remain after cleanup. An unreadable manifest does not count as kept."""
    left: list[int] = []
    for step in sorted(steps, reverse=True):
        if keep <= 0:
            break
        left.append(step)
        keep -= step != illegible
    return tuple(reversed(left))


def _complaints(inspection: Inspection) -> list[str]:
    life, resume_point, complaints = (
        inspection.after,
        inspection.resume_point,
        list(inspection.resume_point.differences),
    )
    intact = inspection.listed[:-1] if inspection.damaged else inspection.listed
    newest = intact[-1] if intact else 0
    if resume_point.step != newest:
        names = f"step {resume_point.step}" if resume_point.step else "nothing"
        complaints.append(
            f"{names} was found and not step {newest}; passed over: {'; '.join(resume_point.skip_reasons) or '-'}"
        )
    if inspection.damaged and not any(inspection.damaged in text for text in resume_point.skip_reasons):
        complaints.append(f"no error named the damaged file {inspection.damaged}")
    if intact and not inspection.damaged and resume_point.step == newest and resume_point.skip_reasons:
        complaints.append(f"a sound checkpoint was passed over: {'; '.join(resume_point.skip_reasons)}")
    if inspection.reported and inspection.reported[-1] > max(inspection.listed, default=0):
        complaints.append(f"the checkpoint of step {inspection.reported[-1]} was written and is gone")
    if inspection.died is Phase.OLD and life.doomed not in inspection.listed:
        complaints.append(f"old checkpoints were removed before that of step {life.doomed} was in its place")
    if life.death is not None and inspection.died is None:
        complaints.append("it did not die")
    if life.death is None and life.slot in inspection.stagings:
        complaints.append("what this slot had left half written is still there")
    return complaints
