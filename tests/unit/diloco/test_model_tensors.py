"""Persistent buffers sync, rewind and travel as parameters do. Their outer step is the plain mean."""

import dataclasses
import math
import threading
from collections.abc import Sequence
from typing import Literal

import pytest
import torch
from torch import nn

from elastic_train.diloco.common.quorum import Quorum, QuorumNumbering
from elastic_train.diloco.common.reduce import ErrorFeedback, Reducer
from elastic_train.diloco.compress import make_codec
from elastic_train.diloco.model_tensors import persistent_buffers, synced_tensors
from elastic_train.diloco.updates.attempt import AttemptRunner
from elastic_train.diloco.updates.contribution import Contribution, StoredGradient
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment, flatten, split
from elastic_train.lighthouse.members import Member
from tests.support.peer_groups import CPU, members
from tests.support.reports import REPORT
from tests.support.sync_fakes import FakeRequest
from tests.support.torchft_replicas import OUTER, lighthouse, member


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(5))
        self.bias = nn.Buffer(torch.full((3,), 2.0))
        self.counts = nn.Buffer(torch.zeros(3), persistent=False)


class Model(nn.Module):
    """Tied weights, and buffers in layers, in a module without parameters, and at the top."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(4, 2), nn.Linear(2, 4, bias=False)
        self.head.weight = self.embedding.weight
        self.layers = nn.ModuleDict({str(number): Layer() for number in range(2)})
        self.statistics = nn.Module()
        self.statistics.mean = nn.Buffer(torch.zeros(2))
        self.scale = nn.Buffer(torch.ones(1))


def flat(module: nn.Module) -> FlatFragment:
    return flatten([module], device=CPU, pin_memory=False)[0]


@pytest.mark.parametrize("fragments", [1, 2])
def test_each_tensor_of_the_state_dict_is_in_one_fragment(fragments: int) -> None:
    model = Model()

    held = [id(tensor) for fragment in split([model], fragments) for _, tensor in synced_tensors(fragment)]

    assert sorted(held) == sorted({id(tensor) for tensor in model.state_dict(keep_vars=True).values()})


def test_a_buffer_of_integers_is_refused() -> None:
    with pytest.raises(ValueError, match=r"num_batches_tracked is torch\.int64"):
        persistent_buffers(nn.BatchNorm1d(2))


def test_a_buffer_is_hashed_rewound_and_taken_from_a_peer() -> None:
    own, other = Layer(), Layer()
    other.bias[1] = 7.0
    fragment, peers = flat(own), flat(other)
    assert fragment.committed.hash() != peers.committed.hash()

    own.bias += torch.nan
    own.counts += 1
    assert fragment.update_size() == (math.inf, math.inf)
    fragment.write_parameters()
    assert (own.bias.tolist(), own.counts.tolist()) == ([2.0] * 3, [1.0] * 3)

    fragment.stage(peers.committed.anchor, peers.committed.momentum)
    fragment.adopt(carry=False)
    assert own.bias.tolist() == [2.0, 7.0, 2.0]


@pytest.mark.parametrize("compression", ["none", "int4"])
@pytest.mark.parametrize("tokens", [(1, 3), (1, 1, 2)])
def test_buffers_become_their_exact_weighted_mean(compression: Literal["none", "int4"], tokens: Sequence[int]) -> None:
    moves = torch.tensor([[1.0, -3.0, 5.0], [2.0, 0.0, -7.0], [11.0, 1.0, 0.0]])[: len(tokens)] / 1024
    mean = torch.tensor(tokens) / sum(tokens) @ moves
    quorum_members = tuple(Member(slot, 0) for slot in range(len(tokens)))

    def two_syncs(rank: int) -> tuple[list[float], float]:
        layer, peer_group = Layer(), joined.peer_groups[rank]
        fragment = flat(layer)
        runner = AttemptRunner(
            request=FakeRequest(Quorum(key=1, number=1, members=quorum_members, rank=rank)),
            numbering=QuorumNumbering(),
            peer_group=peer_group,
            reducer=Reducer(peer_group, make_codec(compression)),
            outer=lambda: OuterOptimizer(lr=0.5, momentum=0.5, nesterov=False, weight_decay=0.0),
            fragments=[fragment],
            weighting="tokens",
            bucket_bytes=16,
            on_fault_point=lambda point: None,
            on_quorum=lambda number, reports: None,
        )
        report = dataclasses.replace(REPORT, slot=rank, weight_tokens=tokens[rank])
        for _ in range(2):
            layer.weight.data += 7
            layer.bias += moves[rank]
            contribution = Contribution(
                fragment=0, report=report, trained_tokens=0, progress=torch.zeros(1, dtype=torch.int64)
            )
            attempt = runner.run(contribution, ErrorFeedback())
            assert (attempt.error, attempt.candidate_hash) == (None, fragment.candidate.hash())
            fragment.adopt(carry=False)
        return layer.bias.tolist(), layer.weight[0].item()

    with members(len(tokens)) as joined:
        for bias, weight in joined.each(two_syncs):
            assert bias == (2 + 2 * mean).tolist()
            assert weight == pytest.approx(1 + 3.5 + 5.25, abs=0.1)


def test_an_overlapped_sync_has_the_buffers_as_they_were_when_it_began() -> None:
    layer = Layer()
    fragment = flat(layer)
    layer.bias += 1
    with members(1) as joined:
        gradient = StoredGradient(joined.peer_groups[0], fragment.numel)
        # The thread starts only after the next step has moved the buffer.
        moved = threading.Event()
        gradient._thread.submit(moved.wait)
        stored = gradient.begin(fragment)
        layer.bias += 1
        moved.set()
        gradient.finish()

    assert stored.tolist() == [0.0] * 5 + [-1.0] * 3


def test_the_torchft_engine_averages_rewinds_and_exports_buffers() -> None:
    layer = Layer()
    config = dataclasses.replace(OUTER, outer_weight_decay=0.1)
    with (
        lighthouse() as address,
        member(address, [layer], torch.optim.SGD(layer.parameters()), config=config) as replica,
    ):
        replica.engine.enter()
        for _ in range(2):
            layer.bias += 0.25
            assert replica.engine.sync().committed
        assert layer.bias.tolist() == replica.engine.anchor()["0.bias"].tolist() == [2.5] * 3
        state = replica.engine.export_state()

        layer.bias += 1
        assert replica.engine.sync().committed
        replica.engine.load_state(state)
        replica.engine.write_anchor()
        assert layer.bias.tolist() == [2.5] * 3
