"""DiLoCo between replicas that die and return, against ``torch.optim.SGD`` in float64."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
import torch

from elastic_train.config import DilocoConfig
from elastic_train.diloco.updates.engine import ElasticEngine
from elastic_train.exchange.communicator import Operation
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.exchange.session import Pending
from elastic_train.exchange.store import open_store
from elastic_train.lighthouse.registry import RegistryServer
from scripts.testbed import nccl_like
from tests.support.elastic_world import (
    CONFIG,
    HOST,
    SIZES,
    TIMEOUT_S,
    TOKEN,
    TOKENS,
    FakeLighthouse,
    Replica,
    world,
)
from tests.support.replica_groups import on_each_rank, together

PARTICIPANTS = [(0, 1, 2)] * 2 + [(0, 2)] * 2 + [(0, 1, 2)] * 2
"""Of each outer step."""


def move(slot: int, outer_step: int, size: int) -> torch.Tensor:
    return 0.1 * torch.randn(size, generator=torch.Generator().manual_seed(100 * slot + outer_step))


@pytest.mark.parametrize(
    ("settings", "tolerance"),
    [
        ({}, 1e-5),
        ({"weighting": "uniform", "outer_weight_decay": 0.01, "outer_nesterov": False}, 1e-5),
        ({"compression": "int8"}, 5e-3),
    ],
    ids=["tokens", "uniform with decay", "int8"],
)
def test_the_outer_state_equals_that_of_sgd_through_a_death_and_a_return(settings: dict, tolerance: float) -> None:
    config = replace(CONFIG, outer_momentum=0.9, outer_warmup=0, **settings)
    anchor = torch.arange(SIZES[0], dtype=torch.float64, requires_grad=True)
    sgd = torch.optim.SGD(
        [anchor],
        lr=config.outer_lr,
        momentum=config.outer_momentum,
        weight_decay=config.outer_weight_decay,
        nesterov=config.outer_nesterov,
    )
    with world(3, config) as run:
        for outer_step, slots in enumerate(PARTICIPANTS):
            if outer_step == 2:
                # With an update that no commit will have.
                run.replicas[1].train(1.0)
                run.kill(1)
            elif outer_step == 4:
                run.lighthouse.expect(*slots)
                joiner = run.restart(1)
                joiner.engine.join()
                joiner.engine.settled()
            replicas = [run.replicas[slot] for slot in slots]
            for replica in replicas:
                replica.engine.before_optimizer()
                replica.parameters[0].data += move(replica.slot, outer_step, SIZES[0])
                replica.train(0.0)

            assert {sync.participants for sync in run.each(Replica.sync, replicas)} == {slots}

            weights = {slot: TOKENS[slot] if config.weighting == "tokens" else 1 for slot in slots}
            moves = (weight * move(slot, outer_step, SIZES[0]).double() for slot, weight in weights.items())
            anchor.grad = -sum(moves) / sum(weights.values())
            sgd.step()
            assert len({replica.anchor_hash() for replica in replicas}) == 1
            for replica in replicas:
                own = replica.parameters[0], replica.engine.momentum()["0"]
                expected = anchor.float(), sgd.state[anchor]["momentum_buffer"].float()
                torch.testing.assert_close(own, expected, rtol=0.0, atol=tolerance)


class Oracle:
    """One rank's shards on all replicas, in float64: they train as the replicas do, and sync by ``torch.optim.SGD``."""

    def __init__(self, config: DilocoConfig, rank: int = 0) -> None:
        self._config, self._rank = config, rank
        sizes = SIZES[: config.fragments]
        self._anchors = [torch.arange(size, dtype=torch.float64, requires_grad=True) for size in sizes]
        self._sgd = torch.optim.SGD(self._anchors, lr=config.outer_lr, momentum=config.outer_momentum, nesterov=True)
        self._draws = self._outer_step = 0
        self._thetas: dict[int, list[torch.Tensor]] = {}
        self._uncounted: dict[int, list[int]] = {}
        """By slot and fragment: the inner steps since its last contribution."""
        for slot in range(len(TOKENS)):
            self.heal(slot)

    def heal(self, slot: int) -> None:
        self._thetas[slot] = [anchor.detach().clone() for anchor in self._anchors]
        self._uncounted[slot] = [0] * len(self._anchors)

    def train_interval(self, replicas: list[Replica], joiner: int | None = None) -> None:
        """Train the replicas up to their sync, and compute its result. Only a joiner's steps depend on timing."""
        config, fragment = self._config, self._outer_step % self._config.fragments
        anchor, total, weights, overlapped = self._anchors[fragment], 0, 0, {}
        for replica in sorted(replicas, key=lambda replica: replica.slot == joiner):
            slot = replica.slot
            before = self._train_until(replica, lambda engine: engine.due or engine._contribution is not None)
            weight, self._uncounted[slot][fragment] = TOKENS[slot] * self._uncounted[slot][fragment], 0
            total, weights = total + weight * self._thetas[slot][fragment], weights + weight
            overlapped[slot] = self._train_until(replica, lambda engine: engine.due)
            nominal = config.sync_every // config.fragments - config.overlap_steps, config.overlap_steps
            assert slot == joiner or (before, overlapped[slot]) == nominal
        self._sgd.zero_grad()
        anchor.grad = anchor.detach() - total / weights
        self._sgd.step()
        for slot, steps in overlapped.items():
            self._thetas[slot][fragment].lerp_(anchor.detach(), 1 - config.merge_alpha if steps else 1)
        self._outer_step += 1

    def check(self, replica: Replica) -> None:
        for number, anchor in enumerate(self._anchors):
            engine, name = replica.engine, str(number)
            momentum = self._sgd.state[anchor].get("momentum_buffer", torch.zeros_like(anchor))
            own = engine.anchor()[name], engine.momentum()[name], replica.parameters[number]
            expected = anchor, momentum, self._thetas[replica.slot][number]
            torch.testing.assert_close(own, expected, rtol=0.0, atol=1e-5, check_dtype=False)

    def _train_until(self, replica: Replica, is_over: Callable[[ElasticEngine], bool]) -> int:
        """Return the number of steps."""
        steps = 0
        while not is_over(replica.engine):
            steps, self._draws = steps + 1, self._draws + 1
            replica.engine.before_optimizer()
            for parameter, theta in zip(replica.parameters, self._thetas[replica.slot], strict=True):
                change = move(self._rank, self._draws, len(theta))
                parameter.data += change
                theta.add_(change)
            replica.train(0.0, steps=1)
        self._uncounted[replica.slot] = [count + steps for count in self._uncounted[replica.slot]]
        return steps


