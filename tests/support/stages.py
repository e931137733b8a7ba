"""Runs the body of a test twice: on the real parts, and on the fault simulator's stand-ins.

A body reaches each part through a module of the product, as ``store.open_store``: the seams replace only those names.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import inspect
import multiprocessing
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch.distributed as dist

from elastic_train import runtime
from elastic_train.exchange import store
from elastic_train.replica.health.process_watch import ProcessId
from scripts.explore.kernel import KERNEL, Process
from scripts.explore.seams import stand_ins
from scripts.explore.stand_ins.actors import ActorProcess, this_process
from scripts.explore.stand_ins.collectives import DISTRIBUTED
from scripts.explore.stand_ins.disk import DISK, DiskPath
from scripts.explore.stand_ins.network import NETWORK
from scripts.explore.threads import in_thread
from tests.support.programs import running
from tests.support.replica_groups import group_of_one

HOST = "127.0.0.1"
LONG_S = 30.0
"""Only a hang takes so long."""
SHORT_S = 0.2
"""How long a test looks for what must not happen."""

_LONGEST_SIMULATION_S = 600.0


class Real:
    """Threads of this process, on loopback."""

    is_real = True

    def __init__(self) -> None:
        self.cleanup = ExitStack()
        """Unwinds at the end of the body, on its stage."""

    def run(self, body: Callable[[], None]) -> None:
        before = set(threading.enumerate())
        with pytest.MonkeyPatch.context() as patch, self.cleanup:
            patch.setenv("GLOO_SOCKET_IFNAME", "lo")
            body()
        # A thread that went on would call the kernel in the next test.
        while left := set(threading.enumerate()) - before:
            (thread := left.pop()).join(LONG_S)
            assert not thread.is_alive(), f"{thread.name} is left running"

    def run_async(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run(coroutine)

    def path(self, path: Path) -> Path:
        return path

    def serve(self, make: Callable[[], Any], close: Callable[[Any], None] = lambda server: None) -> Served:
        """Start a server that can be killed. A native one ends its connections when its last reference goes."""
        served = Served(make(), lambda: close(served.server))
        self.cleanup.callback(served.kill)
        return served

    def start_process(self) -> ProcessId:
        """Start a process that does nothing."""
        return ProcessId.of(psutil.Process(self.cleanup.enter_context(running("input()")).pid))

    def be_only_rank(self) -> None:
        self.cleanup.enter_context(group_of_one())

    def on_ranks(self, ranks: int, body: Callable[[], None]) -> None:
        """Run a module's function in each rank of one replica, which is a process that ends with it."""
        meeting, context = store.open_store(HOST), multiprocessing.get_context("spawn")
        processes = [context.Process(target=_be_rank, args=(meeting.port, rank, ranks, body)) for rank in range(ranks)]
        for process in processes:
            process.start()
            self.cleanup.callback(process.kill)
        for process in processes:
            process.join()
        assert [process.exitcode for process in processes] == [0] * ranks


def _be_rank(port: int, rank: int, ranks: int, body: Callable[[], None]) -> None:
    meeting = store.connect_store(f"{HOST}:{port}", LONG_S)
    dist.init_process_group("gloo", store=meeting, rank=rank, world_size=ranks, timeout=timedelta(minutes=3))
    body()
    dist.destroy_process_group()


