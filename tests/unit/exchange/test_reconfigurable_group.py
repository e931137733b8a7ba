"""The guarantees of a group, with every library. CI runs these tests on each tested release of torch."""

import gc
import os
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import count
from types import SimpleNamespace

import psutil
import pytest
import torch
import torch.distributed as dist

from elastic_train.config import ConfigError
from elastic_train.config.derived import gloo_connections
from elastic_train.exchange import communicator, nccl
from elastic_train.exchange.communicator import (
    Collective,
    ExchangeError,
    GlooCommunicator,
    Operation,
    Setup,
)
from elastic_train.exchange.libraries import accelerator_library, with_spare
from elastic_train.exchange.library_process import IsolatedCommunicator
from elastic_train.exchange.prepared_groups import PreparedState
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import open_store
from scripts.testbed import nccl_like
from tests.support.paths import ROOT
from tests.support.programs import run_program, running
from tests.support.waiting import wait_until

CPU = torch.device("cpu")
NEVER_S = 3600.0
"""A test whose operation waits for this timeout fails by pytest's own."""
DEADLY = partial(nccl_like.connect, reconfigurable=False)
in_process = pytest.mark.parametrize("library", [None, nccl_like.library], ids=["gloo", "nccl_like"])


@pytest.fixture(autouse=True)
def surroundings(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")


class Members:
    def __init__(self, groups, pool):
        self.groups, self.pool, self.store, self._numbers = groups, pool, open_store("127.0.0.1"), count()

    def each(self, act):
        return list(self.pool.map(act, range(len(self.groups)), self.groups))

    def set_up(self, missing=0):
        address, world = f"127.0.0.1:{self.store.port}/{next(self._numbers)}", len(self.groups) + missing
        # As torchft names rank 1 of replicas with two ranks.
        ranks = [2 * slot + 1 for slot in range(world)]
        self.each(lambda rank, group: group.configure(address, "", rank, world, 0, 1, 2, ranks))

    def check_sum(self):
        assert self.each(lambda rank, group: total(group)) == [len(self.groups)] * len(self.groups)


@contextmanager
def members(world, library, **settings):
    groups = [Group(**{"connect_s": 60.0, "timeout_s": NEVER_S, **settings}, library=library) for _ in range(world)]
    with ThreadPoolExecutor(world) as pool:
        try:
            yield Members(list(groups), pool)
        finally:
            for group in groups:
                group.abort()


def run(group, *arguments, **how):
    operation = Operation(*arguments)
    group.start(operation, **how).wait()
    return operation.result


def total(group, numel=4, **how):
    return run(group, Collective.ALL_REDUCE, torch.ones(numel), **how)[0].item()


def check_all_operations(rank, group):
    assert total(group) == 2
    for numel in (3, 100_000):
        rows = run(group, Collective.ALL_GATHER, torch.full((numel,), rank + 1.0), torch.zeros(2, numel))
        assert rows.sum(dim=1).tolist() == [numel, 2 * numel]
    values = torch.tensor([0, 1], dtype=torch.uint8) + 10 * rank
    assert run(group, Collective.ALL_TO_ALL, values, torch.empty_like(values)).tolist() == [rank, 10 + rank]
    assert run(group, Collective.SEND if rank else Collective.RECEIVE, values, None, 1 - rank).tolist() == [10, 11]


@in_process
def test_results_are_complete_when_an_operation_returns(library):
    with members(2, library) as both:
        both.set_up()
        both.each(check_all_operations)


def sent_by_socket():
    """Bytes that the peer has acknowledged, for each TCP connection of this process."""
    sent = {}
    for connection in psutil.Process().net_connections("tcp"):
        with suppress(OSError), socket.socket(fileno=os.dup(connection.fd)) as duplicate:
            sent[connection.fd] = struct.unpack_from(
                "Q", duplicate.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 256), 120
            )[0]
    return sent


