"""A schedule: the settings of a run and the faults that hit it, drawn from one seed."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from functools import cache
from typing import Any

from elastic_train.config import RunConfig
from elastic_train.config.load import load_config
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.orchestrator.saves import LONGEST_UNSAVED_S
from scripts.testbed.launched_run import ROOT

SHORT_TIMEOUTS = {
    "diloco.timeout_s": "3",
    "diloco.connect_timeout_s": "1",
    "diloco.max_retries": "4",
    "lighthouse.heartbeat_timeout_ms": "1000",
    "lighthouse.silence_timeout_s": "3",
    "orchestrator.drain_timeout_s": "3",
    "orchestrator.finish_timeout_s": "6",
    "orchestrator.start_timeout_s": "20",
    "peer_ckpt.idle_timeout_s": "1",
    "peer_ckpt.timeout_s": "6",
    "recovery.hang_timeout_s": "12",
    "recovery.host_timeout_s": "1.5",
    "recovery.isolation_timeout_s": "4.5",
    "recovery.preemption_grace_s": "2",
    "recovery.silence_timeout_s": "8",
    "recovery.stop_timeout_s": "1",
}
"""Most schedules have these, as a second of waiting costs about as much to simulate as a second of training."""
_LOSSES = ((0.0, 0.0), (0.0, 1.0), (1.0, 0.0), (-2.5, 0.0), (-2.5, 0.01), (1e-12, 0.0), (1e30, 1e28), (-1e30, 0.0))
"""Each with its noise."""
_POISONED_SYNCS = 18
_STAGED = (3, 4, 6, 15)
"""The remainders by 17 of the seeds whose scripts have several stages."""
_STEPS_OF_A_MOVE = 14
"""That a run needs for a successor to start, to follow averaged gradients, and to train."""


class Kind(StrEnum):
    KILL = "kill"
    """Of a rank."""
    EXCEPTION = "exception"
    PAUSE = "pause"
    """Of a rank, with all its threads."""
    SLOW = "slow"
    """One thread is held up at its next point, as by a slow step. The others answer meanwhile."""
    KILL_ACTOR = "kill_actor"
    PAUSE_HOST = "pause_host"
    LOSE_HOST = "lose_host"
    CUT = "cut"
    """Between a replica and its ``peers``, in both directions."""
    MUTE = "mute"
    """Only from the replica to them."""
    DEAFEN = "deafen"
    """Only from them to the replica."""
    LOSE_ANSWERS = "lose_answers"
    """What they send to the replica is lost, and its connections are reset."""
    DRAIN = "drain"
    PREEMPT = "preempt"
    """A rank gets SIGTERM, and its host is taken away after the grace period."""
    INTERRUPT = "interrupt"
    """Of the whole run, which is then resumed."""
    KILL_LIGHTHOUSE = "kill_lighthouse"
    PAUSE_LIGHTHOUSE = "pause_lighthouse"
    KILL_CONTROLLER = "kill_controller"
    PAUSE_CONTROLLER = "pause_controller"
    PAUSE_RUN = "pause_run"
    """Of all processes on all hosts. They wake up at slightly different times."""
    SUSPEND_JOB = "suspend_job"
    """Of all hosts of a replica, and their scheduler knows it; with a ``value``, of all replicas."""
    STALL_DISK = "stall_disk"
    FILL_DISK = "fill_disk"
    SPOIL_WRITE = "spoil_write"
    """The next checkpoint is damaged, after its writer has seen it complete."""
    HIDE_DISK = "hide_disk"
    """The next new host writes to a disk of its own."""
    NAN = "nan"
    GARBAGE = "garbage"
    BITFLIP = "bitflip"
    SCALE = "scale"
    """To ``value`` replicas. Like the kinds after it, it is a user's request and no fault."""
    SET_INTERVAL = "set_interval"
    SET_STEPS = "set_steps"
    SET_GRACE = "set_grace"
    """To ``value`` tenths of a second; 0: off."""
    SET_CHECKPOINTS = "set_checkpoints"
    CHECKPOINT = "checkpoint"
    SECOND_COMMAND = "second_command"
    """With ``auto_resume``: it is given again while the run lives; with a ``value``, on another machine."""

    def __repr__(self) -> str:
        return f"Kind.{self.name}"


