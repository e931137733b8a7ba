"""The rate that notes name, against the scheduler that trains."""

import dataclasses

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from elastic_train.config import RunConfig, TrainingConfig
from elastic_train.config.derived import learning_rate
from elastic_train.config.torchtitan_schema import LRSchedulerConfig
from elastic_train.replica.titan.lr_schedule import LRSchedule

SCHEDULES = st.builds(
    LRSchedulerConfig,
    warmup_steps=st.integers(0, 30),
    total_steps=st.none() | st.integers(1, 40),
    decay_ratio=st.none() | st.sampled_from([0.0, 0.01, 0.3, 0.8, 1.0]),
    decay_type=st.sampled_from(["linear", "sqrt", "cosine"]),
    min_lr_factor=st.sampled_from([0.0, 0.1, 1.0]),
)


@settings(max_examples=200, derandomize=True, database=None, deadline=None)
@given(SCHEDULES, st.integers(1, 40))
def test_every_step_has_the_trainers_rate(schedule, steps):
    config = RunConfig(lr_scheduler=schedule, training=TrainingConfig(steps=steps))
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=config.optimizer.lr)
    scheduler = LRSchedule.Config(**dataclasses.asdict(schedule)).build(optimizers=[optimizer], training_steps=steps)

    for step in range(1, steps + 1):
        assert learning_rate(config, step) == pytest.approx(optimizer.param_groups[0]["lr"], abs=1e-15)
        optimizer.step()
        scheduler.step()
