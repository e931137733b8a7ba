"""The actors in a trainer process: one that trains, one that answers while the other is busy, one that imports ahead.

Messages to an actor wait for its running endpoint, so what must reach a busy process goes to the second.

Where the ranks of a replica meet: a store that rank 0 opens before torch.distributed asks for one.

Left to itself, torch.distributed opens it at a port that somebody has to guess beforehand, and a port that was free a
moment ago may be another's by then. So it is told, as by torchrun's agent, that the store is there already.

Work that is in no hurry: it gets the processors that nobody else wants.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any

import psutil
from monarch.actor import Actor, concurrent_endpoint, current_rank, endpoint

from elastic_train.clock import SystemClock
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.config.load import VARIABLES
from elastic_train.events import EventWriter, LineFile
from elastic_train.process_setup import redirect_output
from elastic_train.replica import drain_request, fault_injection
from elastic_train.replica.data import read_monitor
from elastic_train.replica.health.heartbeat import Heartbeat
from elastic_train.replica.health.process_watch import ProcessId
from elastic_train.replica.health.stacks import answer_in
from elastic_train.replica.health.wait_log import RankMonitor
from elastic_train.replica.incarnation import (
    Incarnation,
    SegmentPaths,
    TrainResult,
    heartbeat_path,
    rank_log_path,
    stack_answer_path,
)
from elastic_train.replica.rank_proxy import NOT_FORKED_VARIABLE

if TYPE_CHECKING:
    from torch.distributed import TCPStore

    from elastic_train.replica.trainer import ElasticTrainer

logger = logging.getLogger(__name__)

_LOWEST = 19

_LOOK_S = 0.2


def run_at_low_priority(work: Callable[[], object]) -> None:
    """Do it in a thread of the lowest priority, and wait for it. Raises what it raises.

    A thread of its own, since without privileges nobody gets back the priority that it has given up. Where priorities
    belong to whole processes, as elsewhere than on Linux, it has the process's.
    """
    with ThreadPoolExecutor(1, thread_name_prefix="background", initializer=_step_back) as executor:
        executor.submit(work).result()


def _step_back() -> None:
    if sys.platform == "linux":
        # Of the calling thread.
        os.setpriority(os.PRIO_PROCESS, 0, _LOWEST)


class TrainerActor(Actor):
    """Owns one rank. What ends it is reported to the ReplicaActor before the exception leaves the process."""

    def __init__(self, incarnation: Incarnation, supervisor: Any) -> None:
        self._incarnation = incarnation
        self._supervisor = supervisor
        self._rank = incarnation.ranks[current_rank().rank]
        self._store: TCPStore | None = None
        self._trainer: ElasticTrainer | None = None

    @endpoint
    def prepare(self) -> int:
        """Everything that needs no other rank. Rank 0 returns the port of the store by which the ranks meet."""
        with self._reporting():
            return self._prepare()

    @endpoint
    def build(self, port: int) -> None:
        """Everything that needs no other replica: model, data, groups inside the replica, whose ranks meet at
        ``port`` of rank 0's host."""
        with self._reporting():
            self._build(port)

    @endpoint
    def train(self, late: bool) -> TrainResult:
        """Train to the end of the run, or until the replica is to leave."""
        with self._reporting():
            assert self._trainer is not None, "build comes first"
            drain_request.current_request().accept_sigterm(True)
            try:
                return self._trainer.run(late)
            finally:
                drain_request.current_request().accept_sigterm(False)

    @endpoint
    def save(self, whole: bool) -> None:
        """Write the state, the whole of it or the parameters alone."""
        with self._reporting():
            assert self._trainer is not None, "build comes first"
            self._trainer.save(whole=whole, wait=True)

    @endpoint
    def close(self) -> None:
        """Leave the quorum and close what is open."""
        if self._trainer is not None:
            self._trainer.close()

    def _prepare(self) -> int:
        incarnation, rank = self._incarnation, self._rank
        redirect_output(rank_log_path(incarnation.run_dir, incarnation.slot, rank))
        answer_in(stack_answer_path(incarnation.run_dir, incarnation.slot, incarnation.number, rank))
        for name in VARIABLES:
            # torchft prefers them to its arguments; the controller has already put them into the config.
            os.environ.pop(name, None)
        # With it torchft's DiLoCo reduces in buckets, which leave out any tensor that is larger than one.
        os.environ.pop("TORCHFT_USE_BUCKETIZATION", None)

        import elastic_train.replica.trainer  # noqa: F401
        from elastic_train.exchange.store import open_store

        use_agent_store()
        if rank != 0:
            return 0
        self._store = open_store(incarnation.host)
        return int(self._store.port)

    def _build(self, port: int) -> None:
        incarnation, rank = self._incarnation, self._rank
        paths = SegmentPaths.of(incarnation.run_dir, incarnation.slot, incarnation.place)
        events = EventWriter(
            paths.events, SystemClock(), replica=incarnation.slot, incarnation=incarnation.number, rank=rank
        )
        if rank == incarnation.ranks.start and (reason := os.environ.get(NOT_FORKED_VARIABLE)):
            events.emit("note", text=f"replica {incarnation.slot} starts slowly, as its ranks are not forked: {reason}")
        heartbeat = Heartbeat(heartbeat_path(incarnation.run_dir, incarnation.slot, incarnation.number, rank))
        plan = fault_injection.FaultPlan(
            (spec for spec in map(FaultSpec.parse, incarnation.config.faults.at) if str(spec) not in incarnation.fired),
            replica=incarnation.slot,
            rank=rank,
            announce=lambda spec: events.emit("fault_injected", kind=spec.kind, point=spec.point, spec=str(spec)),
            supervisor_pid=incarnation.supervisor_pid,
        )
        fault_injection.install(plan)
        read_monitor.install(RankMonitor(heartbeat, events, SystemClock(), incarnation.skipped))

        from elastic_train.replica.trainer import ElasticTrainer

        set_torchrun_env(incarnation, rank, port)
        self._trainer = ElasticTrainer(
            incarnation,
            events=events,
            metrics=LineFile(paths.metrics),
            heartbeat=heartbeat,
            faults=plan,
            drain_request=drain_request.current_request(),
        )

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            from elastic_train.replica.health.causes import is_of_the_system, of_exception

            if is_of_the_system(error):
                read_monitor.current().reading("")
            text = traceback.format_exc()
            # A config that has trained cannot be what is wrong.
            proven = self._incarnation.joining or self._incarnation.restores > 0
            cause = of_exception(error, proven=proven)
            logger.error("this rank failed:\n%s", text)
            try:
                self._supervisor.report_training_error.call_one(
                    self._incarnation.slot, self._rank, self._incarnation.number, cause, text
                ).get(timeout=5)
            except Exception:
                logger.exception("the supervisor could not be told")
            raise


