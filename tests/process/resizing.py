"""Changes a live run from the command line, for the tests of all schedulers."""

import signal
from collections.abc import Callable, Sequence

import psutil

from elastic_train.events import Record
from elastic_train.run_state.state import RunState
from scripts.check_samples import SampledRun, faults, read_run
from scripts.testbed.launched_run import LaunchedRun, process_of_rank
from tests.support.event_logs import check_invariants, named, newest_commit
from tests.support.whole_runs import wait_for_joint_commit

CHANGE_S = 400
NEW_INTERVAL = 4
_JOINER, _STAYER = 4, 2


def last_seq(run: LaunchedRun) -> int:
    return run.events()[-1]["seq"]


def ask(run: LaunchedRun, name: str, *flags: str) -> Record:
    """Make a request without waiting for its end. Return its event."""
    before = last_seq(run)
    reply = run.command(name, *flags, "--no_wait")
    assert reply.returncode == 0, reply.stdout + reply.stderr
    return run.wait_for_event("control", CHANGE_S, lambda event: event["request"] == name and event["seq"] > before)


def wait_until_done(run: LaunchedRun, request: Record) -> int:
    """Wait until a request is carried out. Return the ``seq`` of that event."""
    ended = run.wait_for_event("request_ended", CHANGE_S, lambda event: event["number"] == request["number"])
    assert ended["ok"], ended["text"]
    return ended["seq"]


def kill_rank(run: LaunchedRun, replica: int) -> None:
    """Kill the first rank of a replica. Unlike `inject`, this also reaches one that does not train yet."""
    psutil.Process(process_of_rank(run.events(), replica, 0).pid).kill()


def grow_and_shrink(run: LaunchedRun, *settings: str, kill: Callable[[LaunchedRun, int], None] = kill_rank) -> None:
    """Take a run from 2 to 6 to 3 replicas, with a new interval and further ``settings`` in between.

    A joiner and a donor die while it grows, and a replica that stays dies while it shrinks.
    """
    wait_for_joint_commit(run)
    growing = ask(run, "scale", "--replicas", "6")
    run.wait_for_event("procs_started", CHANGE_S, lambda event: event["replica"] == _JOINER)
    kill(run, _JOINER)
    donor = run.wait_for_event("donor_selected", CHANGE_S)["donors"][0]
    kill(run, donor)
    wait_until_done(run, growing)
    back = run.wait_for_event("joined", CHANGE_S, lambda event: (event["replica"], event["incarnation"]) == (donor, 1))
    wait_for_joint_commit(run, back["seq"], slots=range(6))

    changed = wait_until_done(run, ask(run, "set", "--diloco.sync_every", str(NEW_INTERVAL), *settings))
    wait_for_joint_commit(run, changed, slots=range(6))

    shrinking = ask(run, "scale", "--replicas", "3")
    kill(run, _STAYER)
    shrunk = wait_until_done(run, shrinking)
    back = run.wait_for_event("joined", CHANGE_S, lambda e: (e["replica"], e["incarnation"]) == (_STAYER, 1))
    wait_for_joint_commit(run, max(shrunk, back["seq"]), slots=range(3))
    wait_for_joint_commit(run, last_seq(run), slots=range(3))

    killed = sorted((donor, _STAYER, _JOINER))
    assert _replicas(named(run, "failure_detected")) == _replicas(named(run, "restart_scheduled")) == killed
    assert _replicas(named(run, "replica_added")) == [2, 3, 4, 5]
    assert _replicas(named(run, "replica_removed")) == _replicas(named(run, "replica_left")) == [3, 4, 5]
    assert {commit["replica"] for commit in named(run, "sync_committed") if commit["tokens"]} == set(range(6))
    assert named(run, "run_changed")[-1]["replicas"] == [0, 1, 2]
    assert [event["number"] for event in named(run, "request_ended")] == [1, 2, 3]


def first_change(run: LaunchedRun | Sequence[Record], key: str) -> Record:
    """Return the event of the commit that first took a setting."""
    return next(event for event in named(run, "run_changed") if key in event["settings"])


def check_whole_run(run: LaunchedRun) -> SampledRun:
    """Check a run that has ended: it never went back or split, and trained each sample once. Return its samples."""
    check_invariants(run)
    assert named(run, "run_split", "run_restored") == []
    sampled = read_run(run.run_dir)
    assert faults(sampled) == []
    assert sampled.outer_step == newest_commit(run)
    assert RunState.of(run.events()).tokens_in_model == sampled.samples * sampled.seq_len
    return sampled


def stop_and_check(run: LaunchedRun) -> SampledRun:
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(CHANGE_S) == 130, run.tail()
    return check_whole_run(run)


def check_successor_came_first(run: LaunchedRun, replica: int, reason: str) -> None:
    """Wait until a replica's second incarnation has joined. It must have fetched while the first still trained."""
    run.wait_for_event("joined", CHANGE_S, lambda event: (event["replica"], event["incarnation"]) == (replica, 1))
    assert [event["reason"] for event in named(run, "successor_requested", replica=replica)] == [reason]
    (started,) = named(run, "successor_started", replica=replica)
    (left,) = named(run, "replica_left", replica=replica)
    fetching = named(run, "prefetch_started", replica=replica, incarnation=1)[0]
    last_commit = named(run, "sync_committed", replica=replica, incarnation=0)[-1]
    assert started["t"] < fetching["t"] < last_commit["t"] <= left["t"]
    old, new = (event["hosts"] for event in named(run, "allocation_granted", replica=replica))
    assert old != new == started["hosts"]


def _replicas(events: Sequence[Record]) -> list[int]:
    return sorted(event["replica"] for event in events)