@pytest.mark.parametrize("kind", [Collective.ALL_REDUCE, Collective.ALL_GATHER, Collective.ALL_TO_ALL, Collective.SEND])
def test_a_large_operation_uses_all_connections_and_an_abort_closes_them(monkeypatch, kind):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo,lo,lo")
    values = torch.randn(2, 2, 300_001, generator=torch.Generator().manual_seed(0))
    act, expected = {
        Collective.ALL_REDUCE: (lambda rank: (kind, values[rank].clone()), [values.sum(0)] * 2),
        Collective.ALL_GATHER: (lambda rank: (kind, values[rank], torch.zeros_like(values)), [values] * 2),
        Collective.ALL_TO_ALL: (lambda rank: (kind, values[rank], torch.zeros(2, 300_001)), values.transpose(0, 1)),
        Collective.SEND: (
            lambda rank: (Collective.RECEIVE if rank else kind, values[rank].clone(), None, 1 - rank),
            [values[0]] * 2,
        ),
    }[kind]
    with members(2, None) as both:
        both.set_up()
        before = sent_by_socket()

        results = both.each(lambda rank, group: run(group, *act(rank)))

        assert all(map(torch.equal, results, expected))
        busy = [fd for fd, sent in sent_by_socket().items() if sent - before.get(fd, sent) > 100_000]
        assert len(busy) == (3 if kind is Collective.SEND else 6)
        both.groups[0].abort()
        wait_until(lambda: not sent_by_socket().keys() & busy)
        with pytest.raises(ExchangeError):
            run(both.groups[1], *act(1))


def test_the_first_member_decides_how_many_connections_all_open(monkeypatch):
    asked = []
    monkeypatch.setattr(communicator, "gloo_connections", lambda *facts: asked.append(facts) or 3)
    with members(3, None) as three:
        three.set_up()
        assert three.each(lambda rank, group: total(group, numel=100_000)) == [3] * 3
    assert len(asked) == 1


@pytest.mark.parametrize(
    ("world", "cores", "expected"), [(2, 1, 1), (2, 4, 2), (16, 14, 4), (128, 14, 2), (1024, 14, 1)]
)
def test_connections_follow_the_cores_and_fall_with_the_members(world, cores, expected):
    assert gloo_connections(world, cores) == expected


@pytest.mark.parametrize("world", [9, 14, 16])
def test_small_operations_among_many_members_need_no_ring(monkeypatch, world):
    values = torch.randn(world, 2, 50, generator=torch.Generator().manual_seed(world))
    with members(world, None) as many:
        many.set_up()
        assert many.each(lambda rank, group: total(group, numel=world << 12)) == [world] * world
        monkeypatch.delattr(Operation, "start")

        rows = many.each(lambda rank, group: run(group, Collective.ALL_GATHER, values[rank], torch.zeros_like(values)))
        sums = many.each(lambda rank, group: run(group, Collective.ALL_REDUCE, values[rank].clone()))

        assert all(torch.equal(gathered, values) for gathered in rows)
        assert all(torch.equal(summed, sums[0]) for summed in sums)
        torch.testing.assert_close(sums[0], values.sum(dim=0))


@pytest.mark.parametrize("gone", [0, 4, 7], ids=["root", "branch", "leaf"])
def test_a_member_that_aborts_ends_the_operation_in_the_whole_tree(gone):
    def act(rank, group):
        if rank == gone:
            group.abort()
        with pytest.raises(ExchangeError):
            total(group)

    with members(10, None) as many:
        many.set_up()
        many.each(act)
        many.set_up()
        many.check_sum()


def test_metadata_never_touches_the_library():
    with members(2, lambda: 1 / 0) as both:
        both.set_up()
        assert both.each(lambda rank, group: total(group, metadata=True)) == [2, 2]
        with pytest.raises(ExchangeError, match="division by zero"):
            total(both.groups[0])


def test_a_member_that_never_comes_costs_one_set_up():
    with members(1, None, connect_s=1.0) as alone:
        with pytest.raises(ExchangeError, match="set-up of rank 0 of 2"):
            alone.set_up(missing=1)
        alone.set_up()
        alone.check_sum()


@in_process
def test_a_silent_member_costs_the_timeout_and_the_next_group_works(library):
    with members(2, library, timeout_s=2.0) as both:
        both.set_up()
        both.check_sum()
        for _ in range(2):
            with pytest.raises(ExchangeError, match="timed out after 2 s"):
                total(both.groups[0])
        assert both.groups[0].errored()
        both.set_up()
        both.check_sum()
        assert not both.groups[0].errored()