class ProcessActor(Actor):
    """Answers for the process while its trainer is busy."""

    @endpoint
    def identity(self) -> ProcessId:
        """Pid, and when the process was made (unix seconds): together they name a process for good."""
        return os.getpid(), psutil.Process().create_time()

    @endpoint
    def arm(self, spec: FaultSpec) -> bool:
        """Let a fault happen at its next passage; False while there is nothing to pass yet."""
        plan = fault_injection.installed()
        if plan is None:
            return False
        plan.arm(spec)
        return True


class DrainActor(Actor):
    """Stands between the supervisor and the notice of a process.

    Apart from ``ProcessActor``, as Monarch does not mix coroutines with other endpoints.
    """

    @concurrent_endpoint
    async def leave(self, within_s: float) -> None:
        """Let the replica leave at its next commit, at the latest in so many seconds; its rank 0 is told."""
        drain_request.current_request().give(within_s)

    @concurrent_endpoint
    async def warned(self) -> None:
        """Returns once this process was told from outside that it is about to be killed."""
        while not drain_request.current_request().warned:
            await asyncio.sleep(_LOOK_S)


class PreloadActor(Actor):
    """Gets a process ready before there is an incarnation to train for."""

    @endpoint
    def warm(self) -> None:
        """Import everything that a trainer needs, without taking processors from those who train."""
        run_at_low_priority(lambda: import_module("elastic_train.replica.trainer"))


def use_agent_store() -> None:
    """Let torch.distributed, in this process, look for the store instead of opening one."""
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = str(True)


def set_torchrun_env(incarnation: Incarnation, rank: int, port: int) -> None:
    """Let torch, in this process, know of the other ranks and of the store, by the variables that torchrun sets.

    Args:
        port: of the store, on the host of rank 0.
    """
    own, ranks = incarnation.ranks, incarnation.config.orchestrator.procs_per_replica
    os.environ |= {
        "MASTER_ADDR": incarnation.hosts[0],
        "MASTER_PORT": str(port),
        "RANK": str(rank),
        "WORLD_SIZE": str(ranks),
        "LOCAL_RANK": str(rank - own.start),
        "LOCAL_WORLD_SIZE": str(len(own)),
        "GROUP_RANK": str(incarnation.part),
        "GROUP_WORLD_SIZE": str(len(incarnation.hosts)),
        "ROLE_RANK": str(rank),
        "ROLE_WORLD_SIZE": str(ranks),
        "ROLE_NAME": "rank",
    }
