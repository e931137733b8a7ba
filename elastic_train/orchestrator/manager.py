"""The OrchestrationManager: starts the Lighthouse and the replicas, releases them, and ends the run.

It observes (events of all replicas), decides (``policy``) and acts (``slot``). It alone knows the whole run.

An interrupted run: the replicas leave at their next sync, and one of them writes what the run can go on from.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from elastic_train.config import ConfigError, EnvironmentProblem, digest
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.lifecycle import ReplicaState, Trigger
from elastic_train.orchestrator.control_socket import ControlServer, Reply, Request
from elastic_train.orchestrator.lighthouse_supervisor import LighthouseSupervisor
from elastic_train.orchestrator.random_faults import random_faults
from elastic_train.orchestrator.restore import Restorer
from elastic_train.orchestrator.run_end import RunResult, ShutdownSignals, token_plan
from elastic_train.orchestrator.slot import ReplicaSlot, RunContext, SlotEnd
from elastic_train.run_state import RunState

logger = logging.getLogger(__name__)

_DRAIN_POLL_S = 0.1

_PUMP_S = 0.2
_NEWS_S = 30.0
_LOOK_S = 0.5

_IN_THE_RUN = frozenset({ReplicaState.RUNNING, ReplicaState.DRAINING})
"""States in which a replica may yet train to the end."""


class Drain:
    """Empties a run."""

    def __init__(
        self,
        run: RunContext,
        slots: Sequence[ReplicaSlot],
        run_state: RunState,
        hear_all: Callable[[], Awaitable[None]],
    ) -> None:
        """
        Args:
            run_state: what the run's log amounts to.
            hear_all: merges what all replicas have written into the log.
        """
        self._run = run
        self._slots = slots
        self._run_state = run_state
        self._hear_all = hear_all

    async def run(self, training: asyncio.Future[Any]) -> None:
        """Let the replicas that hold the state leave, and one of them write it. Their processes stay.

        Args:
            training: done once no replica is looked after any more.
        """
        run = self._run
        run.draining = True
        holders = [slot for slot in self._slots if slot.slot in run.run_attempt.holders]
        if not run.run_attempt.barrier.released or not holders:
            return
        within_s = run.config.orchestrator.drain_timeout_s
        run.log.emit(
            "note",
            text=f"interrupted: the replicas leave at their next sync, at the latest in {within_s:g} s; "
            "interrupt once more to end at once",
        )
        await asyncio.gather(*(slot.drain(within_s) for slot in holders))
        # A rank that hangs is found and ended by its supervisor, and no other may take longer than one that hangs.
        bound_s = within_s + run.config.recovery.hang_timeout_s
        try:
            async with asyncio.timeout(bound_s):
                while not training.done() and any(slot.state is ReplicaState.DRAINING for slot in holders):
                    await asyncio.sleep(_DRAIN_POLL_S)
        except TimeoutError:
            logger.warning("not all replicas have left within %.0f s", bound_s)
        if any(slot.finished for slot in self._slots):
            # The next sync was the run's last: its end is under way.
            end_s = run.config.finish_s + run.config.recovery.save_hang_timeout_s
            _, ending = await asyncio.wait({training}, timeout=end_s)
            if ending:
                logger.warning("the run has not come to its end within %.0f s", end_s)
            return
        await self._hear_all()
        await self._save([slot for slot in holders if slot.has_left])

    async def _save(self, left: Sequence[ReplicaSlot]) -> None:
        """One of those with the newest state writes it; the next one if it cannot."""
        newest = sorted(left, key=lambda slot: -slot.outer_step)
        if newest and newest[0].outer_step <= self._run.run_attempt.began_at:
            self._note("nothing was committed since the run began, so there is nothing to write")
            return
        if self._run.config.diloco.engine != "elastic":
            self._note(f'with diloco.engine = "{self._run.config.diloco.engine}" there is no state to go on from')
            return
        for slot in newest:
            written = self._run_state.checkpoint
            if written is not None and written.outer_step >= slot.outer_step:
                return
            await slot.save(whole=True)
        written = self._run_state.checkpoint
        if not newest or written is None or written.outer_step < newest[0].outer_step:
            self._note("the last committed state could not be written; logs/ says why")

    def _note(self, text: str) -> None:
        self._run.log.emit("note", text=text)


class OrchestrationManager:
    """Owns the Lighthouse and the slots of one run."""

    def __init__(self, run: RunContext, name: str) -> None:
        self._run = run
        self._name = name
        self._run_state = RunState()
        run.log.subscribe(self._run_state.apply)
        run.on_metrics.append(self._run_state.apply_metrics)
        slots = range(run.config.orchestrator.replicas)
        self._slots = [ReplicaSlot(slot, run, self._others_live) for slot in slots]
        self._lighthouse = LighthouseSupervisor(run)
        self._control = ControlServer(self._answer)
        self._background: list[asyncio.Task[None]] = []

    async def run(self, interruption: ShutdownSignals) -> RunResult:
        """Train to the end of the run, or until it is interrupted. Nothing is left running afterwards."""
        config, log = self._run.config, self._run.log
        # Of a resumed run it reads the log before.
        tokens = await asyncio.to_thread(token_plan, config, self._run.run_attempt.snapshot)
        log.emit(
            "run_started",
            replicas=config.orchestrator.replicas,
            procs_per_replica=config.orchestrator.procs_per_replica,
            steps=config.training.steps,
            tokens=tokens.whole,
            tokens_before=tokens.before,
            config_digest=digest(config),
            name=self._name,
            run_dir=str(self._run.folder.path),
        )
        end = RunResult(status="failed", cause="exception", reason="the controller failed")
        try:
            await self._control.start()
            self._run.folder.announce_controller(self._control.socket)
            end = await self._until(interruption)
        except EnvironmentProblem as problem:
            end = RunResult(status="failed", cause="config_error", reason=str(problem))
            raise
        finally:
            try:
                await self._shut_down(0.0 if interruption.is_hurried else self._run.config.recovery.stop_timeout_s)
            finally:
                log.emit(
                    "run_finished",
                    status=end.status,
                    cause=end.cause,
                    inner_step=self._run_state.inner_step,
                    outer_step=self._run_state.outer_step,
                    loss=self._run_state.last_loss,
                )
        return end

    async def _until(self, interruption: ShutdownSignals) -> RunResult:
        training, asked = asyncio.ensure_future(self._train()), asyncio.ensure_future(interruption.asked())
        drain = Drain(self._run, self._slots, self._run_state, self._pump_all)
        tasks: list[asyncio.Future[Any]] = [training, asked]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if training.done():
                return training.result()
            draining = asyncio.ensure_future(drain.run(training))
            ends = [draining, asyncio.ensure_future(interruption.hurried())]
            tasks += ends
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if draining.done():
                draining.result()
            # Its last sync may have been the run's last.
            if training.done() and training.result().status == "succeeded":
                return training.result()
            return RunResult(status="interrupted")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _train(self) -> RunResult:
        await self._lighthouse.start()
        slots = {asyncio.ensure_future(slot.run()): slot for slot in self._slots}
        pumps = [self._pump(slot) for slot in self._slots]
        self._background = [asyncio.ensure_future(work) for work in (*pumps, self._random_faults())]
        restorer = Restorer(self._run, self._slots, self._pump_all)
        ends = [asyncio.ensure_future(end) for end in (self._follow(slots), self._lighthouse.keep(), restorer.keep())]
        try:
            done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
        finally:
            for task in (*slots, *ends):
                task.cancel()
            await asyncio.gather(*slots, *ends, return_exceptions=True)

    async def _follow(self, slots: dict[asyncio.Task[SlotEnd], ReplicaSlot]) -> RunResult:
        """Wait for the slots to end; once one has trained to the end, the others soon must."""
        loop = asyncio.get_running_loop()
        running = set(slots)
        finish_by: float | None = None
        last: SlotEnd | None = None
        while running:
            timeout = None if finish_by is None else _LOOK_S
            done, _ = await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                last = task.result()
                if last.stops_run and not any(slot.finished for slot in self._slots):
                    return RunResult(status="failed", cause=last.cause, reason=last.reason)
                if last.state is ReplicaState.FAILED:
                    self._run.log.emit("run_degraded", live=self._others_live(None))
            running -= done
            if running and any(slot.finished for slot in self._slots):
                await self._pump_all()
                finish_by = finish_by or loop.time() + self._run.config.finish_s
                # A replica that is not in the run any more finds no donor.
                overdue = loop.time() >= finish_by
                for task in list(running):
                    # One that has ended by itself is about to say so.
                    if not slots[task].state.is_end and (overdue or slots[task].state not in _IN_THE_RUN):
                        task.cancel()
                        running.discard(task)
                        slots[task].apply(Trigger.PEERS_FINISHED)
        if await self._save_last_state():
            return RunResult(status="succeeded")
        if last is not None and last.cause is not None:
            return RunResult(status="failed", cause=last.cause, reason=f"no replica is left: {last.reason}")
        return RunResult(status="failed", cause="exception", reason="no replica could write the last state")

    async def _save_last_state(self) -> bool:
        """One of the replicas that trained to the end writes what they all hold; the next one if it cannot."""
        for slot in self._slots:
            if slot.finished and await slot.save(whole=not self._run.config.checkpoint.last_save_model_only):
                return True
        return False

    async def _shut_down(self, grace_s: float) -> None:
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        await self._pump_all()
        for slot in self._slots:
            if not slot.state.is_end:
                slot.apply(Trigger.STOP)
        for ended in await asyncio.gather(*(slot.shut_down(grace_s) for slot in self._slots), return_exceptions=True):
            if isinstance(ended, BaseException):
                logger.error("a replica could not be shut down", exc_info=ended)
        await self._run.scheduler.close()
        await self._lighthouse.close()
        await self._control.close()

    def _others_live(self, slot: int | None) -> int:
        return sum(1 for other in self._slots if other.slot != slot and not other.state.is_end)

    # -- while it runs -----------------------------------------------------------------------------------------------

    async def _pump(self, slot: ReplicaSlot) -> None:
        while True:
            try:
                await slot.merge_events()
                await slot.wait_for_events(_NEWS_S)
            except Exception:
                logger.exception("replica %d: merging its events failed, and is tried again", slot.slot)
            await asyncio.sleep(_PUMP_S)

    async def _pump_all(self) -> None:
        for ended in await asyncio.gather(*(slot.merge_events() for slot in self._slots), return_exceptions=True):
            if isinstance(ended, Exception):
                logger.error("merging the events of a replica failed", exc_info=ended)

    async def _random_faults(self) -> None:
        """Faults at random, reproducible from the seed as far as the replicas' states allow."""
        settings = self._run.config.faults
        if settings.every_s <= 0:
            return
        await self._run.run_attempt.barrier.wait()
        faults = random_faults(
            settings, replicas=len(self._slots), ranks=self._run.config.orchestrator.procs_per_replica
        )
        for after_s, fault in faults:
            await asyncio.sleep(after_s)
            slot = self._slots[fault.replica]
            if slot.state is ReplicaState.RUNNING:
                await slot.inject(fault)

    async def _answer(self, request: Request) -> Reply:
        match request["op"]:
            case "inject":
                return await self._inject(request)
            case "drain":
                return await self._drain(request)
            case other:
                return {"ok": False, "text": f"no such request: {other}"}

    async def _drain(self, request: Request) -> Reply:
        number = int(request["replica"])
        if not 0 <= number < len(self._slots):
            return {"ok": False, "text": f"there are {len(self._slots)} replicas, counted from 0"}
        self._run.log.emit("control", request="drain", replica=number)
        slot = self._slots[number]
        if slot.state is not ReplicaState.RUNNING:
            return {"ok": False, "text": f"replica {number} is {slot.state} and cannot be asked to leave now"}
        await slot.drain(self._run.config.orchestrator.drain_timeout_s)
        return {"ok": True, "text": f"replica {number} leaves at its next sync, and is then started again"}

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
        # One that is on its way back would take it later, when it is not expected any more.
        if slot.state is ReplicaState.RUNNING and await slot.inject(spec):
            return {
                "ok": True,
                "text": f"replica {spec.replica} rank {spec.rank}: {spec.kind} at the next {spec.point}",
            }
        return {"ok": False, "text": f"replica {spec.replica} is {slot.state} and cannot take a fault now"}
