"""Syncs with isotropic updates, against torch's Muon and SGD."""

import itertools
import threading
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn

from elastic_train import runtime
from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.reduce import Reducer
from elastic_train.diloco.engine import SyncKind
from elastic_train.diloco.updates import isotropy
from elastic_train.diloco.updates.attempt import AttemptRunner
from elastic_train.diloco.updates.buckets import Averager
from elastic_train.diloco.updates.engine import ElasticEngine
from elastic_train.diloco.updates.isotropy import Isotropy, probe
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment, flatten
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.lighthouse.grace_window import GraceWindow
from tests.support.elastic_world import CONFIG, CPU, GRACE, TOKENS, Replica, world
from tests.support.isotropic_updates import by_muon, distance

GAIN = 2.0
SHAPES = {"norm": (7,), "up": (40, 12), "table": (9, 12), "fused": (24, 40), "experts": (2, 12, 40), "last": (3,)}
FUSIONS = {"up": (1,), "fused": (2, 1), "experts": (1,)}


def layer(device=CPU):
    module = nn.Module()
    for name, shape in SHAPES.items():
        module.register_parameter(name, nn.Parameter(torch.zeros(shape, device=device)))
    module.register_buffer("bias", torch.zeros(4, device=device))
    return module


def isotropy_of(layers):
    return Isotropy({getattr(each, name): fusion for each in layers for name, fusion in FUSIONS.items()}, GAIN)


def outer_gradient(name, mean):
    if name == "experts":
        return GAIN * torch.stack([by_muon(expert) for expert in mean])
    if name == "fused":
        gradient, is_second = torch.empty_like(mean), torch.arange(len(mean)) % 3 == 2
        gradient[is_second], gradient[~is_second] = by_muon(mean[is_second]), by_muon(mean[~is_second])
        return GAIN * gradient
    return GAIN * by_muon(mean) if name == "up" else mean


class WithMatrices(Replica):
    """It has a layer for each fragment. A step moves that at random, and mostly in one direction."""

    def make_engine(self, connections):
        self.layers = [layer() for _ in range(connections.config.fragments)]
        self.generator = torch.Generator().manual_seed(self.slot)
        fragments = flatten(self.layers, device=CPU, pin_memory=False)
        return ElasticEngine(connections, fragments=fragments, hooks=self, isotropy=isotropy_of(self.layers))

    def step(self):
        self.engine.before_optimizer()
        for each in self.layers:
            for tensor in each.state_dict().values():
                tensor.add_(0.05 * (torch.randn(tensor.shape, generator=self.generator) + 0.4))
        self.train(0.0, steps=1)

    def anchor(self, fragment):
        pieces = self.engine.anchor()[str(fragment)].split([each.numel() for each in layer().state_dict().values()])
        return {
            name: piece.view_as(each).clone()
            for (name, each), piece in zip(layer().state_dict().items(), pieces, strict=True)
        }


class Oracle:
    """Makes each sync of what the replicas have trained, from their last anchor."""

    def __init__(self, config):
        self._config, self._outer_step = config, 0
        self._anchors = [layer() for _ in range(config.fragments)]
        parameters = [parameter for each in self._anchors for parameter in each.parameters()]
        self._sgd = torch.optim.SGD(parameters, lr=config.outer_lr, momentum=config.outer_momentum, nesterov=True)

    def check_sync(self, run, replicas):
        fragment, thetas, weights = self._outer_step % self._config.fragments, [], []
        before = replicas[0].anchor(fragment)
        for replica in sorted(replicas, key=lambda replica: replica.connections.settings.incarnation):
            while not (replica.engine.due or replica.engine._contribution):
                replica.step()
            thetas.append({name: each.clone() for name, each in replica.layers[fragment].state_dict().items()})
            weights.append(replica.engine._interval.pending_tokens_of(fragment))
            while not replica.engine.due:
                replica.step()

        syncs = run.each(Replica.sync, replicas)

        assert {sync.participants for sync in syncs} == {tuple(replica.slot for replica in replicas)}
        assert len({replica.anchor_hash() for replica in replicas}) == 1
        means = {
            name: anchor - sum(w * theta[name] for w, theta in zip(weights, thetas, strict=True)) / sum(weights)
            for name, anchor in before.items()
        }
        self._sgd.zero_grad()
        for name, parameter in self._anchors[fragment].named_parameters():
            parameter.data, parameter.grad = torch.zeros(SHAPES[name]), outer_gradient(name, means[name])
        self._sgd.step()
        expected = self._anchors[fragment].state_dict() | {"bias": -means["bias"]}
        for name, after in replicas[0].anchor(fragment).items():
            exact = name not in FUSIONS and self._config.compression == "none"
            assert distance(after - before[name], expected[name]) < (1e-5 if exact else 0.06), name
        self._outer_step += 1


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"compression": "int8"},
        {"sync_every": 6, "fragments": 2},
        {"sync_every": 6, "fragments": 2, "overlap_steps": 1, "merge_alpha": 0.5},
    ],
    ids=["plain", "int8", "fragments", "overlap"],
)
def test_the_matrices_get_isotropic_updates_through_a_death_and_a_return(settings):
    config = replace(CONFIG, outer_momentum=0.6, **settings)
    oracle = Oracle(config)
    with world(len(TOKENS), config, replica_class=WithMatrices) as run:
        for outer_step, slots in enumerate([(0, 1, 2)] * 3 + [(0, 2)] * 2 + [(0, 1, 2)] * 2):
            if outer_step == 3:
                run.kill(1)
            elif outer_step == 5:
                run.lighthouse.expect(*slots)
                joiner = run.restart(1)
                joiner.engine.join()
                joiner.engine.settled()
            oracle.check_sync(run, [run.replicas[slot] for slot in slots])