CONTROLLER_HOST = "controller"
CONTROLLER = -1
"""Among a fault's ``peers``: the host of the controller, the Lighthouse and the registry."""
ON_LINKS = (Kind.CUT, Kind.MUTE, Kind.DEAFEN, Kind.LOSE_ANSWERS)
ON_HOSTS = (*ON_LINKS, Kind.PAUSE_HOST, Kind.LOSE_HOST)
SUSPENSIONS = (Kind.PAUSE_RUN, Kind.SUSPEND_JOB)
"""Only ``draw_pauses`` draws these."""
BAD_UPDATES = (Kind.NAN, Kind.GARBAGE, Kind.BITFLIP)
REQUESTS = (Kind.SCALE, Kind.SET_INTERVAL, Kind.SET_STEPS, Kind.SET_GRACE, Kind.SET_CHECKPOINTS, Kind.CHECKPOINT)
BY_THE_USER = (*REQUESTS, Kind.SECOND_COMMAND)
_BY_THE_SEED = (Kind.SPOIL_WRITE, Kind.HIDE_DISK)
_LASTING = (
    *ON_LINKS, Kind.PAUSE, Kind.SLOW, Kind.PAUSE_HOST, Kind.PAUSE_LIGHTHOUSE, Kind.PAUSE_CONTROLLER, Kind.STALL_DISK,
    Kind.FILL_DISK,
)  # fmt: skip
SYNC_POINTS = ("step", "quorum", "reduce", "vote", "voted", "answered", "commit", "snapshot")
"""The product's fault points, and the moments at which a vote is on its way, and at which its answer has come."""
HEAL_POINTS = ("heal_started", "confirm", "heal_finished")
"""Two events, and the moment at which a state has arrived."""
MEDDLE = "--meddle"
"""The script's argument for ``Settings.script_meddles``."""
STAGE_POINTS = ("conclude", "next_stage", "script_joined")
"""A script goes on after its loop, comes to a further stage, and is ready for one."""
POINTS = (*SYNC_POINTS, *HEAL_POINTS, "fenced", "run_changed", "prefetch_started", *STAGE_POINTS)
SPAWN = "spawn"
"""The point at which any process of the run starts."""


@dataclass(frozen=True, kw_only=True)
class Fault:
    kind: Kind
    slot: int = 0
    rank: int = 0
    hits_predecessor: bool = False
    """Whether it strikes the slot's incarnation before the newest, which trains on during a move."""
    names_host: bool = False
    """Whether a drain is asked for by a host of the replica, and not by its number."""
    seconds: float = 0.0
    """How long it lasts."""
    peers: tuple[int, ...] = ()
    value: int = 0
    """What a request asks for."""
    outer_step: int | None = None
    """It is due once a replica has this outer step; -1: once a rank's process exists; None: once the fault before it
    has struck."""
    delay_s: float = 0.0
    """It is due so much later."""
    point: str = ""
    """Once it is due, it waits until the replica ``watched`` passes this point; empty: it strikes at once."""
    watched: int = 0
    skips: int = 0
    """How often that replica passes the point unharmed."""

    def __repr__(self) -> str:
        return _short_repr(self)


@dataclass(frozen=True, kw_only=True)
class Settings:
    replicas: int = 2
    room: int = 0
    """For so many more replicas."""
    ranks: int = 1
    hosts: int = 1
    """Of each replica; 0: all run on the controller's."""
    steps: int = 8
    sync_every: int = 2
    fragments: int = 1
    overlap_steps: int = 0
    compression: str = "none"
    outer_momentum: float = 0.0
    """Without it, overlap and compression, a weight must stay as the commit that first moved it has left it."""
    isotropic_gain: float = 0.0
    """Only without averaged gradients."""
    interval: str = "steps"
    grace_s: float | None = None
    gradient_steps: int = 0
    constant_batch: bool = True
    checkpoint_interval: int = 0
    unsaved_s: float = LONGEST_UNSAVED_S
    """In place of that limit."""
    restarts: int = 5
    """In place. With none, a replica is retired after its second failure."""
    snapshots: int = 2
    shared_memory: bool = False
    prepare_groups: bool = False
    standby: bool = False
    has_frozen: bool = False
    has_script: bool = False
    script_meddles: bool = False
    """Whether the script changes the optimizer's tensors after each step, which a joiner cannot repeat."""
    stages: int = 1
    """Of the script, each with ``steps``."""
    has_open_length: bool = False
    """Whether only the script knows these."""
    auto_resume: bool = False
    """Whether the user repeats ``run --auto_resume``, which may be killed while it starts."""
    poison: range = range(0)
    """The samples of each shard that spoil a model for good. The run is then told to go back."""
    loss: float = 1.0
    loss_noise: float = 0.0
    has_default_timeouts: bool = False
    step_s: float = 0.05
    build_s: float = 0.05
    chunk_s: float = 0.02

    def __repr__(self) -> str:
        return _short_repr(self)

    @property
    def outer_steps(self) -> int:
        syncs = (self.steps - self.gradient_steps) * self.fragments // self.sync_every
        return self.gradient_steps + (syncs + self.fragments - 1 if syncs else 0)

    def averages_gradients(self, outer_step: int) -> bool:
        """Return whether that commit does, also in a run that was made longer."""
        return outer_step <= self.gradient_steps or self.gradient_steps == self.steps

    def config(self) -> RunConfig:
        config = _base_config(self.has_default_timeouts, averages_gradients=self.gradient_steps > 0)
        training, readers = config.training, self.replicas * self.ranks
        # Only their number matters: it limits the replicas of a resume.
        hosts = tuple(f"host{number}" for number in range((self.replicas + self.room) * self.hosts))
        return replace(
            config,
            orchestrator=replace(
                config.orchestrator,
                replicas=self.replicas,
                max_replicas=self.replicas + self.room,
                procs_per_replica=self.ranks,
                hosts_per_replica=max(1, self.hosts),
            ),
            job=replace(config.job, script=("train.py", *[MEDDLE] * self.script_meddles) * self.has_script),
            model=replace(config.model, n_frozen_parameters=1 if self.has_frozen else None),
            lighthouse=replace(config.lighthouse, host=CONTROLLER_HOST),
            scheduler=replace(config.scheduler, kind="ssh" if self.hosts else "local", cool_down_s=0.5, hosts=hosts),
            training=replace(
                training,
                steps=OPEN_LENGTH if self.has_open_length else self.steps,
                seq_len=1,
                local_batch_size=1,
                dataloader=replace(training.dataloader, virtual_shards=2 * readers + self.room * self.ranks),
            ),
            diloco=replace(
                config.diloco,
                gradient_steps=self.gradient_steps if 0 < self.gradient_steps < self.steps else None,
                merge_alpha=default_merge_alpha() if self.overlap_steps else 0.0,
                **self._named("sync_every fragments overlap_steps compression interval grace_s constant_batch"),
                **self._named("prepare_groups outer_momentum isotropic_gain"),
                outer_nesterov=self.outer_momentum > 0,
            ),
            checkpoint=replace(
                config.checkpoint,
                enable=self.checkpoint_interval > 0,
                interval=self.checkpoint_interval or 500,
                last_save_model_only=not self.has_script,
            ),
            recovery=replace(
                config.recovery,
                restarts_in_place=self.restarts,
                reallocations=2 if self.restarts else 1,
                standby=self.standby,
                on_spike="go_back" if self.poison else "report",
            ),
            peer_ckpt=replace(config.peer_ckpt, **self._named("snapshots shared_memory")),
        )

    def _named(self, names: str) -> dict[str, Any]:
        return {name: getattr(self, name) for name in names.split()}


