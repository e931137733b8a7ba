"""The walk-through of a failure: detected, restarted in place, healed by a peer, a full member again.

Reads nothing but run folders, as any tool outside the code would.
"""

import os
import signal

import pytest
import torch
from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.checkpoint.metadata import TensorStorageMetadata

from elastic_train.events import Record, read_all
from scripts.testbed.launched_run import LaunchedRun
from tests.process.conftest import Launch
from tests.support.event_logs import check_invariants, named
from tests.support.whole_runs import inject

END_S = 240
# Two batches of two sequences of 64 tokens for each rank.
EVALUATED = (
    *("--validation.enable", "true", "--validation.dataset", "stdlib"),
    *("--validation.steps", "2", "--validation.freq"),
)

# It would be back within a second, but is killed once more on its way, and then stays down for a sync.
KILLED = ("--faults.at", '["0.0@30:kill"]', "--recovery.backoff_initial_s", "8")


def final_loss(run: LaunchedRun, replicas: int, last: int = 20) -> float:
    """Mean loss over all replicas in the last steps of the run."""
    metrics = run.metrics()
    losses: list[float] = [r["loss"] for r in metrics if r["step"] > metrics[-1]["step"] - last]
    assert len(losses) >= replicas * last // 2
    return sum(losses) / len(losses)


def check_states_were_taken_over(events: list[Record]) -> None:
    """What a joiner holds hashes, rank by rank, to what its donor gave: model, moments, LR, step, data.

    From its host's memory it has its own, which no donor gave.
    """
    for heal in named(events, "heal_finished", source="peers"):
        for rank, (donor, state) in enumerate(zip(heal["rank_donors"], heal["rank_hashes"], strict=True)):
            served = named(events, "state_served", replica=donor, rank=rank, outer_step=heal["outer_step"])
            assert state in [event["state_hash"] for event in served]


def check_one_evaluated_for_all(run: LaunchedRun) -> None:
    """At the start and after every second of the ten syncs, and the global model learns."""
    start, *evaluated = sorted(named(run, "validated"), key=lambda event: int(event["outer_step"]))
    assert (start["outer_step"], start["inner_step"]) == (0, 0)
    assert [(event["outer_step"], event["inner_step"]) for event in evaluated] == [(k, 20 * k) for k in range(2, 11, 2)]
    assert len({event["replica"] for event in evaluated}) > 1
    assert {event["tokens"] for event in evaluated} == {2 * 2 * 64}
    # It has seen this data like all other, and each replica has learned from its own since the last sync.
    assert evaluated[-1]["loss"] == pytest.approx(final_loss(run, 4), rel=0.1)
    assert evaluated[-1]["loss"] < evaluated[0]["loss"] < start["loss"]


@pytest.mark.slow
@pytest.mark.timeout(2 * END_S + 60)
@pytest.mark.extended
def test_four_replicas_lose_one_and_get_it_back(launch: Launch) -> None:
    flags = ("--orchestrator.replicas", "4", "--training.steps", "200", "--debug.seed", "7", *EVALUATED, "40")
    run = launch("llama3_tiny.toml", *flags, "--debug.min_step_s", "0.25", *KILLED)
    (returning,) = run.wait_for_event("procs_started", END_S, lambda event: event["incarnation"] == 1)["pids"]
    os.kill(returning, signal.SIGKILL)
    assert run.wait(END_S) == 0, run.tail()
    events = read_all(run.run_dir / "events.jsonl")
    (fault,) = named(events, "fault_injected")
    failures = named(events, "failure_detected")
    (heal,) = named(events, "heal_finished", incarnation=2)
    (joined,) = named(events, "joined")

    # Quorums of four, three, four, with rising ids.
    quorums = {e["quorum_id"]: e["participants"] for e in named(events, "quorum_changed")}
    assert [quorums[i] for i in sorted(quorums)] == [[0, 1, 2, 3], [1, 2, 3], [0, 1, 2, 3]]

    # Reported with its cause, restarted in place.
    assert [(e["replica"], e["rank"], e["cause"], e["signal"]) for e in failures] == [(0, 0, "signal", "SIGKILL")] * 2
    assert {e["level"] for e in named(events, "restart_scheduled", replica=0)} == {"restart_in_place"}
    states = [e["to"] for e in named(events, "replica_state", replica=0)]
    assert states[:5] == ["STARTING", "JOINING", "RUNNING", "BACKOFF", "STARTING"]
    assert states[-7:] == ["BACKOFF", "STARTING", "JOINING", "HEALING", "JOINING", "RUNNING", "SUCCEEDED"]

    # The others go on, in steps and in syncs, and none of them is touched.
    away = [e for e in named(events, "sync_committed") if e["participants"] == [1, 2, 3]]
    assert {e["replica"] for e in away} == {1, 2, 3}
    steps = [r for r in run.metrics() if r["replica"] != 0 and fault["t"] < r["t"] < joined["t"]]
    assert len({r["step"] for r in steps}) > 20
    assert {e["replica"] for e in named(events, "failure_detected")} == {0}
    assert {r["incarnation"] for r in run.metrics() if r["replica"] != 0} == {0}

    # A living donor; the joiner never trains from step 0, and has its donor's state.
    # Two of the others were chosen to give the state; if one of them is slow, the other gives all of it.
    selected = named(events, "donor_selected", replica=0, incarnation=2)[0]["donors"]
    assert len(selected) == 2
    assert set(selected) <= {1, 2, 3}
    assert set(heal["donors"]) <= set(selected)
    assert sum(heal["donor_bytes"].values()) == heal["bytes"]
    # It trains before the quorum that it asked for has come, and is a member from the middle of an interval on.
    (first,) = named(events, "first_step", replica=0, incarnation=2)
    assert 30 < first["inner_step"] <= joined["inner_step"]
    join = next(e for e in named(events, "sync_committed", replica=0, incarnation=2))
    assert join["outer_step"] == joined["outer_step"] + 1
    # More than an interval's, if its peers committed while it was getting its state.
    together = named(events, "sync_committed", outer_step=join["outer_step"])
    interval = max(event["tokens"] for event in together if event["replica"] != 0)
    assert 0 < join["tokens"] <= (join["outer_step"] - heal["outer_step"]) * interval
    assert len(together) == 4
    check_states_were_taken_over(events)

    # Equal anchors on all replicas at every sync.
    by_step: dict[int, set[str]] = {}
    for sync in named(events, "sync_committed"):
        by_step.setdefault(sync["outer_step"], set()).add(sync["anchor_hash"])
    assert sorted(by_step) == list(range(1, 11))
    assert all(len(hashes) == 1 for hashes in by_step.values())
    check_invariants(events)

    check_one_evaluated_for_all(run)

    measured = [record for record in run.metrics() if "host" in record]
    assert {record["replica"] for record in measured} == {record["replica"] for record in run.metrics()}
    assert all(0 < record["host_memory_used_bytes"] < record["host_memory_limit_bytes"] for record in measured)

    # Learning rates follow the nominal step, whichever replica trains it.
    rates: dict[int, set[float]] = {}
    for record in run.metrics():
        rates.setdefault(record["step"], set()).add(record["lr"])
    assert all(len(values) == 1 for values in rates.values())

    # No replica has to be down for long enough, so it need not be slow.
    calm = launch("llama3_tiny.toml", *flags, "--debug.min_step_s", "0", name="calm")
    assert calm.wait(END_S) == 0, calm.tail()
    assert final_loss(run, 4) == pytest.approx(final_loss(calm, 4), rel=0.03)
    assert final_loss(calm, 4) < 0.85 * calm.metrics()[0]["loss"]
    check_one_evaluated_for_all(calm)


