"""DiLoCo between replicas that die and return, against ``torch.optim.SGD`` in float64."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from tests.support.elastic_world import CONFIG, SIZES, TOKENS, Replica, world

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
