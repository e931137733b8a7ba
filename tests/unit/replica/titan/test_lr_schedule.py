from dataclasses import asdict
from pathlib import Path
from random import Random
from typing import Any

import hypothesis
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from torch import nn

from elastic_train import titan_fixes  # noqa: F401  # isort: skip  (must come before the rest of torchtitan)

from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer, ParamGroupConfig

from elastic_train.config import LRSchedulerConfig, OptimizerConfig, RunConfig, TrainingConfig
from elastic_train.config.model.schema import ModelConfig
from elastic_train.replica.titan.translate import translate
from elastic_train.replica.training_state import lr_step, set_lr_step

STEPS = 30


def make(**settings: Any) -> tuple[OptimizersContainer, LRSchedulersContainer]:
    """Two optimizers over two parts of a model, each with two groups at rates of their own."""
    optimizers: OptimizersContainer = OptimizersContainer.Config(
        implementation="for-loop",
        param_groups=[
            ParamGroupConfig(pattern="bias", optimizer_name="AdamW", optimizer_kwargs={"lr": 0.5}),
            ParamGroupConfig(pattern=".*", optimizer_name="AdamW", optimizer_kwargs={"lr": 0.01}),
        ],
    ).build(model_parts=[nn.Linear(2, 2), nn.Linear(2, 2)])
    return optimizers, LRSchedulersContainer.Config(**settings).build(optimizers=optimizers, training_steps=STEPS)


def rates(optimizers: OptimizersContainer) -> list[float]:
    return [group["lr"] for optimizer in optimizers for group in optimizer.param_groups]


def advance(optimizers: OptimizersContainer, schedulers: LRSchedulersContainer, steps: int) -> None:
    for _ in range(steps):
        optimizers.step()
        schedulers.step()


SETTINGS = st.fixed_dictionaries(
    {
        "warmup_steps": st.integers(0, STEPS),
        "decay_ratio": st.none() | st.floats(0.1, 1.0),
        "decay_type": st.sampled_from(["linear", "sqrt", "cosine"]),
        "min_lr_factor": st.floats(0.0, 1.0),
    }
)


@given(settings=SETTINGS, before=st.integers(0, STEPS), step=st.integers(0, STEPS - 1))
def test_setting_the_lr_step_equals_taking_that_many_steps(settings: dict[str, Any], before: int, step: int) -> None:
    optimizers, schedulers = make(**settings)
    advance(optimizers, schedulers, before)
    fresh_optimizers, fresh = make(**settings)
    advance(fresh_optimizers, fresh, step)

    set_lr_step(schedulers, step)

    assert rates(optimizers) == rates(fresh_optimizers)
    assert lr_step(schedulers) == lr_step(fresh) == step
    advance(optimizers, schedulers, 1)
    advance(fresh_optimizers, fresh, 1)
    assert rates(optimizers) == rates(fresh_optimizers)


def test_warmup_and_decay_match_rates_computed_by_hand() -> None:
    optimizers, schedulers = make(warmup_steps=10, decay_ratio=0.5, min_lr_factor=0.2)

    def at(step: int) -> float:
        set_lr_step(schedulers, step)
        return rates(optimizers)[1] / 0.01

    assert [at(0), at(4), at(10), at(15)] == pytest.approx([0.1, 0.5, 1.0, 1.0])
    assert at(29) == pytest.approx(0.2 + 0.8 / 15)


PEAK = 0.01
ANY_SCHEDULE = st.builds(
    LRSchedulerConfig,
    warmup_steps=st.integers(0, 50),
    total_steps=st.none() | st.integers(1, 50),
    decay_ratio=st.none() | st.floats(0.0, 1.0),
    decay_type=st.sampled_from(["linear", "sqrt", "cosine"]),
    min_lr_factor=st.floats(0.0, 1.0),
)


