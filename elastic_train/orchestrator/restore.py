"""The last resort: when no replica holds the run's state, or too few are left, all restart from a checkpoint.

A restore gives up all commits since its checkpoint. So it first saves what it can, in this order:

1. If no holder of the state seems left, it confirms that. A joiner may just have healed, with its event still to come.
2. It asks the remaining replicas to leave, and waits until one of them, or an orphan, has written the last commit.
3. Only then does it choose the checkpoint. If a joiner has got the state meanwhile, it goes back to step 2.

To go back before a spike (``go_back``), the replicas leave without writing, and the checkpoint is the last good one.

Once the start barrier has opened, no replica initializes new parameters. Without a checkpoint or a restore budget, the
run fails with the reason.

Joiners restart too, as they would wait for a donor in vain. No old state can leak in: all old processes end before new
ones start, the registry marks them ended, and their snapshots are discarded.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from elastic_train.config import RunConfig
from elastic_train.config.engines import resumable_engines_text
from elastic_train.config.length import STEPS
from elastic_train.config.script import with_steps
from elastic_train.data.skips import DataSkip
from elastic_train.futures import cancel_all, from_storage
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator.drain import ask_to_leave, wait_for_joiners
from elastic_train.orchestrator.go_back import GoBack
from elastic_train.orchestrator.last_state import newest_in, wait_for_orphan_writes
from elastic_train.orchestrator.restart_policy import RequestRestore, RunFailure, Stop, decide_restore
from elastic_train.orchestrator.run_attempt import RunAttempt, RunAttemptEnded, StartBarrier
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.run_end import RunResult
from elastic_train.orchestrator.run_start import log_stage
from elastic_train.orchestrator.slot import ReplicaSlot
from elastic_train.replica.checkpoint.manifest_file import CheckpointInfo, CorruptCheckpoint
from elastic_train.replica.checkpoint.storage import Checkpoint, check, step_folders, valid_checkpoints
from elastic_train.replica.stage import Stage
from elastic_train.storage.store_path import Location, StoreRefused, location

logger = logging.getLogger(__name__)

_POLL_S = 0.2


class Restorer:
    """Takes the run from one run attempt to the next."""

    def __init__(self, run: RunContext, slots: Sequence[ReplicaSlot], merge_all: Callable[[], Awaitable[None]]) -> None:
        """
        Args:
            merge_all: merges what all replicas have written into the log.
        """
        self._run = run
        self._slots = slots
        self._merge_all = merge_all
        self._resumed_checkpoint = run.run_attempt.checkpoint
        self._history: list[RunFailure] = []
        self._go_back = GoBack(run)

    async def supervise(self) -> RunResult:
        """Start each run attempt, and begin the next when it fails. Return when no restore can help, or is needed."""
        while True:
            run_attempt = self._run.run_attempt
            try:
                if (run_result := await run_attempt.run_until_ended(self._supervise(run_attempt))) is not None:
                    return run_result
            except RunAttemptEnded:
                await run_attempt.wait_while_halted()

    async def grant(self, request: RequestRestore, checkpoint: Checkpoint) -> bool:
        """Return whether the run may restore a halted attempt's last checkpoint, after the backoff for that."""
        run, outer_step = self._run, checkpoint.info.outer_step
        failure = RunFailure(
            cause=request.cause, reason=request.reason, outer_step=outer_step, no_checkpoint_reason="", healthy_s=0.0
        )
        decision = decide_restore(failure, self._history, recovery=run.config.recovery, jitter=run.jitter.random())
        if isinstance(decision, Stop):
            return False
        self._history.append(failure)
        run.log.emit("note", text=f"{request.reason}: all replicas begin again from {checkpoint.path}")
        await asyncio.sleep(decision.delay_s)
        return not run.draining

    async def _supervise(self, run_attempt: RunAttempt) -> RunResult | None:
        if (run_result := await self._open_barrier(run_attempt)) is not None:
            return run_result
        began = self._run.clock.monotonic()
        restore_request = await self._wait_until_lost(run_attempt)
        return await self._restore(run_attempt, restore_request, healthy_s=self._run.clock.monotonic() - began)

    async def _restore(self, run_attempt: RunAttempt, request: RequestRestore, *, healthy_s: float) -> RunResult | None:
        """Begin the next run attempt from the newest checkpoint. Return the run's result if it ends instead."""
        run = self._run
        run_attempt.is_abandoned = await self._go_back.applies_to(request)
        await self._save_last_commit(run_attempt)
        saved_step = run_attempt.saved_step
        if await accept_written_end(run):
            return RunResult(status="succeeded")
        checkpoint = good = await self._go_back.choose_checkpoint() if run_attempt.is_abandoned else None
        remarks = ""
        if checkpoint is None:
            earlier = [path for _, path in run.earlier_checkpoints]
            checkpoint, remarks = await from_storage(
                last_checkpoint, run.changes.committed.config, run.folder.path, self._resumed_checkpoint, earlier
            )
        if checkpoint is not None and checkpoint.info.step < run_attempt.stage.first_step:
            checkpoint, remarks = (
                None,
                f"the last checkpoint of stage {run_attempt.stage.number - 1} is lost; {remarks}",
            )
        failure = RunFailure(
            cause=request.cause,
            reason=request.reason,
            outer_step=checkpoint.info.outer_step if checkpoint is not None else None,
            no_checkpoint_reason=remarks,
            healthy_s=healthy_s,
        )
        decision = decide_restore(failure, self._history, recovery=run.config.recovery, jitter=run.jitter.random())
        if checkpoint is not None and not isinstance(decision, Stop):
            if good is None:
                text = f"{request.reason}: all replicas begin again from {checkpoint.path}"
                run.log.emit("note", text=f"{text}; {remarks}" if remarks else text)
            await asyncio.sleep(decision.delay_s)
        if run.config.diloco.traits.is_resumable and (run_attempt.holders or run_attempt.saved_step > saved_step):
            # A joiner has got the state meanwhile. Its checkpoint is newer, and may replace the chosen one.
            return await self._restore(run_attempt, request, healthy_s=healthy_s)
        if isinstance(decision, Stop):
            if good is not None:
                # The log's newest checkpoint has just been removed.
                steps = {"outer_step": good.info.outer_step, "inner_step": good.info.step}
                run.log.emit("checkpoint_found", **steps, path=str(good.path), resumable=True)
            return RunResult(status="failed", cause=decision.cause, reason=decision.reason)
        assert checkpoint is not None, "without one the decision is to stop"
        self._history.append(failure)
        skips = run_attempt.skips_beyond(checkpoint)
        if good is not None:
            failures = (slot.last_failure for slot in self._slots if slot.last_failure is not None)
            failed_step = max((failure.step for failure in failures if failure.cause == request.cause), default=0)
            skips += (await self._go_back.plan_skip(good, request.cause, failed_step),)
            for slot in self._slots:
                slot.forgive(request.cause)
        begin_run_attempt(run, self._slots, checkpoint, skips, run_attempt.stage)
        return None

    async def _open_barrier(self, run_attempt: RunAttempt) -> RunResult | None:
        """Open the start barrier. Return the run's result if the run attempt cannot start."""
        config = self._run.config

        async def open_when_ready() -> frozenset[int]:
            # While one of those lives, the registry would make it a donor of the last stage's state.
            await self._run.wait_until_dead(run_attempt.finished_before)
            timeout_s = config.orchestrator.start_timeout_s
            return await run_attempt.barrier.open_when_ready(timeout_s, config.lighthouse.min_replicas)

        opening = asyncio.ensure_future(open_when_ready())
        requested = asyncio.ensure_future(run_attempt.wait_for_restore_request())
        try:
            await asyncio.wait({opening, requested}, return_when=asyncio.FIRST_COMPLETED)
            if not opening.done():
                # It has not trained a step: going back would change nothing.
                return RunResult(status="failed", cause=requested.result().cause, reason=requested.result().reason)
            slots = opening.result()
        except TimeoutError:
            return RunResult(
                status="failed",
                cause="start_timeout",
                reason="fewer than lighthouse.min_replicas were ready within orchestrator.start_timeout_s",
            )
        finally:
            await cancel_all([opening, requested])
        self._run.changes.log_start()
        if (checkpoint := run_attempt.checkpoint) is not None and not run_attempt.is_first_of_stage:
            self._run.log.emit(
                "run_restored",
                outer_step=checkpoint.info.outer_step,
                inner_step=checkpoint.info.step,
                path=str(checkpoint.path),
                replicas=sorted(slots),
            )
        return None

    async def _wait_until_lost(self, run_attempt: RunAttempt) -> RequestRestore:
        """Wait until the run attempt cannot continue, and return the reason."""
        while True:
            await asyncio.sleep(_POLL_S)
            if self._is_ending():
                continue
            if run_attempt.restore_request is not None:
                return run_attempt.restore_request
            if (
                not run_attempt.holders
                and await self._confirm_loss(run_attempt)
                and (request := self._restore_request_for()) is not None
            ):
                run_attempt.is_state_lost = True
                return request
            if run_attempt.is_outdated():
                await self._request_restore_if_outdated(run_attempt)
            if (request := await self._go_back.poll()) is not None and not self._is_ending():
                run_attempt.request_restore(request)

    async def _request_restore_if_outdated(self, run_attempt: RunAttempt) -> None:
        """Request a restore if a checkpoint is ahead of every living replica.

        Say replicas 0 and 1 have gone on without the slow replica 2, saved outer step 8, and died. Replica 2 holds
        outer step 3, and the registry lets it go on from there. A restore saves the work of five syncs. Safety does
        not need it: should replica 2 pass outer step 8 first, its branch is the run's.
        """
        await self._merge_all()
        if await self._joiner_loads_stored_step(run_attempt):
            await wait_for_joiners(self._run, self._slots, self._merge_all, lambda: not run_attempt.is_outdated())
        lost = "the state of the last checkpoint"
        if run_attempt.is_outdated() and (request := self._restore_request_for(lost)) is not None:
            run_attempt.request_restore(request)

    async def _joiner_loads_stored_step(self, run_attempt: RunAttempt) -> bool:
        """Return whether the registry has confirmed the checkpoint's commit, or a later one, to a joiner."""
        joiners = {slot.slot for slot in self._slots if slot.is_healing}
        if not joiners:
            return False
        holdings = await self._run.fetch_holdings()
        return holdings.head_step >= run_attempt.stored_step and not joiners.isdisjoint(holdings.holders)

    async def _save_last_commit(self, run_attempt: RunAttempt) -> None:
        """Wait until the replicas that still hold the state have left, and one of them has written it."""
        if not self._run.config.diloco.traits.is_resumable:
            return
        await self._let_replicas_leave(run_attempt)
        await wait_for_orphan_writes(self._run, run_attempt)
        # A joiner may have got the state from an orphan.
        await self._merge_all()
        await self._let_replicas_leave(run_attempt)
        # The manager ends the run and cancels this task, unless the replicas that have finished are lost.
        while self._is_ending():
            await asyncio.sleep(_POLL_S)

    async def _let_replicas_leave(self, run_attempt: RunAttempt) -> None:
        # Also without a holder: a joiner may yet get the state of a replica that has given up, and train on with it.
        if not run_attempt.is_closing:
            await ask_to_leave(run_attempt, self._slots, 0.0)
        while run_attempt.holders and not self._is_ending():
            await asyncio.sleep(_POLL_S)

    def _is_ending(self) -> bool:
        at_its_end = any(slot.finished for slot in self._slots) or all(slot.state.is_end for slot in self._slots)
        return at_its_end or self._run.draining

    def _restore_request_for(self, subject: str = "the state") -> RequestRestore | None:
        """Return a request that says why ``subject`` was lost; None if that is not known yet."""
        if any(slot.is_failing for slot in self._slots):
            return None
        lost = f"no replica holds {subject} any more"
        last_failure = max(
            (slot.last_failure for slot in self._slots if slot.last_failure is not None),
            key=lambda failure: failure.t,
            default=None,
        )
        if last_failure is not None:
            verb = "left" if last_failure.cause == "preempted" else "failed"
            return RequestRestore(
                cause=last_failure.cause,
                reason=f"{lost}, since replica {last_failure.slot} {verb} ({last_failure.error})",
            )
        if any(slot.state in (ReplicaState.HEALING, ReplicaState.RUNNING) for slot in self._slots):
            return RequestRestore(cause="heal_failed", reason=f"{lost}, as the last one was kept out of the average")
        return None

    async def _confirm_loss(self, run_attempt: RunAttempt) -> bool:
        """Return whether the state is really lost. The events of a new holder may arrive late."""

        def is_held() -> bool:
            return bool(run_attempt.holders) or any(slot.finished for slot in self._slots)

        # An orphan is a donor until it ends.
        await wait_for_orphan_writes(self._run, run_attempt)
        return not await wait_for_joiners(self._run, self._slots, self._merge_all, is_held)