STREAMING = replace(CONFIG, outer_momentum=0.9, outer_warmup=0, sync_every=6, fragments=2)


@pytest.mark.parametrize(("overlap_steps", "merge_alpha"), [(0, 0.0), (1, 0.0), (1, 0.5)])
def test_fragments_and_overlap_equal_sgd_through_a_death_and_a_return_within_a_cycle(
    overlap_steps: int, merge_alpha: float
) -> None:
    config = replace(STREAMING, overlap_steps=overlap_steps, merge_alpha=merge_alpha)
    oracle = Oracle(config)
    with world(3, config) as run:
        for outer_step, slots in enumerate([(0, 1, 2)] * 3 + [(0, 2)] * 2 + [(0, 1, 2)] * 3):
            if outer_step == 3:
                run.kill(1)
            elif outer_step == 5:
                run.lighthouse.expect(*slots)
                joiner = run.restart(1)
                joiner.engine.join()
                joiner.engine.settled()
                oracle.heal(1)
            replicas = [run.replicas[slot] for slot in slots]
            oracle.train_interval(replicas, joiner=1 if outer_step == 5 else None)

            assert {sync.participants for sync in run.each(Replica.sync, replicas)} == {slots}
            for replica in replicas:
                oracle.check(replica)


def test_each_rank_of_sharded_replicas_equals_sgd_on_its_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    oracles, lighthouse = [Oracle(STREAMING, rank) for rank in range(2)], FakeLighthouse()
    with ExitStack() as stack:
        url = stack.enter_context(closing(RegistryServer(HOST, 0, TOKEN))).url
        groups = [group for _ in range(2) for group in together(2)]
        stores = [open_store(HOST) for _ in range(2)]

        def enter(number: int) -> Replica:
            slot = number // 2
            rank = Replica(slot, lighthouse, url, STREAMING, 100, replica_group=groups[number], store=stores[slot])
            stack.callback(rank.close)
            # Only the sum of the labels over a replica's ranks is in the ratio of ``TOKENS``.
            rank.tokens, rank.labels = 100, rank.tokens // 2 + (2 if number % 2 else -2)
            rank.engine.open_membership()
            rank.engine.enter()
            return rank

        ranks = on_each_rank(4, enter)
        lighthouse.expect(0, 1)
        for _ in range(4):
            on_each_rank(2, lambda rank: oracles[rank].train_interval(ranks[rank::2]))
            assert {sync.participants for sync in on_each_rank(4, lambda number: ranks[number].sync())} == {(0, 1)}
            for number, rank in enumerate(ranks):
                oracles[number % 2].check(rank)


@pytest.mark.slow
def test_the_survivors_equal_sgd_after_a_peer_stops_in_a_library_like_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    def start_or_stop(operation: Operation, *, metadata: bool = False) -> Pending:
        """Connect the library, but never begin an operation in it."""
        if not metadata:
            victim.group._session.connect_library().wait()
            # As its supervisor would. The groups here do not ask the registry, so only their timeout helps them.
            first.registry_client.report_ended(1, 0)
            run.lighthouse.expect(0, 2)
            stopped.set()
            resumed.wait(4 * TIMEOUT_S)
            raise SystemExit
        return Group.start(victim.group, operation, metadata=True)

    monkeypatch.setattr(Replica, "library", staticmethod(nccl_like.library))
    config = replace(STREAMING, timeout_s=5.0, max_retries=3)
    oracle, stopped, resumed = Oracle(config), threading.Event(), threading.Event()
    with world(3, config) as run, ThreadPoolExecutor(1) as pool:
        first, victim, last = run.replicas
        monkeypatch.setattr(victim.group, "start", start_or_stop)
        victim.train(1.0, steps=3)
        pool.submit(victim.sync)
        try:
            for _ in range(2):
                oracle.train_interval([first, last])
                assert {sync.participants for sync in run.each(Replica.sync, [first, last])} == {(0, 2)}
                oracle.check(first)
                oracle.check(last)
        finally:
            resumed.set()
        assert stopped.is_set()
