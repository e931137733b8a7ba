"""Our own outer sync between processes that die, hang and lie, against its mathematics in float64."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train.config import FaultSpec
from elastic_train.events import Record
from scripts.faults.sync.checks import violations_of
from scripts.faults.sync.families import FAMILIES, GRACE, dying_twice, gradient_world, partition, sharded, slowed
from scripts.faults.sync.spec import Outage, WorldSpec, fast_config
from scripts.faults.sync.world import World, WorldResult
from tests.process.conftest import slow_after_first

FSDP = WorldSpec(ranks=2, steps=120, diloco=fast_config(sync_every=4))


def faults(*texts: str) -> tuple[FaultSpec, ...]:
    return tuple(map(FaultSpec.parse, texts))


def run_world(spec: WorldSpec, folder: Path) -> WorldResult:
    """A world that came to its end with nothing wrong: all agree with each other and with the oracle."""
    account = World(spec, folder).run()
    assert violations_of(spec, account) == []
    return account


def logged(account: WorldResult, event: str, slot: int | None = None) -> list[Record]:
    return [e for s, records in account.events.items() for e in records if e["event"] == event and slot in (None, s)]


def participants(account: WorldResult, outer_step: int) -> list[int]:
    return next(e["participants"] for e in logged(account, "sync_committed") if e["outer_step"] == outer_step)


def last_outer_step(account: WorldResult) -> int:
    return max(int(e["outer_step"]) for e in logged(account, "sync_committed"))


def test_replicas_with_unequal_tokens_average_as_the_oracle_does(run_dir: Path) -> None:
    account = run_world(
        WorldSpec(heartbeat_timeout_ms=10_000, stall_s=40.0, diloco=fast_config(timeout_s=30.0)), run_dir
    )
    assert len(logged(account, "sync_committed")) == 3 * 20
    assert not logged(account, "sync_retried")


@pytest.mark.slow
def test_all_ranks_take_the_group_that_a_joiner_has_prepared(run_dir: Path) -> None:
    diloco = fast_config(timeout_s=30.0, fragments=2, overlap_steps=2)
    # Six ranks take ten times as long on busy cores, and an idle machine needs all steps for the joiner to arrive.
    calm = WorldSpec(heartbeat_timeout_ms=10_000, stall_s=40.0, bound_s=240.0, diloco=diloco, step_s=(0.03,) * 3)
    account = run_world(replace(calm, ranks=2, steps=150, late={0: 2}, setup_s=0.3, nccl_like=True), run_dir)
    first = logged(account, "group_made", 0)[0]["key"]
    assert [group["prepared"] for group in logged(account, "group_made") if group["key"] == first] == [True] * 6


@pytest.mark.slow
def test_a_pseudo_gradient_of_several_buckets_averages_as_the_oracle_does(run_dir: Path) -> None:
    run_world(WorldSpec(steps=30, width=256), run_dir)


@pytest.mark.slow
def test_uniform_weights_and_weight_decay_match_the_oracle(run_dir: Path) -> None:
    run_world(
        WorldSpec(diloco=fast_config(weighting="uniform", outer_weight_decay=0.01, outer_nesterov=False)), run_dir
    )


@pytest.mark.parametrize("point", slow_after_first("reduce", "step", "quorum", "vote", "commit", "snapshot"))
def test_a_replica_that_dies_comes_back_and_costs_the_others_nothing(point: str, run_dir: Path) -> None:
    account = run_world(WorldSpec(steps=300, faults=faults(f"1.0@5/{point}:kill")), run_dir)
    assert len(logged(account, "heal_finished", slot=1)) == 1
    assert len(account.ends) == 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["1.0@5/reduce:kill", "1.0@5/reduce:stop", "1.0@5/reduce:comms"])
def test_the_sync_survives_a_fault_between_buckets_of_a_library_like_nccl(fault: str, run_dir: Path) -> None:
    account = run_world(WorldSpec(steps=120, width=256, nccl_like=True, faults=faults(fault)), run_dir)
    assert logged(account, "sync_retried", slot=0)


@pytest.mark.slow
def test_a_replica_that_dies_gets_its_state_by_process_groups(run_dir: Path) -> None:
    account = run_world(WorldSpec(steps=300, channels=True, faults=faults("1.0@5/reduce:kill")), run_dir)
    assert len(logged(account, "heal_finished", slot=1)) == 1
    log = (run_dir / "replica_1.0.log").read_text()
    assert re.search(r"[1-9]\d* bytes of outer step \d+ came over channels", log)
    assert "come over connections" not in log


@pytest.mark.slow
def test_a_dead_rank_ends_its_replica_and_no_other(run_dir: Path) -> None:
    account = run_world(replace(FSDP, faults=faults("1.1@5/vote:kill")), run_dir)
    assert {end.slot for end in account.ends} == {1}
    assert len(logged(account, "replica_finished")) == 3


@pytest.mark.slow
def test_a_hung_rank_is_ended_with_its_replica(run_dir: Path) -> None:
    account = run_world(replace(FSDP, faults=faults("1.1@5/reduce:stop")), run_dir)
    # Its ranks wait for each other, so that both may count as hanging.
    assert {(end.slot, end.incarnation, end.hung) for end in account.ends} == {(1, 0, True)}


@pytest.mark.slow
@pytest.mark.parametrize("merge_alpha", [0.0, 0.5])
def test_fragments_beside_the_inner_steps_survive_a_death(merge_alpha: float, run_dir: Path) -> None:
    diloco = fast_config(fragments=2, overlap_steps=2, merge_alpha=merge_alpha)
    run_world(WorldSpec(steps=200, diloco=diloco, faults=faults("1.0@7/reduce:kill")), run_dir)


@pytest.mark.slow
@pytest.mark.parametrize("overlap_steps", [0, 2])
def test_a_replica_joins_in_the_middle_of_a_cycle_of_fragments(overlap_steps: int, run_dir: Path) -> None:
    diloco = fast_config(fragments=2, overlap_steps=overlap_steps, outer_warmup=12)
    account = run_world(WorldSpec(steps=300, diloco=diloco, late={2: 9}), run_dir)
    assert len(logged(account, "heal_finished", slot=2)) == 1
    assert participants(account, last_outer_step(account)) == [0, 1, 2]


@pytest.mark.slow
def test_three_joiners_heal_at_once_with_one_donor_left(run_dir: Path) -> None:
    late = dict.fromkeys(range(1, 4), 5)
    spec = WorldSpec(replicas=4, steps=600, late=late, tokens=(100, 200, 300, 400), step_s=(0.004,) * 4)
    account = run_world(spec, run_dir)
    heals = logged(account, "heal_finished")
    assert len(heals) == 3
    assert 0 in {donor for heal in heals for donor in heal["donors"]}
    assert participants(account, last_outer_step(account)) == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [2, 3])
def test_int8_stays_near_the_oracle(replicas: int, run_dir: Path) -> None:
    account = run_world(
        WorldSpec(replicas=replicas, diloco=fast_config(compression="int8"), faults=faults("1.0@8/vote:comms")), run_dir
    )
    assert logged(account, "sync_retried")


@pytest.mark.slow
def test_no_replica_fails_when_the_lighthouse_restarts_with_pending_requests(run_dir: Path) -> None:
    # The slow replica keeps the others waiting for the quorum when it happens.
    spec = WorldSpec(steps=160, step_s=(0.004, 0.004, 0.03), lighthouse_ends_at=5)
    account = run_world(spec, run_dir)
    assert not account.ends


def test_a_replica_with_a_nan_is_fenced_and_healed_in_place(run_dir: Path) -> None:
    account = run_world(WorldSpec(faults=faults("1.0@5:nan")), run_dir)
    assert [e["cause"] for e in logged(account, "fenced", slot=1)] == ["non_finite"]
    assert 1 not in participants(account, 6)
    assert 1 in participants(account, last_outer_step(account))


def test_a_flipped_bit_is_never_averaged_in(run_dir: Path) -> None:
    account = run_world(WorldSpec(faults=faults("1.0@5:bitflip")), run_dir)
    assert [e["cause"] for e in logged(account, "fenced")] == ["diverged"]
    assert logged(account, "fenced", slot=1)
    assert 1 in participants(account, last_outer_step(account))


@pytest.mark.slow
def test_a_replica_with_another_config_is_refused_by_name(run_dir: Path) -> None:
    account = run_world(WorldSpec(foreign=frozenset({1})), run_dir)
    [refused] = logged(account, "refused")
    assert "replica 1 has another config" in refused["error"]
    assert participants(account, last_outer_step(account)) == [0, 2]


@pytest.mark.slow
def test_replicas_of_different_speed_train_for_the_same_time(run_dir: Path) -> None:
    spec = WorldSpec(step_s=(0.03, 0.03, 0.06), diloco=fast_config(interval="time"))
    account = run_world(spec, run_dir)
    trained = {slot: [e["steps"] for e in logged(account, "sync_committed", slot)] for slot in range(3)}
    # From the second interval on, each has a length of its own; half as fast, half as many.
    fast, slow = trained[0][-1] - trained[0][0], trained[2][-1] - trained[2][0]
    assert 1.4 * slow < fast < 2.6 * slow


def test_the_majority_goes_on_without_a_hung_replica_which_counts_again_later(run_dir: Path) -> None:
    spec = replace(GRACE, steps=200, outages=(Outage(hung=frozenset({3}), longest_s=GRACE.bound_s),))
    account = run_world(spec, run_dir)
    without = [e["outer_step"] for e in logged(account, "sync_committed") if 3 not in e["participants"]]
    assert without
    assert logged(account, "caught_up", slot=3)
    assert logged(account, "sync_committed", slot=3)[-1]["outer_step"] > min(without)


@pytest.mark.slow
def test_a_slow_replica_trains_shorter_intervals_and_counts_in_every_fragment(run_dir: Path) -> None:
    account = run_world(slowed(replace(FAMILIES["slow"], steps=100), 1, 5), run_dir)
    counted = [e for e in logged(account, "sync_committed", slot=1) if e["outer_step"] > 2]
    assert {e["outer_step"] % 2 for e in counted} == {0, 1}
    assert counted[0]["steps"] < counted[-1]["steps"] < 100


@pytest.mark.slow
def test_a_late_replica_commits_nothing_after_the_others_have_left(run_dir: Path) -> None:
    hang = Outage(hung=frozenset({3}), outer_steps=2)
    stop = replace(hang, draining=frozenset(range(GRACE.replicas)), longest_s=2.0)
    account = run_world(replace(GRACE, outages=(hang, stop)), run_dir)
    assert len(logged(account, "replica_left")) == GRACE.replicas


@pytest.mark.slow
def test_a_late_replica_goes_on_when_all_others_have_died(run_dir: Path) -> None:
    outages = Outage(hung=frozenset({3}), outer_steps=2), Outage(killed=frozenset({0, 1, 2}))
    account = run_world(replace(GRACE, steps=150, outages=outages), run_dir)
    assert 3 in [e["donor"] for e in logged(account, "heal_finished")]


@pytest.mark.slow
def test_a_replica_that_was_left_out_commits_nothing_while_its_peers_are_silent(run_dir: Path) -> None:
    account = run_world(replace(GRACE, steps=150, outages=partition(0, GRACE.replicas)), run_dir)
    assert logged(account, "caught_up", slot=0)
    assert [0] not in [e["participants"] for e in logged(account, "sync_committed")]


def test_averaged_gradients_with_a_death_and_a_return_equal_one_process_without_faults(run_dir: Path) -> None:
    account = run_world(replace(gradient_world(passes=2), faults=faults("1.0@5/reduce:kill")), run_dir)
    assert [0, 2] in [e["participants"] for e in logged(account, "step_committed")]
    assert len(logged(account, "heal_finished", slot=1)) == 1


@pytest.mark.slow
def test_sharded_replicas_heal_a_nan_in_pieces_and_then_change_to_diloco(run_dir: Path) -> None:
    spec = replace(sharded(gradient_world(2, gradient_steps=12)), steps=32, faults=faults("1.1@2:nan"))
    account = run_world(spec, run_dir)
    [started], [finished] = logged(account, "heal_started"), logged(account, "heal_finished")
    assert started["outer_step"] < finished["outer_step"]


@pytest.mark.slow
def test_the_only_survivor_takes_no_suspect_data_also_after_a_joiner_has_died(run_dir: Path) -> None:
    account = run_world(dying_twice(2, step=3, slot=0), run_dir)
    assert len(account.ends) == 2
    assert [heal["incarnation"] for heal in logged(account, "heal_finished")] == [2]


@pytest.mark.slow
def test_a_suspect_that_has_trained_again_spares_no_survivor(run_dir: Path) -> None:
    spec = replace(gradient_world(passes=2), steps=150, blames_data=True, faults=faults("0.0@3:kill", "0.0@140:kill"))
    trained = logged(run_world(spec, run_dir), "trained", slot=1)
    assert min(record["outer_step"] for record in trained if record["micro_batch"][0] == 0) >= 140


@pytest.mark.slow
def test_a_joiner_follows_steps_that_take_longer_than_a_piece_may(run_dir: Path) -> None:
    slow = replace(gradient_world(timeout_s=10.0), steps=9, step_s=(1.0,) * 3, stall_s=15.0)
    account = run_world(replace(slow, late={2: 1}, transfer_timeout_s=0.8), run_dir)
    assert [heal["incarnation"] for heal in logged(account, "heal_finished", slot=2)] == [0]


@pytest.mark.slow
def test_a_shrinking_batch_retires_a_replica_while_another_heals(run_dir: Path) -> None:
    spec = replace(gradient_world(4, constant_batch=False), late={3: 2}, transfer_s=0.3)
    account = run_world(replace(spec, outages_at=6, outages=(Outage(retired=frozenset({1})),)), run_dir)
    assert logged(account, "step_committed", slot=0)[-1]["retired"] == [1]
