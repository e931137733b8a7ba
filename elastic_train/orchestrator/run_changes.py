"""The controller's side of a run's changes: it publishes them, and learns from the log which a commit has taken."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any

from elastic_train.config import RunConfig
from elastic_train.config.length import STEPS
from elastic_train.config.live import REPLICAS, ConfigHistory, Settings, with_settings
from elastic_train.config.script import with_batch, with_steps
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.diloco.revision import LiveConfig, Revision
from elastic_train.events import EventLog, Record
from elastic_train.lighthouse.members import RunChange
from elastic_train.orchestrator.control_events import RunChanged, ScriptJoined, control_event
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.incarnation import schedule_of
from elastic_train.replica.stage import Stage, last_step_of


class RunChanges:
    """All changes that the controller has asked for. None is ever withdrawn: a later one undoes it."""

    def __init__(
        self,
        config: RunConfig,
        history: ConfigHistory,
        checkpoint: Checkpoint | None,
        log: EventLog,
        publish: Callable[[RunChange], None],
        stage: Stage | None = None,
    ) -> None:
        self._given, stage = config, stage or Stage()
        is_next_stage = checkpoint is not None and not stage.has_written(checkpoint)
        self.history = history = _without_moved_end(history) if is_next_stage else history
        """Of the runs that this one has resumed, as far as it holds for the present stage."""
        self._stage_number = stage.number
        self._config = config = with_steps(config, last_step_of(config, history, stage.first_step))
        self._is_start_logged = False
        self._log = log
        self._publish = publish
        self._changes: list[RunChange] = []
        self._first = Revision.first(config, history.latest(REPLICAS, None))
        self._added_in = dict.fromkeys(self._first.replicas, 0)
        """The slots that have a share of the data or will get one, each with the number of that change."""
        self.wanted = with_settings(config, self._first.settings)
        """The config with all changes, also those that no commit has taken yet."""
        self.committed = self._begin(checkpoint)
        """As far as the log tells."""
        self.start = self.committed.revision
        """The revision that the present run attempt has begun with."""
        log.subscribe(self._on_event)

    @property
    def planned_end(self) -> int:
        """The last step of the present stage before this run's changes; ``OPEN_LENGTH`` until its script has joined."""
        return self._config.training.steps

    def add(self, slot: int) -> int:
        """Give a slot a share of the data, unless it has one. Return the number of the change that does so."""
        if slot not in self._added_in:
            size = max(self.wanted.orchestrator.replicas, len(self._added_in) + 1)
            self._added_in[slot] = self._post(added=(slot,), settings=self._settings_for(size))
        return self._added_in[slot]

    def shrink(self, slots: Collection[int], size: int) -> int:
        """Have these slots hand their data over, and plan with at most ``size`` replicas. Return the last number."""
        removed = tuple(slot for slot in slots if self._added_in.pop(slot, None) is not None)
        settings = self._settings_for(min(size, self.wanted.orchestrator.replicas))
        return self._post(removed=removed, settings=settings) if removed or settings else len(self._changes)

    def vacate(self, slot: int) -> None:
        """Let the others take a slot's data. All its processes must be dead."""
        self._added_in.pop(slot, None)
        self._post(vacated=(slot,))

    def set(self, settings: Settings) -> int:
        """Change settings that were checked. Return the number of that change."""
        return self._post(settings=settings)

    def save(self, *, is_interim: bool = False) -> int:
        """Ask for a checkpoint of the next commit. Return the number of that change."""
        return self._post(saves=True, is_interim=is_interim)

    def restart_from(self, checkpoint: Checkpoint) -> None:
        """Begin a run attempt. It has all changes from its first step on, also those made after the checkpoint."""
        was_last = checkpoint.info.step == self.committed.schedule.steps
        self.committed = live = self._begin(checkpoint)
        if was_last and STEPS in live.revision.settings:
            # Only the lines after a script's loop are left. ``take`` would add a step.
            live.load(replace(live.revision, settings={**live.revision.settings, STEPS: checkpoint.info.step}))
        self.start, self._is_start_logged = live.revision, False
        self.log_start()

    def begin_stage(self, stage: Stage) -> None:
        """Plan for another stage, before ``restart_from``. All changes hold on, but those of the last one's end."""
        self._changes = [replace(change, settings=_without_steps(change.settings)) for change in self._changes]
        self.history = _without_moved_end(self.history)
        self._stage_number = stage.number
        self._plan_until(last_step_of(self._given, self.history, stage.first_step))

    def log_start(self) -> None:
        """Log the revision that the run attempt begins with, if that differs from the config, once its end is known."""
        if (self.start.number or self.start.settings) and self.planned_end != OPEN_LENGTH and not self._is_start_logged:
            self._is_start_logged = True
            self._log.emit("run_changed", **self.committed.event_fields())

    def _plan_until(self, last_step: int) -> None:
        self._config = with_steps(self._config, last_step)
        if not any(STEPS in change.settings for change in self._changes):
            self.wanted = with_steps(self.wanted, last_step)

    def _begin(self, checkpoint: Checkpoint | None) -> LiveConfig:
        self._checkpoint, schedule = checkpoint, schedule_of(self._config, checkpoint)
        live = LiveConfig(self._config, schedule, self._first)
        if self._changes or self._first.settings:
            live.take(self._changes, schedule.first, None)
        return live

    def _settings_for(self, size: int) -> dict[str, Any]:
        """Return the settings that make ``size`` the planned number of replicas."""
        return {} if size == self.wanted.orchestrator.replicas else self.history.settings_for(size, self.wanted)

    def _post(self, **fields: Any) -> int:
        change = replace(RunChange(number=len(self._changes) + 1), **fields)
        self._changes.append(change)
        self.wanted = with_settings(self.wanted, change.settings)
        self._publish(change)
        return change.number

    def _on_event(self, record: Record) -> None:
        # A joiner may report an old revision that it has got from a slow peer.
        event, lowest = control_event(record), max(self.start.number + 1, self.committed.revision.number)
        if isinstance(event, RunChanged) and event.revision >= lowest:
            self.committed.load(Revision.from_fields(record))
        elif isinstance(event, ScriptJoined) and event.stage == self._stage_number:
            if self.planned_end == OPEN_LENGTH:
                self._plan_until(event.steps)
                schedule = schedule_of(self._config, self._checkpoint)
                self.committed = LiveConfig(self._config, schedule, self.committed.revision)
            live = self.committed
            amended = partial(with_batch, batch_size=event.batch_size, accumulate=event.accumulate)
            self._config, self.wanted = amended(self._config), amended(self.wanted)
            live.first_config, live.config = self._config, amended(live.config)


def _without_moved_end(history: ConfigHistory) -> ConfigHistory:
    return replace(history, changes=_without_steps(history.changes))


def _without_steps(by_key: Settings) -> dict[str, Any]:
    return {key: value for key, value in by_key.items() if key != STEPS}
