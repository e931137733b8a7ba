"""The dry run with averaged gradients, and its choice between them and DiLoCo, against figures worked out by hand."""

import pytest

from elastic_train.config import RunConfig, load_config
from elastic_train.config.model.parameter_count import orthogonalizing_flops, total
from elastic_train.config.model.schema import shape_of
from elastic_train.tools.planning.averaging import advice, diloco_cost, failure_text, gradient_cost
from elastic_train.tools.planning.memory import Item, memory_of
from elastic_train.tools.planning.plan import plan_lines
from elastic_train.tools.planning.traffic import MEASURED, traffic_of
from tests.support.paths import CONFIGS

EXAMPLE = CONFIGS / "llama3_8b_slurm_h100_gradients.toml"
PARAMETERS = 8_030_261_248
SHARD = PARAMETERS // 8
EMBEDDINGS = 128_256 * 4096
BUCKET = 128 << 20
FEW_SYNCS = {"training__steps": 500}
"""Too few for a run to choose isotropic updates."""


def config(**keys: object) -> RunConfig:
    """8 replicas of 8 ranks and 4 micro-batches, with averaged gradients over NCCL."""
    return load_config(EXAMPLE, {key.replace("__", "."): str(value) for key, value in keys.items()}, {}).config


def sizes(items: tuple[Item, ...]) -> dict[str, int]:
    return {item.name: item.size for item in items}


def shown(config: RunConfig) -> str:
    return "\n".join(plan_lines(config, ()))


def test_the_example_loads_without_notes_and_fits_its_accelerators():
    assert load_config(EXAMPLE, {}, {}).notes == ()
    assert memory_of(config()).on_device < 0.85 * 80 * 2**30


@pytest.mark.parametrize(("dtype", "mean", "state"), [("float32", 4, 12), ("bfloat16", 6, 6)])
def test_a_rank_keeps_a_mean_and_nothing_of_diloco(dtype, mean, state):
    of_diloco = {"diloco__compression": "int8", "diloco__overlap_steps": 1, "diloco__anchor_device": "device"}
    memory = memory_of(config(training__dtype=dtype, **of_diloco))

    assert sizes(memory.device)["mean of the gradients"] == mean * SHARD + BUCKET
    assert sizes(memory.host)["copy for a checkpoint"] == state * SHARD
    names = " ".join(sizes(memory.device) | sizes(memory.host))
    assert not any(word in names for word in ("last sync", "next sync", "copies of", "feedback", "update"))


def test_the_mean_lies_beside_offloaded_parameters():
    memory = memory_of(config(training__enable_cpu_offload="true"))
    assert "mean of the gradients" in sizes(memory.host).keys() - sizes(memory.device).keys()


def test_a_donor_holds_two_pieces_or_two_small_shards():
    assert memory_of(config()).spare == 2 * 3 * 2**30
    small = config(model__flavor="tiny", orchestrator__procs_per_replica=1)
    assert memory_of(small).spare == 2 * 12 * total(shape_of(small.model))


def test_a_run_that_changes_to_diloco_needs_the_larger_phase_in_each_place():
    gradients, diloco, both = config(), config(diloco__averaging="updates"), config(diloco__gradient_steps=100)

    assert memory_of(both).device == memory_of(gradients).device
    assert (memory_of(both).host, memory_of(both).spare) == (memory_of(diloco).host, 8 * SHARD)
    assert memory_of(both, accelerated=False) == memory_of(diloco, accelerated=False)
    assert memory_of(config(diloco__gradient_steps=10_000)) == memory_of(gradients)


@pytest.mark.parametrize(("compression", "encoded"), [("none", 4), ("bf16", 2), ("int4", 2)])
def test_every_step_sends_all_gradients_and_a_joiner_takes_no_outer_state(compression, encoded):
    of = config(diloco__compression=compression, diloco__fragments=4)
    assert traffic_of(of).sync_rank == 2 * encoded * SHARD * 7 // 8
    assert traffic_of(of).state_replica == 12 * PARAMETERS
    assert f"{8 * 32 * 8192:,} in all\n  the replicas average their gradients at every step" in shown(of)


@pytest.mark.parametrize("averaging", ["updates", "gradients"])
def test_both_ways_are_estimated_for_either_config_on_rocm(monkeypatch, averaging):
    monkeypatch.setattr("elastic_train.config.accelerator_limits.version", lambda _: "2.14.1+rocm7.0")
    of = config(diloco__averaging=averaging, **FEW_SYNCS)
    # 7 bytes a parameter leave a host. A step of 6 s has a last backward pass of 1 s.
    at_100_s = 7 * PARAMETERS * 8 / 100e9
    assert diloco_cost(of).step_s(100, 6.0) == pytest.approx(6 + at_100_s / 20)
    assert gradient_cost(of).step_s(100, 6.0) == pytest.approx(6 + at_100_s - 1)
    # However fast the link is, the gradients of the embeddings come too late to be hidden.
    # RCCL's process copies each of a rank's 4 bytes a parameter four times, which takes longer than this link.
    whole_s = gradient_cost(of).whole_s(1000)
    assert whole_s == pytest.approx(4 * 4 * SHARD / 20e9, rel=0.2)
    assert gradient_cost(of).step_s(1000, 6.0) == pytest.approx(6 + whole_s * EMBEDDINGS / PARAMETERS, abs=1e-5)


