"""``recovery.on_spike = "go_back"``: when a spike has lasted, which checkpoint is still good, and what data to skip.

``restore`` carries it out. All data between the checkpoint and the end of the spike is skipped, as the log cannot tell
which of it was the cause.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from elastic_train.config import RunConfig
from elastic_train.config.errors import WARNING
from elastic_train.config.mixture import training_sources
from elastic_train.data.mixing import names_of, tokens_to_come
from elastic_train.data.skips import DataSkip
from elastic_train.data.sources import reweighted
from elastic_train.diloco.revision import Batches
from elastic_train.events import Record
from elastic_train.futures import from_storage
from elastic_train.orchestrator.restart_policy import RequestRestore
from elastic_train.orchestrator.resume_candidates import checkpoint_folder
from elastic_train.replica.checkpoint.storage import (
    Checkpoint,
    StepFolder,
    checkpoints_in,
    is_resumable,
    valid_checkpoints,
)
from elastic_train.replica.checkpoint.unfinished import remove_folder
from elastic_train.replica.stage import Stage
from elastic_train.run_state.run_log import read_events_state
from elastic_train.run_state.state import RunState
from elastic_train.run_state.usual_loss import UsualLoss
from elastic_train.storage.store_path import Location, StoreRefused, location

if TYPE_CHECKING:
    # It imports Monarch, and the command imports this module before Monarch's variables are set.
    from elastic_train.orchestrator.run_context import RunContext

logger = logging.getLogger(__name__)

SPIKE = "loss_spike"
"""The cause of such a restore."""
TROUBLES = (SPIKE, "non_finite")
"""The causes of the restores that go back."""
LASTING_INTERVALS = 3
"""A spike lasts if the loss is still high after so many further intervals."""
_WATCHED_INTERVALS = 16
"""After a spike the replicas report no other for so long, and none just after a restore. So the watch stays open."""
_MOST_LOSSES = 4096


class GoBack:
    """Follows the losses in the log."""

    def __init__(self, run: RunContext) -> None:
        self._run = run
        self._is_on = run.config.recovery.on_spike == "go_back"
        self._resumed = run.run_attempt.checkpoint
        self._losses: dict[int, float] = {}
        """Of the latest commits, by inner step."""
        if self._resumed is not None and (info := self._resumed.info).losses and self._stage.has_written(self._resumed):
            self._losses[info.step] = info.losses[-1]
        self._usual_loss: UsualLoss | None = None
        """Before the last spike; None once that is over."""
        self._high_until = 0
        self._proven_step = self._stage.first_step
        """The step to which the run has gone back before, or at which its stage began."""
        self._skipped_steps = 0
        """How many steps' data it has skipped there."""
        self._step_tokens = {0: self._tokens_of_next_step(0 if self._resumed is None else self._resumed.info.step)}
        """That all replicas train in a step, by the step from which on. ``scale`` changes them."""
        if self._is_on:
            run.log.subscribe(self._on_event)

    async def poll(self) -> RequestRestore | None:
        """Return a request once a spike has lasted, if there is a checkpoint from before it."""
        if not self._has_lasted():
            return None
        reason = f"the loss has stayed high until step {max(self._losses)}"
        if await self.applies_to(request := RequestRestore(SPIKE, reason)):
            return request
        self._run.log.emit("note", text=f"warning: {reason}, and there is no checkpoint from before: the run trains on")
        self._usual_loss = None
        return None

    async def applies_to(self, request: RequestRestore) -> bool:
        """Return whether that restore goes back before a bad stretch, and not to the newest checkpoint."""
        # One sick GPU is no reason to discard what the others have learned.
        if not self._is_on or request.cause not in TROUBLES or request.is_of_one_replica:
            return False
        return await from_storage(_has_resumable, self._candidates())

    async def choose_checkpoint(self) -> Checkpoint | None:
        """Return the last good checkpoint that is valid, and remove all after it. The replicas must have left."""
        return await from_storage(_choose, self._candidates(), self._folder)

    async def plan_skip(self, checkpoint: Checkpoint, cause: str, failed_step: int) -> DataSkip:
        """Return the data to leave out after that checkpoint, and log it. ``failed_step`` is of the last failure."""
        run, config, first = self._run, self._config, checkpoint.info.step
        reached = max([first + 1, *self._losses, *([] if cause == SPIKE else [failed_step])])
        before = self._skipped_steps if first == self._proven_step else 0
        # If the bad data goes on beyond the last skip, its end is unknown. Doubling finds it within the budget.
        steps = max(reached - first, before)
        self._proven_step, self._skipped_steps, self._high_until = first, before + steps, first
        batches = self._batches(first, first + steps)
        names, tokens = [""], [float(sum((last - start) * size for start, last, size in batches))]
        if run.data is not None:
            sources = reweighted(run.data.training, training_sources(config))
            names, tokens = names_of(config, sources), tokens_to_come(sources, batches)
        seq_len = config.training.seq_len
        samples = tuple(math.ceil(count / seq_len) for count in tokens)
        read = await from_storage(samples_by_shard, checkpoint.path)
        # Each stage reads its data from the beginning.
        skip = DataSkip(tuple(read if self._stage.has_written(checkpoint) else [0] * len(read)), samples)
        run.log.emit(
            "run_went_back",
            cause=cause,
            outer_step=checkpoint.info.outer_step,
            inner_step=first,
            step=reached,
            path=str(checkpoint.path),
            steps=steps,
            tokens=sum(samples) * seq_len,
            sources=[{"name": name, "tokens": count * seq_len} for name, count in zip(names, samples, strict=True)],
        )
        return skip

    @property
    def _config(self) -> RunConfig:
        return self._run.changes.committed.config

    @property
    def _stage(self) -> Stage:
        return self._run.run_attempt.stage

    @property
    def _folder(self) -> Location:
        return location(self._run.config.checkpoint.folder, self._run.folder.path)

    @property
    def _interval(self) -> int:
        return self._config.diloco.sync_every_at(max(self._losses, default=0))

    def _tokens_of_next_step(self, step: int) -> int:
        return next((batches.step_tokens for batches in self._run.changes.committed.batches_after(step)), 0)

    def _batches(self, first: int, last: int) -> list[Batches]:
        """Return the sizes that these steps had."""
        stretches = [
            Batches(max(start, first), min(end, last), self._step_tokens[start])
            for start, end in pairwise([*self._step_tokens, last])
        ]
        return [batches for batches in stretches if batches.first < batches.last]

    def _resize_from(self, step: int, tokens: int) -> None:
        self._step_tokens = {start: size for start, size in self._step_tokens.items() if start < step} | {step: tokens}

    def _on_event(self, event: Record) -> None:
        match event["event"]:
            case "run_changed":
                self._resize_from(event["inner_step"], event["step_tokens"])
            case "script_joined" if not self._run.run_attempt.barrier.is_open:
                # Only now is the size of a step known.
                first_step = self._run.changes.committed.schedule.first_step
                self._resize_from(first_step, self._tokens_of_next_step(first_step))
            case "stage_began" if self._run.run_attempt.is_first_of_stage:
                # Its loss has another level, and its first state needs no proof.
                self._losses, self._usual_loss = {}, None
                self._proven_step, self._skipped_steps = event["inner_step"], 0
            case "loss_spiked" if self._usual_loss is None and event["inner_step"] > self._stage.first_step:
                self._usual_loss = UsualLoss.of_spike(event.get("usual_loss"), event.get("margin"))
                self._high_until = event["inner_step"]
            case "run_restored" | "syncs_lost":
                self._resize_from(event["inner_step"], self._tokens_of_next_step(event["inner_step"]))
                self._losses = {step: loss for step, loss in self._losses.items() if step <= event["inner_step"]}
            case "sync_committed" if event.get("loss") is not None and event["inner_step"] > self._stage.first_step:
                self._add_loss(event["inner_step"], event["loss"])

    def _add_loss(self, step: int, loss: float) -> None:
        self._losses[step] = loss
        if len(self._losses) > _MOST_LOSSES:
            del self._losses[next(iter(self._losses))]
        if self._usual_loss is not None and self._usual_loss.is_high(loss):
            self._high_until = max(self._high_until, step)
        elif step - self._high_until > _WATCHED_INTERVALS * self._interval:
            self._usual_loss = None

    def _has_lasted(self) -> bool:
        if self._usual_loss is None:
            return False
        steps, is_high = sorted(self._losses, reverse=True), self._usual_loss.is_high
        high = next((steps[:index] for index, step in enumerate(steps) if not is_high(self._losses[step])), steps)
        return bool(high) and high[0] - high[-1] >= LASTING_INTERVALS * self._interval

    def _candidates(self) -> Iterator[Location]:
        """Return the checkpoints from before the bad stretch, the best first. The iterator reads the storage."""
        starts = filter(None, [self._resumed, *self._stage.finished[-1:]])
        resumed, first_step = [StepFolder(start.info.step, start.path) for start in starts], self._stage.first_step
        if self._usual_loss is None:
            usual = [*self._losses, *(step for step, _ in resumed)]
        else:
            usual = [step for step, loss in self._losses.items() if self._usual_loss.is_usual(loss)]
        last_usual = max([self._proven_step, *usual])
        # Damage at the end of an interval hardly shows in its mean loss. So only the state at its start is proven.
        proven, folder = max(self._proven_step, last_usual - self._interval), self._folder

        def find() -> Iterator[Location]:
            checkpoints = [each for each in (*checkpoints_in(folder), *resumed) if each.step >= first_step]
            yield from (path for step, path in checkpoints if step <= proven)
            yield from (path for step, path in reversed(checkpoints) if proven < step <= last_usual)

        return find()


