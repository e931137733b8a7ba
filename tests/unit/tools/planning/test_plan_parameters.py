"""Parameters by count: against torchtitan's models, built without memory."""

import math
from typing import Any

import pytest
import torch

from elastic_train.config import OrchestratorConfig, ParallelismConfig, RunConfig
from elastic_train.config.flavors import SHAPES, Flavor
from elastic_train.config.torchtitan_schema import ModelConfig
from elastic_train.tools.planning.memory import Weight, layer, share_of, total


def config(flavor: Flavor = "8B", procs: int = 8, **degrees: Any) -> RunConfig:
    return RunConfig(
        model=ModelConfig(flavor=flavor),
        orchestrator=OrchestratorConfig(procs_per_replica=procs),
        parallelism=ParallelismConfig(**degrees),
    )


@pytest.mark.parametrize("flavor", SHAPES)
def test_as_many_as_the_model_has(flavor):
    from elastic_train.replica.titan.models import model_spec

    with torch.device("meta"):
        model = model_spec(flavor).model.build()
    # A shared parameter is there once.
    assert total(SHAPES[flavor]) == sum(math.prod(parameter.shape) for parameter in model.parameters())


@pytest.mark.parametrize("flavor", SHAPES)
def test_a_layer_has_the_shapes_of_the_model(flavor):
    from elastic_train.replica.titan.models import model_spec

    with torch.device("meta"):
        block = model_spec(flavor).model.layers[0].build()
    assert sorted(weight.shape for weight in layer(SHAPES[flavor])) == sorted(
        tuple(parameter.shape) for parameter in block.parameters()
    )


def test_fsdp_divides_all_of_it():
    assert share_of(config()).numel == total(SHAPES["8B"]) // 8


def test_context_parallel_ranks_share_the_parameters_too():
    together = config(data_parallel_shard_degree=4, context_parallel_degree=2)
    assert share_of(together).numel == total(SHAPES["8B"]) // 8


def test_hsdp_copies_have_them_all_again():
    copies = config(data_parallel_replicate_degree=2, data_parallel_shard_degree=4)
    assert share_of(copies).numel == total(SHAPES["8B"]) // 4


def test_tensor_parallel_ranks_all_have_the_norms():
    shape = SHAPES["8B"]
    norms = (2 * shape.layers + 1) * shape.dim
    share = share_of(config(data_parallel_shard_degree=1, tensor_parallel_degree=8))
    assert share.numel == (total(shape) - norms) // 8 + norms
    assert share.gathered == share.numel


def test_what_fsdp_gathers_at_once_is_the_output_layer():
    shape = SHAPES["8B"]
    share = share_of(config())
    assert share.largest_unit == shape.vocabulary * shape.dim + shape.dim
    assert share.largest_layer == sum(weight.numel for weight in layer(shape))


@pytest.mark.parametrize("degree", [2, 4])
def test_a_pipeline_deals_layers_out_as_torchtitan_does(degree):
    from torchtitan.distributed.pipeline_parallel import _generate_llm_fqn_per_model_part

    shape = SHAPES["8B"]
    of_layer, of_ends = sum(weight.numel for weight in layer(shape)), shape.vocabulary * shape.dim
    stages = _generate_llm_fqn_per_model_part(degree, shape.layers, 1, 1)
    sizes = [
        sum(of_layer if name.startswith("layers.") else shape.dim if name == "norm" else of_ends for name in stage)
        for stage in stages
    ]

    share = share_of(config(data_parallel_shard_degree=8 // degree, pipeline_parallel_degree=degree))

    assert share.gathered == max(sizes)
    assert share.numel == max(sizes) * degree // 8
    fullest = stages[sizes.index(max(sizes))]
    assert share.layers == sum(name.startswith("layers.") for name in fullest)


def test_rows_that_do_not_divide_are_padded():
    weight = Weight(shape=(10, 3))
    assert weight.shard(tensor_parallel=1, shards=4) == 9
    assert Weight(shape=(10, 4), split=1).shard(tensor_parallel=2, shards=4) == 6
