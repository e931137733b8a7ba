"""What a host does by itself when a rank fails or is warned. The processes are fakes, and the registry is real."""

import asyncio
import os
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_train.config import OrchestratorConfig, RunConfig, load_config
from elastic_train.events import read_all
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.replica import rank_supervisor
from elastic_train.replica.health.failure import ReplicaFailure
from elastic_train.replica.log_segments import Segment
from elastic_train.replica.rank_supervisor import RankSupervisor
from tests.support.event_logs import named
from tests.support.ranks import make_incarnation
from tests.support.scene import play

TOKEN = "0123456789abcdef"


class SlowToDie:
    """Stands in for ``Procs``. Its ranks train for ever, and are warned or die when the test lets them."""

    process_ids = watches = ()

    def __init__(self) -> None:
        self.killed, self.dead = asyncio.Event(), asyncio.Event()
        self.warned, self.drains = asyncio.Event(), asyncio.Queue()
        self._pending = SimpleNamespace(call_one=lambda *_: asyncio.Future())
        prepare = SimpleNamespace(call_one=lambda: asyncio.sleep(0, SimpleNamespace(port=1, archive="")))
        trainers = SimpleNamespace(slice=lambda gpus: SimpleNamespace(prepare=prepare, train=self._pending))
        self.mesh = SimpleNamespace(spawn=lambda *_: trainers)

    async def wait_until_started(self) -> None: ...

    def drain_actor(self, local_rank: int) -> Any:
        return SimpleNamespace(wait_for_warning=SimpleNamespace(call_one=self.warned.wait))

    async def drain(self, within_s: float) -> None:
        self.drains.put_nowait(within_s)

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
        assert failure.detected_at >= read_all(segment.paths.events)[0]["t"]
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


@pytest.mark.parametrize(("hosts", "host_index"), [(("a",), 0), (("a", "b"), 0), (("a", "b"), 1)])
def test_host_of_rank_0_drains_once_without_the_controller_and_others_pass_their_warning_on(
    tmp_path, monkeypatch, hosts, host_index
):
    procs = SlowToDie()
    procs.warned.set()
    monkeypatch.setattr(rank_supervisor, "Procs", lambda *_: procs)
    monkeypatch.setattr(rank_supervisor, "is_importing", lambda: False)
    config = RunConfig(orchestrator=OrchestratorConfig(procs_per_replica=len(hosts)))
    grace_s = config.recovery.preemption_grace_s

    async def scenario() -> None:
        supervisor = RankSupervisor(0, segment)
        await supervisor.restart(
            make_incarnation(config=config, run_dir=tmp_path, hosts=hosts, host_index=host_index), None
        )
        training = asyncio.ensure_future(supervisor.train(late=False))
        if host_index == 0:
            assert await procs.drains.get() == grace_s
            await supervisor.drain_for_preemption(procs, warned_rank=1)
        else:
            assert await supervisor.wait_for_warning() == 1
        assert procs.drains.empty()
        training.cancel()
        procs.dead.set()
        await supervisor.kill_earlier_incarnations()
        await supervisor.shut_down(0.0)

    with closing(Segment(tmp_path, 0)) as segment:
        play(scenario)
        drains = named(read_all(segment.paths.events), "drain_started")

    expected = [] if host_index else [(0, grace_s, "preempted")]
    assert [(event["rank"], event["within_s"], event["cause"]) for event in drains] == expected


def test_ranks_that_are_killed_on_request_are_not_logged_as_a_failure(tmp_path, monkeypatch, caplog):
    procs = SlowToDie()
    procs.dead.set()
    monkeypatch.setattr(rank_supervisor, "Procs", lambda *_: procs)
    monkeypatch.setattr(rank_supervisor, "is_importing", lambda: False)

    async def scenario() -> None:
        supervisor = RankSupervisor(0, segment)
        await supervisor.restart(make_incarnation(run_dir=tmp_path), None)
        training = asyncio.ensure_future(supervisor.train(late=False))
        await asyncio.sleep(0)
        await supervisor.kill_earlier_incarnations()
        supervisor.detector.report(0, "exception", "a peer rank is gone", "")

        assert (await training).detected_at is None
        assert "has failed" not in caplog.text
        await supervisor.shut_down(0.0)

    with closing(Segment(tmp_path, 0)) as segment:
        play(scenario)


def test_failed_spawn_is_logged_with_the_hosts_name_and_time(tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise OSError("no more processes")

    monkeypatch.setattr(rank_supervisor, "Procs", refuse)
    monkeypatch.setattr(rank_supervisor, "is_importing", lambda: False)

    async def scenario() -> None:
        supervisor = RankSupervisor(0, segment)
        failure = await supervisor.restart(make_incarnation(run_dir=tmp_path, hosts=("a",)), None)

        assert (failure.cause, failure.host) == ("proc_exit", "a")
        assert failure.detected_at >= caplog.records[0].created
        assert "incarnation 0 has failed: proc_exit" in caplog.text
        await supervisor.shut_down(0.0)

    with closing(Segment(tmp_path, 0)) as segment:
        play(scenario)


@pytest.mark.parametrize(
    ("hosts", "rank", "host"), [(("a",), None, "a"), (("a", "b"), 0, "a"), (("a", "b"), None, None)]
)
def test_a_host_is_not_blamed_for_ranks_that_may_wait_for_another_host(tmp_path, hosts, rank, host):
    config = RunConfig(orchestrator=OrchestratorConfig(procs_per_replica=4, hosts_per_replica=len(hosts)))
    incarnation = make_incarnation(config=config, run_dir=tmp_path, hosts=hosts)
    hang = ReplicaFailure(cause="hang", rank=rank, step=7, error="made no progress")

    assert rank_supervisor._record_failure(incarnation, hang).host == host


@pytest.mark.parametrize(
    ("script", "signal", "out_of_memory", "record"),
    [
        (True, "SIGKILL", None, ""),
        (True, "SIGKILL", True, "7"),
        (True, "SIGSEGV", None, "7"),
        (False, "SIGKILL", None, "7"),
    ],
)
def test_a_plain_kill_blames_no_sample_of_a_script(tmp_path: Path, script, signal, out_of_memory, record) -> None:
    flags = {"job.script": '["train.py"]'} if script else {}
    incarnation = make_incarnation(config=load_config(Path(os.devnull), flags, {}).config, run_dir=tmp_path)
    supervisor = RankSupervisor(0, Segment(tmp_path, 0, ""))
    supervisor.detector = SimpleNamespace(silence_s=lambda rank: 0.0, data_record=lambda rank: "7")
    failure = ReplicaFailure(cause="signal", rank=0, step=3, error="", signal=signal, out_of_memory=out_of_memory)

    assert asyncio.run(supervisor._collect_evidence(incarnation, failure)).record == record
