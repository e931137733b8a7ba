"""What the views say of a script's stages and repeated batches."""

from elastic_train.observe.messages import FORMATTERS
from elastic_train.run_state.state import RunState


def applied(*events):
    state = RunState()
    for t, event in enumerate([{"event": "run_started", "replicas": 1, "script": "train.py"}, *events]):
        state.apply({"t": float(t), **event})
    return state


def validated(step, loss):
    return {"event": "validated", "replica": 0, "incarnation": 0, "outer_step": step, "inner_step": step, "loss": loss}


def test_the_held_out_loss_is_that_of_the_last_stage_that_has_one():
    began = {"event": "stage_began", "stage": 2, "outer_step": 20, "inner_step": 20, "tokens_before": 0}
    first_stage = (validated(0, 0.7), validated(20, 0.1), began)

    assert [point.loss for point in applied(*first_stage).learning.held_out] == [0.7, 0.1, 0.1]
    both = applied(*first_stage, validated(30, 0.9), validated(40, 0.5), validated(50, 0.6))
    assert [point.loss for point in both.learning.held_out] == [0.9, 0.5, 0.6]


def test_repeated_batches_count_once_in_the_epochs():
    joined = {"event": "script_joined", "replica": 0, "samples": 100, "step_tokens": 10, "tokens": 800, "repeat": 4}

    assert FORMATTERS["script_joined"](joined, applied(joined)).endswith("2.00 epochs in all")
