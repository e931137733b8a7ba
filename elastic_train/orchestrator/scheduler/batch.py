"""Replicas on hosts that a batch system gives: one job for each allocation.

The batch system is asked as little as can be. Whether hosts that were given are still there is told by their own
connections, so that a question that is not answered, or answered wrongly, costs nobody his hosts.

Which hosts have failed lately, by the names that a batch system gives them.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from monarch.job import JobState, JobTrait

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.orchestrator.scheduler.interface import Allocation, Host, HostFailed, Scheduler, attempts
from elastic_train.orchestrator.scheduler.queue import (
    BatchQueue,
    JobLook,
    JobPhase,
    JobRefused,
    JobRequest,
    QueueUnreachable,
)
from elastic_train.orchestrator.scheduler.worker_command import job_request
from elastic_train.orchestrator.scheduler.worker_link import (
    ConnectedWorker,
    JobWorkers,
    WorkerLink,
    WorkerRendezvous,
    mesh_at,
    reached_at,
)

logger = logging.getLogger(__name__)

T = TypeVar("T")

_PAUSE_MAX_S = 60.0
_CANCEL_PAUSE_MAX_S = 10.0
_MARK_BYTES = 3
_CANCEL_S = 30.0
"""How long the next job, or the end of the run, waits for one to be cancelled."""
_CALLS = 16
"""Of the batch system, at the same time."""
_REASON_S = 3.0
"""How long the batch system's word on a lost host may take: the loss itself is known already."""


class FailedHosts:
    """Times are seconds of one clock."""

    def __init__(self, cool_down_s: float) -> None:
        """
        Args:
            cool_down_s: how long a failure counts.
        """
        self._cool_down_s = cool_down_s
        self._failed_at: dict[str, float] = {}

    def failed(self, names: Iterable[str], now: float) -> None:
        """Those had better not be given for a while."""
        self._failed_at |= dict.fromkeys(names, now)

    def names(self, now: float) -> tuple[str, ...]:
        """Those whose failure still counts."""
        return tuple(sorted(name for name, at in self._failed_at.items() if now - at < self._cool_down_s))

    def forget(self) -> None:
        """There are no others: all may be given again."""
        self._failed_at.clear()


@dataclass(frozen=True, kw_only=True, eq=False)
class BatchHost(Host):
    """A host of a job."""

    link: WorkerLink
    why: Callable[[], Awaitable[str]]
    """Asks what the batch system says of its loss."""

    async def lost(self) -> str:
        await self.link.over()
        how = "its connection ended"
        return f"{how} ({said})" if (said := await self.why()) else how

    def strike(self) -> None:
        self.link.strike()


@dataclass(frozen=True, kw_only=True, eq=False)
class BatchAllocation(Allocation):
    """The hosts of one job."""

    job: BatchJob


class BatchJob(JobTrait):
    """One job of any batch system, as Monarch sees jobs."""

    def __init__(self, queue: BatchQueue, request: JobRequest) -> None:
        super().__init__()
        self._queue = queue
        self.request = request
        self.number = ""
        """The job's name in the batch system's words, once it was submitted."""
        self.callers: list[ConnectedWorker] = []
        """The workers on its hosts, once they have called."""
        self.ports: list[int] = []
        """Where they listen."""

    def look(self) -> JobLook:
        """How it stands.

        Raises:
            QueueUnreachable: the batch system does not say.
        """
        return self._queue.look(self.number)

    def can_run(self, spec: JobTrait) -> bool:
        """No job is used for another purpose than its own."""
        return False

    def _create(self, client_script: str | None) -> None:
        if client_script is not None:
            raise NotImplementedError("the controller is submitted by `elastic-train submit`")
        self.number = self._queue.submit(self.request)

    def _state(self) -> JobState:
        """Each host as a mesh of its own, under the number of its part."""
        return JobState(
            {
                str(part): mesh_at(f"{self.request.name.replace('-', '_')}_{part}", caller.address, port)
                for part, (caller, port) in enumerate(zip(self.callers, self.ports, strict=True))
            }
        )

    def _kill(self) -> None:
        self._queue.cancel(self.number)