@pytest.mark.timeout(3 * END_S)
def test_a_sharded_replica_is_preempted_and_later_loses_a_rank(launch: Launch) -> None:
    run = launch(
        "llama3_tiny.toml", "--orchestrator.replicas", "2", "--orchestrator.procs_per_replica", "2",
        "--training.steps", "100000", "--diloco.sync_every", "10", "--recovery.preemption_grace_s", "120",
        *EVALUATED, "10",
    )  # fmt: skip
    run.wait_for_event("first_step", END_S, lambda event: event["replica"] == 0)
    ranks = [pid for slot in (0, 1) for pid in named(run, "procs_started", replica=slot)[0]["pids"]]
    # Not the one that speaks for its replica; and the ReplicaActors and the Lighthouse, which leave it alone.
    # The proxies of the other ranks would pass it on.
    others = [
        process for process in run.processes() if "elastic_train.replica.startup.rank_main" not in process.cmdline()
    ]
    warned_pids = [ranks[1], *(process.pid for process in others if process.pid not in (*ranks, run.process.pid))]
    assert len(warned_pids) >= 4
    for pid in warned_pids:
        os.kill(pid, signal.SIGTERM)
    joined = run.wait_for_event("joined", END_S, lambda event: event["replica"] == 0)

    inject(run, "kill", replica=0, rank=1)
    joined = run.wait_for_event("joined", END_S, lambda event: event["incarnation"] == joined["incarnation"] + 1)
    run.wait_for_event("sync_committed", END_S, lambda event: event["replica"] == 0 and event["seq"] > joined["seq"])
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()
    events = read_all(run.run_dir / "events.jsonl")

    (warned,) = [event for event in named(events, "drain_started", replica=0) if event.get("cause") == "preempted"]
    assert warned["rank"] == 1
    preempted, killed = named(events, "failure_detected")
    assert (preempted["replica"], preempted["cause"]) == (0, "preempted")
    assert preempted["error"].endswith("by SIGTERM")
    # It left with a commit in which it took part, which cost no replica anything.
    left = named(events, "replica_left", replica=0)[0]
    last = named(events, "sync_committed", replica=0, incarnation=0)[-1]
    assert left["outer_step"] == last["outer_step"] >= 1
    assert 0 in last["participants"]
    again = named(events, "restart_scheduled", replica=0)
    assert (again[0]["level"], again[0]["delay_s"]) == ("reallocate", 0.0)

    assert (killed["replica"], killed["rank"], killed["signal"]) == (0, 1, "SIGKILL")
    assert again[1]["level"] == "restart_in_place"
    heal = named(events, "heal_finished", incarnation=2)[0]
    assert heal["rank_donors"] == [1, 1]
    check_states_were_taken_over(events)
    assert {event["tokens"] for event in named(events, "validated")} == {2 * 2 * 2 * 64}
    assert named(events, "lighthouse_lost") == []
    check_invariants(events)
    assert named(events, "sync_committed", replica=0, incarnation=2)[0]["participants"] == [0, 1]
    pids = [pid for event in named(events, "procs_started", replica=0) for pid in event["pids"]]
    assert len(set(pids)) == 6

    *_, saved = named(events, "checkpoint_saved")
    metadata = FileSystemReader(saved["path"]).read_metadata()
    weight = metadata.state_dict_metadata["tok_embeddings.weight"]
    assert isinstance(weight, TensorStorageMetadata)
    assert weight.size == torch.Size([2048, 64])
