"""The complete specification of a world, from which it can be reproduced."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from elastic_train.config import DilocoConfig, FaultSpec
from elastic_train.diloco.schedule import OuterSchedule

HOST = "127.0.0.1"
DAMAGE = ("nan", "garbage", "bitflip")
"""The kinds of faults that change a replica's state."""


def fast_config(**settings: object) -> DilocoConfig:
    """An outer sync of short intervals and short timeouts; ``settings`` are keys of ``[diloco]``."""
    values: dict[str, object] = {"sync_every": 10, "timeout_s": 2.0, "bucket_mb": 1, "quorum_timeout_s": 60.0}
    return DilocoConfig(**{**values, **settings})  # type: ignore[arg-type]


@dataclass(frozen=True, kw_only=True)
class Outage:
    """What is wrong with some slots for a while."""

    hung: frozenset[int] = frozenset()
    """They stand still in an inner step. Their other threads go on, and no watchdog ends them."""
    apart: frozenset[int] = frozenset()
    """They are cut from the other replicas."""
    unheard: frozenset[int] = frozenset()
    """They are cut from Lighthouse and registry."""
    draining: frozenset[int] = frozenset()
    """They are asked to leave when it begins, and are restarted once they have. If all are, the world stops instead."""
    killed: frozenset[int] = frozenset()
    """They are killed when it begins. What only they have committed is lost."""
    retired: frozenset[int] = frozenset()
    """They are killed when it begins, and not started again."""
    restarts_lighthouse: bool = False
    """Whether the Lighthouse is killed when it begins."""
    outer_steps: int = 4
    """It ends after so many commits, or after ``longest_s``."""
    longest_s: float = 10.0


@dataclass(frozen=True, kw_only=True)
class WorldSpec:
    """One world. Slots count from 0; what is given by slot has an entry for each."""

    replicas: int = 3
    ranks: int = 1
    """Processes of each replica; from 2 on they shard the model with FSDP."""
    steps: int = 200
    """Inner steps of the run."""
    diloco: DilocoConfig = field(default_factory=fast_config)
    tokens: tuple[int, ...] = (100, 200, 300)
    """Trained in an inner step of DiLoCo."""
    step_s: tuple[float, ...] = (0.004, 0.004, 0.004)
    """Least seconds of an inner step."""
    width: int = 16
    """Of the model's layers; a multiple of ``ranks``."""
    passes: int = 1
    """With averaged gradients: micro-batches of each slot in a step."""
    pause_every: int = 0
    """With averaged gradients: steps after which the quorum ends, as for a checkpoint; 0: never."""
    transfer_s: float = 0.0
    """Seconds that are added to each fetch of a state, or of a piece of one."""
    transfer_timeout_s: float = 10.0
    """As ``peer_ckpt.timeout_s``."""
    faults: tuple[FaultSpec, ...] = ()
    """``step`` is an outer step here: a fault strikes at the first passage of its point at or after it."""
    blames_data: bool = False
    """Whether the data of each slot's first incarnation counts as the cause of its death."""
    outages: tuple[Outage, ...] = ()
    """They follow one another from the outer step ``outages_at`` on."""
    outages_at: int = 3
    lag_s: float = 0.0
    """Seconds from its point to a kill."""
    late: Mapping[int, int] = field(default_factory=dict)
    """Slots that start when the others have reached an outer step, and join. With averaged gradients they are built
    before, since that takes many steps."""
    foreign: frozenset[int] = frozenset()
    """Slots that run another config."""
    lighthouse_ends_at: int | None = None
    """Outer step at which the Lighthouse is killed, and started again at its address."""
    channels: bool = False
    """States travel by process groups, as with ``peer_ckpt.transport = "process_group"``."""
    nccl_like: bool = False
    """The data of syncs travels over ``scripts/testbed/nccl_like.py``."""
    setup_s: float = 0.0
    """Seconds that are added to each set-up of the library that carries the data."""
    heartbeat_timeout_ms: int = 1000
    stall_s: float = 3.5
    """A rank that stalls this long is killed with its replica; longer than ``diloco.timeout_s``."""
    bound_s: float = 60.0
    """Timeout of the whole world, far above the normal duration."""

    def outage(self, number: int) -> Outage:
        """Return the outage of that number, counted from 1; before the first and after the last, a harmless one."""
        return self.outages[number - 1] if 0 < number <= len(self.outages) else Outage()

    @property
    def stops(self) -> bool:
        """Whether all replicas leave before the end of the run."""
        return any(len(outage.draining) == self.replicas for outage in self.outages)

    @property
    def first_slots(self) -> list[int]:
        """The slots whose processes start with the world."""
        return [slot for slot in range(self.replicas) if slot not in self.late or self.averages_gradients]

    def pauses_at(self, outer_step: int) -> bool:
        return self.pause_every > 0 and outer_step % self.pause_every == 0

    @property
    def averages_gradients(self) -> bool:
        """Whether it does so in its first steps, or in all."""
        return self.diloco.averaging == "gradients"

    @property
    def keeps_batch(self) -> bool:
        """Whether survivors train a dead replica's data. The only one does not, if that may be deadly."""
        return self.diloco.constant_batch and not (self.blames_data and self.replicas == 2)

    @property
    def changes_to_diloco(self) -> bool:
        return 0 < self.schedule.diloco_from < self.schedule.outer_steps

    @property
    def damage(self) -> list[FaultSpec]:
        return [fault for fault in self.faults if fault.kind in DAMAGE]

    @property
    def has_finite_damage(self) -> bool:
        """Whether gradients of a damaged state may be averaged, until the replicas compare their hashes."""
        return self.averages_gradients and any(fault.kind != "nan" for fault in self.damage)

    @property
    def schedule(self) -> OuterSchedule:
        return OuterSchedule(
            steps=self.steps,
            sync_every=self.diloco.sync_every,
            fragments=self.diloco.fragments,
            gradient_steps=self.diloco.gradient_steps_of(self.steps),
        )


@dataclass(frozen=True, kw_only=True)
class RankSpec:
    """A process's identity in a world, and the addresses it needs."""

    slot: int
    rank: int
    incarnation: int
    joining: bool
    lighthouse: str
    registry: str
    token: str
    faults: tuple[FaultSpec, ...]
    """Those that have not struck yet."""
