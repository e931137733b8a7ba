"""What a seed draws: the parts of a script, its sizes, and the steps of its faults."""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Literal

from scripts.check_loops.parts import data, models, objects, optimizers, runs
from scripts.check_loops.parts.part import Group, Part

GROUPS = (
    runs.RANKS, runs.FAULTS, runs.ACCUMULATION, runs.STAGES, runs.LENGTHS, runs.SETTINGS,
    data.DATA, data.WORKERS, data.CHANGES, data.REPEATS,
    models.LOSSES, models.PASSES, models.WEIGHTS, models.PARAMETERS, models.BUFFERS,
    optimizers.OPTIMIZERS, optimizers.SCHEDULES, optimizers.CLIPPING,
    objects.AVERAGES, objects.STATE, objects.EXIT_WORK,
)  # fmt: skip
"""In the order of the draw, and of their lines in a script."""
PARTS = {part.name: part for group in GROUPS for part in group.parts}

_STEPS, _STEPS_OF_FAULT = 30, 7
_KILL_POINTS = ("step", "reduce", "vote", "commit")


@dataclass(frozen=True)
class Recipe:
    """All that the script and the run of a seed are made from. The fields with defaults are set by parts."""

    seed: int
    parts: tuple[Part, ...]
    batch: int
    samples: int
    first_fault_step: int
    kill_point: str
    killed_rank: int
    """Counted around the replica's ranks."""

    replicas: int = 2
    faults: tuple[str, ...] = ()
    """Each is ``kill REPLICA``, ``scale REPLICAS`` or ``resume``."""
    ranks: int = 1
    wrapper: Literal["", "ddp", "fsdp", "accelerate"] = ""
    accumulate: int = 1
    stages: tuple[str, ...] = ("",)
    """The lines with which each begins."""
    keeps_optimizer: bool = False
    """Whether later stages go on with the optimizers and the schedule of the first."""
    keeps_data: bool = False
    """Whether they read the first one's loader or stream. Each must begin it anew, so the plain loop makes another."""
    counts_epochs: bool = False
    has_given_length: bool = False
    """Whether ``--training.steps`` gives the stages their length, rather than the script."""
    evaluates: bool = False
    kind: Literal["dataset", "loader", "stream"] = "dataset"
    is_split_by_rank: bool = False
    workers: int = 0
    repeat: int = 1
    scale: float = 1.0
    counts: str = ""
    """An expression for each sample's weight; empty: the loss is a mean."""
    has_unused: bool = False
    clip: str = ""

    @property
    def names(self) -> list[str]:
        return [part.name for part in self.parts]

    @property
    def lengths(self) -> list[int]:
        """The steps of each stage."""
        count = len(self.stages)
        return [_STEPS // count + (0 if self.has_given_length else 2 * number) for number in range(count)]


def draw(seed: int, *, wanted: Collection[str] = (), unwanted: Collection[str] = ()) -> Recipe:
    """Return a seed's recipe. It has the ``wanted`` parts, and no ``unwanted`` part or trait."""
    forced = [PARTS[name] for each in wanted for name in (each, *PARTS[each].needs)]
    ban = Part("", excludes=tuple(unwanted))
    parts: list[Part] = []
    for group in GROUPS:
        # With a generator for each group, a seed keeps its other parts when one is added or left out.
        parts += _draw_group(group, random.Random(f"{seed} {group.name}"), forced, [ban, *parts, *_bans(parts)])
    values: dict[str, Any] = {name: value for part in parts for name, value in part.values.items()}
    chance = random.Random(seed)
    batch = chance.choice((6, 8))
    return Recipe(
        seed=seed,
        parts=tuple(parts),
        batch=batch,
        # The last batch of an epoch is short, but long enough for a batch norm, also on each of two ranks.
        samples=batch * chance.randrange(7, 14) - 1,
        first_fault_step=chance.randrange(2, _STEPS - _STEPS_OF_FAULT * len(values["faults"])),
        kill_point=chance.choice(_KILL_POINTS),
        killed_rank=chance.randrange(2),
        **values,
    )


def _bans(parts: list[Part]) -> list[Part]:
    """What a later pass of another rank finds in a buffer depends on whether DDP accumulates under ``no_sync``."""
    present = {word for part in parts for word in (part.name, *part.traits)}
    return [Part("", excludes=("reads_buffer",))] if {"ddp_on_two_ranks", "accumulation"} <= present else []


def _draw_group(group: Group, chance: random.Random, forced: list[Part], earlier: list[Part]) -> list[Part]:
    count = chance.choice(group.counts)
    chosen = [part for part in group.parts if part in forced]
    # Sorting by these keys draws by the shares, without putting back.
    for part in sorted(group.parts, key=lambda part: chance.expovariate(part.share)):
        is_possible = all(map(part.fits, (*earlier, *forced, *chosen))) and all(PARTS[n] in earlier for n in part.needs)
        if len(chosen) < count and part not in chosen and is_possible:
            chosen.append(part)
    return sorted(chosen, key=group.parts.index)
