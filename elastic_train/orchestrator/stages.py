"""The controller's part in a script's stages (``replica/stage.py``): their ends, and the agreement at their start.

Once a stage's last checkpoint is written, its run attempt is halted, and one replica goes on with its script:

- The script ends. The run has succeeded.
- It comes to another loop. The next run attempt begins the next stage. The replicas that have finished keep their
  processes in it, and their scripts go on too. All others restart.
- It fails. The next replica tries. If all are killed, the run restores that checkpoint, and they try again.
"""

from __future__ import annotations

from elastic_train.events import Record
from elastic_train.futures import from_storage
from elastic_train.orchestrator.control_events import ScriptJoined, control_event
from elastic_train.orchestrator.last_state import newest_in
from elastic_train.orchestrator.restart_policy import RequestRestore
from elastic_train.orchestrator.restore import Restorer, begin_run_attempt
from elastic_train.orchestrator.run_attempt import RunAttempt
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.run_end import RunResult
from elastic_train.orchestrator.slots import SlotSet
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.incarnation import ScriptEnd
from elastic_train.replica.stage import Stage, mark_concluded
from elastic_train.storage.store_path import location

_EXCEPTIONS_AFTER_LOOP = 3
"""Once so many replicas have raised one after the loop of their script, the script is probably the cause."""
_NO_REPLICA = "no replica was left for it"


class Stages:
    """Takes a run from the end of one stage to the start of the next."""

    def __init__(self, run: RunContext, slots: SlotSet, restorer: Restorer) -> None:
        self._run = run
        self._slots = slots
        self._restorer = restorer
        self._first_to_join: tuple[RunAttempt, ScriptJoined] | None = None
        run.log.subscribe(self._on_event)

    async def conclude(self) -> RunResult | None:
        """Have one replica go on with its script. Return the run's result; None if another run attempt has begun."""
        run = self._run
        cause, error, exceptions = "proc_exit", _NO_REPLICA, 0
        for slot in self._slots.all:
            if slot.finished and exceptions < _EXCEPTIONS_AFTER_LOOP:
                end = await slot.conclude()
                if not isinstance(end, ReplicaFailure):
                    return RunResult(status="succeeded") if end is ScriptEnd.EXITED else await self._begin_next()
                cause, error, exceptions = end.cause, end.error, exceptions + bool(end.traceback)
        reason = self._reason_for(error)
        checkpoint = None if exceptions or run.draining else await self._find_last_checkpoint()
        if checkpoint is not None and await self._restorer.grant(RequestRestore(cause, reason), checkpoint):
            self._begin(checkpoint, run.run_attempt.stage, keeps_ranks=False)
            return None
        return RunResult(status="failed", cause=cause, reason=reason)

    def end_without_replicas(self) -> RunResult:
        """Return the result of a run whose replicas have written its last step, and cannot be brought back."""
        if not self._run.config.job.script:
            return RunResult(status="succeeded")
        return RunResult(status="failed", cause="proc_exit", reason=self._reason_for(_NO_REPLICA))

    def _reason_for(self, error: str) -> str:
        steps = self._run.changes.committed.schedule.steps
        return f"all {steps} steps so far are in the checkpoint, but the script failed after its loop: {error}"

    async def _begin_next(self) -> RunResult | None:
        run, ended = self._run, self._run.run_attempt
        if (checkpoint := await self._find_last_checkpoint()) is not None:
            await from_storage(mark_concluded, checkpoint)
        if run.draining:
            return RunResult(status="interrupted")
        if checkpoint is None:
            return self._refuse_next()
        stage = Stage(finished=(*ended.stage.finished, checkpoint), first_attempt=ended.number + 1)
        run.forget_records()
        self._begin(checkpoint, stage, keeps_ranks=True)
        return None

    def _begin(self, checkpoint: Checkpoint, stage: Stage, *, keeps_ranks: bool) -> None:
        """No ``await`` may come between these two: the restarted slots must find the new attempt."""
        self._slots.restart_finished(keeps_ranks=keeps_ranks)
        skips = self._run.run_attempt.skips_beyond(checkpoint) if stage.has_written(checkpoint) else ()
        begin_run_attempt(self._run, self._slots.all, checkpoint, skips, stage)

    async def _find_last_checkpoint(self) -> Checkpoint | None:
        """Return the checkpoint of the stage's last step, if a run can go on from it."""
        run = self._run
        newest = await from_storage(newest_in, location(run.config.checkpoint.folder, run.folder.path))
        for checkpoint in filter(None, (newest, run.run_attempt.checkpoint)):
            is_last = checkpoint.info.step == run.changes.committed.schedule.steps
            if is_last and checkpoint.info.full and run.config.diloco.traits.is_resumable:
                return checkpoint
        return None

    def _refuse_next(self) -> RunResult:
        config, number = self._run.config, self._run.run_attempt.stage.number
        needs = f"the script has a stage {number + 1}, which needs the whole checkpoint of stage {number}"
        if not config.diloco.traits.is_resumable:
            remedy = f'diloco.engine = "{config.diloco.engine}" writes none: leave that key out'
        elif config.checkpoint.last_save_model_only:
            remedy = "that has only the weights: set checkpoint.last_save_model_only = false"
        else:
            return RunResult(status="failed", cause="exception", reason=f"{needs}, and that is missing or damaged")
        return RunResult(status="failed", cause="config_error", reason=f"{needs}, and {remedy}")

    def _on_event(self, record: Record) -> None:
        """Keep replicas from beginning together whose scripts disagree. A joiner compares itself with its donor."""
        joined, run_attempt = control_event(record), self._run.run_attempt
        if not isinstance(joined, ScriptJoined) or run_attempt.barrier.is_open:
            return
        if joined.stage != run_attempt.stage.number:
            return
        if self._first_to_join is None or self._first_to_join[0] is not run_attempt:
            self._first_to_join = run_attempt, joined
        elif reason := _disagreement(self._first_to_join[1], joined):
            run_attempt.barrier.keep_closed()
            run_attempt.request_restore(RequestRestore("config_error", reason))


def _disagreement(first: ScriptJoined, other: ScriptJoined) -> str:
    """Return what to tell the user if two replicas would not train the same; empty if they would."""
    both = f"replicas {first.replica} and {other.replica}"
    # Data that draws numbers of its own has no digest.
    if first.samples != other.samples or len({first.data_digest, other.data_digest} - {None}) > 1:
        how = "in their content" if first.samples == other.samples else f"in size ({first.samples}, {other.samples})"
        return (
            f"the datasets of {both} differ {how}: give all replicas the same data, so sort sets and folder listings, "
            "and seed the generators"
        )
    if first.steps != other.steps:
        return f"the loops of {both} would end at steps {first.steps} and {other.steps}: give all the same length"
    return ""
