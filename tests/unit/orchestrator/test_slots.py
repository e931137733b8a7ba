"""Which slots ``scale`` adds and removes, and when a replica that was given up returns."""

from dataclasses import replace
from pathlib import Path

import pytest

from elastic_train.config.live import REPLICAS, ConfigHistory
from elastic_train.lifecycle import ReplicaState
from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
from elastic_train.replica.incarnation import TrainResult
from tests.support.live_scene import DEVICE_ERROR, LiveScene
from tests.support.scene import END_S, KILLED, play
from tests.support.waiting import until

THREE = {REPLICAS: 3}
NO_RESTARTS = THREE | {"recovery.restarts_in_place": 0, "recovery.reallocations": 0}
HOST_LOST = replace(KILLED, cause="host_lost", error="its connection ended", signal=None)


def data_changes(scene: LiveScene) -> list[tuple[str, int]]:
    kinds = ("added", "removed", "vacated")
    return [(kind, slot) for change in scene.registry.changes for kind in kinds for slot in getattr(change, kind)]


async def give_up(scene: LiveScene, slot: int, failure=DEVICE_ERROR) -> None:
    vacated = data_changes(scene).count(("vacated", slot))
    scene.end_training(slot, failure)
    await until(lambda: data_changes(scene).count(("vacated", slot)) > vacated)


def test_new_replicas_join_and_the_others_do_not_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.all.scale(4)
            await scene.until_training(0, 1, 2, 3)
            assert scene.new_slots == [2, 3]
            assert [(event["replica"], event["reason"]) for event in scene.events("replica_added")] == [
                (2, "scale"),
                (3, "scale"),
            ]
            started = [
                (one.slot, one.joining, one.added_in) for replica in scene.replicas for one in replica.incarnations
            ]
            assert started == [(0, False, 0), (1, False, 0), (2, True, 1), (3, True, 2)]

    play(scenario)


def test_a_new_replica_gets_data_only_once_it_has_hosts(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab") as scene:
            scene.all.scale(3)
            await until(lambda: scene.scheduler.waiting == ["replica_2"])
            assert scene.registry.changes == []
            scene.scheduler.add("c")
            await scene.until_training(0, 1, 2)
            assert [(change.added, change.settings) for change in scene.registry.changes] == [((2,), {REPLICAS: 3})]

    play(scenario)


def test_the_highest_replicas_train_until_they_leave_and_only_then_lose_their_data(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, settings={REPLICAS: 4}) as scene:
            assert scene.all.scale(2) == 1
            await scene.settle()
            assert data_changes(scene) == [("removed", 2), ("removed", 3)]
            assert (scene.in_state(ReplicaState.RUNNING), scene.all.is_changing) == ([0, 1, 2, 3], True)
            scene.commit()
            for slot in (3, 2):
                scene.end_training(slot)
                await until(lambda slot=slot: ("vacated", slot) in data_changes(scene))
                assert scene.registry.ended[slot] == 0
            await until(lambda: not scene.all.is_changing)
            assert (scene.in_state(ReplicaState.STOPPED), scene.scheduler.used) == ([2, 3], {"a", "b"})
            assert scene.run.run_attempt.holders == {0, 1}
            assert [event["replica"] for event in scene.events("replica_removed")] == [3, 2]
            assert scene.events("failure_detected", "restart_scheduled") == []

    play(scenario)


def test_replicas_without_hosts_go_first_and_then_those_without_a_state(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abcd", {REPLICAS: 4}) as scene:
            scene.may_start.clear()
            scene.scheduler.leaving.add("a")
            scene.end_training(0, HOST_LOST)
            scene.end_training(1, KILLED)
            await until(lambda: scene.scheduler.waiting and scene.in_state(ReplicaState.STARTING) == [1])
            for replicas, staying in ((3, [1, 2, 3]), (2, [2, 3]), (1, [2])):
                scene.all.scale(replicas)
                assert [slot.slot for slot in scene.all.staying] == staying

    play(scenario)


@pytest.mark.parametrize("timeout_s", [0.0, 120.0], ids=["it leaves", "it waits for a successor"])
def test_a_replica_that_has_to_move_goes_before_the_highest(tmp_path: Path, timeout_s: float) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "ab", {"orchestrator.successor_timeout_s": timeout_s}) as scene:
            await scene.drain(0)
            scene.all.scale(1)
            assert [slot.slot for slot in scene.all.staying] == [1]

    play(scenario)


@pytest.mark.parametrize(("hosts", "first"), [("ab", {0, 1}), ("abc", {0, 1, 2})])
def test_the_start_waits_for_a_new_replica_only_if_it_has_hosts(tmp_path: Path, hosts: str, first: set[int]) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, hosts) as scene:
            scene.may_start.clear()
            ended, scene.run.run_attempt = scene.run.run_attempt, RunAttempt(barrier=StartBarrier(2), number=1)
            ended.end()
            await scene.scale(3)
            await scene.settle()
            scene.may_start.set()
            assert await scene.run.run_attempt.barrier.open_when_ready(10 * END_S, min_slots=1) == first

    play(scenario)


