"""The controller's handle on one ReplicaActor: calls its endpoints, and detects the loss of the actor or its host."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVarTuple

from monarch.actor import ActorError, Channel, PortReceiver

from elastic_train.clock import Clock
from elastic_train.config import RunConfig
from elastic_train.data.run_data import RunData
from elastic_train.futures import Endpoint, P, T, first_of, result, within
from elastic_train.orchestrator.scheduler import Host
from elastic_train.orchestrator.serving_process import serving_command
from elastic_train.replica.actor import ReplicaActor
from elastic_train.replica.health.failure import TOLD_S, ProcessEnd, ReplicaFailure, of_process, of_status
from elastic_train.replica.health.process_watch import ProcessWatch
from elastic_train.replica.incarnation_spec import Incarnation

logger = logging.getLogger(__name__)

_Arguments = TypeVarTuple("_Arguments")

_ASK_EVERY_S = 0.5
_SLICES = 10
"""A timeout is counted in slices. A suspended controller then loses only one slice, however long it was stopped."""

_POLL_S = 0.1
_ANSWER_S = 10.0
"""Timeout for a reply from an idle ReplicaActor."""
_STARTED_S = 120.0
"""Timeout for the start of its process."""
_HOST_S = 1.5
"""How long after its actor's failure the loss of a host may be detected."""


class ReplicaActorLost(Exception):
    """The ReplicaActor is gone, so the controller must log the failure itself."""

    def __init__(self, end: ProcessEnd | None, text: str) -> None:
        super().__init__(text)
        self.end = end
        """How its process ended, if known."""


