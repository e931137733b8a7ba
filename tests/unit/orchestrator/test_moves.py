"""A replica moves to other hosts, its successor first. Each scene also checks that all hosts are given back."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train.config.live import REPLICAS
from elastic_train.lifecycle import ReplicaState
from elastic_train.lighthouse.members import guest_slot
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.orchestrator.moves import Moves
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.orchestrator.scheduler import Allocation, Host
from elastic_train.orchestrator.stragglers import WINDOW_S
from elastic_train.replica.health.failure import ProcessEnd
from tests.support.live_scene import DEVICE_ERROR, LiveScene
from tests.support.scene import END_S, KILLED, Scene, play
from tests.support.waiting import until

TIMEOUT_S = 120.0
LEAVES_FIRST = "replica 0 leaves at its next sync, and is then started again"


async def draining(scene: LiveScene) -> list[int]:
    await scene.settle()
    return scene.in_state(ReplicaState.DRAINING)


async def until_asked_to_leave(scene: LiveScene, host: str) -> None:
    await until(lambda: "leave" in scene.on(host).calls)


async def hold_successor(scene: LiveScene) -> None:
    """Drain replica 0, and wait until its successor is in the middle of its start."""
    scene.may_start.clear()
    await scene.drain(0)
    await until(lambda: scene.replicas[-1].calls == ["start"])


def test_a_drained_replica_trains_until_its_successor_is_ready(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            scene.may_start.clear()
            assert "trains on until its successor is ready" in (await scene.drain(0))["text"]
            assert (await draining(scene), scene.scheduler.waiting) == ([], ["replica_0"])
            scene.scheduler.add("c")
            await until(lambda: len(scene.replicas) == 3)
            # The timeout is for the hosts only.
            scene.clock.advance(2 * TIMEOUT_S)
            assert await draining(scene) == []

            scene.may_start.set()
            await until_asked_to_leave(scene, "a")
            assert (scene.on("c").calls, scene.registry.ended) == (["start"], {})
            scene.end_training(0)
            await scene.until_on(0, "c")

            await until(lambda: scene.scheduler.free == ["a"])
            assert scene.on("c").calls == ["start", "train"]
            (successor,) = scene.on("c").incarnations
            assert (successor.number, successor.is_successor, successor.joining) == (1, True, True)
            names = ("successor_requested", "successor_started", "drain_started", "failure_detected", "replica_ready")
            assert scene.story(0, *names)[1:] == list(zip(names, (0, 0, 0, 0, 1), strict=True))
            assert (scene.registry.ended, scene.registry.changes, await draining(scene)) == ({0: 0}, [], [])

    play(scenario)


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_a_successor_waits_for_the_old_hosts_release_only_if_ranks_may_live_there(tmp_path, is_confirmed) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            await scene.drain(0)
            await until_asked_to_leave(scene, "a")
            scene.on("a").confirms_end = is_confirmed
            scene.scheduler.may_release_a.clear()
            scene.end_training(0)
            await until(lambda: "close" in scene.on("a").calls)
            await (scene.until_on(0, "c") if is_confirmed else scene.settle())
            assert ("train" in scene.on("c").calls, scene.scheduler.used) == (is_confirmed, {"a", "b", "c"})
            if is_confirmed:
                # The end of the run waits for it.
                await scene.all.close()
                ending = asyncio.ensure_future(scene.slots[0].shut_down(0.0))
                await until(lambda: "c" not in scene.scheduler.used)
                await scene.settle()
                assert not ending.done()
                scene.scheduler.may_release_a.set()
                await ending
                assert scene.scheduler.used == {"b"}

    play(scenario)


def test_without_a_host_in_time_it_leaves_first_and_may_get_its_own_again(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            await scene.drain(0)
            scene.clock.advance(TIMEOUT_S - 1)
            # Asking again neither prolongs the wait nor asks for more hosts.
            await scene.drain(0)
            assert (await draining(scene), scene.scheduler.waiting) == ([], ["replica_0"])
            scene.clock.advance(1)
            assert await draining(scene) == [0]
            scene.end_training(0)
            await scene.until_on(0, "a")
            assert [(one.number, one.is_successor) for one in scene.on("a").incarnations] == [(1, False)]
            assert (await draining(scene), scene.scheduler.waiting) == ([], [])

    play(scenario)


def test_a_host_that_comes_while_it_leaves_is_used(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            await scene.drain(0)
            scene.clock.advance(TIMEOUT_S)
            await until_asked_to_leave(scene, "a")
            scene.scheduler.add("c")
            await until(lambda: "c" in scene.scheduler.used)
            scene.end_training(0)
            await scene.until_on(0, "c")
            assert (scene.events("successor_started"), scene.scheduler.granted) == ([], ["a", "b", "c"])

    play(scenario)


@pytest.mark.parametrize("reason", ["no host is free", "the timeout is 0"])
def test_it_leaves_at_once_if_no_successor_can_come(tmp_path: Path, reason: str) -> None:
    async def scenario() -> None:
        timeout_s = 0.0 if reason == "the timeout is 0" else TIMEOUT_S
        async with LiveScene(tmp_path, "ab", {"orchestrator.successor_timeout_s": timeout_s}) as scene:
            scene.scheduler.knows_free_hosts = reason == "no host is free"
            assert await scene.drain(0) == {"ok": True, "text": LEAVES_FIRST}
            assert (scene.in_state(ReplicaState.DRAINING), scene.events("successor_requested")) == ([0], [])

    play(scenario)


def test_a_drain_by_host_moves_a_replica_that_starts_there_once_it_trains(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.may_start.clear()
            scene.end_training(1, KILLED)
            await until(lambda: scene.on("b").calls.count("start") == 2)
            assert await scene.drain(1) == {
                "ok": False,
                "text": "replica 1 is STARTING and cannot be asked to leave now",
            }
            assert (await scene.drain(host="b"))["ok"]
            await scene.settle()
            assert [(event["replica"], event["reason"]) for event in scene.events("successor_requested")] == [
                (1, "host")
            ]
            assert scene.events("successor_started") == []
            scene.may_start.set()
            await until_asked_to_leave(scene, "b")
            scene.end_training(1)
            await scene.until_on(1, "c")
            assert [one.number for one in scene.on("c").incarnations] == [2]

    play(scenario)


def test_a_drain_by_host_is_for_all_its_replicas(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "aba", {REPLICAS: 3}) as scene:
            reply = await scene.drain(host="a")
            assert [line.split(" trains on")[0] for line in reply["text"].split("\n")] == ["replica 0", "replica 2"]
            assert [slot.host_request and slot.host_request.avoid for slot in scene.slots] == [["a"], None, ["a"]]

    play(scenario)


@pytest.mark.parametrize(
    ("host", "text"),
    [("z", "no replica runs on z: `elastic-train hosts`"), ("here", "there is no other: use --replica")],
)
def test_a_drain_of_an_unused_host_or_of_this_machine_is_refused(tmp_path: Path, host: str, text: str) -> None:
    async def scenario() -> None:
        scene = Scene(tmp_path, 0)
        scene.slots[0].allocation = Allocation(name="replica_0", hosts=(Host(name="here", mesh=None, address=""),))
        reply = await Moves(scene.run, scene.slots).answer({"host": host})
        assert (reply["ok"], text in reply["text"], scene.slots[0].drain_requests) == (False, True, [])

    play(scenario)


def test_a_drain_of_a_removed_replica_names_those_that_the_run_has(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, settings={REPLICAS: 3}) as scene:
            scene.slots[1].remove()
            scene.end_training(1)
            await until(lambda: scene.slots[1].state.is_end)
            for replica in (1, 5):
                assert (await scene.drain(replica))["text"] == f"the run has no replica {replica}, only 0, 2"

    play(scenario)


def test_a_drain_is_reported_at_the_step_of_its_last_commit(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, settings={"orchestrator.successor_timeout_s": 0.0}) as scene:
            await scene.drain(0)
            scene.on("a").emit("replica_left", outer_step=3)
            scene.run.run_attempt.outer_steps[1] = 3
            scene.end_training(0)
            assert (await until(lambda: scene.events("failure_detected")))[0]["step"] == 30

    play(scenario)


def test_a_drain_of_a_successors_host_says_when_to_ask_again(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            await hold_successor(scene)
            text = "replica 0 is on its way to c: ask again once it trains there"
            assert await scene.drain(host="c") == {"ok": False, "text": text}

    play(scenario)


def test_a_replica_moves_off_a_host_that_an_operator_empties(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.scheduler.leaving.add("b")
            await until_asked_to_leave(scene, "b")
            scene.end_training(1)
            await scene.until_on(1, "c")
            assert scene.on("c").incarnations[0].is_successor
            assert [(event["replica"], event["reason"]) for event in scene.events("successor_requested")] == [
                (1, "host")
            ]

    play(scenario)


def test_before_a_time_limit_it_waits_for_its_successor_without_a_timeout(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            scene.scheduler.near_limit.add("a")
            await until(lambda: scene.scheduler.waiting == ["replica_0"])
            scene.clock.advance(1000 * TIMEOUT_S)
            assert await draining(scene) == []
            scene.scheduler.add("c")
            await until_asked_to_leave(scene, "a")
            scene.end_training(0)
            await scene.until_on(0, "c")
            assert [event["reason"] for event in scene.events("successor_requested")] == ["time_limit"]

    play(scenario)


def test_at_its_time_limit_a_replica_keeps_its_successors_place_in_the_queue(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc") as scene:
            scene.scheduler.free.clear()
            scene.scheduler.near_limit.add("a")
            request = await until(lambda: scene.slots[0].host_request)
            scene.end_training(0)
            await until(lambda: scene.story(0, "replica_ready")[-1] == ("replica_ready", 1))
            assert scene.slots[0].allocation is request.allocation

    play(scenario)


@pytest.mark.parametrize("reason", ["drain", "its host is emptied"])
def test_the_wait_before_a_time_limit_gets_a_timeout_if_it_has_to_leave(tmp_path: Path, reason: str) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            scene.scheduler.near_limit.add("a")
            await until(lambda: scene.scheduler.waiting)
            if reason == "drain":
                await scene.drain(0)
            else:
                scene.scheduler.leaving.add("a")
            assert await draining(scene) == []
            scene.clock.advance(TIMEOUT_S)
            assert (await draining(scene), scene.scheduler.waiting) == ([0], ["replica_0"])

    play(scenario)


def test_without_a_timeout_no_successor_is_asked_for_before_a_time_limit(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, settings={"orchestrator.successor_timeout_s": 0.0}) as scene:
            scene.scheduler.near_limit.add("a")
            assert (await draining(scene), scene.events("successor_requested")) == ([], [])

    play(scenario)


@pytest.mark.parametrize(
    ("failure", "host"),
    [(KILLED, "c"), (DEVICE_ERROR, "d"), (ReplicaActorLost(ProcessEnd(cause="host_lost", error="is lost"), ""), "d")],
    ids=["crash", "device", "host"],
)
def test_a_successors_failure_is_reported_only_after_the_old_replica_has_ended(tmp_path: Path, failure, host) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.start_failures["c"] = failure
            await scene.drain(0)
            await until_asked_to_leave(scene, "a")
            # Living ReplicaActors report a guest's end by themselves.
            ended = {guest_slot(0): 1} if isinstance(failure, ReplicaActorLost) else {}
            await until(lambda: len(scene.registry.ended) >= len(ended))
            assert (scene.events("failure_detected"), scene.registry.ended) == ([], ended)
            scene.end_training(0)
            await scene.until_on(0, host)
            failures = [(event["incarnation"], event["cause"]) for event in scene.events("failure_detected")]
            assert failures == [(0, "preempted"), (1, getattr(failure, "end", failure).cause)]
            assert (scene.on(host).incarnations[-1].number, scene.scheduler.used) == (2, {"b", host})

    play(scenario)


def test_the_successor_takes_over_if_the_old_replica_dies_meanwhile(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            await hold_successor(scene)
            scene.end_training(0, KILLED)
            await until(lambda: scene.scheduler.used == {"b", "c"})
            scene.may_start.set()
            await scene.until_on(0, "c")
            assert (scene.on("a").calls.count("start"), scene.on("c").calls) == (1, ["start", "train"])
            assert [event["level"] for event in scene.events("restart_scheduled")] == ["reallocate"]

    play(scenario)


def test_a_replica_that_restarts_in_place_before_its_hosts_come_still_moves(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            await scene.drain(0)
            scene.end_training(0, KILLED)
            await until(lambda: scene.on("a").calls.count("train") == 2)
            scene.scheduler.add("c")
            await until_asked_to_leave(scene, "a")
            assert [(one.number, one.is_successor) for one in scene.on("c").incarnations] == [(2, True)]

    play(scenario)


def test_after_a_restore_a_new_incarnation_starts_on_the_successors_hosts(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            await hold_successor(scene)
            ended, scene.run.run_attempt = scene.run.run_attempt, RunAttempt(barrier=StartBarrier(2), number=1)
            ended.end()
            await until(lambda: len(scene.on("c").incarnations) == 2)
            scene.may_start.set()
            await scene.run.run_attempt.barrier.open_when_ready(END_S, min_slots=2)
            await scene.until_on(0, "c")
            started = scene.on("c").incarnations[-1]
            assert (started.number, started.is_successor, started.joining, started.restores) == (2, False, False, 1)
            assert scene.story(0, "replica_ready") == [("replica_ready", 0), ("replica_ready", 2)]
            assert scene.scheduler.used == {"b", "c"}

    play(scenario)


@pytest.mark.parametrize("end", ["is removed", "is given up"])
def test_a_slot_that_ends_gives_its_successors_hosts_back_and_reports_it_dead(tmp_path: Path, end: str) -> None:
    async def scenario() -> None:
        settings = {"recovery.restarts_in_place": 0, "recovery.reallocations": 0}
        async with LiveScene(tmp_path, settings=settings) as scene:
            await hold_successor(scene)
            if end == "is removed":
                scene.slots[0].remove()
            scene.end_training(0, KILLED)
            await until(lambda: scene.registry.changes)
            assert (scene.scheduler.used, scene.registry.ended) == ({"b"}, {0: 1})
            assert scene.on("c").calls == ["start", "close"]

    play(scenario)


@pytest.mark.parametrize("stage", ["waits for hosts", "has hosts", "starts", "is ready"])
def test_the_end_of_the_run_gives_the_hosts_of_a_successor_back(tmp_path: Path, stage: str) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab" if stage == "waits for hosts" else "abc") as scene:
            if stage == "starts":
                scene.may_start.clear()
            await scene.drain(0)
            scene.run.draining = stage == "has hosts"
            await scene.settle()
            assert len(scene.slots[0].allocations) == (1 if stage == "waits for hosts" else 2)
            assert (scene.slots[0].successor is not None) == (stage in ("starts", "is ready"))
        assert (scene.scheduler.used, scene.scheduler.waiting) == (set(), [])

    play(scenario)


@pytest.mark.parametrize("is_closing", [False, True])
def test_a_restarted_registry_awaits_a_successor_only_if_it_was_let_train(tmp_path: Path, is_closing: bool) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            await hold_successor(scene)
            scene.end_training(0, KILLED)
            await until(lambda: scene.scheduler.used == {"b", "c"})
            scene.run.run_attempt.is_closing = is_closing
            scene.may_start.set()
            await until(lambda: ("replica_ready", 1) in scene.story(0, "replica_ready"))
            await scene.settle()
            assert ("train" in scene.on("c").calls) != is_closing
            assert (scene.run.ready_incarnations.get(0) == 1) != is_closing

    play(scenario)


@pytest.mark.parametrize("reason", ["drain", "their hosts are emptied"])
def test_two_replicas_that_move_leave_one_after_the_other(tmp_path: Path, reason: str) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.may_start.clear()
            if reason == "drain":
                await scene.drain(0)
                await scene.drain(1)
            else:
                scene.scheduler.leaving.update("ab")
            await until(lambda: len(scene.replicas) == 4)
            scene.may_start.set()
            scene.clock.advance(2 * TIMEOUT_S)
            assert await draining(scene) == [0]
            scene.end_training(0)
            await until_asked_to_leave(scene, "b")
            assert scene.in_state(ReplicaState.RUNNING) == [0]

    play(scenario)


@pytest.mark.parametrize("host", [None, "a"], ids=["replica", "host"])
def test_the_last_holder_waits_for_a_peer_that_starts(tmp_path: Path, host: str | None) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.may_start.clear()
            scene.end_training(1, KILLED)
            await scene.until_training(0)
            assert (await scene.drain(0, host))["text"].endswith("has the run's state now, so it waits for one")
            assert (await draining(scene), scene.events("successor_started")) == ([], [])
            scene.clock.advance(TIMEOUT_S)
            assert await draining(scene) == []
            scene.may_start.set()
            await until_asked_to_leave(scene, "a")

    play(scenario)


@pytest.mark.parametrize(
    ("settings", "leaves"), [({}, True), ({"recovery.restores": 0}, False), ({"diloco.engine": "torchft"}, False)]
)
def test_the_only_replica_leaves_once_it_has_hosts_if_the_run_can_be_restored(tmp_path, settings, leaves) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "a", {REPLICAS: 1} | settings) as scene:
            scene.scheduler.leaving.add("a")
            assert await draining(scene) == []
            scene.scheduler.add("b")
            assert (await draining(scene), scene.events("successor_started")) == ([0] * leaves, [])

    play(scenario)


def test_the_host_to_be_emptied_is_given_back_if_the_scheduler_grants_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab", {"scheduler.cool_down_s": 10.0}) as scene:
            scene.scheduler.can_avoid = False
            await scene.drain(host="a")
            # A host with room for two replicas.
            scene.scheduler.add("ac")
            await scene.settle()
            assert (scene.events("successor_started"), scene.scheduler.free) == ([], ["c", "a"])
            scene.clock.advance(10.0)
            await until_asked_to_leave(scene, "a")
            assert [event["hosts"] for event in scene.events("successor_started")] == [["c"]]

    play(scenario)


def test_the_last_holder_leaves_its_successors_hosts_to_the_peer_that_it_waits_for(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            scene.scheduler.leaving.update("a")
            await until(lambda: scene.scheduler.waiting)
            scene.scheduler.leaving.update("b")
            scene.end_training(1, DEVICE_ERROR)
            await until(lambda: scene.slots[1].state is ReplicaState.PENDING and len(scene.scheduler.waiting) == 2)
            scene.scheduler.add("c")
            await scene.until_on(1, "c")
            assert await draining(scene) == []

    play(scenario)


@pytest.mark.parametrize("restores", [1, 0])
@pytest.mark.parametrize("reason", ["drain", "host", "time_limit"])
def test_the_last_holder_with_a_successor_waits_for_a_peers_hosts_until_the_timeout(tmp_path, reason, restores) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc", {"recovery.restores": restores}) as scene:
            scene.may_start.clear()
            if reason == "time_limit":
                scene.scheduler.near_limit.add("a")
            else:
                await scene.drain(0, "a" if reason == "host" else None)
            await until(lambda: scene.replicas[-1].calls == ["start"])
            # The timeout counts from the peer's loss of its hosts.
            scene.clock.advance(TIMEOUT_S)
            scene.scheduler.leaving.add("b")
            scene.end_training(1, DEVICE_ERROR)
            await until(lambda: scene.scheduler.waiting == ["replica_1"] and scene.host_of(1) is None)
            scene.may_start.set()
            assert await draining(scene) == []
            scene.clock.advance(TIMEOUT_S - 1)
            if reason != "time_limit":
                # Asking again does not prolong the wait.
                await scene.drain(0, "a" if reason == "host" else None)
            assert await draining(scene) == []
            scene.clock.advance(1)
            assert await draining(scene) == ([0] if restores or reason == "drain" else [])

    play(scenario)


@pytest.mark.parametrize(("host", "late"), [(None, [0]), ("a", [])], ids=["replica", "host"])
def test_the_last_holder_that_has_nowhere_to_go_leaves_only_if_it_is_named(tmp_path: Path, host, late) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            scene.scheduler.leaving.add("b")
            scene.end_training(1, DEVICE_ERROR)
            await until(lambda: scene.host_of(1) is None and scene.scheduler.waiting)
            await scene.drain(0, host)
            assert await draining(scene) == []
            scene.clock.advance(TIMEOUT_S)
            assert await draining(scene) == late

    play(scenario)


def test_a_replica_whose_hosts_are_late_does_not_leave_while_its_peer_hands_over(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc") as scene:
            await scene.drain(0)
            await scene.drain(1)
            assert await draining(scene) == [0]
            scene.clock.advance(2 * TIMEOUT_S)
            assert await draining(scene) == [0]
            scene.end_training(0)
            await until_asked_to_leave(scene, "b")
            assert scene.in_state(ReplicaState.RUNNING) == [0]

    play(scenario)


def test_a_new_replica_in_the_queue_makes_no_two_drained_ones_leave_together(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abcd") as scene:
            scene.may_start.clear()
            await scene.drain(0)
            await scene.drain(1)
            await until(lambda: len(scene.replicas) == 4)
            await scene.scale(3)
            await scene.settle()
            scene.clock.advance(2 * TIMEOUT_S)
            scene.may_start.set()
            assert await draining(scene) == [0]

    play(scenario)


def test_with_one_spare_host_the_second_drained_replica_stays_until_the_first_is_back(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc") as scene:
            scene.may_start.clear()
            await scene.drain(1)
            await scene.drain(0)
            await scene.settle()
            scene.clock.advance(TIMEOUT_S)
            assert await draining(scene) == [0]
            scene.scheduler.leaving.add("a")
            scene.end_training(0)
            await until(lambda: scene.host_of(0) is None)
            scene.may_start.set()
            assert await draining(scene) == []
            scene.scheduler.add("d")
            await until_asked_to_leave(scene, "b")
            assert scene.in_state(ReplicaState.RUNNING) == [0]

    play(scenario)


def test_a_replica_that_leaves_anyway_gets_no_successor(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.all.scale(1)
            assert (await scene.drain(1))["text"] == "replica 1 was removed, and leaves at its next sync"
            scene.run.draining = True
            assert await scene.drain(host="a") == {"ok": False, "text": "the run is ending, so all its replicas leave"}
            assert (await draining(scene), scene.events("successor_requested")) == ([], [])

    play(scenario)


class SlowScene(LiveScene):
    """Replica 0 is slow on some hosts."""

    def __init__(self, folder: Path, hosts: str, slow_hosts: str, on_slow: str = "move") -> None:
        super().__init__(folder, hosts, {"recovery.on_slow": on_slow, "recovery.reallocations": 1})
        self.run.log.subscribe(self.run.stragglers.on_event)
        self.slow_hosts = slow_hosts

    async def train(self) -> None:
        for _ in range(10):
            self.clock.advance(WINDOW_S / 3)
            for slot in (0, 1):
                tps = 50 if self.host_of(slot) in self.slow_hosts else 100
                self.run.stragglers.on_metrics({"replica": slot, "step": 1, "step_tps": tps})
        await self.settle()


def test_a_slow_replica_moves_successor_first_and_only_while_that_may_help(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with SlowScene(tmp_path, "ab", slow_hosts="ac") as scene:
            await scene.train()
            scene.clock.advance(10 * TIMEOUT_S)
            assert (await draining(scene), scene.scheduler.waiting) == ([], ["replica_0"])
            scene.scheduler.add("cd")
            await until_asked_to_leave(scene, "a")
            assert scene.on("c").calls == ["start"]
            scene.end_training(0)
            await scene.until_on(0, "c")
            await scene.train()
            assert [event["host"] for event in scene.events("replica_slow")] == ["a", "c"]
            assert [event["reason"] for event in scene.events("successor_requested")] == ["slow"]
            assert scene.scheduler.blamed == ["a"]

    play(scenario)


@pytest.mark.parametrize(("on_slow", "requests"), [("move", ["replica_0"]), ("report", [])])
def test_a_slow_replica_that_recovers_before_hosts_come_stays(
    tmp_path: Path, on_slow: str, requests: list[str]
) -> None:
    async def scenario() -> None:
        async with SlowScene(tmp_path, "ab", slow_hosts="a", on_slow=on_slow) as scene:
            await scene.train()
            assert scene.scheduler.waiting == requests
            scene.slow_hosts = ""
            await scene.train()
            assert (scene.scheduler.waiting, len(scene.events("successor_withdrawn"))) == ([], len(requests))

    play(scenario)


def test_a_host_is_blamed_for_a_failed_health_check_and_not_for_a_crash(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc") as scene:
            scene.start_failures["a"] = replace(KILLED, cause="unhealthy", host="a")
            scene.end_training(0, KILLED)
            await scene.until_on(0, "c")
            assert [event["level"] for event in scene.events("restart_scheduled")] == ["restart_in_place", "reallocate"]
            assert scene.scheduler.blamed == ["a"]

    play(scenario)
