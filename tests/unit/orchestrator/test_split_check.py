"""The controller reports living replicas whose commits differ, once for each split."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from elastic_train.config import DilocoConfig, RunConfig
from elastic_train.lighthouse.members import Membership
from elastic_train.orchestrator import split_check
from elastic_train.orchestrator.manager import OrchestrationManager
from elastic_train.orchestrator.split_check import SplitCheck
from tests.support.scene import Scene, play
from tests.support.waiting import until
from tests.support.walkthrough import sync


class Registry:
    """A client whose copy of the membership is stale until it is refreshed."""

    def __init__(self) -> None:
        self.membership = Membership()
        self.ended: dict[int, int] = {}
        self.answers = True
        self.requests = 0

    def refresh(self) -> bool:
        self.requests += 1
        if answers := self.answers:
            self.membership = Membership(ended=dict(self.ended))
        return answers


class SplitScene(Scene):
    def __init__(self, folder: Path, **given: Any) -> None:
        super().__init__(folder, **given)
        self.registry = vars(self.run)["registry_client"] = Registry()

    def follow(self) -> SplitCheck:
        check = SplitCheck(self.run)
        self.run.log.subscribe(check.on_event)
        return check

    def commit(self, commits: str) -> None:
        """Log commits such as `0:2a`: slot, outer step and hash. They were made in the order of their hashes."""
        for slot, _, step, anchor_hash in map(tuple, commits.split()):
            self.run.log.append(
                sync(10.0 * ord(anchor_hash) + int(step), int(slot), int(step), [], 0.0) | {"anchor_hash": anchor_hash}
            )

    @property
    def splits(self) -> list[tuple[int, list[int], list[str]]]:
        return [(event["outer_step"], event["replicas"], event["hashes"]) for event in self.events("run_split")]


@pytest.mark.parametrize(
    ("commits", "dead", "steps"),
    [
        pytest.param("0:1a 1:1a 1:2b 0:2b", [], [], id="agreement"),
        pytest.param("0:2a 1:2b", [0], [], id="committed anew"),
        pytest.param("1:2b 0:2a", [0], [], id="the dead one is merged last"),
        pytest.param("0:2a 2:2a 1:2b", [0], [2], id="another holder lives"),
        pytest.param("0:2a 1:2b 2:2c", [0], [2], id="the survivors differ"),
        pytest.param("0:2a 0:2b", [], [], id="one replica"),
        pytest.param("0:2a 0:3a 0:5a 1:2b 1:3b 1:4b 1:5b", [], [2], id="a long split"),
        pytest.param("0:2a 1:2a 2:2b 3:2b 0:3a 1:3a 0:4a 2:4b 3:4b", [], [2], id="two against two"),
        pytest.param("0:2a 0:3a 0:4a 1:2b 1:3c 0:3c 1:4c 0:4c", [], [2], id="the longer branch is discarded"),
        pytest.param("0:2a 1:2b 0:3c 1:3c 0:4a 1:4b", [], [2, 4], id="two splits"),
    ],
)
@pytest.mark.parametrize("at_once", [False, True])
def test_each_split_among_the_living_is_logged_once(
    tmp_path: Path, commits: str, dead: list[int], steps: list[int], at_once: bool
) -> None:
    async def scenario() -> None:
        scene = SplitScene(tmp_path)
        check = scene.follow()
        scene.registry.ended = dict.fromkeys(dead, 0)
        for some in [commits] if at_once else commits.split():
            scene.commit(some)
            await check.finish()
        assert [step for step, _, _ in scene.splits] == steps

    play(scenario)


@pytest.mark.parametrize(
    ("commits", "dead", "settings", "steps"),
    [
        pytest.param("0:2a 0:3a 1:2b 1:3b", [0], {}, [20], id="two syncs are made again"),
        pytest.param("0:2b 0:3b 1:2a 2:2a 1:3a", [1, 2], {}, [20], id="the dead are merged last"),
        pytest.param("0:2a 2:3a 1:2b 1:3b", [0, 2], {}, [20], id="a joiner went on with it"),
        pytest.param("0:2a 1:2b 1:3b 2:3c", [0, 1], {}, [20, 40], id="twice"),
        pytest.param("0:2a 1:2b 1:3b 2:2c 2:3c", [0, 1], {}, [20, 20], id="twice to one step"),
        pytest.param("0:2a 1:2a 1:3b", [0], {}, [], id="a survivor had it"),
        pytest.param("2:2a 1:2b 0:2a", [0], {}, [], id="a split"),
        pytest.param("0:2a 1:2b", [0], {"averaging": "gradients"}, [], id="gradients"),
        pytest.param("0:2a 1:2b", [0], {"engine": "torchft"}, [], id="torchft"),
    ],
)
def test_syncs_that_were_lost_with_their_holders_are_logged_once(
    tmp_path: Path, commits: str, dead: list[int], settings: dict[str, str], steps: list[int]
) -> None:
    async def scenario() -> None:
        scene = SplitScene(tmp_path, config=RunConfig(diloco=DilocoConfig(sync_every=20, **settings)))
        check = scene.follow()
        scene.registry.ended = dict.fromkeys(dead, 0)
        for commit in commits.split():
            scene.commit(commit)
            await check.finish()
        assert [event["inner_step"] for event in scene.events("syncs_lost")] == steps

    play(scenario)


def test_a_split_after_a_restore_is_a_new_one(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SplitScene(tmp_path)
        check = scene.follow()
        for commits in ("0:3a 1:3b", "1:2c 0:2d"):
            scene.commit(commits)
            await check.finish()
            scene.run.log.emit("run_restored", outer_step=1, inner_step=20, replicas=[0, 1])
        assert scene.splits == [(3, [0, 1], ["a", "b"]), (2, [1, 0], ["c", "d"])]

    play(scenario)


def test_the_verdict_waits_for_the_registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(split_check, "_RETRY_S", 0.0)

    async def scenario() -> None:
        scene = SplitScene(tmp_path)
        judging = asyncio.ensure_future(scene.follow().keep_judging())
        scene.registry.answers, scene.registry.ended = False, {0: 0}
        scene.commit("0:2a 1:2b 1:3c 2:3d")
        await until(lambda: scene.registry.requests > 1)
        scene.registry.answers = True
        await until(lambda: bool(scene.splits))
        assert scene.splits == [(3, [1, 2], ["c", "d"])]
        assert not judging.done()

    play(scenario)


def test_the_manager_judges_while_the_run_trains_and_at_its_end(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = SplitScene(tmp_path)
        manager: Any = OrchestrationManager(scene.run, "run")
        for_ever = asyncio.Event().wait
        manager._lighthouse.start, manager._lighthouse.supervise = lambda: asyncio.sleep(0), for_ever
        for slot in manager._slots:
            slot.run = for_ever
        training = asyncio.ensure_future(manager._train())
        scene.commit("0:2a 1:2b")
        await until(lambda: bool(scene.splits))
        training.cancel()

        scene.registry.answers = False
        scene.commit("0:3c 1:3c 0:4d 1:4e")
        await manager._shut_down(0.0)
        assert [step for step, _, _ in scene.splits] == [2, 4]

    play(scenario)