def open_spike_notes(run_dir: Path, config: RunConfig) -> Iterator[str]:
    """Yield a warning if that run has ended in a spike that its newest checkpoint holds. No later run watches it."""
    learning = read_events_state(run_dir, RunState).learning
    if not learning.spikes or (spike := learning.spikes[-1]).is_undone or not spike.checkpoint:
        return
    usual, last = UsualLoss.of_spike(spike.usual_loss, spike.margin), learning.history_of_log(None).intervals[-1:]
    is_high = usual is not None and any(usual.is_high(point.loss) for point in last)
    checkpoints = checkpoints_in(checkpoint_folder(run_dir, config.checkpoint.folder))
    if is_high and any(step >= spike.inner_step for step, _ in checkpoints):
        yield (
            f"{WARNING}{run_dir} has ended during the spike that began at step {spike.inner_step}, and this run will "
            f"not undo it: to go back, give --resume {spike.checkpoint} and another --run_dir"
        )


def samples_by_shard(checkpoint: Location) -> list[int]:
    """Return the samples of each virtual shard that are in a checkpoint."""
    # These import torch, which the controller otherwise does without.
    from elastic_train.data.position import stored_samples
    from elastic_train.replica.checkpoint.tensor_files import tensor_reader

    return stored_samples(checkpoint, tensor_reader(checkpoint))


def _has_resumable(paths: Iterator[Location]) -> bool:
    try:
        return any(map(is_resumable, paths))
    except (OSError, StoreRefused) as error:
        logger.warning("the checkpoints before the spike cannot be listed: %s", error)
        return False


def _choose(paths: Iterator[Location], folder: Location) -> Checkpoint | None:
    checkpoint = None
    try:
        checkpoint = next(valid_checkpoints(paths, []), None)
        # A crash before the next checkpoint would otherwise resume from one of these.
        for step, path in checkpoints_in(folder):
            if checkpoint is not None and step > checkpoint.info.step:
                remove_folder(path)
    except (OSError, StoreRefused) as error:
        logger.warning("going back in %s has failed in part: %s", folder, error)
    return checkpoint