@in_process
def test_set_ups_leave_no_thread_and_no_descriptor_behind(library):
    def held():
        # A socket counts as a descriptor, and the threads include those of the libraries.
        return process.num_threads(), process.num_fds()

    def set_up_often(times):
        with members(3, library) as three:
            for _ in range(times):
                three.set_up()
                three.check_sum()

    process, threads = psutil.Process(), set(threading.enumerate())
    # The first set-up starts what torch keeps for the life of the process.
    set_up_often(1)
    wait_until(lambda: threads.issuperset(threading.enumerate()))
    gc.collect()
    # A trainer collects garbage rarely, so nothing may wait for that.
    gc.disable()
    try:
        before = held()
        set_up_often(10)
        wait_until(lambda: all(now <= then for now, then in zip(held(), before, strict=True)), within_s=30.0)
    finally:
        gc.enable()


def test_a_library_that_hangs_in_its_set_up_is_left_and_closed_when_it_returns():
    returns, closed = threading.Event(), threading.Event()

    def connect(setup):
        returns.wait()
        backend = nccl_like.connect(setup)
        backend.abort = closed.set
        return backend

    with members(1, partial(nccl.NcclCommunicator, connect), timeout_s=0.3) as alone:
        alone.set_up()
        with pytest.raises(ExchangeError, match="timed out"):
            total(alone.groups[0])
        returns.set()
        assert closed.wait(60)


@in_process
def test_an_abort_inside_an_operation_ends_it_on_all_members(library):
    with members(3, library) as three:
        three.set_up()
        three.check_sum()
        started = [group.start(Operation(Collective.ALL_REDUCE, torch.ones(4))) for group in three.groups[:2]]
        wait_until(lambda: all(pending.began for pending in started))
        three.groups[0].abort()
        for pending in started:
            with pytest.raises(ExchangeError):
                pending.wait()
        three.set_up()
        three.check_sum()


@in_process
def test_a_death_known_from_elsewhere_ends_the_operation(library):
    reports = iter(())
    with members(2, library, ended=lambda slots: set(slots).intersection(next(reports, ()))) as both:
        both.set_up()
        # Only now: a slow set-up asks too.
        reports = iter([{7}, {7, 1}])
        with pytest.raises(ExchangeError, match="replica 1 has ended"):
            total(both.groups[0])


def test_a_set_up_that_timed_out_gets_longer_the_next_time(monkeypatch):
    allowed = []

    def never_connects(communicator, setup):
        allowed.append(setup.connect_s)
        threading.Event().wait(setup.connect_s)
        raise TimeoutError

    monkeypatch.setattr(GlooCommunicator, "connect", never_connects)
    group = Group(connect_s=0.05, timeout_s=0.15)
    for _ in range(2):
        with pytest.raises(ExchangeError):
            group.configure("unused", "", 0, 2)
    assert allowed == [0.05, 0.15]


VICTIM = """
import sys, torch
from elastic_train.exchange.communicator import Collective, Operation
from elastic_train.exchange.reconfigurable_group import Group
from scripts.testbed import nccl_like
group = Group(connect_s=60, timeout_s=60, library=nccl_like.library if sys.argv[2] == "True" else None)
group.configure(sys.argv[1], "", 1, 2)
while True:
    group.start(Operation(Collective.ALL_REDUCE, torch.ones(1 << 22))).wait()
"""


@pytest.mark.parametrize(
    "library", [pytest.param(None, marks=pytest.mark.slow), nccl_like.library], ids=["gloo", "nccl_like"]
)
def test_a_kill_between_large_operations_or_inside_one_is_noticed_at_once(library):
    def reduce_for_ever():
        while True:
            sums.append(total(alone.groups[0], 1 << 22))

    with members(1, library) as alone, running(VICTIM, f"127.0.0.1:{alone.store.port}/0", bool(library)) as victim:
        alone.set_up(missing=1)
        sums = []
        reducing = alone.pool.submit(reduce_for_ever)
        wait_until(lambda: sums)
        victim.kill()
        assert isinstance(reducing.exception(60), ExchangeError)
        assert set(sums) == {2}


@in_process
def test_a_failed_sum_for_torchft_leaves_its_tensor_alone(library):
    with members(2, library) as both:
        both.set_up()
        tensors = [torch.ones(2, 3).T for _ in range(2)]
        both.each(lambda rank, group: group.allreduce([tensors[rank]], dist.AllreduceOptions()).wait())
        work = both.groups[0].allreduce(tensors[:1], dist.AllreduceOptions())
        both.groups[1].abort()
        with pytest.raises(ExchangeError):
            work.wait()
        assert all((tensor == 2).all() for tensor in tensors)


