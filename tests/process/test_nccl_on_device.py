"""``NcclCommunicator`` on the simulated device."""

import gc
from unittest import mock

import pytest
import torch
from torch._C._distributed_c10d import ErrorType

from elastic_train.exchange.communicator import Collective, ExchangeError, Operation, Setup
from elastic_train.exchange.nccl import NcclCommunicator


def free_the_buffers_of_an_aborted_operation():
    def queue_and_fail(out, tensor, *_):
        out.copy_(tensor)
        communicator.abort()
        raise ExchangeError("aborted")

    backend = mock.Mock(alltoall_base=queue_and_fail, get_error=lambda: ErrorType.SUCCESS)
    communicator = NcclCommunicator(lambda _: backend)
    communicator.connect(Setup(address="", rank=0, world=2, connect_s=1, timeout_s=1))
    buffers, side = [torch.ones(4, device="cuda") for _ in range(2)], torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side), pytest.raises(ExchangeError):
        communicator.run(Operation(Collective.ALL_TO_ALL, *buffers))
    buffers.clear()
    gc.collect()
    buffers += [torch.zeros(4, device="cuda") for _ in range(2)]
    torch.cuda.synchronize()


@pytest.mark.slow
def test_new_tensors_do_not_race_with_the_kernel_of_an_aborted_operation(simulated):
    machine = simulated()
    machine.call(free_the_buffers_of_an_aborted_operation)

    assert not machine.take_reports()
