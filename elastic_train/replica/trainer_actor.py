"""The actors in a rank's process: ``TrainerActor`` trains, ``PreloadActor`` imports ahead of time.

Messages to an actor wait for its running endpoint. So requests to a busy rank go to ``ProcessActor`` and
``DrainActor``.
"""

from __future__ import annotations

import asyncio
import logging
import os
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, NamedTuple

import monarch.actor
import psutil
from monarch.actor import Actor, Port, current_rank

from elastic_train import runtime
from elastic_train.clock import SystemClock
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.config.keys import keys
from elastic_train.config.load import VARIABLES
from elastic_train.data import read_monitor
from elastic_train.events import EventWriter
from elastic_train.futures import Endpoint, P, T
from elastic_train.process_setup import rank_log_path, redirect_output
from elastic_train.replica import drain_request, fault_injection
from elastic_train.replica.checkpoint.storage import NotWritten
from elastic_train.replica.evaluation.turns import MAKE_UP
from elastic_train.replica.health.error_text import one_line
from elastic_train.replica.health.heartbeat import Heartbeat
from elastic_train.replica.health.process_watch import ProcessId
from elastic_train.replica.health.stacks import register_stack_dump
from elastic_train.replica.health.wait_log import RankMonitor
from elastic_train.replica.incarnation import (
    Incarnation,
    ScriptEnd,
    TrainEnd,
)
from elastic_train.replica.log_segments import SegmentEvents
from elastic_train.replica.startup.fork_supervisor import trainer_module
from elastic_train.replica.startup.rank_proxy import NOT_FORKED_VARIABLE
from elastic_train.storage.line_file import LineFile

if TYPE_CHECKING:
    from torch.distributed import TCPStore

    from elastic_train.replica.compilation.cache import CompileCache
    from elastic_train.replica.loop import TrainingLoop
    from elastic_train.replica.orphan import OrphanGuard
    from elastic_train.replica.script.thread import ScriptThread
    from elastic_train.replica.trainer import ElasticTrainer

logger = logging.getLogger(__name__)

_LOWEST = 19

_POLL_S = 0.2


def endpoint(method: Callable[Concatenate[Any, P], T]) -> Endpoint[P, T]:
    """Apply Monarch's decorator of this name, and keep the method's signature for type checkers."""
    return monarch.actor.endpoint(method)


