"""What a host does by itself when one of its ranks fails. The processes are fakes, and the registry is real."""

import asyncio
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.config import OrchestratorConfig, RunConfig
from elastic_train.events import read_all
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.replica import rank_supervisor
from elastic_train.replica.log_segments import Segment
from elastic_train.replica.rank_supervisor import RankSupervisor
from tests.support.ranks import make_incarnation
from tests.support.scene import play

TOKEN = "0123456789abcdef"


class SlowToDie:
    """Stands in for ``Procs``. Its ranks train for ever, get no warning, and die when the test lets them."""

    identities = watches = ()

    def __init__(self) -> None:
        self.killed, self.dead = asyncio.Event(), asyncio.Event()
        self._pending = SimpleNamespace(call_one=lambda *_: asyncio.Future())
        prepare = SimpleNamespace(call_one=lambda: asyncio.sleep(0, SimpleNamespace(port=1, archive="")))
        trainers = SimpleNamespace(slice=lambda gpus: SimpleNamespace(prepare=prepare, train=self._pending))
        self.mesh = SimpleNamespace(spawn=lambda *_: trainers)

    async def wait_until_started(self) -> None: ...

    def drain_actor(self, local_rank: int) -> Any:
        return SimpleNamespace(warned=self._pending)

    async def end(self) -> None:
        self.killed.set()
        await self.dead.wait()


@pytest.mark.parametrize(("hosts", "ended"), [(("a",), {0: 3}), (("a", "b"), {})])
def test_failure_returns_before_the_ranks_are_dead_and_only_a_single_host_reports_their_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: tuple[str, ...], ended: dict[int, int]
) -> None:
    procs = SlowToDie()
    monkeypatch.setattr(rank_supervisor, "Procs", lambda *_: procs)
    monkeypatch.setattr(rank_supervisor, "is_importing", lambda: False)

    async def scenario() -> None:
        supervisor, client = RankSupervisor(0, segment), RegistryClient(registry.url, TOKEN)
        incarnation = make_incarnation(
            config=RunConfig(orchestrator=OrchestratorConfig(procs_per_replica=len(hosts))),
            run_dir=tmp_path,
            number=3,
            joining=True,
            lighthouse="",
            hosts=hosts,
            registry=registry.url,
            token=TOKEN,
        )
        assert await supervisor.restart(incarnation, handle=None) == 1
        supervisor.detector.report(0, "exception", "ValueError: bad", "")
        earlier_tasks = asyncio.all_tasks()

        failure = await supervisor.train(late=False)

        assert (failure.cause, failure.host) == ("exception", "a")
        assert await supervisor.wait_for_warning() is None
        await procs.killed.wait()
        assert client.fetch_membership().ended == {}
        procs.dead.set()
        await asyncio.gather(*asyncio.all_tasks() - earlier_tasks)
        assert client.fetch_membership().ended == ended
        assert [event["event"] for event in read_all(segment.paths.events)] == ["procs_started"]
        await supervisor.shut_down(0.0)

    with closing(RegistryServer("127.0.0.1", 0, TOKEN)) as registry, closing(Segment(tmp_path, 0)) as segment:
        play(scenario)