def test_a_library_in_its_own_process_dies_alone():
    communicators = []

    def library():
        communicators.append(IsolatedCommunicator(DEADLY, CPU))
        return communicators[-1]

    with members(2, library) as both:
        both.set_up()
        both.each(check_all_operations)
        communicators[0].process.kill()
        errors = [str(done.exception(60)) for done in [both.pool.submit(total, group) for group in both.groups]]
        assert all(error.startswith("all-reduce of rank") for error in errors)
        assert any("process ended with status -9" in error for error in errors)
        both.groups.pop()
        both.set_up()
        both.check_sum()
    assert [communicator.process.wait(60) for communicator in communicators] == [-9] * 3


@pytest.mark.slow
def test_a_prepared_group_leaves_the_spare_alone_and_its_process_ends_with_it():
    communicators = []

    def library():
        communicators.append(IsolatedCommunicator(DEADLY, CPU))
        return communicators[-1]

    with members(1, library, spare=True) as alone:
        (group,), address, ended = alone.groups, f"127.0.0.1:{alone.store.port}/next", threading.Event()
        group.prepared.start(address, ["a"], 0, ended.set)
        ended.wait()
        assert group.prepared.states == {address: PreparedState.READY}
        group.prepared.abandon(address)
        spare, prepared = communicators
        assert prepared.process.wait(60) == -9
        alone.set_up()
        alone.check_sum()
        assert spare.process.poll() is None
    for open_communicator in communicators:
        open_communicator.abort()


def noting_connect(path, setup):
    with path.open("a") as file:
        print(setup.world, file=file)
    if setup.world == 1:
        raise RuntimeError("out of memory")
    return DEADLY(setup)


@pytest.mark.slow
def test_a_spare_process_warms_up_its_library_and_survives_a_failed_warm_up(tmp_path):
    worlds = tmp_path / "worlds"
    spare = IsolatedCommunicator(partial(noting_connect, worlds), CPU)
    libraries = iter([spare, IsolatedCommunicator(DEADLY, CPU)])
    with members(2, lambda: next(libraries)) as both:
        wait_until(worlds.exists)
        both.set_up()
        both.check_sum()
    assert worlds.read_text().split() == ["1", "2"]


def test_a_known_death_ends_an_operation_of_a_prepared_group_too():
    with members(2, None, ended=lambda slots: {1}) as both:
        address = f"127.0.0.1:{both.store.port}/next"
        both.each(lambda rank, group: group.prepared.start(address, "ab", rank, lambda: None))
        for rank, group in enumerate(both.groups):
            wait_until(lambda group=group: group.prepared.states == {address: PreparedState.READY})
            assert group.prepared.offer("ab") == address
            group.prepared.agree(7)
            group.configure("unused", "", rank, 2, 7)
        both.check_sum()
        with pytest.raises(ExchangeError, match="replica 1 has ended"):
            total(both.groups[0])


HANGING_LIBRARY = """
import sys, torch
from elastic_train.exchange.communicator import GlooCommunicator, Setup
from elastic_train.exchange.library_process import IsolatedCommunicator
from scripts.testbed import nccl_like
communicator = IsolatedCommunicator(nccl_like.connect, torch.device("cpu"))
print(communicator.process.pid, flush=True)
communicator.connect(Setup(address=sys.argv[1], rank=0, world=2, connect_s=3600, timeout_s=3600))
"""


@pytest.mark.slow
def test_a_hanging_library_ends_with_its_rank():
    store = open_store("127.0.0.1")
    with running(HANGING_LIBRARY, f"127.0.0.1:{store.port}/0") as rank:
        library = psutil.Process(int(rank.stdout.readline()))
        wait_until(store.num_keys)
        rank.kill()
        _, alive = psutil.wait_procs([library], timeout=30)
        for process in alive:
            process.kill()
        assert not alive


def test_the_next_communicator_is_made_before_it_is_needed():
    numbers = count()
    take = with_spare(lambda: next(numbers))
    assert (take(), take(), next(numbers)) == (0, 1, 3)