@dataclass(frozen=True)
class Schedule:
    seed: int
    """Of the order of threads and messages."""
    settings: Settings
    faults: tuple[Fault, ...]


def _short_repr(value: Any) -> str:
    changed = (field.name for field in fields(value) if getattr(value, field.name) != field.default)
    return f"{type(value).__name__}({', '.join(f'{name}={getattr(value, name)!r}' for name in changed)})"


def _load(**overrides: str) -> RunConfig:
    overrides |= {"validation.enable": "false", "orchestrator.tls": "false", "debug.seed": "0", "debug.min_step_s": "0"}
    return load_config(ROOT / "configs" / "llama3_tiny.toml", overrides, {}).config


@cache
def _base_config(has_default_timeouts: bool, *, averages_gradients: bool) -> RunConfig:
    timeouts = {} if has_default_timeouts else SHORT_TIMEOUTS
    return _load(**timeouts, **{"diloco.averaging": "gradients" if averages_gradients else "updates"})


@cache
def default_merge_alpha() -> float:
    """Return what a config gets that sets only ``diloco.overlap_steps``."""
    return _load(**{"diloco.overlap_steps": "1"}).diloco.merge_alpha


def draw(seed: int) -> Schedule:
    schedule = _draw_one_stage(seed)
    # Poison in several stages of DiLoCo would take more weights than a row has.
    has_room = not schedule.settings.poison or schedule.settings.gradient_steps
    return _with_stages(schedule) if schedule.settings.has_script and seed % 17 in _STAGED and has_room else schedule


def _with_stages(schedule: Schedule) -> Schedule:
    """Give a script further stages, with some of the faults, and more faults between two of them."""
    chance, faults = random.Random(-schedule.seed), list[Fault]()
    stages = 2 if schedule.settings.poison else chance.choice((2, 2, 3))
    settings = replace(schedule.settings, stages=stages, has_open_length=chance.random() < 0.5)
    for fault in schedule.faults:
        later = chance.randrange(stages) * settings.outer_steps
        faults.append(fault if fault.outer_step is None else replace(fault, outer_step=fault.outer_step + later))
    if not any(fault.kind in SUSPENSIONS or fault.kind is Kind.PAUSE_CONTROLLER for fault in faults):
        faults += _FaultDrawer(chance, settings).draw_between_stages()
    return Schedule(schedule.seed, settings, tuple(faults))


