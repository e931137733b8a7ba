"""For the null device: a peer dies while torch's real reconfigurable backend launches this rank's first collective."""

import threading

import pytest
import torch

from elastic_train.exchange import nccl
from elastic_train.exchange.communicator import Collective, ExchangeError, Operation
from elastic_train.exchange.libraries import accelerator_library
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.store import open_store
from scripts.testbed.null_device.runtime import connecting_slowly, totals
from tests.support.waiting import wait_until


def main():
    device, store, has_aborted = torch.device("cuda", 0), open_store("127.0.0.1"), threading.Event()
    abort = nccl.NcclCommunicator._abort
    nccl.NcclCommunicator._abort = lambda *arguments: (has_aborted.set(), abort(*arguments))
    group = Group(connect_s=60, timeout_s=60, library=accelerator_library("cuda", device), device=device)
    group.configure(f"127.0.0.1:{store.port}/group", "", 0, 1)
    operation = Operation(Collective.ALL_REDUCE, torch.ones(4, device=device))
    group.start(operation).wait()

    with connecting_slowly():
        pending = group.start(operation)
        wait_until(lambda: totals().peer_collectives == 2)
        group.abort()
        with pytest.raises(ExchangeError):
            pending.wait()
        has_aborted.wait()
    wait_until(lambda: totals().revokes)
    assert not totals().jobs_freed_twice


if __name__ == "__main__":
    main()