class BatchScheduler(Scheduler):
    """Asks a batch system for the hosts of one replica at a time."""

    def __init__(self, config: RunConfig, queue: BatchQueue, note: Callable[[str], object]) -> None:
        """
        Args:
            note: told what a person should know, in a line.
        """
        self._config = config
        self._settings = config.scheduler
        self._queue = queue
        self._note = note
        self._rendezvous = WorkerRendezvous()
        self._opening = asyncio.Lock()
        self._avoidance = FailedHosts(config.scheduler.cool_down_s)
        self._mark = secrets.token_hex(_MARK_BYTES)
        """Sets the jobs of this run apart from those of others."""
        self._asked = 0
        self._has_given = False
        self._threads = ThreadPoolExecutor(_CALLS, thread_name_prefix="batch")
        self._held: set[BatchJob] = set()
        """Jobs whose hosts were given."""
        self._ending: dict[BatchJob, asyncio.Task[None]] = {}
        """Jobs that may live though they are not wanted any more, and what sees to it that they end."""

    @property
    def is_local(self) -> bool:
        return False

    async def allocate(self, name: str) -> Allocation:
        def say(failure: BaseException) -> None:
            self._note(f"{name}: no hosts: {failure}")

        await self._open()
        asking = attempts(HostFailed, QueueUnreachable, JobRefused, say=say, pause_max_s=_PAUSE_MAX_S)
        return await asking(self._ask_for, name)

    async def release(self, allocation: Allocation, *, failed: bool = False, within_s: float = 0.0) -> None:
        assert isinstance(allocation, BatchAllocation)
        gone_by = _now() + within_s
        links = [host.link for host in allocation.hosts if isinstance(host, BatchHost)]
        lost = [host.name for host in allocation.hosts if isinstance(host, BatchHost) and host.link.is_over]
        if failed:
            self._avoidance.failed(lost or allocation.host_names, _now())
        ended = await asyncio.gather(*(link.end() for link in links))
        # Whatever the batch system takes for it, nothing runs there any more.
        self._give_up(allocation.job)
        if not all(ended):
            await asyncio.sleep(gone_by - _now())

    async def close(self) -> None:
        self._rendezvous.close()
        for job in list(self._held):
            self._give_up(job, job.callers)
        if self._ending:
            await asyncio.wait(self._ending.values(), timeout=_CANCEL_S)
        for job, ending in self._ending.items():
            ending.cancel()
            called = job.number or job.request.name
            self._note(f"job {called} could not be cancelled: look whether it has ended, or cancel it by hand")
        self._threads.shutdown(wait=False)

    async def _open(self) -> None:
        async with self._opening:
            if self._rendezvous.port:
                return
            address, port = self._config.orchestrator.advertise_host, self._settings.port
            try:
                await self._rendezvous.open(address, port)
            except OSError as error:
                raise EnvironmentProblem(
                    f"the hosts cannot call at {address}, scheduler.port = {port} ({error.strerror or error}): choose "
                    "another port, or 0 for any"
                ) from error

    async def _ask_for(self, name: str) -> BatchAllocation:
        try:
            allocation = await self._ask(name)
        except JobRefused as refusal:
            if not self._has_given:
                raise EnvironmentProblem(f"{name} gets no hosts: {refusal}") from refusal
            # What it gave before it may give again: it may be a bound on jobs, or the nodes are too few for now.
            raise
        self._has_given = True
        return allocation

    async def _ask(self, name: str) -> BatchAllocation:
        """One job, from its request to the last of its hosts."""
        self._asked += 1
        avoid = self._avoidance.names(_now()) if self._queue.can_avoid else ()
        request = job_request(
            self._config,
            self._queue,
            name=f"{name.replace('_', '-')}-{self._mark}-{self._asked}",
            call=reached_at(self._config.orchestrator.advertise_host, self._rendezvous.port),
            token=self._rendezvous.token,
            avoid=avoid,
        )
        job = BatchJob(self._queue, request)
        party = self._rendezvous.expect(request.name, request.hosts)
        submitting = asyncio.ensure_future(self._apart(job.apply))
        try:
            await self._submitted(job, submitting)
            return await self._arrived(name, job, party)
        except BaseException:
            # Nobody else may call for it, and whoever gives up waiting for its end leaves that under way.
            self._rendezvous.forget(request.name)
            await asyncio.wait({self._give_up(job, party.callers, submitting)}, timeout=_CANCEL_S)
            raise
        finally:
            self._rendezvous.forget(request.name)

    async def _submitted(self, job: BatchJob, submitting: asyncio.Future[None]) -> None:
        try:
            # Shielded: a job that is submitted while somebody gives up would be nobody's.
            await asyncio.shield(submitting)
        except JobRefused as refusal:
            if avoid := job.request.avoid:
                self._avoidance.forget()
                raise HostFailed(f"none without {', '.join(avoid)}, which has failed: {refusal}") from refusal
            raise
        logger.info("job %s is %s", job.request.name, job.number)

    async def _arrived(self, name: str, job: BatchJob, party: JobWorkers) -> BatchAllocation:
        callers = await self._all_called(name, job, party)
        job.callers = callers
        listening = [asyncio.ensure_future(caller.link.port()) for caller in callers]
        try:
            await asyncio.wait(listening, timeout=self._settings.start_timeout_s)
            for caller, port in zip(callers, listening, strict=True):
                if not port.done() or (number := port.result()) is None:
                    self._avoidance.failed([caller.host], _now())
                    raise HostFailed(f"{caller.host} called, but did not start a worker: see logs/hosts")
                job.ports.append(number)
        finally:
            for port in listening:
                port.cancel()
        meshes = job.state(cached_path=None)
        hosts = tuple(
            BatchHost(
                name=caller.host,
                mesh=getattr(meshes, str(part)),
                address=caller.address,
                place=f"{job.request.name}.{part}",
                link=caller.link,
                why=partial(self._reason, job),
            )
            for part, caller in enumerate(callers)
        )
        self._held.add(job)
        return BatchAllocation(name=name, hosts=hosts, job=job)

    async def _all_called(self, name: str, job: BatchJob, party: JobWorkers) -> list[ConnectedWorker]:
        """Wait for the hosts, however long the job is pending.

        Raises:
            HostFailed: the job has ended, or its hosts do not call.
        """
        complete = asyncio.ensure_future(party.complete())
        said, runs_since = "", None
        try:
            while True:
                await asyncio.wait({complete}, timeout=self._settings.poll_s)
                look = None if complete.done() else await self._look(job, complete)
                # Whatever was said of the job before: its hosts are here.
                if complete.done():
                    return complete.result()
                if look is None:
                    continue
                match look.phase:
                    case JobPhase.PENDING:
                        runs_since = None
                        if look.reason not in ("", said):
                            said = look.reason
                            self._note(f"{name}: job {job.number} waits for hosts: {said}")
                        if job.request.avoid and not self._avoidance.names(_now()):
                            raise HostFailed(f"none without {', '.join(job.request.avoid)}, which may serve again")
                    case JobPhase.RUNNING:
                        runs_since = runs_since or _now()
                        if _now() - runs_since > self._settings.start_timeout_s:
                            called = {caller.host for caller in party.callers}
                            self._avoidance.failed(set(look.hosts) - called, _now())
                            raise HostFailed(
                                f"job {job.number} runs, but its hosts did not call within scheduler.start_timeout_s = "
                                f"{self._settings.start_timeout_s:g} s: see logs/hosts"
                            )
                    case JobPhase.ENDED:
                        raise HostFailed(f"job {job.number} ended before its hosts called: {look.reason}")
        finally:
            complete.cancel()

    async def _reason(self, job: BatchJob) -> str:
        """What the batch system says of a job; empty: nothing, or not soon."""
        try:
            look = await asyncio.wait_for(self._apart(job.look), _REASON_S)
        except (QueueUnreachable, TimeoutError) as error:
            logger.info("nobody says how job %s is: %s", job.number, str(error) or type(error).__name__)
            return ""
        return f"{self._settings.kind}: {look.reason}" if look.reason else ""

    async def _look(self, job: BatchJob, complete: asyncio.Future[list[ConnectedWorker]]) -> JobLook | None:
        """How a job stands; None: there was no answer, or not before all its hosts have called."""
        looking = asyncio.ensure_future(self._apart(job.look))
        either: set[asyncio.Future[Any]] = {looking, complete}
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            return looking.result() if looking.done() else None
        except QueueUnreachable as error:
            logger.warning("job %s: no answer: %s", job.number, error)
            return None
        finally:
            looking.cancel()

    def _give_up(
        self, job: BatchJob, callers: Sequence[ConnectedWorker] = (), submitting: asyncio.Future[None] | None = None
    ) -> asyncio.Task[None]:
        """See to it that a job ends, and what has come of it, whoever waits for that."""
        self._held.discard(job)
        if (under_way := self._ending.get(job)) is not None:
            return under_way
        ending = self._ending[job] = asyncio.ensure_future(self._end(job, callers, submitting))
        ending.add_done_callback(lambda _: self._ending.pop(job))
        return ending

    async def _end(
        self, job: BatchJob, callers: Sequence[ConnectedWorker], submitting: asyncio.Future[None] | None
    ) -> None:
        await asyncio.gather(*(caller.link.end() for caller in callers))
        if submitting is not None:
            await asyncio.wait({submitting})
            if not submitting.cancelled() and (error := submitting.exception()) is not None:
                logger.info("job %s was not submitted: %s", job.request.name, error)
        if job.number:
            cancelling = attempts(QueueUnreachable, say=partial(_uncancelled, job), pause_max_s=_CANCEL_PAUSE_MAX_S)
            await cancelling(self._apart, job.kill)

    async def _apart(self, call: Callable[[], T]) -> T:
        """What the batch system answers, in threads that nothing else waits for."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, call)


def _uncancelled(job: BatchJob, failure: BaseException) -> None:
    logger.warning("job %s: not cancelled: %s", job.number, failure)


def _now() -> float:
    return asyncio.get_running_loop().time()
