"""Buckets in stages give the bits and the hash of one outer step on the whole, however the work is divided."""

import threading

import pytest
import torch
from torch import nn

from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.pipeline import run_stages
from elastic_train.diloco.common.reduce import Reducer
from elastic_train.diloco.updates.buckets import Averager
from elastic_train.diloco.updates.outer_optimizer import PLAIN_MEAN, OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment, OuterState
from elastic_train.exchange.reconfigurable_group import Group
from tests.support.peer_groups import members

CPU = torch.device("cpu")
SIZES = (5, 600_001, 127, 0, 256, 300_000, 130)
NUMEL = sum(SIZES)
OUTER = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.01)


def noise(seed):
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(seed))


@pytest.fixture
def peer_group():
    return PeerGroup(Group(connect_s=1, timeout_s=1))


def fragment_of(*dtypes):
    parts = noise(0).split(SIZES)
    parameters = nn.ParameterList(part.to(dtypes[n % len(dtypes)], copy=True) for n, part in enumerate(parts))
    fragment = FlatFragment(parameters, device=CPU, pin_memory=False)
    fragment.committed.momentum.copy_(noise(1))
    for parameter, move in zip(parameters, noise(2).split(SIZES), strict=True):
        parameter.data += move
    return fragment, torch.cat([parameter.data.float() for parameter in parameters])


@pytest.mark.parametrize("dtypes", [[torch.float32], [torch.float32, torch.bfloat16]], ids=["float32", "mixed"])
@pytest.mark.parametrize(("bucket", "threads"), [(NUMEL, 1), (NUMEL, 3), (1 << 19, 2), (100_003, 1)])
def test_candidate_and_hash_depend_on_neither_buckets_nor_threads(peer_group, dtypes, bucket, threads, request):
    request.addfinalizer(lambda before=torch.get_num_threads(): torch.set_num_threads(before))  # noqa: B008
    fragment, parameters = fragment_of(*dtypes)
    expected, state = OuterState(anchor=noise(0), momentum=noise(0)), fragment.committed
    mean = state.anchor - parameters
    OUTER.step(mean, state.anchor, state.momentum, anchor_out=expected.anchor, momentum_out=expected.momentum)
    torch.set_num_threads(threads)

    written = Averager(Reducer(peer_group, None), 4 * bucket).run(fragment, OUTER, [1.0])

    assert torch.equal(fragment.candidate.anchor, expected.anchor)
    assert torch.equal(fragment.candidate.momentum, expected.momentum)
    assert written.hash == fragment.candidate.hash() == expected.hash()


def test_all_syncs_use_the_same_three_buffers(peer_group, monkeypatch):
    buffers, take = [], peer_group.buffer
    monkeypatch.setattr(peer_group, "buffer", lambda *arguments: buffers.append(take(*arguments)) or buffers[-1])
    averager, (fragment, _) = Averager(Reducer(peer_group, None), 400_000), fragment_of(torch.float32)
    for _ in range(2):
        averager.run(fragment, OUTER, [1.0])
    assert len({buffer.data_ptr() for buffer in buffers}) == 3


def test_three_stages_run_at_once():
    together, met = threading.Barrier(3, timeout=60), []

    def meets_at(wanted):
        return lambda number: met.append(together.wait()) if number == wanted else None

    run_stages(CPU, range(8), meets_at(4), meets_at(3), meets_at(2))
    assert sorted(met) == [0, 1, 2]


@pytest.mark.parametrize("failing", range(3))
@pytest.mark.parametrize("number", [0, 7])
def test_a_stage_that_fails_ends_all_of_them(failing, number):
    stages = [lambda bucket, stage=stage: 1 / ((stage, bucket) != (failing, number)) for stage in range(3)]
    with pytest.raises(ZeroDivisionError):
        run_stages(CPU, range(8), *stages)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("sync_")]


@pytest.mark.parametrize("adds_in_order", [False, True])
def test_what_ranks_hold_alike_is_added_in_the_members_order_and_not_the_librarys(adds_in_order):
    """Buffers always are. gloo's ring begins each part of an all-reduce at another member."""
    weights, updates = [0.5, 0.25, 0.25], [noise(seed)[:3000] for seed in range(3)]
    in_order = updates[0] * weights[0] + updates[1] * weights[1] + updates[2] * weights[2]

    def mean(rank):
        model = nn.ParameterList([torch.zeros(3000)])
        model.register_buffer("bias", torch.zeros(3000))
        fragment = FlatFragment(model, device=CPU, pin_memory=False)
        for tensor in (model[0], model.bias):
            tensor.data += updates[rank]
        reducer = Reducer(group.peer_groups[rank], None, adds_in_order=adds_in_order)
        Averager(reducer, 4096).run(fragment, PLAIN_MEAN, weights)
        return fragment.candidate.anchor.split(3000)

    with members(3) as group:
        for parameters, buffers in group.each(mean):
            assert torch.equal(buffers, in_order)
            assert torch.equal(parameters, in_order) is adds_in_order
