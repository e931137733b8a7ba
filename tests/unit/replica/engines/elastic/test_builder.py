"""What the builder hands from a config to the engine. The registry and the engines are the real ones."""

from contextlib import closing
from unittest import mock

import pytest
import torch

from elastic_train.config import load_config
from elastic_train.diloco.common.reduce import Reducer
from elastic_train.diloco.gradients.hooks import Clipping
from elastic_train.diloco.schedule import OuterSchedule
from elastic_train.exchange.store import open_store
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.replica.engines.elastic.builder import ElasticBuilder
from tests.support.checkpointed_replicas import make_replica
from tests.support.paths import CONFIGS
from tests.support.ranks import make_incarnation, make_rank_context

HOST, TOKEN = "127.0.0.1", "0123456789abcdef"


@pytest.mark.parametrize("averaging", ["updates", "gradients"])
@pytest.mark.parametrize(("model", "adds_in_order"), [("gpt_oss", True), ("llama3", False)])
def test_tensor_parallel_ranks_with_experts_add_in_the_members_order(averaging, model, adds_in_order):
    flags = {
        "model.name": model,
        "parallelism.tensor_parallel_degree": "2",
        "orchestrator.procs_per_replica": "2",
        "diloco.averaging": averaging,
    }
    config, builder = load_config(CONFIGS / "llama3_tiny.toml", flags, {}).config, ElasticBuilder()
    with (
        closing(RegistryServer(HOST, 0, TOKEN)) as registry,
        mock.patch.object(Reducer, "__init__", autospec=True, side_effect=Reducer.__init__) as make_reducer,
    ):
        incarnation = make_incarnation(config=config, registry=registry.url, token=TOKEN)
        context = make_rank_context(incarnation, schedule=OuterSchedule.of(config))
        callbacks = mock.Mock(step_parts=mock.Mock(passes=1, divisible_rows=1, clipping=Clipping(max_norm=1.0)))
        callbacks.step_parts.divisor = lambda: 1
        callbacks.step_parts.take_tallies = lambda: torch.zeros(0, dtype=torch.int64)
        group, store = builder.make_group(context), open_store(HOST)

        with closing(builder._registry):
            builder.build(context, make_replica(), callbacks, group=group, store=store, restored=None).close()

    assert {call.kwargs["adds_in_order"] for call in make_reducer.call_args_list} == {adds_in_order}