@pytest.mark.skipif(not hasattr(dist, "_reconfigure"), reason="this torch has no reconfigurable groups")
def test_members_connect_torchs_reconfigurable_backends():
    def connect(rank, group):
        setup = Setup(address=f"127.0.0.1:{both.store.port}/0", rank=rank, world=2, connect_s=60, timeout_s=60)
        store = setup.store("any", 60)
        backend = dist.ProcessGroupGloo(store, rank, 2, timeout=timedelta(seconds=60), enable_reconfigure=True)
        operation = Operation(Collective.ALL_GATHER, torch.tensor([rank]), torch.zeros(2, 1, dtype=torch.int64))
        operation.start(nccl.reconfigure(backend, store, setup), setup.backstop).wait()
        return operation.result.tolist(), backend

    with members(2, None) as both:
        assert [rows for rows, _ in both.each(connect)] == [[[0], [1]]] * 2


def test_this_torch_is_asked_whether_it_can_reconfigure():
    has_groups = hasattr(dist, "_reconfigure") and dist.is_nccl_available() and not torch.version.hip
    assert nccl.can_reconfigure() == (has_groups and torch.cuda.is_available())


@pytest.mark.parametrize("refusal", [RuntimeError, ValueError])
def test_a_torch_that_refuses_to_make_a_reconfigurable_group_gets_the_fallback(monkeypatch, refusal):
    class Refusing:
        Options = SimpleNamespace

        def __init__(self, store, rank, world, options):
            raise refusal("reconfigure is not supported with RCCL")

    monkeypatch.setattr(nccl, "_c10d", SimpleNamespace(ProcessGroupNCCL2=Refusing))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert accelerator_library("rocm", CPU).func is IsolatedCommunicator
    with pytest.raises(ConfigError, match="needs reconfigurable NCCL groups"):
        accelerator_library("cuda", CPU)


@pytest.mark.skipif(not hasattr(torch._C._distributed_c10d, "ProcessGroupNCCL2"), reason="this torch has no nccl2")
@pytest.mark.skipif(bool(torch.version.hip), reason="torch for ROCm refuses these options")
def test_nccl2_takes_the_options_that_it_is_given():
    # The process skips the group's destructor, which needs a driver.
    done = run_program(
        "import datetime, os, torch.distributed as dist; from elastic_train.exchange import nccl; "
        "group = nccl._nccl2(dist.HashStore(), 0, 1, datetime.timedelta(seconds=1)); "
        "print(group.supports_reconfigure, flush=True); os._exit(0)"
    )
    assert done.stdout.split() == ["True"], done.stderr


@pytest.mark.parametrize(
    ("kind", "reconfigurable", "overlaps", "expected"),
    [
        ("cuda", True, False, nccl.NcclCommunicator),
        ("cuda", True, True, IsolatedCommunicator),
        ("rocm", True, False, nccl.NcclCommunicator),
        ("rocm", False, False, IsolatedCommunicator),
    ],
)
def test_the_library_runs_in_the_rank_only_where_that_is_safe(monkeypatch, kind, reconfigurable, overlaps, expected):
    monkeypatch.setattr(nccl, "can_reconfigure", lambda: reconfigurable)
    assert accelerator_library(kind, CPU, overlaps=overlaps).func is expected


def test_the_library_is_not_aborted_while_it_launches_an_operation():
    calls, is_launching, has_connected = [], threading.Event(), threading.Event()

    def allreduce(*_):
        is_launching.set()
        assert has_connected.wait(60)
        calls.append("launched")
        return nccl_like.Work()

    backend = SimpleNamespace(
        allreduce=allreduce, abort=lambda: calls.append("aborted"), get_error=lambda: nccl.ErrorType.SUCCESS
    )
    with members(1, lambda: nccl.NcclCommunicator(lambda setup: backend)) as joined:
        joined.set_up()
        (group,) = joined.groups
        pending = group.start(Operation(Collective.ALL_REDUCE, torch.ones(4)))
        assert is_launching.wait(60)

        group.abort()
        with pytest.raises(ExchangeError):
            pending.wait()
        has_connected.set()

        wait_until(lambda: len(calls) == 2)
    assert calls == ["launched", "aborted"]


@pytest.mark.parametrize(("kind", "reason"), [("cpu", "needs an accelerator"), ("cuda", "install torch 2.14 or newer")])
def test_nccl_is_refused_where_it_cannot_be_safe(monkeypatch, kind, reason):
    monkeypatch.setattr(nccl, "can_reconfigure", lambda: False)
    with pytest.raises(ConfigError, match=reason):
        accelerator_library(kind, CPU)
