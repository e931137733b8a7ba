"""The ReplicaActors of a replica on two hosts as one. The test plays the actors."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.config import OrchestratorConfig, RunConfig
from elastic_train.config.fault_spec import FaultSpec
from elastic_train.orchestrator import actor_group as module
from elastic_train.orchestrator.actor_group import ReplicaActorGroup
from elastic_train.orchestrator.actor_handle import ReplicaActorLost
from elastic_train.replica.actor import ReplicaActor
from elastic_train.replica.health.failure import ProcessEnd, ReplicaFailure
from elastic_train.replica.incarnation import Incarnation, SaveResult, TrainResult
from elastic_train.replica.segments import SegmentRecords

END_S = 60
PORT = 4711
KILLED = ReplicaFailure(cause="signal", rank=1, step=9, error="killed by SIGKILL", signal="SIGKILL")
CUT = ReplicaFailure(cause="comm_error", rank=0, step=9, error="connection reset", doubt=2)
LOST = ReplicaActorLost(ProcessEnd(cause="host_lost", error="is lost with its host b"), "lost")


class Actor:
    """One ReplicaActor. What it answers to an endpoint is set beforehand, or comes when the test says so."""

    def __init__(self, name: str, told: list[str]) -> None:
        self.name = name
        self.actor = SimpleNamespace(**{endpoint: endpoint for endpoint in vars(ReplicaActor)})
        self.last_heartbeat_at: float | None = 1.0
        self.closes = True
        self.asked: list[tuple[Any, ...]] = []
        self._told = told
        self._answers: dict[str, asyncio.Future[Any]] = {}

    def answers(self, endpoint: str, answer: Any) -> None:
        future = self._answers.setdefault(endpoint, asyncio.get_running_loop().create_future())
        if isinstance(answer, Exception):
            future.set_exception(answer)
        else:
            future.set_result(answer)

    async def call(self, endpoint: str, *arguments: Any) -> Any:
        self.asked.append((endpoint, *arguments))
        if endpoint in ("kill_earlier_incarnations", "end_incarnation", "make_standby"):
            self._told.append(f"{self.name} {endpoint}")
            self._answers.setdefault(endpoint, asyncio.get_running_loop().create_future())
            if not self._answers[endpoint].done():
                return None
        waiting = self._answers.setdefault(endpoint, asyncio.get_running_loop().create_future())
        return await asyncio.shield(waiting)

    async def call_with_timeout(self, endpoint: str, *arguments: Any) -> Any:
        self.asked.append((endpoint, *arguments))
        if endpoint == "read_segment":
            return SegmentRecords(events=[], metrics=[], offsets=arguments[0])
        return True

    async def call_via_port(self, method: Any, *arguments: Any, takes_s: float = 0.0) -> Any:
        return await (self.call if takes_s else self.call_with_timeout)(method.__name__, *arguments)

    async def prepare(self, incarnation: Incarnation) -> Any:
        return await self.call("prepare", incarnation.number)

    async def close(self, grace_s: float) -> bool:
        self._told.append(f"{self.name} close")
        return self.closes

    def kill(self) -> None:
        self._told.append(f"{self.name} kill")

    async def stop(self) -> None:
        self._told.append(f"{self.name} stop")

    def was_asked(self, endpoint: str) -> list[tuple[Any, ...]]:
        return [question[1:] for question in self.asked if question[0] == endpoint]


class Scene:
    """A replica of four ranks on two hosts, or on one."""

    def __init__(self, hosts: int = 2) -> None:
        self.told: list[str] = []
        """What was told and asked, in order."""
        self.said: list[dict[str, Any]] = []
        self.actors = [Actor(name, self.told) for name in "ab"[:hosts]]
        parts: Any = self.actors
        self.actor_group = ReplicaActorGroup(
            parts,
            ranks=4,
            grace_s=7.0,
            emit=self._emit,
            report_end=self._report_end,
            before_build=lambda: asyncio.sleep(0),
        )
        self.incarnation = Incarnation(
            config=RunConfig(orchestrator=OrchestratorConfig(procs_per_replica=4, hosts_per_replica=hosts)),
            run_dir=Path("run"),
            slot=0,
            number=3,
            joining=True,
            lighthouse="http://127.0.0.1:1",
            hosts=tuple("ab"[:hosts]),
            fired_faults=frozenset(),
        )

    async def started(self) -> None:
        for actor in self.actors:
            actor.answers("prepare", PORT if actor.name == "a" else 0)
            actor.answers("build", None)
        assert await self.actor_group.start(self.incarnation) is None
        self.told.clear()
        self.said.clear()

    async def _emit(self, name: str, merge_timeout_s: float | None = None, /, **fields: Any) -> None:
        self.merge_timeout_s = merge_timeout_s
        self.told.append(name)
        self.said.append({"event": name, **fields})

    async def _report_end(self, number: int) -> None:
        self.told.append(f"ended {number}")


def play(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(END_S):
            await scenario()

    asyncio.run(bounded())


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


def test_all_parts_build_at_the_meeting_place_of_the_first_once_all_are_prepared() -> None:
    async def scenario() -> None:
        scene = Scene()
        first, second = scene.actors
        starting = asyncio.ensure_future(scene.actor_group.start(scene.incarnation))
        first.answers("prepare", PORT)
        await until(lambda: bool(second.was_asked("prepare")))
        assert first.was_asked("build") == []
        second.answers("prepare", 0)
        await until(lambda: bool(first.was_asked("build")) and bool(second.was_asked("build")))
        assert first.was_asked("build") == second.was_asked("build") == [(3, PORT)]
        first.answers("build", None)
        await asyncio.sleep(0)
        assert not scene.said
        second.answers("build", None)
        assert await starting is None
        assert scene.said == [{"event": "replica_ready"}]

    play(scenario)


def test_those_before_are_gone_from_all_hosts_before_it_is_reported_and_the_next_one_starts() -> None:
    async def scenario() -> None:
        scene = Scene()
        asking = asyncio.ensure_future(scene.actor_group.start(scene.incarnation))
        await until(lambda: bool(scene.actors[1].was_asked("prepare")))
        assert scene.told == ["a kill_earlier_incarnations", "b kill_earlier_incarnations", "ended 2"]
        asking.cancel()
        await asyncio.wait({asking})

    play(scenario)


def test_one_failure_is_told_once_and_ends_all_parts() -> None:
    async def scenario() -> None:
        scene = Scene()
        await scene.started()
        scene.actors[1].answers("train", KILLED)
        assert await scene.actor_group.train() == KILLED
        assert scene.told == ["failure_detected", "a end_incarnation", "b end_incarnation", "ended 3"]
        assert scene.said == [{"event": "failure_detected", **KILLED.fields()}]
        assert scene.merge_timeout_s is not None, "the other host may be lost"
        assert scene.actors[0].was_asked("end_incarnation") == [(3, KILLED)]

        for actor in scene.actors:
            actor.answers("identity", (1, 0.0))
            actor.answers("save", SaveResult(failure=KILLED))
        assert await scene.actor_group.save(True) == SaveResult(failure=KILLED)
        assert len(scene.said) == 1

    play(scenario)


def test_what_another_failure_explains_waits_for_that() -> None:
    async def scenario() -> None:
        scene = Scene()
        await scene.started()
        training = asyncio.ensure_future(scene.actor_group.train())
        scene.actors[0].answers("train", CUT)
        await asyncio.sleep(0.01)
        assert not training.done()
        scene.actors[1].answers("train", KILLED)
        assert await training == KILLED

    play(scenario)


def test_an_unexplained_failure_is_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_ROOT_CAUSE_WAIT_S", 0.01)

    async def scenario() -> None:
        scene = Scene()
        await scene.started()
        scene.actors[0].answers("train", CUT)
        assert await scene.actor_group.train() == CUT

    play(scenario)


def test_a_host_that_is_lost_explains_what_the_others_report_and_what_they_have_is_ended() -> None:
    async def scenario() -> None:
        scene = Scene()
        await scene.started()
        scene.actors[1].last_heartbeat_at = 5.0
        training = asyncio.ensure_future(scene.actor_group.train())
        scene.actors[0].answers("train", CUT)
        scene.actors[1].answers("train", LOST)
        with pytest.raises(ReplicaActorLost) as caught:
            await training
        assert caught.value is LOST
        assert scene.told == []
        assert scene.actor_group.lost_heartbeat_at == 5.0

        await scene.actor_group.close_survivors()
        assert scene.told == ["a close"]
        # The other one has said that nothing is left.
        scene.actors[0].last_heartbeat_at = 9.0
        assert scene.actor_group.last_heartbeat_at == 5.0

    play(scenario)


def test_the_end_is_not_told_while_a_part_may_live() -> None:
    async def scenario() -> None:
        scene = Scene()
        await scene.started()
        scene.actors[0].answers("train", KILLED)
        scene.actors[1].answers("end_incarnation", LOST)
        assert await scene.actor_group.train() == KILLED
        assert scene.told == ["failure_detected", "a end_incarnation", "b end_incarnation"]

        scene.told.clear()
        scene.actors[1].closes = False
        scene.actors[1].last_heartbeat_at = 2.0
        await scene.actor_group.close(0.0)
        assert scene.told == ["a close", "b close"]
        assert scene.actor_group.last_heartbeat_at == 2.0

        scene.told.clear()
        scene.actors[1].closes = True
        await scene.actor_group.close(0.0)
        assert scene.told == ["a close", "b close", "ended 3"]

        scene.told.clear()
        await scene.actor_group.close(0.0)
        assert scene.told == ["a close", "b close"]
        assert scene.actor_group.last_heartbeat_at is None

    play(scenario)


def test_all_parts_leave_alike_and_a_warning_on_any_host_reaches_rank_0() -> None:
    async def scenario() -> None:
        scene = Scene()
        await scene.started()
        training = asyncio.ensure_future(scene.actor_group.train())
        scene.actors[1].answers("wait_for_warning", 3)
        await until(lambda: bool(scene.actors[0].was_asked("leave")))
        assert scene.actors[0].was_asked("leave") == [(7.0,)]
        assert scene.actors[1].was_asked("leave") == []
        assert scene.said == [{"event": "drain_started", "rank": 3, "within_s": 7.0, "cause": "preempted"}]
        scene.actors[0].answers("train", TrainResult.LEFT)
        await asyncio.sleep(0)
        assert not training.done()
        scene.actors[1].answers("train", TrainResult.LEFT)
        assert await training is TrainResult.LEFT

    play(scenario)


def test_a_fault_goes_to_the_host_of_its_rank() -> None:
    async def scenario() -> None:
        scene = Scene()
        for rank in range(4):
            assert await scene.actor_group.inject(FaultSpec(replica=0, rank=rank, step=0, kind="kill"))
        asked = [[question[0].rank for question in actor.was_asked("inject")] for actor in scene.actors]
        assert asked == [[0, 1], [2, 3]]

    play(scenario)


def test_each_part_has_its_own_segment_and_news_of_one_do_not_ask_the_others_again() -> None:
    async def scenario() -> None:
        scene = Scene()
        written = await scene.actor_group.read_segment(1, (10, 20))
        assert written.offsets == (10, 20)
        assert scene.actors[0].was_asked("read_segment") == []

        for round_ in range(3):
            growing = asyncio.ensure_future(scene.actor_group.wait_for_segment_growth([(round_, 0), (0, 0)], 5.0))
            await until(lambda round_=round_: len(scene.actors[0].was_asked("wait_for_segment_growth")) > round_)  # type: ignore[misc]
            assert not growing.done()
            scene.actors[0].answers("wait_for_segment_growth", None)
            await growing
            del scene.actors[0]._answers["wait_for_segment_growth"]
        assert scene.actors[0].was_asked("wait_for_segment_growth") == [((0, 0), 5.0), ((1, 0), 5.0), ((2, 0), 5.0)]
        assert scene.actors[1].was_asked("wait_for_segment_growth") == [((0, 0), 5.0)]
        await scene.actor_group.stop()
        assert scene.told == ["a stop", "b stop"]

    play(scenario)


def test_a_wait_for_events_outlives_the_actors_that_would_have_told_it() -> None:
    async def scenario() -> None:
        scene = Scene()
        growing = asyncio.ensure_future(scene.actor_group.wait_for_segment_growth([(0, 0), (0, 0)], 5.0))
        await until(lambda: bool(scene.actors[1].was_asked("wait_for_segment_growth")))
        await scene.actor_group.stop()
        await asyncio.wait_for(growing, END_S)

    play(scenario)


def test_a_standby_is_gone_when_that_on_one_host_is() -> None:
    async def scenario() -> None:
        scene = Scene()
        await scene.actor_group.make_standby(0)
        assert scene.told == ["a make_standby", "b make_standby"]
        waiting = asyncio.ensure_future(scene.actor_group.wait_until_standby_gone(0))
        scene.actors[1].answers("wait_until_standby_gone", False)
        assert await waiting is False

    play(scenario)


def test_single_host_takes_the_same_path_and_waits_for_no_other_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_ROOT_CAUSE_WAIT_S", 2 * END_S)

    async def scenario() -> None:
        scene = Scene(hosts=1)
        (actor,) = scene.actors
        actor.answers("prepare", PORT)
        actor.answers("build", None)
        assert await scene.actor_group.start(scene.incarnation) is None
        actor.answers("wait_for_warning", None)
        actor.answers("train", CUT)
        assert await scene.actor_group.train() == CUT
        await scene.actor_group.close(0.0)
        assert actor.was_asked("leave") == []
        assert scene.told == [
            *("a kill_earlier_incarnations", "ended 2", "replica_ready"),
            *("failure_detected", "a end_incarnation", "ended 3", "a close"),
        ]
        assert scene.said == [{"event": "replica_ready"}, {"event": "failure_detected", **CUT.fields()}]
        assert scene.merge_timeout_s is None, "the failure follows all events of a host that has replied"

    play(scenario)


@pytest.mark.parametrize("request_", ["save", "finish_write", "evaluate"])
def test_idle_ranks_begin_no_collective_without_the_actor_of_another_host(request_: str) -> None:
    async def scenario() -> None:
        scene = Scene()
        first, second = scene.actors
        first.answers("identity", (1, 0.0))
        for endpoint in ("identity", request_):
            second.answers(endpoint, LOST)
        with pytest.raises(ReplicaActorLost):
            await getattr(scene.actor_group, request_)(*[True] * (request_ == "save"))
        assert first.was_asked(request_) == []

    play(scenario)


@pytest.mark.parametrize(("hosts", "kills"), [(1, []), (2, ["b kill"])])
def test_the_ranks_of_all_hosts_become_orphans_together(hosts: int, kills: list[str]) -> None:
    async def scenario() -> None:
        scene = Scene(hosts)
        scene.actors[0].answers("train", LOST)
        with pytest.raises(ReplicaActorLost):
            await scene.actor_group.train()
        assert (scene.actor_group.orphan_surviving_ranks(), scene.told) == (bool(kills), kills)

    play(scenario)