class Simulated(Real):
    """Threads of a simulated process, on the virtual clock."""

    is_real = False

    def run(self, body: Callable[[], None]) -> None:
        outcomes: list[BaseException | None] = []

        def play() -> None:
            try:
                with self.cleanup:
                    body()
            except (Exception, pytest.fail.Exception) as error:
                outcomes.append(error)
            outcomes.append(None)
            KERNEL.is_over = True

        with _kernel():
            KERNEL.spawn(play, ActorProcess("test", HOST))
            KERNEL.after(_LONGEST_SIMULATION_S, lambda _: setattr(KERNEL, "is_over", True))
            KERNEL.run()
            assert outcomes, "the body hangs"
        if outcomes[0] is not None:
            raise outcomes[0]

    def run_async(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        task, ended = this_process().loop.create_task(coroutine), runtime.Event()
        task.add_done_callback(lambda _: ended.set())
        ended.wait()
        return task.result()

    def path(self, path: Path) -> Path:
        return DiskPath(path)

    def serve(self, make: Callable[[], Any], close: Callable[[Any], None] = lambda server: None) -> Served:
        process = Process("server", HOST)
        return Served(_start_in(process, make).result(), process.kill)

    def start_process(self) -> ProcessId:
        return ProcessId(Process("idle", HOST).pid, 0.0)

    def be_only_rank(self) -> None:
        DISTRIBUTED.init_process_group(store.open_store(HOST), 0, 1)

    def on_ranks(self, ranks: int, body: Callable[[], None]) -> None:
        port = store.open_store(HOST).port

        def be_rank(rank: int) -> None:
            DISTRIBUTED.init_process_group(store.connect_store(f"{HOST}:{port}", LONG_S), rank, ranks)
            body()
            KERNEL.after(1.0, Process.kill, KERNEL.process)

        for ended in [_start_in(Process("rank", HOST), functools.partial(be_rank, rank)) for rank in range(ranks)]:
            ended.result()


def _start_in(process: Process, work: Callable[[], Any]) -> runtime.Future[Any]:
    own, KERNEL.process = KERNEL.process, process
    try:
        return in_thread(work)
    finally:
        KERNEL.process = own


@contextmanager
def _kernel() -> Iterator[None]:
    with stand_ins():
        # The finalizer of a real object must not run among the stand-ins.
        gc.disable()
        KERNEL.begin(0)
        try:
            yield
        finally:
            KERNEL.close()
            NETWORK.reset()
            DISK.reset()
            gc.enable()


class Served:
    """A server, until it is killed."""

    def __init__(self, server: Any, end: Callable[[], None]) -> None:
        self.server = server
        self._end = end

    def kill(self) -> None:
        if self.server is not None:
            self._end()
            self.server = None


def on_both_stages(test: Callable[..., None] | None = None, *, is_slow: bool = False) -> Any:
    """Run a test, which takes ``stage``, on each. ``is_slow`` marks the real one."""
    if test is None:
        return functools.partial(on_both_stages, is_slow=is_slow)

    @functools.wraps(test)
    def run(stage: type[Real], in_own_process: Callable[..., None], **arguments: Any) -> None:
        # A thread that another test has left would meet the stand-ins too.
        if stage.is_real:
            _play(stage, run, arguments)
        else:
            in_own_process(_play, stage, run, arguments)

    signature, fixture = inspect.signature(test), inspect.Parameter("in_own_process", inspect.Parameter.KEYWORD_ONLY)
    run.__signature__ = signature.replace(parameters=[*signature.parameters.values(), fixture])
    real = pytest.param(Real, marks=[pytest.mark.slow] if is_slow else [])
    return pytest.mark.parametrize("stage", [real, Simulated], ids=["real", "stand_in"])(run)


def _play(stage: type[Real], test: Callable[..., None], arguments: dict[str, Any]) -> None:
    instance = stage()
    try:
        instance.run(lambda: test.__wrapped__(stage=instance, **arguments))
    except pytest.fail.Exception as failure:
        # Only an ``Exception`` comes back from another process.
        raise AssertionError(str(failure)) from failure


def start(work: Callable[..., Any], *arguments: Any) -> runtime.Future[Any]:
    """Start work in a thread of the present stage."""
    pool = runtime.ThreadPoolExecutor(1)
    future = pool.submit(work, *arguments)
    pool.shutdown(wait=False)
    return future


def together(work: Callable[[int], Any], count: int) -> list[Any]:
    """Call ``work`` with each number below ``count`` at the same time, and return the results."""
    return [future.result(LONG_S) for future in [start(work, number) for number in range(count)]]


def is_pending(future: runtime.Future[Any]) -> bool:
    return not runtime.wait([future], timeout=SHORT_S).done


def wait_until(condition: Callable[[], Any]) -> None:
    """Poll on the present stage's clock."""
    deadline = runtime.monotonic() + LONG_S
    while not condition():
        assert runtime.monotonic() < deadline, f"not within {LONG_S} s: {condition}"
        runtime.Event().wait(0.01)