def concurrent_endpoint(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Endpoint[P, T]:
    """As ``endpoint``, for a coroutine that runs concurrently with the actor's other calls."""
    return monarch.actor.concurrent_endpoint(method)


class PreparedRank(NamedTuple):
    """What a rank tells its ReplicaActor before it builds."""

    port: int
    """Of the rendezvous store; 0 but on rank 0."""
    archive: str
    """Name of its compile cache's archive; empty: it has none."""


class TrainerActor(Actor):
    """Owns one rank. Reports a fatal exception to the ReplicaActor before raising it."""

    def __init__(self, incarnation: Incarnation, replica_actor: Any) -> None:
        self._incarnation = incarnation
        self._replica_actor = replica_actor
        self._rank = incarnation.ranks[current_rank().rank]
        self._store: TCPStore | None = None
        self._archive: Path | None = None
        """Of its compile cache; None: it compiles nothing, or into a folder of the user's."""
        self._trainer: ElasticTrainer | ScriptThread | None = None
        self._script: ScriptThread | None = None
        """The trainer, if that is a user's script."""
        self._guard: OrphanGuard | None = None
        self._cache: CompileCache | None = None
        """None: it compiles nothing."""
        self._has_left_loop = False
        """Whether its script has closed a loop, and has not built the next."""

    @endpoint
    def prepare(self) -> PreparedRank:
        """Do the setup that needs no other rank."""
        with self._report_errors():
            return self._prepare()

    @endpoint
    def take_over(self, incarnation: Incarnation) -> None:
        """In place of ``prepare``, after a stage: close its loop, and become an incarnation of the next stage."""
        with self._report_errors():
            self._leave_loop()
        self._incarnation, MAKE_UP.outer_step = incarnation, 0

    @endpoint
    def build(self, port: int) -> None:
        """Build model, data and the replica's process groups. ``port`` is that of the store on rank 0's host."""
        with self._report_errors():
            self._build_next_stage() if self._has_left_loop else self._build(port)
            self._has_left_loop = False
            if (cache := self._cache) is not None:
                self._loop().call_after_optimizers(cache.pack_if_compiled)
            if self._incarnation.is_successor:
                self._call(self._loop().prepare_to_join)

    @endpoint
    def await_slot(self) -> None:
        """On a successor, between ``build`` and ``train``: keep its state current, until ``DrainActor.free_slot``."""
        with self._report_errors():
            self._call(self._loop().await_slot)

    @endpoint
    def train(self, late: bool) -> TrainEnd:
        """Train until the run ends or the replica drains."""
        from elastic_train.replica.orphan import OrphanGuard
        from elastic_train.replica.steps import Steps

        assert self._trainer is not None, "build comes first"
        self._guard = self._guard or OrphanGuard(self._loop())
        self._guard.loop = self._loop()
        with self._report_errors():
            drain_request.current_request().accepts_sigterm = True
            return self._trainer.train_all(Steps(self._loop().run(late)))

    @endpoint
    def save(self, full: bool) -> str | None:
        """Write the ``full`` state, or the parameters only. Return the reason if that fails; the rank lives on."""
        with self._report_errors():
            try:
                self._call(lambda: self._loop().save(full))
            except NotWritten as error:
                return str(error)
            return None

    @endpoint
    def finish_write(self) -> None:
        """Wait for a checkpoint that is being written in the background."""
        with self._report_errors():
            if not self._has_left_loop:
                self._call(self._loop().finish_write)

    @endpoint
    def evaluate(self) -> None:
        """Evaluate the shared model, before or after training."""
        with self._report_errors():
            if not self._has_left_loop:
                self._call(self._loop().evaluate)

    @endpoint
    def conclude(self) -> ScriptEnd:
        """Run what a script does after its loop, up to its end or its next loop."""
        assert self._script is not None, "only a run with a script asks for this"
        with self._report_errors():
            self._leave_loop()
            return self._script.conclude()

    @endpoint
    def close(self) -> None:
        """Leave the quorum and close the trainer."""
        if self._trainer is not None:
            self._trainer.close()

    def _loop(self) -> TrainingLoop:
        assert self._trainer is not None, "build comes first"
        return self._trainer.loop

    def _leave_loop(self) -> None:
        assert self._script is not None, "only a script goes on after its loop"
        if self._guard is not None:
            self._guard.loop = None
        if not self._has_left_loop:
            self._has_left_loop = True
            self._script.leave_loop()

    def _call(self, work: Callable[[], None]) -> None:
        """Do work in the thread that trains."""
        work() if self._script is None else self._script.call(work)

    def _prepare(self) -> PreparedRank:
        incarnation, rank = self._incarnation, self._rank
        redirect_output(rank_log_path(incarnation.run_dir, incarnation.slot, rank))
        register_stack_dump(incarnation.stack_answer_file(rank))
        for name in VARIABLES:
            # torchft prefers them to its arguments; the controller has already put them into the config.
            os.environ.pop(name, None)
        # With it torchft's DiLoCo reduces in buckets, which leave out any tensor that is larger than one.
        os.environ.pop("TORCHFT_USE_BUCKETIZATION", None)

        import_module(trainer_module(incarnation.config))
        from elastic_train.exchange.store import open_store
        from elastic_train.replica.compilation.cache import archive_name, close_own_cache, compiles, has_own_cache

        close_own_cache()
        use_agent_store()
        if incarnation.resources.compile_folder is not None and compiles(incarnation.config) and not has_own_cache():
            self._archive = incarnation.resources.compile_folder / archive_name(
                rank, rank - incarnation.ranks.start, for_script=bool(incarnation.config.job.script)
            )
        if rank == 0:
            self._store = open_store(incarnation.host)
        return PreparedRank(
            port=0 if self._store is None else int(self._store.port),
            archive="" if self._archive is None else self._archive.name,
        )

    def _build(self, port: int) -> None:
        incarnation, rank = self._incarnation, self._rank
        paths = incarnation.segment_paths
        events = SegmentEvents(
            paths.events,
            incarnation.resources.relay_pipe,
            replica=incarnation.slot,
            incarnation=incarnation.number,
            rank=rank,
        )
        if rank == incarnation.ranks.start and (reason := os.environ.get(NOT_FORKED_VARIABLE)):
            events.emit("note", text=f"replica {incarnation.slot} starts slowly, as its ranks are not forked: {reason}")
        from elastic_train.device import detect

        heartbeat = Heartbeat(incarnation.heartbeat_file(rank), has_accelerator=detect().kind != "cpu")
        plan = self._install_monitors(heartbeat, events)

        from elastic_train.replica.compilation.cache import CompileCache, compiles

        cache = CompileCache(events)
        if self._archive is not None:
            cache.open(self._archive, incarnation.number)
        set_torchrun_env(incarnation, rank, port)
        services: dict[str, Any] = {
            "events": events,
            "metrics": LineFile(paths.metrics),
            "heartbeat": heartbeat,
            "faults": plan,
            "drain_request": drain_request.current_request(),
        }
        if incarnation.config.job.script:
            from elastic_train.replica.rank_services import RankServices
            from elastic_train.replica.script.thread import ScriptThread

            self._trainer = self._script = ScriptThread(RankServices.start(incarnation, **services))
            self._script.build()
        else:
            from elastic_train.replica.compilation.compiler_fixes import adapt_compiler
            from elastic_train.replica.trainer import ElasticTrainer

            self._trainer = ElasticTrainer(incarnation, **services)
            adapt_compiler(self._trainer.model_parts, incarnation.config)
        self._cache = cache if compiles(incarnation.config) else None

    def _build_next_stage(self) -> None:
        assert self._script is not None, "only a script has stages"
        services = self._script.services
        events = services.events.bind(incarnation=self._incarnation.number)
        faults = self._install_monitors(services.heartbeat, events)
        self._script.build_next_stage(services.for_next_stage(self._incarnation, events, faults))

    def _install_monitors(self, heartbeat: Heartbeat, events: EventWriter) -> fault_injection.FaultPlan:
        """Watch this incarnation's reads, and arm its faults."""
        incarnation, rank = self._incarnation, self._rank
        monitor = RankMonitor(
            heartbeat, events, SystemClock(), incarnation.skipped_records, incarnation.suspect_records
        )
        read_monitor.install(monitor)

        def announce(spec: FaultSpec) -> None:
            monitor.acquit_records()
            events.emit("fault_injected", kind=spec.kind, point=spec.point, spec=str(spec))

        plan = fault_injection.FaultPlan(
            (
                spec
                for spec in map(FaultSpec.parse, incarnation.config.faults.at)
                if str(spec) not in incarnation.all_fired_faults
            ),
            replica=incarnation.slot,
            rank=rank,
            announce=announce,
            supervisor_pid=incarnation.resources.supervisor_pid,
        )
        fault_injection.install(plan)
        return plan

    @contextmanager
    def _report_errors(self) -> Iterator[None]:
        try:
            with nullcontext() if self._guard is None else self._guard.loop_in_use:
                yield
        except BaseException as error:
            from elastic_train.replica.health.exception_causes import is_io_error, of_exception

            if is_io_error(error):
                read_monitor.current().report_reading("")
            text = traceback.format_exc() if self._script is None else self._script.traceback_of(error)
            # A config that has already trained cannot be the cause.
            cause = of_exception(error, proven=not self._incarnation.is_first_start)
            logger.error("this rank failed:\n%s", text)
            try:
                self._replica_actor.report_training_error.call_one(
                    self._incarnation.slot, self._rank, self._incarnation.number, cause, one_line(error), text
                ).get(timeout=5)
            except Exception:
                logger.exception("cannot report the error to the ReplicaActor")
            raise


class ProcessActor(Actor):
    """Serves requests while the trainer is busy."""

    @endpoint
    def process_id(self) -> ProcessId:
        """Return the pid and the creation time (unix seconds). Together they identify a process."""
        return ProcessId.of(psutil.Process())

    @endpoint
    def echo(self, replies: Port[int], number: int) -> None:
        """Send the number to a port. Each ordinary call with a result leaks memory in the caller."""
        replies.send(number)

    @endpoint
    def arm(self, spec: FaultSpec) -> bool:
        """Arm a fault for the next pass of its fault point. Return False if the trainer is not built yet."""
        plan = fault_injection.installed()
        if plan is None:
            return False
        plan.arm(spec)
        return True


class DrainActor(Actor):
    """Passes the ReplicaActor's requests to the training loop: to drain, to take over, or to evaluate.

    It is separate from ``ProcessActor``, because Monarch does not mix async and sync endpoints.
    """

    @concurrent_endpoint
    async def leave(self, within_s: float) -> None:
        """Request a drain at the next commit, within ``within_s`` at the latest. Call it on rank 0."""
        drain_request.current_request().request(within_s)

    @concurrent_endpoint
    async def free_slot(self) -> None:
        """Tell a successor that its predecessor has ended. Call it on rank 0."""
        drain_request.current_request().is_slot_free = True

    @concurrent_endpoint
    async def make_up(self, outer_step: int) -> None:
        """Request the evaluation of ``outer_step`` between two inner steps. Call it on rank 0."""
        MAKE_UP.outer_step = outer_step

    @concurrent_endpoint
    async def wait_for_warning(self) -> None:
        """Wait until this process gets a preemption warning."""
        while not drain_request.current_request().warned:
            await asyncio.sleep(_POLL_S)


class PreloadActor(Actor):
    """Warms up a standby's process."""

    @endpoint
    def warm(self, module: str) -> None:
        """Import the trainer's module at low priority, so that running ranks are not slowed down."""
        run_at_low_priority(lambda: import_module(module))
        # The config's digest needs this table, which takes a tenth of a small trainer's start.
        run_at_low_priority(keys)


def run_at_low_priority(work: Callable[[], object]) -> None:
    """Run ``work`` in a thread of the lowest priority, wait for it, and pass on its exception.

    It needs its own thread, because an unprivileged thread cannot raise its priority again.
    """
    with runtime.ThreadPoolExecutor(1, thread_name_prefix="background", initializer=_lower_priority) as executor:
        executor.submit(work).result()


def _lower_priority() -> None:
    # On Linux this affects the calling thread only.
    os.setpriority(os.PRIO_PROCESS, 0, _LOWEST)


def use_agent_store() -> None:
    """Make torch.distributed connect to the store that rank 0 has opened, as under torchrun's agent.

    Otherwise it opens a store at a port chosen in advance, which another process may have taken by then.
    """
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = str(True)


def set_torchrun_env(incarnation: Incarnation, rank: int, port: int) -> None:
    """Set torchrun's environment variables, which describe the ranks and the store to torch.

    Args:
        port: of the store, on the host of rank 0.
    """
    local_ranks, ranks = incarnation.ranks, incarnation.config.orchestrator.procs_per_replica
    os.environ |= {
        "MASTER_ADDR": incarnation.hosts[0],
        "MASTER_PORT": str(port),
        "RANK": str(rank),
        "WORLD_SIZE": str(ranks),
        "LOCAL_RANK": str(rank - local_ranks.start),
        "LOCAL_WORLD_SIZE": str(len(local_ranks)),
        "GROUP_RANK": str(incarnation.host_index),
        "GROUP_WORLD_SIZE": str(len(incarnation.hosts)),
        "ROLE_RANK": str(rank),
        "ROLE_WORLD_SIZE": str(ranks),
        "ROLE_NAME": "rank",
    }