class ReplicaActorHandle:
    """Starts and calls the ReplicaActor of one replica on one host, in a process of its own."""

    def __init__(
        self,
        host: Host,
        name: str,
        slot: int,
        run_dir: Path,
        *,
        part: int,
        config: RunConfig,
        clock: Clock,
    ) -> None:
        """
        Args:
            part: as ``Incarnation.part``.
        """
        self._part = part
        self._place = host.place
        isolation_s = None if host.is_here else config.recovery.isolation_timeout_s
        command = serving_command("" if host.is_here else config.scheduler.python, warm=host.starts_warm)
        self._mesh = host.mesh.spawn_procs({"replica": 1}, name=name, bootstrap_command=command)
        self.actor: ReplicaActor = self._mesh.spawn("replica", ReplicaActor, slot, run_dir, host.place, isolation_s)
        self._on_this_host = host.is_here
        self._answers: PortReceiver[int]
        self._host: HostMonitor | None = None
        self._host_lost: asyncio.Future[str] | None = None
        if not host.is_here:
            port, self._answers = Channel.open()
            self.actor.answer_at.broadcast(port)
            self._host = HostMonitor(
                self._hold,
                host.lost,
                timeout_s=config.recovery.host_timeout_s,
                start_s=config.scheduler.start_timeout_s,
                clock=clock,
            )
            self._host_lost = asyncio.ensure_future(self._host.lost())
            self._host_lost.add_done_callback(lambda _: self._receiving.cancel())
        self.host_name = host.name
        self._watch: ProcessWatch | None = None
        self._identifying = asyncio.Lock()
        self._reply_port, replies = Channel[tuple[int, Any]].open()
        self._numbers = itertools.count()
        self._requests: dict[int, asyncio.Future[Any]] = {}
        self._receiving = asyncio.ensure_future(self._receive(replies))
        """Runs until the actor is known to be gone."""

    @property
    def heard_at(self) -> float | None:
        """Monotonic time of the remote host's last heartbeat; None for the local host."""
        return None if self._host is None else self._host.heard_at

    async def ask(self, endpoint: Endpoint[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call an endpoint of ``self.actor`` and return its result, without a timeout.

        Raises:
            ReplicaActorLost: its process has ended, or the actor has failed.
        """
        async with self._identifying:
            if self._on_this_host and self._watch is None:
                try:
                    self._watch = ProcessWatch(await asyncio.wait_for(self._call(self.actor.identity), _STARTED_S))
                except TimeoutError as error:
                    raise ReplicaActorLost(None, f"its process did not start within {_STARTED_S:.0f} s") from error
        return await self._call(endpoint, *args, **kwargs)

    async def ask_soon(self, endpoint: Endpoint[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """As ``ask``, with a timeout. For endpoints that return at once.

        Raises:
            ReplicaActorLost: as ``ask``.
            TimeoutError: it does not answer.
        """
        return await asyncio.wait_for(self.ask(endpoint, *args, **kwargs), _ANSWER_S)

    async def ask_often(
        self, method: Callable[[ReplicaActor, *_Arguments], Awaitable[T]], *arguments: *_Arguments, takes_s: float = 0.0
    ) -> T:
        """As ``ask_soon``, for a plain method that is called several times a second and takes at most ``takes_s``.

        All replies come to one port. Monarch 0.7 opens a port for each call, and keeps over a kilobyte of it for ever.
        """
        number, reply = next(self._numbers), asyncio.get_running_loop().create_future()
        self._requests[number] = reply
        try:
            if not self._receiving.done():
                self.actor.reply_at.broadcast(self._reply_port, number, method, *arguments)
            async with asyncio.timeout(takes_s + _ANSWER_S):
                await asyncio.wait({reply, self._receiving}, return_when=asyncio.FIRST_COMPLETED)
            if reply.done():
                return reply.result()
        except TimeoutError:
            raise
        except Exception as error:
            raise ReplicaActorLost(None, repr(error)) from error
        finally:
            del self._requests[number]
        raise ReplicaActorLost(None, "its process has ended")

    async def _receive(self, replies: PortReceiver[tuple[int, Any]]) -> None:
        while True:
            number, answer = await result(replies.recv())
            if (reply := self._requests.get(number)) is not None:
                (reply.set_exception if isinstance(answer, Exception) else reply.set_result)(answer)

    async def prepare(self, incarnation: Incarnation) -> int | ReplicaFailure:
        """Call ``ReplicaActor.prepare`` with this host's index and the actor's own reference."""
        return await self.ask(self.actor.prepare, self._for_this_host(incarnation), self.actor)

    async def prepare_data(self, incarnation: Incarnation, data: RunData) -> ReplicaFailure | None:
        """Call ``ReplicaActor.prepare_data`` with this host's index."""
        return await self.ask(self.actor.prepare_data, self._for_this_host(incarnation), data)

    def _for_this_host(self, incarnation: Incarnation) -> Incarnation:
        return replace(incarnation, part=self._part, place=self._place)

    async def close(self, grace_s: float) -> bool:
        """End the ranks on this host, but not the actor. Return whether the actor confirmed their end."""
        if self._host_lost is not None and self._host_lost.done():
            return False
        ending = self.actor.shut_down.call_one(grace_s)
        return await within(grace_s + _ANSWER_S, ending, "a replica does not shut down")

    async def stop(self) -> None:
        """End the actor's process."""
        self._receiving.cancel()
        if self._watch is not None:
            self._watch.close()
        if self._host_lost is not None:
            self._host_lost.cancel()
        await within(_ANSWER_S, self._mesh.stop("its slot is done with it"), "a ReplicaActor does not stop")

    async def _hold(self, heard: int) -> int:
        self.actor.hold.broadcast(heard)
        return await result(self._answers.recv())

    async def _call(self, endpoint: Endpoint[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        work = asyncio.ensure_future(result(endpoint.call_one(*args, **kwargs)))
        gone = asyncio.ensure_future(self._ended())
        try:
            await asyncio.wait({work, gone}, return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                return work.result()
            raise ReplicaActorLost(await self._end(work), "its process has ended")
        except ReplicaActorLost:
            raise
        except Exception as error:
            text = str(error).strip()
            raise ReplicaActorLost(await self._end(work), text.splitlines()[-1] if text else repr(error)) from error
        finally:
            work.cancel()
            gone.cancel()

    async def _ended(self) -> None:
        """Wait until the local actor's process ends, or the remote host is lost. Monarch reports other failures."""
        if self._host_lost is not None:
            await asyncio.wait({self._host_lost})
            return
        while self._watch is None or not self._watch.ended:
            await asyncio.sleep(_POLL_S)

    async def _end(self, call: asyncio.Future[Any]) -> ProcessEnd | None:
        """Return how the process ended, after a call has failed or can get no answer; None if it runs."""
        if call.done() and isinstance(call.exception(), ActorError):
            # The actor itself has answered. An exit status in its error is that of a rank.
            return None
        end = await self._find_end(call)
        if end is not None:
            self._receiving.cancel()
        return end

    async def _find_end(self, call: asyncio.Future[Any]) -> ProcessEnd | None:
        if self._host_lost is not None:
            # Monarch may detect the loss first.
            await asyncio.wait({self._host_lost}, timeout=_HOST_S)
            if self._host_lost.done() and not self._host_lost.cancelled():
                return ProcessEnd(
                    cause="host_lost", error=f"is lost with its host {self.host_name}: {self._host_lost.result()}"
                )
        for _ in range(round(TOLD_S / _POLL_S)):
            if self._watch is not None and (status := self._watch.status()) is not None:
                return of_status(status)
            # Before Linux 6.15 only the parent, Monarch, gets the exit status.
            if call.done() and (end := of_process(str(call.exception()))):
                return end
            if self._watch is None or not self._watch.ended:
                break
            await asyncio.sleep(_POLL_S)
        return None


class HostMonitor:
    """Exchanges heartbeats with a remote ReplicaActor. They also renew its lease."""

    def __init__(
        self,
        hold: Callable[[int], Awaitable[int]],
        broken: Callable[[], Awaitable[str]],
        *,
        timeout_s: float,
        start_s: float,
        clock: Clock,
    ) -> None:
        """
        Args:
            hold: sends the number of the last reply (0: none yet), and returns the next one.
            broken: waits until the connection to the host breaks, and returns the reason.
            timeout_s: silence after which the host is lost.
            start_s: how long the first answer may take.
        """
        self._hold = hold
        self._broken = broken
        self._timeout_s = timeout_s
        self._start_s = start_s
        self._clock = clock
        self._began_at = clock.monotonic()
        self._heard_at: float | None = None

    @property
    def heard_at(self) -> float:
        """Time of the last reply. Before the first reply it is now, as the actor may just have started."""
        return self._clock.monotonic() if self._heard_at is None else self._heard_at

    async def lost(self) -> str:
        """Wait until the host is lost, and return the reason."""
        return (await first_of(self._broken(), self._silent())).pop().result()

    async def _silent(self) -> str:
        heard, patience_s = 0, self._start_s
        while True:
            heartbeat = asyncio.ensure_future(self._hold(heard))
            try:
                for _ in range(_SLICES):
                    if heartbeat.done():
                        break
                    await asyncio.wait({heartbeat}, timeout=patience_s / _SLICES)
                if not heartbeat.done():
                    since = self._began_at if self._heard_at is None else self._heard_at
                    return f"it has not answered for {self._clock.monotonic() - since:.1f} s"
                heard, patience_s = heartbeat.result(), self._timeout_s
            except Exception as error:
                # The actor has failed, not its host. The pending call to the actor reports that.
                logger.info("heartbeat failed: %s", str(error) or type(error).__name__)
                await asyncio.Event().wait()
            finally:
                heartbeat.cancel()
            self._heard_at = self._clock.monotonic()
            await asyncio.sleep(min(_ASK_EVERY_S, self._timeout_s / _SLICES))