def test_the_lowest_free_slot_is_added(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, settings=NO_RESTARTS) as scene:
            await give_up(scene, 0, KILLED)
            scene.all.scale(4)
            await scene.until_training(0, 1, 2, 3)
            assert scene.new_slots == [3]

    play(scenario)


@pytest.mark.parametrize("when", ["before its task runs", "waits for hosts", "gets hosts", "starts"])
def test_a_replica_that_is_removed_before_it_trains_ends_at_once(tmp_path: Path, when: str) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc" if when == "starts" else "ab") as scene:
            scene.may_start.clear()
            scene.all.scale(3)
            if when != "before its task runs":
                await until(lambda: scene.scheduler.waiting or len(scene.replicas) == 3)
            if when == "gets hosts":
                scene.scheduler.add("c")
            scene.all.scale(2)
            await until(lambda: not scene.all.is_changing)
            assert scene.in_state(ReplicaState.STOPPED) == [2]
            assert (scene.scheduler.used, scene.scheduler.waiting) == ({"a", "b"}, [])
            assert all("train" not in replica.calls for replica in scene.replicas[2:])
            scene.commit()
            revision = scene.live.revision
            assert (revision.replicas, revision.leaving, scene.live.config.orchestrator.replicas) == ((0, 1), (), 2)

    play(scenario)


def test_a_replica_that_is_removed_in_its_backoff_does_not_wait_for_its_end(tmp_path: Path) -> None:
    async def scenario() -> None:
        pause = {"recovery.backoff_initial_s": 3600.0, "recovery.backoff_max_s": 3600.0}
        async with LiveScene(tmp_path, settings=THREE | pause) as scene:
            for step in (1, 2):
                scene.on("a").end_training(replace(KILLED, step=step))
            await until(lambda: len(scene.events("restart_scheduled")) == 2)
            scene.all.scale(2)
            await until(lambda: not scene.all.is_changing)
            assert data_changes(scene) == [("removed", 0), ("vacated", 0)]
            assert (scene.on("a").calls.count("start"), scene.scheduler.used) == (2, {"b", "c"})

    play(scenario)


