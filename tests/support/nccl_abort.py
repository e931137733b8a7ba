"""For the null device: a group is aborted while torch's real reconfigurable backend launches a collective."""

import gc
import threading

import pytest
import torch

from elastic_train.exchange import nccl
from elastic_train.exchange.communicator import Collective, ExchangeError, Operation
from elastic_train.exchange.libraries import accelerator_library
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import open_store
from scripts.testbed.null_device.runtime import connecting_slowly, counted, totals
from tests.support.waiting import wait_until

DEVICE = torch.device("cuda", 0)


def abort_during_a_launch(*, peer_connects):
    """The peer connects after the abort, or never: then the launch lasts until its timeout."""
    store, has_begun, has_ended = open_store("127.0.0.1"), threading.Event(), threading.Event()
    abort = nccl.NcclCommunicator._abort
    timeout_s = 60 if peer_connects else 3
    group = Group(connect_s=60, timeout_s=timeout_s, library=accelerator_library("cuda", DEVICE), device=DEVICE)
    group.configure(f"127.0.0.1:{store.port}/group", "", 0, 1)
    operation = Operation(Collective.ALL_REDUCE, torch.ones(4, device=DEVICE))
    group.start(operation).wait()
    before = totals().peer_collectives

    with counted() as counts, pytest.MonkeyPatch.context() as patch:
        patch.setattr(nccl.NcclCommunicator, "_abort", lambda *each: (has_begun.set(), abort(*each), has_ended.set()))
        with connecting_slowly():
            pending = group.start(operation)
            wait_until(lambda: totals().peer_collectives > before)
            group.abort()
            with pytest.raises(ExchangeError):
                pending.wait()
            (has_begun if peer_connects else has_ended).wait()
            del group, pending
            gc.collect()
        has_ended.wait()
    return counts.revokes, counts.jobs_freed_twice


if __name__ == "__main__":
    assert abort_during_a_launch(peer_connects=True) == (1, 0)
    assert abort_during_a_launch(peer_connects=False) == (0, 0)
