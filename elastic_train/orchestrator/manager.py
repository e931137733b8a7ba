"""The OrchestrationManager: starts the Lighthouse and the replicas, answers requests, and ends the run.

It merges the events of all replicas, ``restart_policy`` decides, and ``slot`` acts. Only the manager sees the whole
run.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Any

from elastic_train.config import ConfigError, EnvironmentProblem
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.futures import cancel_all, first_of
from elastic_train.lifecycle import ReplicaState, Trigger
from elastic_train.lighthouse.members import Member
from elastic_train.orchestrator.control_socket import ControlServer, Reply, Request
from elastic_train.orchestrator.drain import Drain
from elastic_train.orchestrator.host_changes import HostChanges
from elastic_train.orchestrator.last_state import log_unreported_checkpoint, write_last_state
from elastic_train.orchestrator.lighthouse_supervisor import LighthouseSupervisor
from elastic_train.orchestrator.moves import Moves
from elastic_train.orchestrator.random_faults import random_faults
from elastic_train.orchestrator.requests import Requests
from elastic_train.orchestrator.restore import Restorer, accept_written_end
from elastic_train.orchestrator.run_context import RunContext
from elastic_train.orchestrator.run_end import RunResult, ShutdownSignals
from elastic_train.orchestrator.run_start import log_start
from elastic_train.orchestrator.saves import TimedSaves
from elastic_train.orchestrator.scheduler.worker_command import unset_variables_note
from elastic_train.orchestrator.slot import ReplicaSlot, SlotEnd
from elastic_train.orchestrator.slots import SlotSet
from elastic_train.orchestrator.split_check import SplitCheck
from elastic_train.orchestrator.stages import Stages
from elastic_train.orchestrator.wandb_run import WandbRun
from elastic_train.run_state.state import RunState

logger = logging.getLogger(__name__)

_MERGE_S = 0.2
_EVENT_WAIT_S = 30.0
_POLL_S = 0.5

_IN_THE_RUN = frozenset({ReplicaState.RUNNING, ReplicaState.DRAINING})
"""States in which a replica may yet train to the end."""


class OrchestrationManager:
    """Owns the Lighthouse and the slots of one run."""

    def __init__(self, run: RunContext, name: str) -> None:
        self._run = run
        self._name = name
        self._first_outer_step = run.run_attempt.first_outer_step
        self._run_state = RunState()
        run.log.subscribe(self._run_state.apply)
        run.on_metrics.append(self._run_state.apply_metrics)
        self._split_check = SplitCheck(run)
        run.log.subscribe(self._split_check.on_event)
        self._slot_set = SlotSet(run, self._on_new_slot)
        self._slots = self._slot_set.all
        self._requests = Requests(run, self._slot_set, self._run_state)
        self._moves = Moves(run, self._slots)
        run.log.subscribe(run.stragglers.on_event)
        run.on_metrics.append(run.stragglers.on_metrics)
        self._lighthouse = LighthouseSupervisor(run, self._kill)
        self._host_changes = HostChanges(run, self._slots)
        self._control = ControlServer(self._answer)
        self._control.follow(run.log, self._run_state)
        self._wandb = WandbRun(run, self._run_state)
        self._restorer = Restorer(run, self._slots, self._merge_all)
        self._stages = Stages(run, self._slot_set, self._restorer)
        self._background: list[asyncio.Task[None]] = []
        self._supervising: list[asyncio.Task[Any]] = []
        """The tasks that supervise replicas and services. They outlive a failure of the run, until it has drained."""
        self._slots_ended: asyncio.Task[RunResult] | None = None

    async def run(self, signals: ShutdownSignals) -> RunResult:
        """Train to the end of the run, or until it is interrupted. Nothing is left running afterwards."""
        config, log = self._run.config, self._run.log
        await log_start(self._run, self._name)
        self._run.changes.log_start()
        if note := unset_variables_note(config):
            log.emit("note", text=note)
        run_result = RunResult(status="failed", cause="exception", reason="the controller failed")
        try:
            self._wandb.start()
            await self._control.start()
            self._run.folder.announce_controller(self._control.socket)
            run_result = await self._train_or_drain(signals)
            await first_of(self._finish_writes(), signals.wait_for_second())
        except EnvironmentProblem as problem:
            run_result = RunResult(status="failed", cause="config_error", reason=str(problem))
            raise
        finally:
            try:
                await self._shut_down(0.0 if signals.is_forced else self._run.config.recovery.stop_timeout_s)
                await self._wandb.close(run_result.exit_code, is_forced=signals.is_forced)
            finally:
                log.emit(
                    "run_finished",
                    status=run_result.status,
                    cause=run_result.cause,
                    inner_step=self._run_state.inner_step,
                    outer_step=self._run_state.outer_step,
                    loss=self._run_state.last_loss,
                )
        return run_result

    async def _train_or_drain(self, signals: ShutdownSignals) -> RunResult:
        training, interrupted = asyncio.ensure_future(self._train()), asyncio.ensure_future(signals.wait_for_first())
        tasks: list[asyncio.Future[Any]] = [training, interrupted]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            has_ended = training.done()
            if self._slots_ended is None or self._is_over(self._slots_ended):
                return await training if has_ended or self._slots_ended else RunResult(status="interrupted")
            self._run.is_interrupted = not has_ended
            self._control.mark_stopping()
            draining = asyncio.ensure_future(Drain(self._run, self._slots, self._merge_all).run(self._slots_ended))
            ends = [draining, asyncio.ensure_future(signals.wait_for_second())]
            tasks += ends
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if draining.done():
                draining.result()
            # Its last sync may have been the run's last.
            if self._slots_ended.done() and self._slots_ended.result().status == "succeeded":
                return self._slots_ended.result()
            return training.result() if has_ended else RunResult(status="interrupted")
        finally:
            await asyncio.gather(cancel_all([*tasks, *self._supervising]), self._slot_set.close())

    def _is_over(self, slots_ended: asyncio.Future[RunResult]) -> bool:
        """Return whether nothing is left to drain. After an exception, an ended slot may still hold a commit."""
        return slots_ended.done() and all(slot.state.is_end for slot in self._slots) and slots_ended.exception() is None

    async def _train(self) -> RunResult:
        await self._lighthouse.start()
        self._slot_set.start()
        merging = [self._keep_merging(slot) for slot in self._slots]
        watching = (
            self._inject_random_faults(),
            self._moves.keep_moving(),
            self._requests.keep_following(),
            TimedSaves(self._run).keep_saving(),
            self._split_check.keep_judging(),
        )
        evaluating = self._run.evaluations.keep_making_up(self._slots, self._merge_all)
        self._background = [asyncio.ensure_future(work) for work in (*merging, *watching, evaluating)]
        self._slots_ended = asyncio.ensure_future(self._wait_for_slots())
        ends = [self._slots_ended, *map(asyncio.ensure_future, (self._lighthouse.supervise(), self._restore()))]
        self._supervising = list(ends)
        done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        return done.pop().result()

    async def _restore(self) -> RunResult:
        run_result = await self._restorer.supervise()
        return self._stages.end_without_replicas() if run_result.status == "succeeded" else run_result

    async def _wait_for_slots(self) -> RunResult:
        """Wait for the slots to end, and have the last state written.

        After the first has finished training, the others get a deadline. They are ended only once that state is
        written, since they must go on if the finished ones are lost.
        """
        loop, running = asyncio.get_running_loop(), self._slot_set.tasks
        finished_at: float | None = None
        slot_end: SlotEnd | None = None
        stop: SlotEnd | None = None
        has_lost_writers = False
        while running and (stop is None or any(slot.finished for slot in self._slots)):
            for task in await self._slot_set.take_ended(None if finished_at is None else _POLL_S):
                slot_end = task.result()
                if slot_end.stops_run:
                    stop = stop or slot_end
                if slot_end.state is ReplicaState.FAILED:
                    self._run.log.emit("run_degraded", live=len(self._slot_set.staying))
            if not any(slot.finished for slot in self._slots):
                continue
            await self._merge_all()
            finished, finished_at = [slot for slot in self._slots if slot.finished], finished_at or loop.time()
            if any(self._is_awaited(slot, finished[0], loop.time() - finished_at) for slot in running.values()):
                continue
            if await self._write_end(finished):
                if (run_result := await self._end_stage(finished)) is not None:
                    return run_result
                has_lost_writers, finished_at = False, None
                continue
            has_lost_writers, finished_at = True, None
            for slot in finished:
                self._slot_set.track(slot.restart_after_lost_end(), slot)
        if stop is not None:
            if has_lost_writers and await accept_written_end(self._run):
                return self._stages.end_without_replicas()
            return RunResult(status="failed", cause=stop.cause, reason=stop.reason)
        if slot_end is not None and slot_end.cause is not None:
            return RunResult(status="failed", cause=slot_end.cause, reason=f"no replica is left: {slot_end.reason}")
        return RunResult(status="failed", cause="exception", reason="no replica could write the last state")

    async def _write_end(self, finished: list[ReplicaSlot]) -> bool:
        """Have the state of the last step written, unless a restore has loaded it. False: all writers are lost."""
        run_attempt = self._run.run_attempt
        if run_attempt.number and run_attempt.first_outer_step == finished[0].outer_step:
            return True
        return await write_last_state(self._run, finished, full=not self._run.config.checkpoint.last_save_model_only)

    async def _end_stage(self, finished: list[ReplicaSlot]) -> RunResult | None:
        """Do what follows the last write. Return the run's result; None if a script goes on in another run attempt."""
        if not self._run.config.job.script:
            self._end_other_slots()
            await self._run.evaluations.evaluate_end(finished)
            return RunResult(status="succeeded")
        self._run.run_attempt.halt()
        await self._run.evaluations.evaluate_end(finished)
        if (run_result := await self._stages.conclude()) is not None:
            self._end_other_slots()
        return run_result

    def _end_other_slots(self) -> None:
        # The task of a slot that has ended is about to return.
        for task, slot in self._slot_set.tasks.items():
            if not slot.state.is_end:
                task.cancel()
                slot.apply(Trigger.PEERS_FINISHED)

    def _is_awaited(self, slot: ReplicaSlot, finished: ReplicaSlot, waited_s: float) -> bool:
        """Return whether the last write waits for a slot. One that it needs for nothing gets only the grace window."""
        config = self._run.changes.committed.config
        is_needed = slot.outer_step >= finished.outer_step or self._run.evaluations.is_expected_of(slot.slot)
        is_late = not is_needed and waited_s >= (config.diloco.grace_s or math.inf)
        return slot.state in _IN_THE_RUN and waited_s < config.finish_s and not is_late

    async def _finish_writes(self) -> None:
        await asyncio.gather(*(slot.finish_write() for slot in self._slots))
        reported = self._run_state.checkpoint
        await log_unreported_checkpoint(self._run, self._first_outer_step if reported is None else reported.outer_step)

    async def _shut_down(self, grace_s: float) -> None:
        await cancel_all(self._background)
        await self._merge_all()
        self._requests.finish()
        await self._split_check.finish()
        if grace_s:
            await self._run.compile_store.flush()
        await self._run.compile_store.close()
        for slot in self._slots:
            if not slot.state.is_end:
                slot.apply(Trigger.STOP)
        # A replica that is behind goes first. Once the finished ones have ended, it would make their last syncs again.
        behind = [slot for slot in self._slots if not slot.finished] if any(s.finished for s in self._slots) else []
        await self._shut_down_slots(behind, 0.0)
        await self._shut_down_slots([slot for slot in self._slots if slot not in behind], grace_s)
        await self._run.scheduler.close()
        await self._lighthouse.close()
        await self._control.close()

    async def _shut_down_slots(self, slots: list[ReplicaSlot], grace_s: float) -> None:
        for outcome in await asyncio.gather(*(slot.shut_down(grace_s) for slot in slots), return_exceptions=True):
            if isinstance(outcome, BaseException):
                logger.error("a replica could not be shut down", exc_info=outcome)

    # -- while it runs -----------------------------------------------------------------------------------------------

    def _on_new_slot(self, slot: ReplicaSlot) -> None:
        self._background.append(asyncio.ensure_future(self._keep_merging(slot)))

    async def _keep_merging(self, slot: ReplicaSlot) -> None:
        while True:
            try:
                await slot.merge_events()
                await slot.wait_for_events(_EVENT_WAIT_S)
            except Exception:
                logger.exception("replica %d: merging its events failed, and is tried again", slot.slot)
            await asyncio.sleep(_MERGE_S)

    async def _merge_all(self) -> None:
        for outcome in await asyncio.gather(*(slot.merge_events() for slot in self._slots), return_exceptions=True):
            if isinstance(outcome, Exception):
                logger.error("merging the events of a replica failed", exc_info=outcome)

    async def _inject_random_faults(self) -> None:
        """Inject random faults. The seed reproduces them, as far as the replicas' states allow."""
        settings = self._run.config.faults
        if settings.every_s <= 0:
            return
        await self._run.run_attempt.barrier.wait()
        faults = random_faults(
            settings,
            replicas=lambda: [slot.slot for slot in self._slots if not slot.is_removed],
            ranks=self._run.config.orchestrator.procs_per_replica,
        )
        for after_s, fault in faults:
            await asyncio.sleep(after_s)
            slot = self._slots[fault.replica]
            if slot.state is ReplicaState.RUNNING:
                await slot.inject(fault)

    def _kill(self, member: Member) -> None:
        self._run.log.emit("note", text=f"replica {member.slot} is killed, as requested on the sync coordinator's page")
        self._background.append(asyncio.ensure_future(self._slots[member.slot].kill(member.incarnation)))

    async def _answer(self, request: Request) -> Reply:
        match request["op"]:
            case "inject":
                return await self._inject(request)
            case "drain":
                return await self._moves.answer(request)
            case "scale" | "set" | "checkpoint":
                return await self._requests.answer(request)
            case "hosts":
                return await self._host_changes.answer(request)
            case other:
                return {"ok": False, "text": f"no such request: {other}"}

    async def _inject(self, request: Request) -> Reply:
        try:
            spec = FaultSpec.parse(f"{request['replica']}.{request['rank']}@0/{request['point']}:{request['kind']}")
        except ConfigError as error:
            return {"ok": False, "text": str(error)}
        ranks = self._run.config.orchestrator.procs_per_replica
        if spec.replica >= len(self._slots) or spec.rank >= ranks:
            return {
                "ok": False,
                "text": f"there are {len(self._slots)} replicas of {ranks} ranks, counted from 0",
            }
        if spec.kind == "host" and self._run.scheduler.is_local:
            return {"ok": False, "text": "the replicas run on the controller's own host, which may not fail"}
        self._run.log.emit("control", request="inject", replica=spec.replica, rank=spec.rank, kind=spec.kind)
        slot = self._slots[spec.replica]
        # A recovering replica would get the fault later, when the user no longer expects it.
        if slot.state is ReplicaState.RUNNING and await slot.inject(spec):
            return {
                "ok": True,
                "text": f"replica {spec.replica} rank {spec.rank}: {spec.kind} at the next {spec.point}",
            }
        return {"ok": False, "text": f"replica {spec.replica} is {slot.state} and cannot take a fault now"}