def test_a_removed_replica_that_dies_before_it_leaves_is_not_restarted(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.all.scale(1)
            scene.end_training(1, KILLED)
            await until(lambda: not scene.all.is_changing)
            assert data_changes(scene) == [("removed", 1), ("vacated", 1)]
            assert (scene.events("restart_scheduled"), scene.scheduler.used) == ([], {"a"})

    play(scenario)


def test_a_removed_replica_does_not_count_for_min_replicas(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, settings=NO_RESTARTS | {"lighthouse.min_replicas": 2}) as scene:
            scene.all.scale(2)
            scene.end_training(0, KILLED)
            await until(lambda: scene.run.run_attempt.restore_request or scene.events("replica_retired"))
            assert scene.events("replica_retired") == []

    play(scenario)


def test_a_slot_that_is_removed_and_added_at_once_starts_after_its_replica_has_ended(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.all.scale(1)
            scene.all.scale(3)
            await scene.until_training(0, 1, 2)
            assert (scene.story(1, "replica_added"), scene.all.is_changing) == ([], True)
            scene.commit()
            scene.end_training(1)
            await scene.until_on(1, "d")
            assert data_changes(scene) == [("removed", 1), ("added", 2), ("vacated", 1), ("added", 1)]
            assert [(one.number, one.joining, one.added_in) for one in scene.on("d").incarnations] == [(1, True, 4)]
            scene.commit()
            assert (scene.live.revision.replicas, scene.live.config.orchestrator.replicas) == ((0, 1, 2), 3)
            assert not scene.all.is_changing

    play(scenario)


@pytest.mark.parametrize("reason", ["a later scale", "the run stops", "a replica has finished"])
def test_a_slot_that_was_to_be_added_again_stays_out(tmp_path: Path, reason: str) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path) as scene:
            scene.all.scale(1)
            scene.all.scale(2)
            if reason == "a later scale":
                scene.all.scale(1)
            elif reason == "the run stops":
                scene.run.draining = True
            else:
                scene.end_training(0, TrainResult.FINISHED)
            scene.end_training(1)
            while not any(task.result().state is ReplicaState.STOPPED for task in await scene.all.take_ended(None)):
                pass
            assert scene.events("replica_added") == []

    play(scenario)


def test_a_resumed_run_begins_with_the_replicas_of_its_history(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, history=ConfigHistory(changes={REPLICAS: [2, 3]})) as scene:
            assert (scene.in_state(ReplicaState.RUNNING), scene.all.wanted) == ([0, 1, 2], 3)
            assert scene.registry.changes == []

    play(scenario)


def test_a_replica_that_was_given_up_for_its_host_returns_on_another(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc", NO_RESTARTS) as scene:
            await give_up(scene, 1)
            await until(lambda: scene.scheduler.waiting == ["replica_1"])
            assert (scene.in_state(ReplicaState.FAILED), scene.scheduler.free) == ([1], ["b"])
            scene.scheduler.add("d")
            await scene.until_on(1, "d")
            assert [event["reason"] for event in scene.events("replica_added")] == ["hosts"]
            assert data_changes(scene) == [("vacated", 1), ("added", 1)]

            await give_up(scene, 1)
            await until(lambda: scene.scheduler.waiting == ["replica_1"])
            assert scene.scheduler.free == ["b", "d"]

    play(scenario)


def test_a_faulty_host_that_the_scheduler_cannot_avoid_is_given_back(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc", NO_RESTARTS) as scene:
            scene.scheduler.can_avoid = False
            await give_up(scene, 1)
            await until(lambda: scene.scheduler.granted.count("b") >= 3)
            assert scene.events("replica_added") == []
            scene.scheduler.add("d")
            await scene.until_on(1, "d")
            assert scene.scheduler.free == ["b"]

    play(scenario)


def test_a_lost_host_that_answers_again_will_do(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc", NO_RESTARTS) as scene:
            await give_up(scene, 1, HOST_LOST)
            await scene.until_on(1, "b")
            assert scene.story(1, "replica_retired", "replica_added") == [
                ("replica_retired", 0),
                ("replica_added", None),
            ]

    play(scenario)


def test_a_replica_that_was_given_up_for_its_program_returns_only_on_scale_and_with_all_restarts(tmp_path) -> None:
    async def scenario() -> None:
        settings = NO_RESTARTS | {"recovery.restarts_in_place": 1, "scheduler.cool_down_s": 0.0}
        async with LiveScene(tmp_path, settings=settings) as scene:
            scene.end_training(1, replace(KILLED, step=1))
            await give_up(scene, 1, KILLED)
            await scene.settle()
            assert (scene.in_state(ReplicaState.FAILED), scene.scheduler.granted) == ([1], ["a", "b", "c"])
            scene.all.scale(3)
            await scene.until_on(1, "d")
            scene.end_training(1, KILLED)
            await until(lambda: scene.on("d").calls.count("train") == 2)

    play(scenario)


@pytest.mark.parametrize(("replicas", "training"), [(2, [0, 2]), (3, [0, 1, 2])])
def test_scale_ends_the_wait_for_other_hosts(tmp_path: Path, replicas: int, training: list[int]) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc", NO_RESTARTS) as scene:
            await give_up(scene, 1)
            await until(lambda: scene.scheduler.waiting == ["replica_1"])
            scene.all.scale(replicas)
            await scene.until_training(*training)
            await until(lambda: not scene.scheduler.waiting)
            scene.scheduler.add("d")
            await scene.settle()
            assert (scene.in_state(ReplicaState.RUNNING), "d" in scene.scheduler.granted) == (training, False)

    play(scenario)


def test_no_replica_returns_to_a_run_that_stops(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with LiveScene(tmp_path, "abc", NO_RESTARTS) as scene:
            await give_up(scene, 1)
            await until(lambda: scene.scheduler.waiting == ["replica_1"])
            scene.run.draining = True
            scene.scheduler.add("d")
            await until(lambda: "d" in scene.scheduler.granted and "d" in scene.scheduler.free)
            assert scene.events("replica_added") == []

    play(scenario)
