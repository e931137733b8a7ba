"""What a config comes to, and how it is told."""

from typing import Any

import pytest

from elastic_train.config import DilocoConfig, RunConfig, load_config
from elastic_train.tools.planning.memory import memory_of
from elastic_train.tools.planning.plan import plan_lines, torch_notes
from elastic_train.tools.planning.traffic import Rates, accelerated_sync_seconds, sync_seconds, traffic_of
from tests.support.paths import CONFIGS


def config(**overrides: str) -> RunConfig:
    return load_config(CONFIGS / "llama3_8b.toml", overrides, {}).config


def shown(config: RunConfig, requests: Any = ()) -> str:
    return "\n".join(plan_lines(config, requests))


def test_plan_of_the_8b_example_has_its_tokens_and_syncs():
    assert f"\n1,000 steps, {1000 * 4 * 8 * 8192:,} tokens\n" in shown(config())
    assert f"a step: {8 * 8192:,} tokens a replica, {4 * 8 * 8192:,} in all" in shown(config())
    assert f"sync every 20 steps: {20 * 4 * 8 * 8192:,} tokens; 50 syncs in all" in shown(config())


def test_ranks_are_spread_evenly_over_the_hosts_of_their_replica():
    spread = {"scheduler.kind": "process", "orchestrator.hosts_per_replica": "2", "training.steps": "10"}
    assert "a replica's ranks: FSDP 8; 4 on each of its 2 hosts\n" in shown(config(**spread))


def test_a_larger_batch_takes_more_passes_and_not_more_ranks():
    text = shown(config(**{"training.global_batch_size": "32"}))
    assert f"a step: {32 * 8192:,} tokens a replica, in 4 micro-batches," in text


def test_ranks_that_share_a_sequence_read_it_once():
    assert f"a step: {2 * 8192:,} tokens a replica" in shown(config(**{"parallelism.tensor_parallel_degree": "4"}))


def test_fragments_shorten_the_interval_between_syncs():
    text = shown(config(**{"diloco.fragments": "4", "diloco.sync_every": "20"}))
    assert f"every 5 steps, each time 1/4 of the model: {5 * 4 * 8 * 8192:,} tokens; {200 + 3} syncs in all" in text


def test_plan_text_has_layout_memory_and_traffic():
    text = shown(config())

    for expected in (
        "8,030,261,248 parameters; nothing was started",
        "4 replicas of 8 ranks: 32 processes",
        "a replica's ranks: FSDP 8\n",
        "the replicas sync every 20 steps: 5,242,880 tokens; 50 syncs in all",
        "     4.0 GB  parameters",
        "     8.0 GB  parameters of the last sync, and outer momentum",
        "sends 6.0 GB from a rank, 48.2 GB from a replica (uncompressed)",
        "fetches 128.5 GB from the others",
    ):
        assert expected in text


def test_plan_text_omits_items_without_memory():
    text = shown(config(**{"recovery.standby": "false"}))
    assert "spare processes" in shown(config())
    assert "spare processes" not in text
    assert "error feedback" not in text


def test_outer_state_is_listed_under_the_anchor_device():
    lines = shown(config(**{"diloco.anchor_device": '"device"'})).splitlines()
    host = next(number for number, line in enumerate(lines) if line.startswith("host memory of a rank"))
    assert "parameters of the last sync, and outer momentum" in "\n".join(lines[:host])
    assert "parameters of the last sync, and outer momentum" not in "\n".join(lines[host:])


def test_single_replica_sends_nothing():
    alone = config(**{"orchestrator.replicas": "1"})
    assert traffic_of(alone).sync_rank == 0
    assert "(uncompressed)\n  a rank's own work on it takes" in shown(alone)
    assert "Gbit/s" not in shown(alone)
    assert "from the others" not in shown(alone)


@pytest.mark.parametrize("file", sorted(CONFIGS.glob("llama3_*.toml")), ids=lambda file: file.stem)
def test_every_config_has_a_plan(file):
    loaded = load_config(file, {}, {}).config
    assert f"\n{loaded.orchestrator.replicas} replicas of " in shown(loaded)
    assert memory_of(loaded).on_device > 0


@pytest.mark.parametrize(
    ("settings", "seconds"),
    [
        ({"cores": 1}, 2 + 4 + 3 + 1),
        ({"cores": 0.5}, 20),
        ({"cores": 3}, 4 + 1 / 3),
        ({"cores": 10}, 4 / 4 + 0.1),
        ({"cores": 1, "replicas": 4}, 2 + 6 + 3 + 1),
        ({"cores": 1, "compression": "bf16"}, 2 + 5 + 2 + 3 + 1),
    ],
)
def test_the_stages_of_a_sync_share_the_cores_and_gloo_has_one_for_each_connection(settings, seconds):
    rates = Rates(pseudo_gradient=2, gloo=4, codecs={"none": 0, "bf16": 5}, outer_step=3, new_parameters=1)

    assert sync_seconds(10**9, **{"replicas": 2, "compression": "none"} | settings, rates=rates) == pytest.approx(
        seconds
    )


@pytest.mark.parametrize(
    ("settings", "cores", "seconds"),
    [
        ({}, 1, 6 + 8 / 40),
        ({}, 16, 6 / 4 + 8 / 40),
        ({"backend": "nccl"}, 1, 16 / 40),
        ({"backend": "nccl", "anchor_device": "device"}, 1, 0),
    ],
)
def test_with_an_accelerator_only_gloo_and_copies_take_time(settings, cores, seconds):
    rates = Rates(pseudo_gradient=2, gloo=4, codecs={}, outer_step=3, new_parameters=1)
    estimate = accelerated_sync_seconds(10**9, DilocoConfig(**settings), replicas=4, cores=cores, rates=rates)
    assert estimate == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("build", "expected"),
    [("2.13.0+cpu", ["the memory is"]), ("2.14.1+cu130", ["the memory is"]), ("2.14.1+rocm7.0", [])],
)
def test_torch_notes_depend_on_the_installed_build(monkeypatch, build, expected):
    monkeypatch.setattr("elastic_train.config.accelerator_limits.version", lambda _: build)

    notes = torch_notes(load_config(CONFIGS / "llama3_8b_slurm_h100.toml", {}, {}).config)

    assert [" ".join(note.split()[:3]) for note in notes] == expected


def test_plan_warns_when_a_state_cannot_arrive_within_two_intervals():
    def plan(sync_every):
        return shown(config(**{"scheduler.kind": "slurm", "diloco.sync_every": str(sync_every)}))

    assert "warning: below 16 Gbit/s the others may sync more than twice meanwhile (they train 31.6 s" in plan(20)
    assert "warning" not in plan(100)