def _draw_one_stage(seed: int) -> Schedule:
    chance = random.Random(seed)
    # By the seed itself, which leaves the other draws of every seed as they are.
    settings = replace(_draw_settings(chance), has_frozen=seed % 5 == 1, has_script=seed % 11 > 7)
    settings = replace(settings, script_meddles=seed % 11 == 10)
    # A loss that has only been zero gives no measure for a spike, so a run with poison has another.
    losses = _LOSSES[1:] if seed % 40 == 7 else _LOSSES
    loss, noise = losses[(seed + seed // 40) % len(losses)]
    settings = replace(settings, loss=loss, loss_noise=noise)
    if seed % 7 < 2 and not settings.gradient_steps:
        settings = replace(settings, isotropic_gain=2.0)
    faults = _FaultDrawer(chance, settings).draw()
    # The few schedules with the default timeouts keep all their faults.
    if seed % 3 == 2 and not settings.has_default_timeouts:
        # Longer, so that the run has time to carry the requests out.
        is_all = settings.gradient_steps == settings.steps
        moves = is_all and settings.hosts > 0 and settings.replicas > 1 and seed % 2 == 0
        more = _STEPS_OF_A_MOVE if moves else 4 * (1 if is_all else settings.sync_every // settings.fragments)
        settings = replace(
            settings, room=2, steps=settings.steps + more, gradient_steps=settings.gradient_steps + more * is_all
        )
        earlier, drawer = faults[: chance.choice((0, 2, len(faults)))], _FaultDrawer(chance, settings)
        faults = [*drawer.draw_move()] if moves else [*earlier, *drawer.draw_requests()]
    if settings.hosts and seed // 6 % 2:
        faults = [replace(fault, names_host=fault.kind is Kind.DRAIN) for fault in faults]
    if seed % 11 == 10:
        faults = [*faults, Fault(kind=Kind.KILL, point="conclude")]
    if seed % 13 == 5:
        faults = [*faults, Fault(kind=Kind.SPOIL_WRITE, outer_step=settings.outer_steps)]
    if seed % 13 == 6 and settings.hosts:
        faults = [*faults, Fault(kind=Kind.HIDE_DISK, outer_step=1)]
    if seed % 13 > 9 and settings.checkpoint_interval:
        settings = replace(settings, unsaved_s=1.0)
    if seed % 100 in (81, 86, 92):
        return _with_rare_chain(seed, chance)
    if seed % 40 == 7:
        return _with_poison(seed, settings, chance)
    if seed % 20 == 18:
        return Schedule(seed, settings, tuple(_FaultDrawer(chance, settings).draw_pauses()))
    if seed % 20 in (3, 14):
        settings, faults = (
            replace(settings, auto_resume=True),
            [*faults, *_FaultDrawer(chance, settings).draw_commands()],
        )
    return Schedule(seed, settings, tuple(faults))


def _with_rare_chain(seed: int, chance: random.Random) -> Schedule:
    """These chains need settings that few seeds have, and then show their bugs only in some orders of events."""
    if seed % 100 == 92:
        settings = Settings(replicas=chance.choice((2, 3)), steps=12, sync_every=2, grace_s=0.3, step_s=0.15)
        return Schedule(seed, settings, tuple(_FaultDrawer(chance, settings).late_while_removed()))
    if seed % 100 == 81:
        settings = Settings(replicas=3, steps=2, sync_every=1, grace_s=0.3, has_default_timeouts=True)
        first, *rest = _FaultDrawer(chance, settings).cut_off_head()
        return Schedule(seed, settings, (replace(first, outer_step=0), *rest))
    settings = Settings(steps=4, sync_every=1, grace_s=1.0, step_s=0.15)
    first, *rest = _FaultDrawer(chance, settings).left_behind()
    return Schedule(seed, settings, (replace(first, outer_step=1), *rest))


def _with_poison(seed: int, settings: Settings, chance: random.Random) -> Schedule:
    """Return a run that is long enough for a usual loss, a spike that lasts, and the way back."""
    interval, gradients = settings.fragments * (1 + settings.overlap_steps), settings.gradient_steps > 0
    # A reader has two shards, and takes a sample of each in turn.
    first = interval * chance.choice((3, 4))
    settings = replace(
        settings,
        replicas=min(settings.replicas, 3),
        room=0,
        steps=_POISONED_SYNCS * interval,
        sync_every=interval,
        interval="steps",
        # Long enough for a checkpoint to be written, and for the controller to act before the end.
        step_s=0.35,
        gradient_steps=_POISONED_SYNCS * interval * gradients,
        checkpoint_interval=interval * chance.choice((1, 2, 3)),
        poison=range(first, first + interval * chance.choice((1, 1, 4))),
    )
    faults = [] if chance.random() < 0.2 else _FaultDrawer(chance, settings).draw()
    # Around the time at which the run goes back.
    late = [fault.outer_step is not None and chance.random() < 0.7 for fault in faults]
    steps = [settings.fragments * chance.randint(8, 12) for _ in faults]
    faults = [
        replace(fault, outer_step=at) if moves else fault for fault, moves, at in zip(faults, late, steps, strict=True)
    ]
    return Schedule(seed, settings, tuple(fault for fault in faults if fault.kind not in BAD_UPDATES))


def _draw_settings(chance: random.Random) -> Settings:
    def one_in(count: int) -> bool:
        return chance.randrange(count) == 0

    replicas = chance.choices(range(1, 9), (6, 50, 34, 6, 2, 0.7, 0.6, 0.7))[0]
    ranks = chance.choice((2, 2, 2, 3)) if replicas <= 3 and one_in(10) else 1
    settings = Settings(
        replicas=replicas,
        ranks=ranks,
        hosts=0 if one_in(4) else ranks if one_in(2) else 1,
        sync_every=chance.choice((1, 1, 2, 3)),
        outer_momentum=0.9 if one_in(3) else 0.0,
        restarts=0 if one_in(6) else 5,
        snapshots=1 if one_in(8) else 2,
        shared_memory=one_in(10),
        prepare_groups=one_in(6),
        standby=one_in(8),
        has_default_timeouts=one_in(50),
        step_s=chance.choice((0.02, 0.05, 0.15)),
        build_s=chance.choice((0.01, 0.05, 0.3)),
        chunk_s=chance.choice((0.0, 0.02, 0.2)),
        compression=chance.choice(("bf16", "int8", "int4")) if one_in(6) else "none",
    )
    gradient_steps = chance.randint(2, 5) if one_in(3) else 0
    if gradient_steps:
        settings = replace(settings, gradient_steps=gradient_steps, constant_batch=not one_in(4), compression="none")
    syncs = 0 if gradient_steps and not one_in(3) else 2 if gradient_steps else chance.randint(2, 4)
    if syncs:
        fragments, overlap_steps = 2 if one_in(5) else 1, int(one_in(5))
        interval = max(settings.sync_every, overlap_steps + 1)
        settings = replace(
            settings,
            fragments=fragments,
            overlap_steps=overlap_steps,
            sync_every=interval * fragments,
            interval="time" if one_in(8) else "steps",
        )
    settings = replace(settings, grace_s=chance.choice((0.3, 1.0)) if one_in(2) else None)
    steps = gradient_steps + syncs * settings.sync_every // settings.fragments
    return replace(settings, steps=steps, checkpoint_interval=max(1, steps // 3) if one_in(4) else 0)


class _FaultDrawer:
    """Draws single faults of a few kinds, and chains that lead where single faults hardly get."""

    def __init__(self, chance: random.Random, settings: Settings) -> None:
        self._chance = chance
        self._settings = settings
        self._slots = range(settings.replicas)
        left_out = (*BY_THE_USER, *_BY_THE_SEED, *SUSPENSIONS, *(() if settings.hosts else ON_HOSTS))
        kinds = [kind for kind in Kind if kind not in left_out]
        # With few kinds at a time, one is not always cut short by another.
        self._kinds = [Kind.KILL, *chance.sample(kinds, chance.randint(1, 4))]
        self._scale = 2.0 if settings.has_default_timeouts else 1.0

    def draw(self) -> list[Fault]:
        chance, settings = self._chance, self._settings
        chains: list[Callable[[], Iterator[Fault]]] = [self._single] * 8
        if settings.replicas > 1:
            chains += [self._alternating_pauses, self._struck_heal, self._struck_heal]
            chains += [self._partition] if settings.hosts else []
            chains += [self._lost_verdict, self._lost_head] * 2
            chains += [self._doubt] * 2 if settings.hosts else []
            chains += [self._missed_vote] * 2 if settings.hosts and settings.gradient_steps else []
            chains += [self._straggler] * 6 + [self.left_behind] * 2 if settings.grace_s else []
            # The short lease ends sooner than the controller gives a host up.
            if settings.grace_s and settings.hosts and settings.has_default_timeouts:
                chains += [self.cut_off_head] * 20
        faults: list[Fault] = []
        for _ in range(chance.choice((1, 1, 2, 2, 3))):
            first, *rest = chance.choice(chains)()
            if not faults or chance.random() < 0.5:
                # Mostly early, so that the run has time left to show what follows.
                first = replace(first, outer_step=min(chance.randrange(settings.outer_steps) for _ in range(2)))
            faults += [first, *rest]
        if chance.random() < 0.06:
            faults += self._struck_end()
        # Of several updates with garbage, the protocol takes the least.
        garbage = [fault for fault in faults if fault.kind is Kind.GARBAGE]
        return [
            replace(fault, kind=Kind.NAN) if any(fault is more for more in garbage[1:]) else fault for fault in faults
        ]

    def draw_requests(self) -> Iterator[Fault]:
        """Draw requests, and often a fault while one is carried out."""
        chance, settings = self._chance, self._settings
        kinds = [kind for kind in self._kinds if kind is not Kind.GARBAGE]
        replicas = range(settings.replicas + settings.room)
        for _ in range(chance.choice((1, 2, 2, 3, 4))):
            kind = chance.choice((*REQUESTS, *[Kind.SCALE] * 6, Kind.DRAIN))
            values = {
                Kind.SCALE: 1 + chance.choice(replicas),
                Kind.SET_INTERVAL: settings.fragments * (settings.overlap_steps + chance.randint(1, 3)),
                Kind.SET_STEPS: settings.steps + chance.randint(-3, 3),
                Kind.SET_GRACE: chance.choice((0, 3, 10)),
                Kind.SET_CHECKPOINTS: chance.randint(1, 3),
            }
            yield Fault(
                kind=kind,
                slot=chance.choice(self._slots),
                value=values.get(kind, 0),
                outer_step=min(chance.randrange(settings.outer_steps) for _ in range(2)),
                delay_s=round(chance.random() * 2 * settings.step_s, 3),
            )
            for _ in range(chance.choice((0, 1, 1, 2))):
                point, watched = chance.choice((*SYNC_POINTS, *HEAL_POINTS, "run_changed", "")), chance.choice(replicas)
                slot = watched if chance.random() < 0.5 else chance.choice(replicas)
                more = chance.choice((*kinds, Kind.SLOW, Kind.KILL_LIGHTHOUSE))
                yield self._fault(more, slot, point=point, watched=watched if point else 0)

    def draw_between_stages(self) -> Iterator[Fault]:
        """Draw faults from a stage's last commit to the first of the next, of one replica or of all."""
        chance, settings = self._chance, self._settings
        kinds = [kind for kind in (*self._kinds, Kind.INTERRUPT, Kind.KILL_ACTOR) if kind not in BAD_UPDATES]
        if settings.grace_s and chance.random() < 0.5:
            # It is left behind, and still trains when the others have finished.
            slot, at = chance.choice(self._slots), settings.outer_steps - 1
            yield self._fault(Kind.SLOW, slot, point="step", outer_step=at, seconds=settings.grace_s * 4)
        for _ in range(chance.choice((0, 1, 1, 2))):
            point, kind = chance.choice((*STAGE_POINTS, "")), chance.choice(kinds)
            slots = self._slots if chance.random() < 0.3 else [chance.choice(self._slots)]
            delay_s = 0.0 if point else round(chance.random() * 0.6, 3)
            for slot in slots:
                yield self._fault(kind, slot, point=point, outer_step=settings.outer_steps, delay_s=delay_s)

    def draw_commands(self) -> Iterator[Fault]:
        """Draw kills of the controller, and second commands, also while the first controller cannot renew its lock."""
        chance = self._chance
        for _ in range(chance.choice((1, 2, 3))):
            at, delay_s = chance.randint(0, self._settings.outer_steps), round(chance.random() * 0.2, 3)
            second = Fault(kind=Kind.SECOND_COMMAND, value=chance.randrange(2))
            match chance.randrange(8):
                case 0:
                    yield from (Fault(kind=Kind.PAUSE_CONTROLLER, seconds=25.0, outer_step=at), second)
                case 1 | 2 | 3:
                    yield replace(second, outer_step=at, delay_s=delay_s)
                case _:
                    yield Fault(kind=Kind.KILL_CONTROLLER, outer_step=at, delay_s=delay_s)

    def draw_pauses(self) -> Iterator[Fault]:
        """Draw pauses of seconds to hours, as processes start, in a sync, in a heal or in a checkpoint's write."""
        chance, settings = self._chance, self._settings
        kind = chance.choice((Kind.PAUSE_RUN, Kind.PAUSE_RUN, Kind.PAUSE_CONTROLLER, Kind.SUSPEND_JOB))
        kind = Kind.PAUSE_RUN if kind is Kind.SUSPEND_JOB and not settings.hosts else kind
        # Only the hours of a whole run's pause cost nothing to simulate.
        weights = (1, 1, 1, 1) if kind is Kind.PAUSE_RUN else (10, 20, 4, 0.2)
        slot, at = chance.choice(self._slots), chance.randrange(-1, settings.outer_steps + 1)
        for _ in range(chance.choice((1, 1, 2))):
            seconds = round(chance.choices((5.0, 60.0, 600.0, 4 * 3600.0), weights)[0] * chance.uniform(0.3, 1.0), 2)
            pause = self._fault(kind, slot, seconds=seconds, outer_step=at, value=chance.randrange(4) > 0)
            match chance.randrange(5):
                case 0 if kind is Kind.PAUSE_RUN and settings.replicas > 1 and at > 0:
                    yield Fault(kind=Kind.KILL, slot=slot, outer_step=at)
                    yield replace(pause, outer_step=None, point=chance.choice((*HEAL_POINTS, SPAWN)), watched=slot)
                    return
                case 1:
                    yield replace(pause, point=chance.choice(SYNC_POINTS), watched=slot)
                case 2:
                    yield replace(pause, outer_step=-1, point=SPAWN, skips=chance.randrange(1 + 3 * settings.replicas))
                case _:
                    yield replace(pause, delay_s=round(chance.random() * 2 * settings.step_s, 3))
            at += 3

    def draw_move(self) -> Iterator[Fault]:
        """Draw a drain, and faults while its successor is a guest or takes over. Another drain may be among them."""
        chance = self._chance
        kinds = [*(kind for kind in self._kinds if kind is not Kind.GARBAGE), Kind.DRAIN, Kind.KILL_LIGHTHOUSE]
        moved = chance.choice(self._slots)
        yield Fault(kind=Kind.DRAIN, slot=moved, outer_step=0, delay_s=self._settings.step_s)
        point = chance.choice(("prefetch_started", *HEAL_POINTS, "", "", ""))
        if not point:
            # It only marks the time from which the next fault's delay counts.
            yield Fault(kind=Kind.SLOW, slot=moved, point="prefetch_started", watched=moved)
        for _ in range(chance.choice((1, 1, 2, 3))):
            slot = moved if chance.random() < 0.7 else chance.choice(self._slots)
            fault = self._fault(chance.choice(kinds), slot, hits_predecessor=slot == moved and chance.random() < 0.3)
            delay_s = 0.0 if point else round(chance.random() * 6 * self._settings.step_s, 3)
            yield replace(fault, point=point, watched=moved, delay_s=delay_s)
            point = ""

    def _fault(self, kind: Kind, slot: int, **given: Any) -> Fault:
        chance = self._chance
        others = [CONTROLLER, *(other for other in self._slots if other != slot)]
        drawn = {
            "rank": chance.randrange(self._settings.ranks),
            "seconds": self._seconds() if kind in _LASTING else 0.0,
            "peers": tuple(chance.sample(others, chance.randint(1, len(others)))) if kind in ON_LINKS else (),
            "watched": slot if given.get("point") else 0,
        }
        return Fault(kind=kind, slot=slot, **drawn | given)

    def _seconds(self) -> float:
        """Return a duration below all timeouts, between them, or beyond most."""
        longest = self._chance.choices((0.5, 2.0, 8.0, 30.0), (12, 9, 3.6, 0.4))[0]
        return round(self._chance.uniform(0.2, 1.0) * longest * self._scale, 2)

    def _single(self) -> Iterator[Fault]:
        chance = self._chance
        slot, kind = chance.choice(self._slots), chance.choice(self._kinds)
        if chance.random() < 0.4:
            yield self._fault(kind, slot, delay_s=round(chance.random() * 2 * self._settings.step_s, 3))
        else:
            watched = slot if chance.random() < 0.7 else chance.choice(self._slots)
            yield self._fault(kind, slot, point=chance.choice(SYNC_POINTS), watched=watched)

    def _alternating_pauses(self) -> Iterator[Fault]:
        """Each of two replicas is silent while the other runs."""
        chance = self._chance
        first, second = chance.sample(self._slots, 2)
        seconds = round(chance.choice((0.2, 0.2, 0.95)) * chance.uniform(7.0, 8.0) * self._scale, 2)
        yield self._fault(Kind.PAUSE, first, seconds=seconds, point=chance.choice(SYNC_POINTS))
        yield self._fault(chance.choice((Kind.PAUSE, Kind.KILL)), second, seconds=seconds, delay_s=seconds - 0.01)

    def _partition(self) -> Iterator[Fault]:
        """A replica reaches the controller but not some peers, perhaps for longer than the retries would last."""
        chance = self._chance
        slot, *others = chance.sample(self._slots, chance.choice((2, len(self._slots))))
        seconds = round(chance.choice((0.1, 0.1, 1.0)) * chance.uniform(10.0, 16.0) * self._scale, 2)
        yield self._fault(Kind.CUT, slot, peers=tuple(others), seconds=seconds, point=chance.choice(SYNC_POINTS))

    def _straggler(self) -> Iterator[Fault]:
        """A replica misses the grace window: just, so that it catches up while the run has syncs left, or by far."""
        chance, settings = self._chance, self._settings
        late_s = chance.uniform(0.1, 0.4) if chance.random() < 0.8 else 6.0
        seconds = round((settings.grace_s or 0.0) + late_s + settings.step_s, 2)
        kind, point = chance.choice((Kind.SLOW, Kind.SLOW, Kind.PAUSE)), chance.choice(("step", *SYNC_POINTS))
        slot = chance.choice(self._slots)
        if chance.random() < 0.2:
            yield self._fault(Kind.NAN, slot, point="step")
        yield self._fault(kind, slot, seconds=seconds, point=point)

    def left_behind(self) -> Iterator[Fault]:
        """The others go on without a late replica, and stall around their commit. Then they or the registry die."""
        chance = self._chance
        late, *others = chance.sample(self._slots, len(self._slots))
        seconds = (self._settings.grace_s or 0.0) + 0.6
        yield self._fault(Kind.SLOW, late, rank=0, point=chance.choice(("step", "answered")), seconds=seconds)
        point, skips = chance.choice((("vote", 0), ("commit", 0), ("commit", 1), ("commit", 1)))
        yield self._fault(Kind.SLOW, others[0], point=point, skips=skips, seconds=round(chance.uniform(2.0, 5.0), 2))
        if point == "vote":
            return
        if chance.random() < 0.5:
            yield self._fault(Kind.KILL_LIGHTHOUSE, late)
        else:
            yield from (self._fault(Kind.KILL, slot) for slot in others)

    def late_while_removed(self) -> Iterator[Fault]:
        """A replica misses the commit that removes it, and keeps steps on shards that the others are to get."""
        chance, settings = self._chance, self._settings
        yield Fault(kind=Kind.SCALE, value=settings.replicas - 1, outer_step=1)
        seconds = round((settings.grace_s or 0.0) + settings.step_s + chance.uniform(0.1, 0.4), 2)
        yield self._fault(Kind.SLOW, self._slots[-1], point=chance.choice(("step", "quorum")), seconds=seconds)

    def cut_off_head(self) -> Iterator[Fault]:
        """The others commit without a late replica, and are then cut off from it and the controller, or die."""
        late, first, *rest = self._chance.sample(self._slots, len(self._slots))
        yield self._fault(Kind.SLOW, late, point="step", seconds=(self._settings.grace_s or 0.0) + 3.0)
        yield self._fault(Kind.CUT, first, peers=(CONTROLLER, late), seconds=30.0, point="commit", skips=1)
        if len(rest) == 1:
            # The controller counts on this one when it gives the first up, so nothing else keeps it from hurrying.
            yield self._fault(Kind.PAUSE, rest[0], rank=0, seconds=14.0)
            yield self._fault(Kind.KILL, rest[0], delay_s=13.5)
        else:
            yield from (self._fault(Kind.CUT, slot, peers=(CONTROLLER, late), seconds=30.0) for slot in rest)

    def _lost_verdict(self) -> Iterator[Fault]:
        """The registry dies when some replicas have its answer, and one of them is held up."""
        chance = self._chance
        slot, other = chance.sample(self._slots, 2)
        if self._settings.hosts and chance.random() < 0.4:
            yield self._fault(Kind.LOSE_ANSWERS, slot, point="voted", peers=(CONTROLLER,))
        else:
            kind, point = chance.choice(((Kind.PAUSE, "voted"), (Kind.SLOW, "answered"), (Kind.SLOW, "answered")))
            yield self._fault(kind, slot, rank=0, point=point)
        # With a grace window the others may have gone on by then.
        point, skips = chance.choice((("", 0), ("commit", 0), ("commit", 1), ("commit", 2)))
        yield self._fault(Kind.KILL_LIGHTHOUSE, other, point=point, skips=skips)
        if chance.random() < 0.6:
            yield self._fault(chance.choice((Kind.KILL, Kind.PAUSE)), other, delay_s=round(chance.random() * 0.1, 3))

    def _lost_head(self) -> Iterator[Fault]:
        """Some replicas commit without a late one, and die while one of them fetches that commit after a restart."""
        chance, settings = self._chance, self._settings
        late, donor, *others = chance.sample(self._slots, len(self._slots))
        joiner = others.pop() if others else late
        yield self._fault(
            Kind.PAUSE, late, point="step", seconds=round((settings.grace_s or 0) + chance.uniform(0.5, 2), 2)
        )
        if joiner != late:
            yield self._fault(Kind.KILL, joiner, point="commit")
        yield self._fault(chance.choice((Kind.SLOW, Kind.PAUSE)), joiner, point="confirm", seconds=self._seconds())
        for slot in (donor, *others):
            yield self._fault(Kind.KILL, slot)
        yield self._fault(Kind.SLOW, late, point="commit", seconds=self._seconds())

    def _struck_heal(self) -> Iterator[Fault]:
        """A replica heals, and meanwhile something happens to it or to its donor."""
        chance = self._chance
        joiner, donor = chance.sample(self._slots, 2)
        yield self._fault(chance.choice((Kind.KILL, Kind.KILL, *BAD_UPDATES)), joiner, point=chance.choice(SYNC_POINTS))
        points = chance.choice(
            (["heal_started"], ["heal_finished"], ["heal_finished", ""], ["snapshot"], ["step"], HEAL_POINTS)
        )
        for point in points:
            kind = chance.choice((*self._kinds, Kind.DRAIN, Kind.INTERRUPT, Kind.KILL_CONTROLLER, Kind.SLOW))
            slot = chance.choice((joiner, donor))
            yield self._fault(kind, slot, point=point, watched=joiner if point else 0)
            if (kind, slot) == (Kind.DRAIN, donor):
                # So the donor lives on with its last commit, while the joiner trains with an earlier one.
                yield Fault(kind=Kind.SLOW, slot=joiner, seconds=0.5)
                yield Fault(kind=Kind.STALL_DISK, seconds=2.0)

    def _struck_end(self) -> Iterator[Fault]:
        """Some replicas, or all, are struck while the run writes its last state."""
        chance, settings = self._chance, self._settings
        yield Fault(kind=Kind.STALL_DISK, seconds=round(chance.uniform(0.1, 1.5), 2), outer_step=settings.outer_steps)
        kinds = (*self._kinds, Kind.KILL, Kind.KILL_ACTOR, Kind.LOSE_HOST if settings.hosts else Kind.KILL)
        for slot in self._slots[: chance.choice((1, settings.replicas, settings.replicas))]:
            yield self._fault(chance.choice(kinds), slot, delay_s=round(chance.uniform(0.001, 0.2), 3))

    def _missed_vote(self) -> Iterator[Fault]:
        """A joiner that follows averaged gradients misses the end of a step, perhaps of its heal's last."""
        chance = self._chance
        joiner, *donors = chance.sample(self._slots, len(self._slots))
        yield self._fault(Kind.KILL, joiner)
        skips = chance.randrange(3)
        peers, point = chance.choice(((tuple(donors), "reduce"), ((CONTROLLER,), "vote")))
        yield self._fault(Kind.LOSE_ANSWERS, joiner, peers=peers, point=point, skips=skips, seconds=0.01)
        if chance.random() < 0.7:
            yield self._fault(chance.choice(self._kinds), donors[0], point="fenced", watched=joiner)

    def _doubt(self) -> Iterator[Fault]:
        """A replica's vote does not reach the registry, or the answer does not reach the replica."""
        chance = self._chance
        voter, *others = chance.sample(self._slots, len(self._slots))
        kind = chance.choice((Kind.MUTE, Kind.DEAFEN, Kind.CUT, Kind.LOSE_ANSWERS))
        yield self._fault(kind, voter, peers=(CONTROLLER,), point=chance.choice(("vote", "voted")))
        if chance.random() < 0.8:
            kind, slot = chance.choice((*self._kinds, Kind.KILL_LIGHTHOUSE)), chance.choice((voter, *others))
            yield self._fault(kind, slot, delay_s=round(chance.random() * 0.3, 3))