def begin_run_attempt(
    run: RunContext, slots: Sequence[ReplicaSlot], checkpoint: Checkpoint, new_skips: tuple[DataSkip, ...], stage: Stage
) -> None:
    """Replace the present run attempt by one of that stage."""
    previous = run.run_attempt
    barrier = StartBarrier(len(slots))
    # A new replica may wait in the scheduler's queue for hours. It can join later.
    awaited = [slot for slot in slots if slot.stays and (slot.has_trained or slot.allocation is not None)]
    for slot in slots:
        if slot not in awaited:
            barrier.remove(slot.slot)
        if slot.stays and slot.allocation is None:
            barrier.mark_blocked(slot.slot)
    run.run_attempt = RunAttempt(
        barrier=barrier,
        number=previous.number + 1,
        stage=stage,
        finished_before=dict(run.ready_incarnations) if previous.is_halted else {},
        checkpoint=checkpoint,
        new_skips=new_skips,
        quorums_before=max(previous.quorums_before, previous.highest_quorum_id),
    )
    if stage is not previous.stage:
        run.changes.begin_stage(stage)
        log_stage(run, [slot.slot for slot in awaited])
    run.changes.restart_from(checkpoint)
    previous.end()


async def accept_written_end(run: RunContext) -> bool:
    """Return whether lost replicas have written the last step, and log that."""
    config = with_steps(run.config, run.changes.planned_end)
    info = await from_storage(_written_end, config, run.folder.path, run.run_attempt)
    # A script has more to do, for which a restore brings its replicas back.
    if info is None or (config.job.script and info.full and config.diloco.traits.is_resumable):
        return False
    schedule = run.changes.committed.schedule
    text = f"the replicas were lost after the last step, but have written step {info.step}"
    if info.outer_step < schedule.outer_steps:
        # Only the lost replicas had those updates, so a restore could not make up for them.
        text += f", without the last updates of {schedule.outer_steps - info.outer_step} of the diloco.fragments"
    run.log.emit("note", text=text)
    run.evaluations.give_up_end(info.outer_step)
    return True


