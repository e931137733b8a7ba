"""Syncs between ranks with and without an accelerator, on the simulated device."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import torch
from torch import nn

from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.reduce import ErrorFeedback, Reducer
from elastic_train.diloco.compress import make_codec
from elastic_train.diloco.frozen import FROZEN, FrozenParameters, frozen_hash_of
from elastic_train.diloco.updates.buckets import Averager
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment
from elastic_train.diloco.updates.outer_step import probe
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.peer_ckpt.client import Donor, PeerClient
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.replica.memory_files import MemoryFiles
from elastic_train.tensors.hashes import hash_tensors
from scripts.testbed.simulated_device.runtime import copied_bytes
from tests.support.peer_groups import members

CPU, DEVICE = torch.device("cpu"), torch.device("cuda", 1)
SIZES = (9000, 5, 12_300)
NUMEL = sum(SIZES) + 7
BUCKET_BYTES = 4 * 4096
OUTER = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.01)
LAYOUTS = {"host": (CPU, CPU), "through": (DEVICE, CPU), "device": (DEVICE, DEVICE), "offload": (CPU, DEVICE)}
"""Devices of the parameters and of the anchor."""


def synced(peer_group, layout, compression, weights):
    """Return the hash of each of two syncs' candidates, and the parameters after them."""
    torch.cuda.set_device(DEVICE)
    held, anchored = LAYOUTS[layout]
    common, own = torch.Generator().manual_seed(0), torch.Generator().manual_seed(1 + peer_group.rank)
    model = nn.ParameterList(torch.randn(size, generator=common).to(held) for size in SIZES)
    model.register_buffer("bias", torch.ones(7, device=held))
    peer_group.pin_memory = layout != "host"
    fragment = FlatFragment(model, device=anchored, pin_memory=peer_group.pin_memory)
    averager, feedback, hashes = (
        Averager(Reducer(peer_group, make_codec(compression)), BUCKET_BYTES),
        ErrorFeedback(),
        [],
    )
    for _ in range(2):
        for tensor in (*model, model.bias):
            tensor.data -= torch.randn(tensor.shape, generator=own).to(held)
        hashes.append(averager.run(fragment, OUTER, weights, feedback=feedback).hash)
        assert hashes[-1] == fragment.candidate.hash()
        feedback.commit()
        fragment.swap()
        fragment.write_parameters()
    return hashes, hash_tensors(model.state_dict())


def compare_with_hosts():
    torch.cuda.set_device(DEVICE)
    assert probe(DEVICE) == probe(CPU)
    worlds = (["through"], ["through", "host"], ["device", "offload", "through"])
    for layouts, compression in itertools.product(worlds, ("none", "bf16", "int8", "int4")):
        results, weights = [], [0.3, 0.6, 0.1][: len(layouts)]
        for rank_layouts in (["host"] * len(layouts), layouts):
            with members(len(layouts)) as joined:
                results += joined.each(
                    lambda rank: synced(joined.peer_groups[rank], rank_layouts[rank], compression, weights)  # noqa: B023
                )
        assert all(result == results[0] for result in results), (layouts, compression)


def count_copies():
    torch.cuda.set_device(DEVICE)
    peer_group = PeerGroup(Group(connect_s=1, timeout_s=1), pin_memory=True)
    fragment = FlatFragment(nn.ParameterList([torch.ones(NUMEL, device=DEVICE)]), device=CPU, pin_memory=True)
    averager = Averager(Reducer(peer_group, None), BUCKET_BYTES)
    averager.run(fragment, OUTER, [1.0])
    with copied_bytes() as copied:
        averager.run(fragment, OUTER, [1.0])
    # Anchor, momentum and the message, once in each direction.
    both_ways = {f"to_{side}_locked": 12 * NUMEL for side in ("device", "host")}
    assert copied == both_ways | {"to_device_pageable": 0, "to_host_pageable": 0}


def lock_memory_in_the_background():
    """With offload over gloo, no tensor tells a thread of the sync or of the snapshot which accelerator is its own."""
    torch.cuda.set_device(DEVICE)
    files = MemoryFiles()
    memory = SharedMemory(*files.paths(1), pin=True)
    fragment = FlatFragment(
        nn.ParameterList([torch.ones(1 << 17)]), device=CPU, pin_memory=True, allocate=memory.allocate
    )
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(fragment.new_state).result().anchor.is_pinned()


def subtract_bfloat16():
    torch.cuda.set_device(DEVICE)
    before, after = torch.randn(2, 1000, generator=torch.Generator().manual_seed(0)).bfloat16()
    for held, anchored, wanted in itertools.product((CPU, DEVICE), repeat=3):
        model = nn.ParameterList([before.to(held, copy=True)])
        fragment = FlatFragment(model, device=anchored, pin_memory=True, from_rounded=True)
        model[0].data.copy_(after)
        fragment.write_pseudo_gradient(out := torch.empty(1000, device=wanted))
        assert torch.equal(out.cpu(), before.float() - after.float()), (held, anchored, wanted)


def serve_frozen_parameters():
    """A chunk may begin and end within a tensor."""
    values = [torch.randn(size).bfloat16() for size in SIZES]
    frozen = FrozenParameters([nn.ParameterList(each.to(DEVICE) for each in values).requires_grad_(False)])
    with closing(PeerServer("127.0.0.1", "token", lambda attempt, dead: {}, part_bytes=5001)) as server:
        server.constant = frozen.served
        donor = Donor(slot=0, incarnation=0, address=server.address)
        fetched = PeerClient("token").fetch([donor], [FROZEN], want=0, timeout_s=30)
    assert all(map(torch.equal, fetched.snapshot.sections[FROZEN].values(), values))
    assert frozen_hash_of(fetched.snapshot) == frozen.hash


def check_all():
    serve_frozen_parameters()
    subtract_bfloat16()
    compare_with_hosts()
    count_copies()
    lock_memory_in_the_background()


def test_the_device_gives_the_hosts_bits_and_copies_each_number_once(simulated):
    simulated().call(check_all)
