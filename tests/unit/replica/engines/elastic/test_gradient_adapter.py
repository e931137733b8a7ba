"""A rank as the engine for averaged gradients sees it."""

from dataclasses import replace
from unittest.mock import MagicMock

import torch

from elastic_train.diloco.gradients.shares import MicroBatch
from elastic_train.replica.engines.elastic.gradient_adapter import GradientAdapter
from elastic_train.replica.health.heartbeat import Phase
from tests.support.ranks import make_rank_context

ROWS = 4


def test_more_replicas_train_parts_of_a_micro_batch_and_the_first_such_pass_has_time_to_compile() -> None:
    context = replace(make_rank_context(), heartbeat=MagicMock())
    rows = torch.arange(ROWS).view(ROWS, 1)
    parts = MagicMock(passes=1, divisible_rows=ROWS, read=lambda _: [[({"input": rows}, rows)]], divisor=lambda: 1)
    callbacks = MagicMock(step_parts=parts, run_pass=lambda next_pass: iter([next_pass]))
    adapter = GradientAdapter(context, MagicMock(model_parts=[]), callbacks)

    def train(number: int) -> tuple[list[int], bool]:
        context.heartbeat.reset_mock()
        (next_pass,) = adapter.train(MicroBatch(context.incarnation.slot, number))
        ((_, labels),) = next_pass.batches
        return labels.flatten().tolist(), context.heartbeat.during.call_args == ((Phase.FIRST_STEP,),)

    assert [train(0), train(0)] == [([0, 1, 2, 3], True), ([0, 1, 2, 3], False)]
    context.live.load(replace(context.live.revision, number=1, replicas=(0, 1, 2, 3)))
    assert [train(0), train(1)] == [([0, 1], True), ([2, 3], False)]
