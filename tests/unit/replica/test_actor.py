"""The ReplicaActor's endpoints, without Monarch."""

import asyncio
import inspect
import signal
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from elastic_train.config.fault_spec import FaultSpec
from elastic_train.replica.actor import ReplicaActor
from elastic_train.replica.health.process_watch import ProcessId
from elastic_train.replica.startup.fork_folder import SERVER_VARIABLE
from tests.support.programs import running

END_S = 20


@pytest.mark.parametrize("answers", [False, True])
@pytest.mark.parametrize(
    ("name", "argument"), [("leave", 60.0), ("make_up_evaluation", 3), ("inject", FaultSpec.parse("0.0@0/step:kill"))]
)
def test_requests_end_with_a_rank_that_dies_before_it_answers(name: str, argument: object, answers: bool) -> None:
    with running("input()") as rank:

        async def call(_: object) -> bool:
            if not answers:
                rank.kill()
                await asyncio.Event().wait()
            return True

        endpoint = SimpleNamespace(call_one=call)
        procs = SimpleNamespace(
            process_ids=[ProcessId.of(psutil.Process(rank.pid))],
            drain=call,
            drain_actor=lambda local_rank: SimpleNamespace(make_up=endpoint),
            process_actor=lambda local_rank: SimpleNamespace(arm=endpoint),
        )
        actor: Any = SimpleNamespace(
            _supervisor=SimpleNamespace(procs=procs, incarnation=SimpleNamespace(ranks=range(1)))
        )
        actor._call_rank = partial(ReplicaActor._call_rank, actor)
        request = inspect.unwrap(getattr(ReplicaActor, name)._method)

        reply = asyncio.run(asyncio.wait_for(request(actor, argument), END_S))

    assert reply is (None if name == "make_up_evaluation" else answers)


@pytest.mark.parametrize(("number", "status"), [(3, -signal.SIGKILL), (2, 0), (4, 0)])
def test_a_kill_ends_only_the_first_rank_of_that_incarnation(number: int, status: int) -> None:
    with running("input()") as first, running("input()") as second:
        procs = SimpleNamespace(process_ids=[ProcessId.of(psutil.Process(rank.pid)) for rank in (first, second)])
        actor = SimpleNamespace(_supervisor=SimpleNamespace(procs=procs, incarnation=SimpleNamespace(number=3)))

        asyncio.run(inspect.unwrap(ReplicaActor.kill._method)(actor, number))

        for rank in (first, second):
            rank.communicate("\n", timeout=END_S)
        assert (first.returncode, second.returncode) == (status, 0)


def test_a_host_without_a_fork_server_has_no_compile_archives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(SERVER_VARIABLE, raising=False)
    monkeypatch.setattr("elastic_train.replica.actor.redirect_output", lambda path: None)
    request = inspect.unwrap(ReplicaActor.list_compile_archives._method)

    assert asyncio.run(request(ReplicaActor(0, tmp_path), False)) == {}
