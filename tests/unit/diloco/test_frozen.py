"""DiLoCo on a model with frozen parameters, against a plain PyTorch loop."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import nn

from elastic_train.config import DilocoConfig
from elastic_train.diloco.common.connections import Connections
from elastic_train.diloco.engine import Diverged, SyncKind
from elastic_train.diloco.frozen import FrozenParameters
from elastic_train.diloco.updates.engine import ElasticEngine
from elastic_train.diloco.updates.outer_state import flatten
from tests.support.elastic_world import CONFIG, CPU, TOKENS, Replica, world
from tests.support.waiting import wait_until

OUTER = replace(CONFIG, outer_momentum=0.9, outer_weight_decay=0.1)
TRAINED_BYTES, FROZEN_BYTES = 4 * (16 + 1), 4 * (16 * 8 + 16)


def make_model() -> nn.Sequential:
    model, generator = nn.Sequential(nn.Linear(8, 16).requires_grad_(False), nn.Linear(16, 1)), torch.Generator()
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=generator)
    return model


def descend(model: nn.Module, slot: int, outer_step: int) -> None:
    inputs = torch.randn(4, 8, generator=torch.Generator().manual_seed(10 * outer_step + slot))
    model.zero_grad()
    (model(inputs) - 1).square().mean().backward()
    torch.optim.SGD(model.parameters(), lr=0.01).step()


class Tuned(Replica):
    """With two fragments, the second has only frozen parameters."""

    def has_other_weights(self, incarnation: int) -> bool:
        return False

    def make_frozen(self, incarnation: int) -> FrozenParameters:
        self.model = make_model()
        self.model[0].weight.data += self.has_other_weights(incarnation)
        return FrozenParameters([self.model])

    def make_engine(self, connections: Connections) -> ElasticEngine:
        modules = [self.model] if connections.config.fragments == 1 else [self.model[1], self.model[0]]
        fragments = flatten(modules, device=CPU, pin_memory=False)
        return ElasticEngine(connections, fragments=fragments, hooks=self)

    def has_first_weights(self) -> bool:
        return all(map(torch.equal, self.model[0].parameters(), make_model()[0].parameters()))

    def fetched_bytes(self) -> list[int]:
        """Of each heal, without the moments."""
        return [sum(call[2].values()) - self.moment.nbytes for call in self.sync_events.of("on_heal_finished")]


class OtherAfterRestart(Tuned):
    def has_other_weights(self, incarnation: int) -> bool:
        return incarnation > 0


class OtherInSlot1(Tuned):
    def has_other_weights(self, incarnation: int) -> bool:
        return self.slot == 1


@pytest.mark.parametrize("kind", [Tuned, OtherAfterRestart])
def test_a_run_with_a_death_and_a_return_equals_a_plain_loop(kind: type[Tuned]) -> None:
    shared = make_model()
    sgd = torch.optim.SGD(shared.parameters(), lr=OUTER.outer_lr, momentum=0.9, nesterov=True, weight_decay=0.1)
    with world(2, OUTER, replica_class=kind) as run:
        for outer_step, slots in enumerate([(0, 1), (0,), (0, 1), (0, 1)]):
            if outer_step == 1:
                run.kill(1)
            elif outer_step == 2:
                run.lighthouse.expect(*slots)
                run.restart(1).engine.join()
                run.replicas[1].engine.settled()
            replicas = [run.replicas[slot] for slot in slots]
            for parameter in shared[1].parameters():
                parameter.grad = torch.zeros_like(parameter)
            for replica in replicas:
                replica.engine.before_optimizer()
                (own := make_model()).load_state_dict(shared.state_dict())
                for model in (own, replica.model):
                    descend(model, replica.slot, outer_step)
                replica.train(0.0)
                for anchor, moved in zip(shared[1].parameters(), own[1].parameters(), strict=True):
                    anchor.grad += (anchor - moved).detach() * TOKENS[replica.slot] / sum(TOKENS[s] for s in slots)
            sgd.step()

            syncs = run.each(Replica.sync, replicas)

            assert {sync.participants for sync in syncs} == {slots}
            assert max(sync.bytes for sync in syncs) < FROZEN_BYTES
            for replica in replicas:
                assert replica.has_first_weights()
                torch.testing.assert_close(replica.model.state_dict(), shared.state_dict(), rtol=0.0, atol=1e-6)
        assert run.replicas[1].fetched_bytes() == [2 * TRAINED_BYTES + FROZEN_BYTES * (kind is OtherAfterRestart)]


@pytest.mark.parametrize(
    "config",
    [replace(OUTER, fragments=2, sync_every=4, compression=codec, overlap_steps=1) for codec in ("none", "int4")],
)
def test_a_fragment_may_have_only_frozen_parameters(config: DilocoConfig) -> None:
    with world(2, config, replica_class=Tuned) as run:
        for outer_step in range(4):
            for replica in run.replicas:
                descend(replica.model, replica.slot, outer_step)

            syncs = run.each(Replica.until_committed)

            assert {sync.participants for (sync,) in syncs} == {(0, 1)}
        assert len({replica.anchor_hash() for replica in run.replicas}) == 1
        assert all(replica.has_first_weights() for replica in run.replicas)


@pytest.mark.parametrize("kind", [OtherInSlot1, Tuned], ids=["from the start", "after damage"])
def test_a_replica_with_other_frozen_weights_is_left_out_and_gets_its_peers(kind: type[Tuned]) -> None:
    with world(2, replica_class=kind) as run:
        if kind is Tuned:
            run.interval()
            run.replicas[1].model[0].bias.data[3] *= 0.999

        sound, healed = run.interval()

        assert (sound.participants, healed.kind) == ((0,), SyncKind.HEALED)
        assert [call[1] for call in run.replicas[1].sync_events.of("on_fenced")] == ["diverged"]
        assert run.replicas[1].has_first_weights()
        assert run.replicas[1].engine.has_sound_frozen()


def test_updates_that_were_trained_on_other_frozen_weights_are_not_carried_over() -> None:
    with world(2, replica_class=OtherInSlot1) as run:
        first, late = run.replicas
        run.lighthouse.expect(0)
        first.until_committed()
        descend(late.model, 1, 0)
        late.train(0.0)

        assert late.sync().kind is SyncKind.HEALED
        torch.testing.assert_close(late.model.state_dict(), first.model.state_dict(), rtol=0.0, atol=0.0)


def test_a_lone_replica_whose_frozen_weights_have_changed_fails() -> None:
    with world(1, replica_class=Tuned) as run:
        run.replicas[0].model[0].bias.data[3] *= 0.999

        with pytest.raises(Diverged, match="frozen parameters have changed"):
            run.interval()


def test_a_replica_keeps_its_frozen_parameters_if_the_registry_refuses_the_state_that_it_has_fetched():
    with world(2, replica_class=OtherInSlot1) as run:
        first, late = run.replicas
        run.lighthouse.expect(0)
        first.until_committed()
        peers, confirm = late.connections.peers, late.connections.committer.confirm
        wait_until(lambda: peers.find_donors(1) and peers.has_reached(1))

        def confirm_after_the_donors_death(commit):
            run.kill(0)
            wait_until(lambda: not peers.has_reached(1))
            return confirm(commit)

        late.connections.committer.confirm = confirm_after_the_donors_death
        late.train(0.0)

        assert late.sync().outer_step == 0
        assert not late.has_first_weights()
