"""Traffic by formula: against the bytes that the reducer counts, and the codecs' own sizes."""

import dataclasses
from typing import Any

import pytest

from elastic_train.config import ModelConfig, OptimizerConfig, OrchestratorConfig, RunConfig, TrainingConfig
from elastic_train.diloco.compress import BLOCK, make_codec
from elastic_train.tools.planning.memory import share_of
from elastic_train.tools.planning.traffic import seconds, traffic_of

ENCODINGS = ("bf16", "int8", "int4")


def config(replicas: int = 8, procs: int = 4, **diloco: Any) -> RunConfig:
    base = RunConfig(
        model=ModelConfig(flavor="1B"), orchestrator=OrchestratorConfig(replicas=replicas, procs_per_replica=procs)
    )
    return dataclasses.replace(base, diloco=dataclasses.replace(base.diloco, **diloco))


@pytest.mark.parametrize("replicas", [1, 2, 3, 8])
def test_an_all_reduce_sends_each_number_twice_but_for_the_own_part(replicas):
    shard = share_of(config()).numel
    assert traffic_of(config(replicas)).sync_rank == 8 * shard * (replicas - 1) // replicas


@pytest.mark.parametrize("compression", ENCODINGS)
@pytest.mark.parametrize("replicas", [2, 8])
def test_encoded_numbers_take_what_their_codec_says(compression, replicas):
    codec = make_codec(compression)
    assert codec is not None
    shard = share_of(config()).numel
    encoded = codec.encoded_size(1000 * BLOCK) / (1000 * BLOCK)
    sent = traffic_of(config(replicas, compression=compression)).sync_rank
    assert sent == pytest.approx(2 * encoded * shard * (replicas - 1) / replicas, abs=1)


def test_fragments_divide_the_bytes_of_a_sync():
    assert traffic_of(config(fragments=4)).sync_rank == traffic_of(config()).sync_rank // 4


def test_a_replica_sends_what_its_ranks_do():
    traffic = traffic_of(config(procs=4))
    assert traffic.sync_replica == 4 * traffic.sync_rank
    assert traffic.state_replica == 4 * 16 * share_of(config(procs=4)).numel


@pytest.mark.parametrize(
    ("sections", "of_parameter", "of_matrix"),
    [
        ({"training": TrainingConfig(dtype="bfloat16")}, 4 + 4 + 2 + 2, 0),
        ({"optimizer": OptimizerConfig(name="Muon")}, 4 + 4 + 4 + 4, -4),
    ],
)
def test_a_joiner_fetches_the_outer_state_in_float32_and_the_moments_as_they_are(sections, of_parameter, of_matrix):
    of = dataclasses.replace(config(procs=1), **sections)
    assert traffic_of(of).state_replica == of_parameter * share_of(of).numel + of_matrix * share_of(of).matrices


def test_transfer_time_is_size_over_link_speed():
    assert seconds(12_500_000_000, gbit_s=100) == 1.0