@pytest.mark.parametrize("averaging", ["updates", "gradients"])
def test_with_nccl_on_cuda_the_whole_exchange_adds_to_a_step(averaging):
    cost = gradient_cost(config(diloco__averaging=averaging))
    assert cost.step_s(1000, 6.0) == pytest.approx(6 + 7 * PARAMETERS * 8 / 1000e9)


def test_a_second_process_on_a_cuda_gpu_hides_nothing_and_adds_its_copies():
    cost = gradient_cost(config(diloco__overlap_backward="true"))
    assert cost.step_s(1000, 6.0) == pytest.approx(6 + 4 * 4 * SHARD / 20e9)
    assert diloco_cost(config(diloco__averaging="updates", diloco__overlap_steps=2)).beside == 0


def test_isotropic_updates_send_no_more_and_add_work_that_no_overlap_hides():
    keys = {"diloco__averaging": "updates", "diloco__backend": "gloo", "diloco__overlap_steps": 10}
    keys |= {"diloco__anchor_device": "device"}
    plain, isotropic = (config(**keys, diloco__isotropic_gain=gain) for gain in (0, 1.5))
    work_s = orthogonalizing_flops(shape_of(plain.model)) / 8 / 50e12

    assert traffic_of(isotropic) == traffic_of(plain)
    cost = diloco_cost(isotropic)
    assert cost.whole_s(100) == pytest.approx(diloco_cost(plain).whole_s(100) + work_s)
    assert cost.exposed_s(cost.whole_s(100), step_s=1000) == pytest.approx(work_s)
    assert f"diloco.isotropic_gain adds no bytes, but then {work_s:.2f} s of work" in shown(isotropic)
    assert "isotropic" not in shown(plain)


def test_isotropic_updates_of_the_8b_example_take_the_time_that_the_manual_quotes():
    example = load_config(EXAMPLE.with_name("llama3_8b_slurm_h100.toml"), {"diloco.isotropic_gain": "1.5"}, {}).config
    assert round(diloco_cost(example).after_s, 1) == 2.2


def test_averaged_gradients_are_compared_with_the_isotropic_updates_that_diloco_would_choose():
    assert diloco_cost(config()).after_s == diloco_cost(config(diloco__averaging="updates")).after_s > 0


def test_gloo_limits_a_fast_link():
    # Its measured nanoseconds for every 4 of 7 bytes, over 4 connections.
    expected_s = SHARD * MEASURED.gloo * 1e-9 * 7 / 4 / 4
    assert gradient_cost(config(diloco__backend="gloo")).whole_s(3200) == pytest.approx(expected_s)


def test_the_deciding_link_is_where_gradients_keep_four_fifths_of_the_speed():
    # A step computes for c = 6.326 s, and an exchange takes x. c + x / 20 = 0.8 (c + x) gives x = 4 c / 15,
    # which is 1.687 s for 449.7 Gbit.
    assert (
        advice(config(**FEW_SYNCS))
        == 'take diloco.averaging = "gradients" if a host\'s link has 267 Gbit/s or more, else "updates"'
    )


def test_no_link_helps_if_gloo_outlasts_short_steps():
    short = config(diloco__backend="gloo", training__seq_len=256)
    assert advice(short).startswith('take diloco.averaging = "updates": ')


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({}, "1.25 times as long: 5 micro-batches for 4"),
        ({"training__global_batch_size": -1}, "2.00 times as long: 2 micro-batches for 1"),
        ({"orchestrator__replicas": 2}, "2.00 times as long: 8 micro-batches for 4"),
        ({"diloco__constant_batch": "false"}, "shrinks by 1/8"),
    ],
)
def test_the_cost_of_a_missing_replica_is_stated(keys, text):
    assert failure_text(config(**keys)).endswith(text)


def test_the_plan_describes_the_phases_that_the_run_has():
    pure, both = shown(config()), shown(config(diloco__gradient_steps=1000))

    assert "the all-reduce of a step's gradients sends 7.0 GB from a rank, 56.2 GB from a replica" in pure
    assert "fetches 96.4 GB from the others" in pure
    assert "it trains after 6 steps at the earliest" in pure
    assert "a sync sends" not in pure
    assert "sync every" not in pure
    assert (
        "up to step 1,000, then change to DiLoCo\n  the replicas sync every 20 steps: 41,943,040 tokens; 450 " in both
    )
    assert both.index("the all-reduce of a step's gradients sends") < both.index("a sync sends")


def test_the_plan_compares_both_ways_unless_there_is_nothing_to_compare():
    rows = [
        " ".join(line.split())
        for line in shown(config(diloco__averaging="updates", diloco__isotropic_gain=0)).splitlines()
    ]
    # 6.33 s, and 18.0, 4.50 and 1.12 s.
    assert "averaged gradients 24.3 s 30% 10.8 s 61% 7.45 s 86%" in rows
    assert any(row.startswith("the rule: take averaged gradients if they keep at least 80%") for row in rows)
    assert "the rule" not in shown(config(orchestrator__replicas=1, lighthouse__min_replicas=1))