def _written_end(config: RunConfig, run_dir: Path, run_attempt: RunAttempt) -> CheckpointInfo | None:
    """Return the info of a valid checkpoint of the last step, if the run attempt's replicas have left one."""
    folder = location(config.checkpoint.folder, run_dir)
    newest = newest_in(folder)
    if (
        newest is None
        or (info := newest.info).step < info.history.latest(STEPS, config.training.steps)
        or info.restores != run_attempt.number
    ):
        return None
    try:
        check(newest.path)
    except (CorruptCheckpoint, StoreRefused) as problem:
        logger.warning("%s", problem)
        return None
    return info


def last_checkpoint(
    config: RunConfig, run_dir: Path, resumed_checkpoint: Checkpoint | None, earlier: Sequence[Location] = ()
) -> tuple[Checkpoint | None, str]:
    """Return the newest valid checkpoint to restore and what was passed over, or None with the reason and advice.

    Reads every byte of it.

    Args:
        resumed_checkpoint: the checkpoint that the run resumed from; used until the run writes its own.
        earlier: those that led to it, newest first.
    """
    if not config.diloco.traits.is_resumable:
        writes = f'diloco.engine = "{config.diloco.engine}" writes none, only {resumable_engines_text()} does'
        return None, f"there is no checkpoint to go back to: {writes}"
    skipped: list[str] = []
    try:
        paths = step_folders(location(config.checkpoint.folder, run_dir))
        if resumed_checkpoint is not None:
            # The job may have pruned them since.
            paths += (path for path in dict.fromkeys([resumed_checkpoint.path, *earlier]) if path.is_dir())
        checkpoint = next(valid_checkpoints(paths, skipped), None)
    except StoreRefused as refusal:
        # Newer checkpoints than ``resumed_checkpoint`` may be there.
        return None, str(refusal)
    if checkpoint is not None:
        return checkpoint, "; ".join(skipped)
    return None, f"there is no checkpoint to go back to: {'; '.join(skipped) or _advice(config)}"


def _advice(config: RunConfig) -> str:
    if not config.checkpoint.enable:
        return "set checkpoint.enable = true"
    return f"lower checkpoint.interval = {config.checkpoint.interval}, to have one sooner"