def config_of(schedule: LRSchedulerConfig, steps: int, lr: float) -> RunConfig:
    return RunConfig(
        model=ModelConfig(flavor="tiny", hf_assets_path="/assets"),
        optimizer=OptimizerConfig(name="Muon", lr=lr, decay_norms_and_embeddings=False),
        lr_scheduler=schedule,
        training=TrainingConfig(steps=steps),
    )


def of_a_run(schedule: LRSchedulerConfig, steps: int, lr: float = PEAK) -> tuple[Any, Any]:
    """The optimizers and the schedule as a trainer builds them, with Muon and both groups of AdamW."""
    titan = translate(config_of(schedule, steps, lr), slot=0, run_dir=Path("/run"))
    model = nn.ModuleDict({"layers": nn.Linear(2, 2), "lm_head": nn.Linear(2, 2)})
    optimizers = titan.optimizer.build(model_parts=[model])
    return optimizers, titan.lr_scheduler.build(optimizers=optimizers, training_steps=steps)


@given(schedule=ANY_SCHEDULE, steps=st.integers(1, 40), order=st.randoms())
@example(schedule=LRSchedulerConfig(warmup_steps=2, total_steps=10), steps=30, order=Random(0))
@example(schedule=LRSchedulerConfig(warmup_steps=2, total_steps=10, decay_type="cosine"), steps=30, order=Random(0))
@example(schedule=LRSchedulerConfig(warmup_steps=2, total_steps=10, decay_ratio=0.0), steps=30, order=Random(0))
@example(schedule=LRSchedulerConfig(warmup_steps=200, total_steps=10), steps=30, order=Random(0))
def test_any_schedule_stays_between_0_and_its_peak(schedule: LRSchedulerConfig, steps: int, order: Random) -> None:
    optimizers, schedulers = of_a_run(schedule, steps)
    walked = []
    for _ in range(steps + 1):
        [rate] = set(rates(optimizers))
        walked.append(rate)
        advance(optimizers, schedulers, 1)

    assert all(0 <= rate <= PEAK for rate in walked)
    length = schedule.total_steps or steps
    assert len(set(walked[length:])) <= 1
    # Within its length it is torchtitan's, so that earlier runs go on as they were.
    theirs = LRSchedulersContainer.Config(**asdict(schedule)).build(optimizers=make()[0], training_steps=steps)
    factor = next(iter(theirs)).lr_lambdas[0]
    assert walked[:length] == [PEAK * factor(step) for step in range(min(length, steps + 1))]
    # A sync moves the nominal step either way, and a resumed run begins at any.
    for step in order.sample(range(steps + 1), steps + 1):
        set_lr_step(schedulers, step)
        assert set(rates(optimizers)) == {walked[step]}
        assert schedulers.get_metrics() == {"lr/Muon": walked[step]}


@hypothesis.settings(max_examples=30)
@given(ANY_SCHEDULE, st.integers(1, 40), st.integers(1, 60), st.permutations([PEAK, 0.0, 0.2]), st.data())
def test_after_a_change_the_rates_are_those_of_a_run_that_began_with_it(
    schedule, first_steps, steps, peaks, data
) -> None:
    first_lr, lr, _ = peaks
    step = data.draw(st.integers(0, min(first_steps, steps) - 1))
    optimizers, schedulers = of_a_run(schedule, first_steps, first_lr)
    advance(optimizers, schedulers, step)
    first_rates = rates(optimizers)
    fresh_optimizers, fresh = of_a_run(schedule, steps, lr)
    advance(fresh_optimizers, fresh, step)

    schedulers.follow(config_of(schedule, steps, lr), first_lr)

    for _ in range(step, steps):
        assert rates(optimizers) == pytest.approx(rates(fresh_optimizers), rel=1e-9, abs=1e-15)
        assert schedulers.get_metrics() == {"lr/Muon": rates(optimizers)[0]}
        advance(optimizers, schedulers, 1)
        advance(fresh_optimizers, fresh, 1)
    # The commit with the change may be lost.
    set_lr_step(schedulers, step)
    schedulers.follow(None, first_lr)
    assert rates(optimizers) == first_rates
