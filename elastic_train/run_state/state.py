"""The state of a run, computed from its log: replica states, recoveries, and where the time went.

Live view, status and summary all show this state. So they cannot disagree, and all of it can be recomputed from the run
folder. The log is merged from several processes, so events of different replicas arrive slightly out of order. The last
event of a dead incarnation may arrive after its successor's first.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Self

from elastic_train.config.live import LATER_INTERVALS, SYNC_EVERY
from elastic_train.events import Record
from elastic_train.lifecycle import ReplicaState
from elastic_train.run_state.changes import ChangeTracker
from elastic_train.run_state.hosts import HostTracker
from elastic_train.run_state.learning import Learning, LearningHistory, Return, Subject
from elastic_train.run_state.outer_steps import OuterSteps, TrainingLoss
from elastic_train.run_state.records import (
    CheckpointRecord,
    Fault,
    IncarnationKey,
    MeanAtStep,
    MeanSpeed,
    QuorumRecord,
    Recovery,
    RecoveryTracker,
    ReplicaView,
    SlotRecord,
    Slowdown,
    SyncRecord,
    Validation,
    Waited,
    WaitTracker,
    distinct,
    is_drain,
    is_own_state,
    number,
    shares_of,
)
from elastic_train.run_state.sync_times import LostSteps, SyncTimes
from elastic_train.run_state.timeline import ABSENT, ADDED, DRAIN, Progress, Stretch, Timeline, in_buckets


def script_facts(event: Record) -> dict[str, int | None]:
    """Return the fields of script_joined in which all replicas must agree."""
    names = ("parameters", "trained_parameters", "samples", "batch_size", "accumulate")
    return {name: event.get(name) for name in names}


class RunState:
    """The state of a run after the events and metrics records applied so far.

    The cost of an event does not grow with the run. Returned views and recoveries are immutable.
    """

    def __init__(self, *, keep_stretches: bool = False) -> None:
        """`keep_stretches` enables `lane`, whose memory grows until `thin_lanes` is called."""
        self.status = "starting"
        """starting, running, then the status of run_finished: succeeded, failed or interrupted."""
        self.cause = ""
        """The cause in run_finished, if any."""
        self.name = ""
        self.run_dir = ""
        """The run folder as the log names it."""
        self.read_from = ""
        """The folder that the log was read from, if the reader has set it."""
        self.steps: int | None = None
        """The planned inner steps of the run."""
        self.procs_per_replica = 1
        self.goes_back = False
        """Whether the run undoes a lasting spike by itself."""
        self.inner_step = 0
        self.outer_step = 0
        self.quorum: QuorumRecord | None = None
        self.faults: list[Fault] = []
        self.slowdowns: list[Slowdown] = []
        self.retired: dict[int, str] = {}
        self.checkpoint: CheckpointRecord | None = None
        self.sync_retries = 0
        self.lighthouse_losses = 0
        self.went_back_to: list[int] = []
        """For each time that the run has lost commits, the inner step from which it went on."""
        self.catch_ups: dict[int, int] = {}
        """By slot, how often it has missed syncs while it trained, and has caught up."""
        self.is_echo = False
        """Whether the last event only repeated an event of another rank or replica."""
        self.tokens_before: int | None = 0
        """Tokens in the model before the run was resumed; None if unknown."""
        self.unit = "tokens"
        """What all counts of tokens count."""
        self.has_script = False
        self.script: dict[str, int | None] = {}
        """What the first script_joined has said of model, data and batch."""
        self.stage = 1
        """Which of the script's loops that is of."""
        self._tokens_before_stage = 0
        self.tokens_planned: int | None = None
        """Tokens of all replicas from step 0 to the last if none fails; None if unknown."""
        self.started_t: float | None = None
        self.training_t: float | None = None
        """When the first replica began to train."""
        self.ended_t: float | None = None
        self.resumed_from: CheckpointRecord | None = None
        self.first_step = 0
        """The inner step from which this log goes on: above 0 in a resumed run."""
        self.clock_offset_s = 0.0
        """By how much the latest event was shifted, because the clock was set back (`SteadyTime`)."""

        self._keep_stretches = keep_stretches
        self._last_t = 0.0
        self._restored_t = 0.0
        self._syncs_lost_t = 0.0
        """Of the last syncs_lost, if no restore has followed."""
        self._progress = Progress()
        self._slots: dict[int, SlotRecord] = {}
        self._recoveries = RecoveryTracker()
        self._waits = WaitTracker()
        self.outer_steps = OuterSteps()
        self.learning = Learning(self.outer_steps)
        self.changes = ChangeTracker()
        self.hosts = HostTracker()
        self.sync_times = SyncTimes()
        self._new_slots = 0
        self._first_loss = MeanAtStep(sign=-1)
        self._last_loss = MeanAtStep(sign=+1)
        self._final_loss: float | None = None
        self._speed = MeanSpeed()

    @property
    def replicas(self) -> dict[int, ReplicaView]:
        """By slot, in the order of the slots; also those that were removed."""
        return {slot: self._slots[slot].view for slot in sorted(self._slots)}

    @property
    def slots(self) -> list[int]:
        """The replicas that the run has now, whether they train or not."""
        return [slot for slot, view in self.replicas.items() if not view.is_removed]

    @property
    def first_replicas(self) -> int:
        """How many replicas this log began with."""
        return len(self._slots) - self._new_slots

    @property
    def is_resized(self) -> bool:
        """Whether a replica was added or removed."""
        return any(slot.view.is_removed or slot.view.added_t is not None for slot in self._slots.values())

    @property
    def recoveries(self) -> list[Recovery]:
        """One for every failure and every drain, in the order in which they were detected."""
        return list(self._recoveries.by_key.values())

    @property
    def drains(self) -> int:
        """How many of `recoveries` are of drains."""
        return sum(recovery.is_drain for recovery in self.recoveries)

    @property
    def has_incidents(self) -> bool:
        """Whether this log has a fence, a spike, a split or a loss of the Lighthouse."""
        learning = self.learning
        return bool(learning.fences or learning.spikes or learning.splits or learning.returns or self.lighthouse_losses)

    @property
    def first_loss(self) -> float | None:
        """The mean over the replicas at the first logged step."""
        return self._first_loss.mean

    @property
    def last_loss(self) -> float | None:
        """The loss in run_finished; until then the mean over the replicas at the last logged step."""
        return self._last_loss.mean if self._final_loss is None else self._final_loss

    @property
    def losses(self) -> TrainingLoss | None:
        """The mean loss of the first and the latest interval. Until a sync reports one, that of single steps."""
        first, last = self.first_loss, self.last_loss
        return self.outer_steps.losses or (None if first is None or last is None else TrainingLoss(first, last))

    @property
    def waited(self) -> dict[str, Waited]:
        """Finished external waits, by what was waited for."""
        return self._waits.waited

    @property
    def tokens_committed(self) -> int:
        """Tokens of all replicas in this log's outer steps, without those that a restore superseded."""
        return self.outer_steps.tokens

    @property
    def tokens_per_s(self) -> float | None:
        """The committed tokens per second, from the beginning of training to the latest sync."""
        began, synced = self.training_t, self.outer_steps.last_t
        return None if began is None or synced is None or synced <= began else self.tokens_committed / (synced - began)

    @property
    def speed(self) -> dict[str, float | None]:
        """The mean `tps`, `tflops` and `mfu` of a device while its replica trained; None for one that is not logged."""
        return self._speed.means

    @property
    def validations(self) -> list[Validation]:
        """The evaluations of the global model in this log that no restore superseded, in order; thinned if many."""
        return [validation for _, validation in sorted(self.learning.validations.items())]

    @property
    def validation(self) -> Validation | None:
        """The last of `validations`."""
        return self.learning.validations.get(max(self.learning.validations, default=0))

    @property
    def tokens_in_model(self) -> int:
        """All tokens that the model was trained on, according to the log."""
        return (self.tokens_before or 0) + self.tokens_committed

    @property
    def committed_step(self) -> int:
        """The inner step of the latest outer step."""
        return self.outer_steps.inner_step

    def tokens_planned_until(self, step: int) -> int | None:
        """Return the part of `tokens_planned` up to a step of this log; None if unknown."""
        return self.changes.tokens_until(step)

    def tokens_until(self, outer_step: int) -> int:
        """Return the part of `tokens_committed` up to an outer step."""
        return self.outer_steps.tokens_until(outer_step)

    def recovery(self, replica: int, incarnation: int) -> Recovery | None:
        """Return the recovery in which `incarnation` of `replica` replaced a failed one, if any."""
        recovery = self._recoveries.by_key.get(IncarnationKey(replica, incarnation))
        return None if recovery is None or recovery.is_cancelled else recovery

    def wall_s(self, now: float | None = None) -> float:
        """Return the seconds from the first event to the run's end, else to the later of `now` and the last event."""
        return 0.0 if self.started_t is None else self._until(now) - self.started_t

    def buckets(self, replica: int, now: float | None = None) -> dict[str, float]:
        """Return one replica's seconds by bucket; they add up to the part of `wall_s(now)` that it was in the run."""
        return in_buckets(self._slots[replica].timeline.totals(self._until(now)))

    def activities(self, replica: int, now: float | None = None) -> dict[str, float]:
        """Return `buckets`, with its starts, a stop and the activities of `PART_OF` kept apart."""
        return self._slots[replica].activities(self._until(now))

    def is_starting(self, replica: int) -> bool:
        """Return whether the replica is still in its first start or in that after it was added, and has not failed."""
        timeline = self._slots[replica].timeline
        return timeline.is_starting or timeline.is_in(ADDED)

    def first_start_s(self, replica: int, now: float | None = None) -> float:
        """Return how long it took to start with the run. Its lane has that time as "down"."""
        return self._slots[replica].timeline.starting_s(self._until(now))

    def is_drained(self, replica: int) -> bool:
        """Return whether the replica has left after a drain, and is not up again."""
        return self._slots[replica].timeline.is_in(DRAIN)

    def shares(self, now: float | None = None) -> dict[str, float]:
        """Return each activity's share of all replicas' time since training began; empty before that."""
        return {} if self.training_t is None else shares_of(self._slots.values(), self._until(now))

    def lane(self, replica: int, now: float | None = None) -> list[Stretch]:
        """Return one replica's timeline, with `ADDED`, `ABSENT` and the activities of `PART_OF` kept apart."""
        return self._slots[replica].timeline.stretches(self._until(now))

    def efficiency(self, now: float | None = None) -> float | None:
        """Return the share of all replicas' time spent in inner steps, with the start; None if no time has passed."""
        totals = [self.buckets(replica, now) for replica in self._slots]
        spent = sum(sum(total.values()) for total in totals)
        return sum(total["train"] for total in totals) / spent if spent > 0 else None

    def time_left_s(self, now: float | None = None) -> float | None:
        """Estimate the remaining time; None if the run has ended or there is no estimate yet."""
        if self.ended_t is not None or not self.steps:
            return None
        return self._progress.seconds_left(self.steps, self._until(now))

    @classmethod
    def of(cls, events: Iterable[Record]) -> Self:
        """Return the state after a whole log, without metrics."""
        run_state = cls()
        for event in events:
            run_state.apply(event)
        return run_state

    def apply(self, event: Record) -> None:
        """Apply one event. An event without a handler only advances the time."""
        t = self._advance_time(event["t"])
        self.clock_offset_s = event["t"] - event.get("clock_t", event["t"])
        self.is_echo = False
        handler = getattr(self, f"_on_{event['event']}", None)
        if handler is not None:
            handler(t, event)
            self._note_progress(t)

    def apply_metrics(self, record: Record) -> None:
        """Apply one record of metrics.jsonl."""
        self._advance_time(record["t"])
        slot, is_current = self._enter_incarnation(record)
        step = record["step"]
        # A reader may get the events first, and then steps that a restore has superseded.
        is_superseded = not is_current and record["t"] < self._restored_t
        if not is_superseded:
            self.inner_step = max(self.inner_step, step)
        loss = number(record, "loss")
        if loss is not None:
            self._first_loss.add(step, loss)
            if not is_superseded:
                self._last_loss.add(step, loss)
        if is_current and (slot.view.added_t is None or record["t"] >= slot.view.added_t):
            slot.view = slot.view.after_step(record, self.procs_per_replica)
        self._speed.add(record)
        self._note_progress(record["t"])

    def thin_lanes(self, max_stretches: int) -> None:
        """Keep about `max_stretches` stretches of each lane (`Timeline.thin`)."""
        for slot in self._slots.values():
            slot.timeline.thin(max_stretches)

    def _on_run_started(self, t: float, event: Record) -> None:
        self.status = "running"
        self.name = event.get("name", "")
        self.run_dir = event.get("run_dir", "")
        self.steps = event.get("steps")
        self.procs_per_replica = event.get("procs_per_replica", 1)
        self.goes_back = event.get("goes_back", False)
        self.unit, self.has_script = event.get("unit", self.unit), "script" in event
        self.tokens_planned = event.get("tokens")
        self.tokens_before = event.get("tokens_before", 0)
        # Older logs lack the field. Its value follows from the plan, unless the run was resumed.
        is_even = self.tokens_planned and self.steps and "tokens_before" not in event
        step_tokens = event.get("step_tokens", event["tokens"] // event["steps"] if is_even else None)
        self.changes = ChangeTracker(event["replicas"])
        if self.tokens_planned is not None and step_tokens is not None and self.steps is not None:
            self.changes.plan(self.steps, self.tokens_planned, step_tokens)
        self.learning.subject = Subject.of(event)
        for replica in range(event["replicas"]):
            self._ensure_slot(replica)

    def _on_script_joined(self, t: float, event: Record) -> None:
        is_of_stage = event.get("stage", 1) == self.stage
        if self.script or not is_of_stage:
            self.is_echo = not is_of_stage or script_facts(event) == self.script
            return
        self.script, self.steps, unit = script_facts(event), event.get("steps", self.steps), event.get("unit")
        if self.unit != "tokens":
            is_mixed = self._tokens_before_stage and self.unit != (unit or "samples")
            self.unit = "samples and batches" if is_mixed and not self.resumed_from else unit or "samples"
        self.learning.subject = replace(self.learning.subject, parameters=event.get("parameters"))
        self.tokens_planned = self._tokens_before_stage + event["tokens"]
        self.changes.plan(self.steps or 0, self.tokens_planned, event["step_tokens"])

    def _on_stage_began(self, t: float, event: Record) -> None:
        self.stage, self.steps, self._tokens_before_stage = event["stage"], event.get("steps"), event["tokens_before"]
        self.script, self.tokens_planned = {}, None
        for slot in self._slots.values():
            slot.view = replace(slot.view, stages_passed=slot.view.stages_passed + slot.view.finished)
        self.changes.begin_stage()
        self.learning.begin_stage(event["inner_step"])
        self._forget_pace()

    def _on_run_resumed(self, t: float, event: Record) -> None:
        self.learning.resume_from(LearningHistory.of(event))
        self.hosts.on_resumed(event.get("troubled_hosts", ()))
        self._on_run_restored(t, event)

    def _on_run_restored(self, t: float, event: Record) -> None:
        if "inner_step" in event:
            self._record_return(event["outer_step"], event["inner_step"])
        self.outer_step, self._restored_t = event["outer_step"], t
        self.inner_step = event.get("inner_step", self.inner_step)
        self._progress = Progress()
        if self._last_loss.step is not None and self._last_loss.step > self.inner_step:
            self._last_loss = MeanAtStep(sign=+1)
        if self.outer_step and not self.outer_steps:
            self.tokens_before = self.tokens_before or None
            self.first_step = self.inner_step
            self.resumed_from = CheckpointRecord.of(t, event)
        self.outer_steps.rewind(self.outer_step, self.inner_step)
        if self.checkpoint is not None:
            self.checkpoint = CheckpointRecord.of(t, event)
        self.learning.rewind(self.outer_step)
        self._recoveries.rewind(self.outer_step)

    def _on_run_went_back(self, t: float, event: Record) -> None:
        self.learning.returns.append(Return.of(t, event))

    def _record_return(self, outer_step: int, inner_step: int) -> None:
        """Update `went_back_to` for a restore. A checkpoint from before a syncs_lost may bring those syncs back."""
        is_older = self.checkpoint is not None and self.checkpoint.t < self._syncs_lost_t
        if is_older and inner_step > self.went_back_to[-1]:
            self.went_back_to.pop()
        is_on_purpose = any(each.t >= self._restored_t for each in self.learning.returns[-1:])
        if outer_step < self.outer_step and not is_on_purpose:
            self.went_back_to.append(inner_step)
        self._syncs_lost_t = 0.0

    def _on_run_changed(self, t: float, event: Record) -> None:
        if self.changes.is_outdated(event):
            return
        if not event["revision"] and self.training_t is None:
            # A resumed run of averaged gradients may begin with other replicas than those of its batch in run_started.
            self._slots = {slot: self._ensure_slot(slot) for slot in event["replicas"]}
        before = self.changes.settings
        self.changes.on_changed(t, event)
        self.steps = event["steps"]
        if (planned := self.changes.tokens_until(event["inner_step"])) is not None:
            self.tokens_planned = planned + event["tokens_to_come"]
        if any(before.get(key) != event["settings"].get(key) for key in (SYNC_EVERY, LATER_INTERVALS)):
            self._forget_pace()

    def _on_control(self, t: float, event: Record) -> None:
        self.changes.on_control(t, event)

    def _on_request_ended(self, t: float, event: Record) -> None:
        self.changes.requests.pop(event["number"], None)

    def _on_successor_requested(self, t: float, event: Record) -> None:
        self.changes.moving.add(event["replica"])

    def _on_successor_started(self, t: float, event: Record) -> None:
        self.changes.successors[event["replica"]] = event.get("incarnation", 0) + 1

    def _on_successor_withdrawn(self, t: float, event: Record) -> None:
        self.changes.moving.discard(event["replica"])

    def _on_replica_slow(self, t: float, event: Record) -> None:
        self.hosts.on_slow(event)
        self.slowdowns.append(Slowdown.of(t, event))

    def _on_replica_added(self, t: float, event: Record) -> None:
        is_unknown = event["replica"] not in self._slots
        slot = self._ensure_slot(event["replica"])
        if is_unknown:
            self._new_slots += 1
            slot.timeline.switch(self.started_t or 0.0, ABSENT)
        self._forget_failure(slot.view.slot)
        slot.on_added(t)

    def _on_replica_removed(self, t: float, event: Record) -> None:
        slot, _ = self._enter_incarnation(event)
        self._forget_failure(slot.view.slot)
        self._waits.end_all(slot, t)
        self.changes.moving.discard(slot.view.slot)
        slot.on_removed(t)
        self._forget_pace()

    def _forget_failure(self, replica: int) -> None:
        self.retired.pop(replica, None)
        self._recoveries.cancel(replica)

    def _forget_pace(self) -> None:
        """Measure steps and syncs anew, as they take another time from now on."""
        self._progress = Progress()
        self.sync_times.recent.clear()

    def _on_syncs_lost(self, t: float, event: Record) -> None:
        self._syncs_lost_t = t
        self.went_back_to.append(event["inner_step"])

    def _on_run_split(self, t: float, event: Record) -> None:
        self.learning.on_split(t, event)

    def _on_run_finished(self, t: float, event: Record) -> None:
        self.changes.moving.clear()
        self.status = event["status"]
        self.cause = event.get("cause", "")
        self.inner_step = event.get("inner_step", self.inner_step)
        self.outer_step = event.get("outer_step", self.outer_step)
        self._final_loss = number(event, "loss")
        for slot in self._slots.values():
            self._waits.end_all(slot, t)
        self.ended_t = self._last_t

    def _on_replica_state(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        if is_current:
            state = ReplicaState(event["to"])
            slot.view = replace(slot.view, state=state)
            slot.stopped_t = t if state is ReplicaState.STOPPED else None
            if state.is_end:
                slot.timeline.end_start(t)
                self._waits.end_all(slot, t)
            self._switch(slot, t)

    def _on_allocation_granted(self, t: float, event: Record) -> None:
        slot = self._ensure_slot(event["replica"])
        slot.view = replace(slot.view, hosts=tuple(map(str, event.get("hosts", ()))))
        self.changes.moving.discard(event["replica"])

    def _on_replica_finished(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        if is_current:
            slot.on_finished(event)

    def _on_procs_started(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        if is_current:
            # Each host of the replica writes one such event.
            slot.view = replace(slot.view, pids=(*slot.view.pids, *event.get("pids", ())))
        self._recoveries.update(self._key(event), standby=bool(event.get("standby")))
        self._recoveries.reach(self._key(event), "t_procs", t)

    def _on_replica_ready(self, t: float, event: Record) -> None:
        self._recoveries.reach(self._key(event), "t_ready", t)

    def _on_quorum_changed(self, t: float, event: Record) -> None:
        before, members = self.quorum, tuple(event["participants"])
        is_new = before is None or event["quorum_id"] > before.quorum_id
        # Every member reports it. And a replica that is back before the next sync makes a new quorum of the same slots.
        self.is_echo = not is_new or (before is not None and members == before.participants)
        if is_new:
            self.quorum = QuorumRecord(quorum_id=event["quorum_id"], participants=members, t=t)

    def _on_sync_committed(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        sync = SyncRecord.of(t, event)
        self.outer_step = max(self.outer_step, sync.outer_step)
        self.inner_step = max(self.inner_step, sync.inner_step)
        self.outer_steps.commit(sync, event)
        if not is_current:
            return
        if slot.is_new:
            self._forget_pace()
        self.sync_times.add(slot.view.last_sync, sync)
        slot.on_committed(sync)
        self._recoveries.charge_wait(slot.view, sync, sync.wait_s + slot.retry_s, self.outer_step)
        slot.retry_s = 0.0

    def _on_lighthouse_lost(self, t: float, event: Record) -> None:
        self.lighthouse_losses += 1

    def _on_sync_retried(self, t: float, event: Record) -> None:
        self.sync_retries += 1
        slot, is_current = self._enter_incarnation(event)
        if is_current:
            slot.on_retried(t, event.get("duration_s", 0.0))

    def _on_wait_started(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        has_failed = self.recovery(slot.view.slot, slot.view.incarnation + 1) is not None
        self.is_echo = not is_current or self._waits.start(slot, t, event, has_failed=has_failed)

    def _on_wait_ended(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        self.is_echo = not is_current or self._waits.end(slot, t, event)

    def _on_caught_up(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        self.outer_steps.add(event["outer_step"], event.get("tokens", 0))
        # A joiner catches up as part of its recovery. A replica that starts from a checkpoint does not join.
        recovery = self.recovery(*self._key(event))
        is_recovered = recovery is None or recovery.is_over_before(t) or recovery.t_detected < self._restored_t
        if is_recovered and not slot.is_new:
            self.catch_ups[slot.view.slot] = self.catch_ups.get(slot.view.slot, 0) + 1
        if is_current:
            slot.view = replace(slot.view, outer_step=event["outer_step"])

    def _on_fault_injected(self, t: float, event: Record) -> None:
        fault = Fault.of(t, event)
        self.faults.append(fault)
        if fault.replica is None:
            return
        replica, incarnation = self._key(event)
        recovery = self._recoveries.by_key.get(IncarnationKey(replica, incarnation + 1))
        if recovery is None:
            self._ensure_slot(replica).fault = replace(fault, incarnation=incarnation)
        elif not recovery.fault and t <= recovery.t_detected:
            self._recoveries.update(IncarnationKey(replica, incarnation + 1), t_fault=t, fault=fault.name)

    def _on_failure_detected(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        self.hosts.on_failure(event)
        failed = event.get("incarnation", slot.view.incarnation)
        fault = slot.fault if slot.fault is not None and slot.fault.incarnation == failed else None
        if fault is not None:
            slot.fault = None
        t_fault = fault.t if fault is not None else t - event["detect_s"] if "detect_s" in event else None
        if is_current:
            self._waits.end_all(slot, t)
            slot.on_failed(t, t_fault, DRAIN if is_drain(event) else "down")
            if slot.trains and "step" in event and not is_drain(event):
                self.sync_times.lost.append(LostSteps(self.committed_step, max(0, event["step"] - self.committed_step)))
        self._recoveries.begin(event, IncarnationKey(slot.view.slot, failed), t=t, t_fault=t_fault, fault=fault)

    def _on_restart_scheduled(self, t: float, event: Record) -> None:
        # The event names the next incarnation, which becomes current only when it starts.
        replica, incarnation = event["replica"], event.get("incarnation", 0)
        if event["level"] == "restore":
            self._recoveries.hand_over(replica, incarnation)
        self._recoveries.update(IncarnationKey(replica, incarnation), level=event["level"])

    def _on_replica_retired(self, t: float, event: Record) -> None:
        self.retired[event["replica"]] = event.get("cause", "")
        self._recoveries.retire(event["replica"])
        self.changes.moving.discard(event["replica"])

    def _on_donor_selected(self, t: float, event: Record) -> None:
        recovery, donors = self.recovery(*self._key(event)), distinct(event["donors"])
        # Only the end of the heal tells a replica's own state from its predecessor's.
        if recovery is not None and not recovery.is_over_before(t) and donors != (recovery.replica,):
            self._recoveries.update(self._key(event), donors=donors)

    def _on_heal_finished(self, t: float, event: Record) -> None:
        slot, is_current = self._enter_incarnation(event)
        if is_current:
            slot.view = replace(slot.view, outer_step=event["outer_step"])
        recovery = self._recoveries.by_key.get(self._key(event))
        if is_own_state(event) or (recovery is not None and recovery.is_over_before(t)):
            return
        self._recoveries.update(
            self._key(event),
            donors=distinct(event["donors"]),
            source=event.get("source", ""),
            bytes=event.get("bytes"),
            heal_s=event.get("duration_s"),
        )
        self._recoveries.reach(self._key(event), "t_healed", t)

    def _on_joined(self, t: float, event: Record) -> None:
        self._advance_step(event)
        self._recoveries.reach(self._key(event), "t_joined", t)

    def _on_first_step(self, t: float, event: Record) -> None:
        slot, is_current = self._advance_step(event)
        if is_current:
            slot.trains = True
            self._switch(slot, t)
        self._recoveries.reach(self._key(event), "t_first_step", t)

    def _on_checkpoint_saved(self, t: float, event: Record) -> None:
        self.checkpoint = CheckpointRecord.of(t, event)

    _on_checkpoint_found = _on_checkpoint_saved

    def _on_validated(self, t: float, event: Record) -> None:
        self.learning.on_validated(t, event)
        slot, is_current = self._enter_incarnation(event)
        if is_current:
            slot.on_validated(t, event.get("duration_s", 0.0))

    def _on_data_read(self, t: float, event: Record) -> None:
        self.learning.on_data_read(event)

    def _on_data_repeats(self, t: float, event: Record) -> None:
        self.is_echo = self.learning.on_data_repeats(event["source"])

    def _on_fenced(self, t: float, event: Record) -> None:
        self.learning.on_fenced(t, event)

    def _on_loss_spiked(self, t: float, event: Record) -> None:
        self.is_echo = self.learning.on_loss_spiked(t, event)

    def _advance_time(self, t: float) -> float:
        """Advance the time. Return `t`, or the run's end if that is earlier."""
        if self.started_t is None:
            self.started_t = self._last_t = t
        if self.ended_t is not None:
            return min(t, self.ended_t)
        self._last_t = max(self._last_t, t)
        return t

    def _switch(self, slot: SlotRecord, t: float) -> None:
        slot.timeline.switch(t, slot.bucket)
        if self.training_t is None and (slot.trains or slot.bucket == "train"):
            self.training_t = t
            for other_slot in self._slots.values():
                other_slot.before_training = other_slot.activities(t)

    def _note_progress(self, t: float) -> None:
        if self.inner_step:
            self._progress.reach(t, self.inner_step)

    def _until(self, now: float | None) -> float:
        if self.ended_t is not None:
            return self.ended_t
        return self._last_t if now is None else max(self._last_t, now)

    def _ensure_slot(self, replica: int) -> SlotRecord:
        if replica not in self._slots:
            start = self._last_t if self.started_t is None else self.started_t
            self._slots[replica] = SlotRecord(ReplicaView(slot=replica), Timeline(start, keep=self._keep_stretches))
        return self._slots[replica]

    def _enter_incarnation(self, record: Record) -> tuple[SlotRecord, bool]:
        """Move the record's slot on to its incarnation. Return the slot, and whether that incarnation is current."""
        slot = self._ensure_slot(record["replica"])
        newest = slot.view.incarnation
        incarnation = record.get("incarnation", newest)
        if incarnation > newest:
            self._waits.end_all(slot, self._last_t)
            slot.renew(incarnation)
        return slot, incarnation >= newest and not slot.view.is_removed

    def _advance_step(self, event: Record) -> tuple[SlotRecord, bool]:
        slot, is_current = self._enter_incarnation(event)
        step = event["inner_step"]
        self.inner_step = max(self.inner_step, step)
        if is_current:
            slot.view = replace(slot.view, step=max(slot.view.step, step))
        return slot, is_current

    def _key(self, event: Record) -> IncarnationKey:
        """Return the replica and the incarnation of an event."""
        slot, _ = self._enter_incarnation(event)
        return IncarnationKey(slot.view.slot, event.get("incarnation", slot.view.incarnation))
