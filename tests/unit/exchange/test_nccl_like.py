"""The backend for tests is as dangerous as NCCL: torchft's own NCCL group fails on it, so we do not use that."""

import signal

import pytest

from tests.support.programs import run_program

pytestmark = pytest.mark.slow

TORCHFT_GROUP = """
import contextlib, os, threading, torch, torch.distributed as dist
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from torchft.process_group import ProcessGroupNCCL
from elastic_train.exchange.store import open_store
from scripts.testbed.nccl_like import NcclLike

torch.cuda.nccl.version = lambda: (2, 28)
store, aborted = open_store("127.0.0.1"), threading.Event()

class Theirs(ProcessGroupNCCL):
    def _create_pg(self, store, rank, world):
        return NcclLike(store, rank, world, 0.5, reconfigurable=False)

groups = [Theirs(timedelta(seconds=60)) for _ in range(2)]
list(ThreadPoolExecutor(2).map(lambda rank: groups[rank].configure(f"127.0.0.1:{store.port}/0", "", rank, 2), (0, 1)))
group = groups[0]
"""


def outcome(program):
    return run_program(TORCHFT_GROUP + program, environ={"GLOO_SOCKET_IFNAME": "lo"})


def test_a_missing_member_ends_the_survivor_in_spite_of_its_abort():
    ended = outcome("""
group.allreduce([torch.ones(1)], dist.AllreduceOptions())
group.abort()
threading.Event().wait(60)
os._exit(0)
""")
    assert ended.returncode == -signal.SIGABRT, ended.stderr


def test_the_timer_of_a_failed_operation_aborts_the_next_group():
    ended = outcome("""
group.set_timeout(timedelta(seconds=2))
group.parent.abort()
with contextlib.suppress(RuntimeError):
    group.allreduce([torch.ones(1)], dist.AllreduceOptions())
group.configure(f"127.0.0.1:{store.port}/1", "", 0, 1)
group.parent.abort = aborted.set
print(aborted.wait(60), flush=True)
os._exit(0)
""")
    assert ended.stdout == "True\n", ended.stderr