def test_a_late_replica_brings_its_update_into_a_later_sync():
    oracle = Oracle(replace(GRACE, outer_momentum=0.6))
    with world(3, replace(GRACE, outer_momentum=0.6), replica_class=WithMatrices) as run:
        late = run.replicas[2]
        late.step(), late.step()
        trained = late.layers[0].up.detach().clone()
        run.lighthouse.expect(0, 1)
        oracle.check_sync(run, run.replicas[:2])

        assert late.sync().kind is SyncKind.CAUGHT_UP
        torch.testing.assert_close(late.layers[0].up - late.anchor(0)["up"], trained)
        run.lighthouse.expect(0, 1, 2)
        oracle.check_sync(run, run.replicas)


def test_a_result_that_is_not_finite_fails_the_attempt_and_changes_nothing(monkeypatch):
    real = isotropy.isotropic
    spoiled = mock.Mock(side_effect=lambda matrices: real(matrices) * (torch.nan if spoiled.call_count == 1 else 1))
    monkeypatch.setattr(isotropy, "isotropic", spoiled)
    with world(1, replace(CONFIG, outer_momentum=0.6), replica_class=WithMatrices) as run:
        Oracle(run.config).check_sync(run, run.replicas)

        ((_, _, _, cause, _, _),) = run.replicas[0].sync_events.of("on_retry")
        assert "not finite" in cause


def test_no_rank_begins_with_the_matrices_while_another_lacks_its_mean(monkeypatch):
    """It would wait for that rank's shards for ever."""
    take, made = AttemptRunner.take_unfinished, mock.Mock(wraps=isotropy.isotropic)
    calls_before, other_rank = [], SimpleNamespace(all=lambda is_complete: False)

    def take_unfinished(runner, attempt, replica_group):
        calls_before.append(made.call_count)
        return take(runner, attempt, other_rank if len(calls_before) == 1 else replica_group)

    monkeypatch.setattr(AttemptRunner, "take_unfinished", take_unfinished)
    monkeypatch.setattr(isotropy, "isotropic", made)
    with world(1, replace(CONFIG, outer_momentum=0.6), replica_class=WithMatrices) as run:
        Oracle(run.config).check_sync(run, run.replicas)

    assert calls_before == [0, 0]


def test_the_work_on_the_matrices_is_no_wait_for_the_peers(monkeypatch):
    """Or the first replica to vote would call the others late, if that work outlasts the grace window."""
    real, clock, waits, skipped = isotropy.isotropic, runtime.monotonic, [], []
    monkeypatch.setattr(runtime, "monotonic", lambda: clock() + sum(skipped))
    monkeypatch.setattr(isotropy, "isotropic", lambda matrices: skipped.append(1000.0) or real(matrices))
    with world(1, replace(GRACE, quorum_timeout_s=1e6), replica_class=WithMatrices) as run:
        (replica,) = run.replicas
        replica.strike = lambda point: point == "vote" and waits.append(replica.connections.grace._waited_s())
        replica.step(), replica.step()

        assert replica.sync().committed

    assert skipped
    assert [0 <= wait_s < 1000 for wait_s in waits] == [True]


def test_a_replica_that_works_on_its_matrices_is_not_late(monkeypatch):
    """A member that is left out of the average has no such work, and waits for the votes meanwhile."""
    real, is_excused = isotropy.isotropic, threading.Event()

    class Window(GraceWindow):
        def record(self, slot, rank, waited_s, now):
            if waited_s is None:
                is_excused.set()

    def slow(matrices):
        assert is_excused.wait(60)
        return real(matrices)

    monkeypatch.setattr(isotropy, "isotropic", slow)
    with world(1, replace(GRACE, grace_s=4.0), replica_class=WithMatrices, window=Window(4.0, 1)) as run:
        (replica,) = run.replicas
        replica.step(), replica.step()

        assert replica.sync().committed


def synced(held, anchored, bucket_numel):
    """Return the hash of the second sync's candidate."""
    module, generator = layer(held), torch.Generator().manual_seed(0)
    fragment = FlatFragment(module, device=anchored, pin_memory=CPU not in {held} & {anchored})
    peer_group = PeerGroup(Group(connect_s=1, timeout_s=1), pin_memory=fragment.pin_memory)
    averager = Averager(Reducer(peer_group, None), 4 * bucket_numel)
    outer = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.01)
    for _ in range(2):
        for tensor in module.state_dict().values():
            tensor.sub_(torch.randn(tensor.shape, generator=generator).to(held))
        writer, mean = averager.run(fragment, outer, [1.0], keeps_mean=True), fragment.candidate.anchor
        for start, gradient in isotropy_of([module]).outer_gradients(fragment, mean, writer.device, bucket_numel):
            writer.step_piece(outer, start, gradient)
        assert writer.hash == fragment.candidate.hash()
        fragment.swap()
        fragment.write_parameters()
    return writer.hash


def test_the_size_of_the_buckets_changes_no_bit():
    assert len({synced(CPU, CPU, numel) for numel in (5, 128, 1000, 1 << 20)}) == 1


def compare_with_the_host():
    device = torch.device("cuda", 1)
    torch.cuda.set_device(device)
    assert probe(device) == probe(CPU)
    assert len({synced(held, anchored, 1000) for held, anchored in itertools.product((CPU, device), repeat=2)}) == 1


def test_the_device_gives_the_hosts_bits(simulated):
    simulated().call(compare_with_the_host)
