"""Buckets in stages give the bits and the hash of one outer step on the whole, however the work is divided."""

import threading
from dataclasses import replace

import pytest
import torch
from torch import nn

from elastic_train.diloco.attempt import CandidateWriter, run_stages
from elastic_train.diloco.outer_optimizer import OuterOptimizer
from elastic_train.diloco.outer_state import FlatFragment
from elastic_train.diloco.reduce import PeerGroup
from elastic_train.exchange.group import Group
from elastic_train.peer_ckpt.shards import BLOCK_BYTES, device_blocks, host_blocks

BLOCK = BLOCK_BYTES // 4
NUMEL = 7 * BLOCK + 5
OUTER = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.01)
both_hashes = pytest.mark.parametrize("hash_blocks", [host_blocks, device_blocks])


def noise(seed):
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(seed))


def nothing(bucket, start):
    return


@pytest.fixture
def wire():
    return PeerGroup(Group(connect_s=1, timeout_s=1))


@pytest.fixture
def fragment():
    parameters = nn.ParameterList([noise(0)])
    made = FlatFragment(parameters, device=torch.device("cpu"), pin_memory=False)
    made.committed.momentum.copy_(noise(1))
    parameters[0].data += noise(2)
    return made


@both_hashes
@pytest.mark.parametrize(("bucket", "threads"), [(NUMEL, 1), (NUMEL, 3), (2 * BLOCK, 2), (100_000, 1)])
def test_candidate_and_hash_depend_on_neither_buckets_nor_threads(
    wire, fragment, hash_blocks, bucket, threads, request
):
    request.addfinalizer(lambda before=torch.get_num_threads(): torch.set_num_threads(before))  # noqa: B008
    torch.set_num_threads(1)
    fragment.candidate = replace(fragment.candidate, hash_blocks=hash_blocks)
    whole, state = replace(fragment.candidate, anchor=noise(0), momentum=noise(0)), fragment.committed
    # In the place of the new anchor, as a mean that comes from another device.
    fragment.pseudo_gradient(whole.anchor)
    OUTER.step(whole.anchor, state.anchor, state.momentum, anchor_out=whole.anchor, momentum_out=whole.momentum)
    expected = whole.hash()
    torch.set_num_threads(threads)
    writer = CandidateWriter(OUTER, fragment)

    run_stages(wire, fragment, bucket, fragment.pseudo_gradient, nothing, writer.step)

    assert torch.equal(fragment.candidate.anchor, whole.anchor)
    assert writer.hash == fragment.candidate.hash() == expected


def test_three_stages_run_at_once_in_three_buffers_that_stay(wire, fragment):
    together, buffers = threading.Barrier(3, timeout=60), []

    def meets_at(number):
        def stage(bucket, start):
            buffers.append(bucket)
            if start == number * BLOCK:
                together.wait()

        return stage

    for _ in range(2):
        run_stages(wire, fragment, BLOCK, meets_at(4), meets_at(3), meets_at(2))
    assert len({bucket.data_ptr() for bucket in buffers}) == 3


@pytest.mark.parametrize("failing", range(3))
@pytest.mark.parametrize("number", [0, 7])
def test_a_stage_that_fails_ends_all_of_them(wire, fragment, failing, number):
    stages = [lambda bucket, start, each=each: 1 / ((each, start) != (failing, number * BLOCK)) for each in range(3)]
    with pytest.raises(ZeroDivisionError):
        run_stages(wire, fragment, BLOCK, *stages)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("sync_")]


@both_hashes
def test_flipped_bits_and_swapped_numbers_change_the_hash(hash_blocks):
    values = noise(0)
    changed = [values.clone() for _ in range(4)]
    changed[0].view(torch.int32)[-1] ^= 1
    changed[1][:2].neg_()
    changed[2][[0, 1]] = values[[1, 0]]
    changed[3][[0, BLOCK]] = values[[BLOCK, 0]]
    assert len({tuple(hash_blocks(each)) for each in (values, *changed)}) == 5
