"""Requests to a rank that dies before it answers. Monarch's call then waits for ever."""

import asyncio
import inspect
from functools import partial
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from elastic_train.config.fault_spec import FaultSpec
from elastic_train.replica.actor import ReplicaActor
from tests.support.programs import running

END_S = 20


@pytest.mark.parametrize("answers", [False, True])
@pytest.mark.parametrize(
    ("name", "argument"), [("leave", 60.0), ("make_up", 3), ("inject", FaultSpec.parse("0.0@0/step:kill"))]
)
def test_they_end_with_the_rank(name: str, argument: object, answers: bool) -> None:
    with running("input()") as rank:

        async def call(_: object) -> bool:
            if not answers:
                rank.kill()
                await asyncio.Event().wait()
            return True

        endpoint = SimpleNamespace(call_one=call)
        procs = SimpleNamespace(
            identities=[(rank.pid, psutil.Process(rank.pid).create_time())],
            drain=call,
            drain_actor=lambda place: SimpleNamespace(make_up=endpoint),
            process_actor=lambda place: SimpleNamespace(arm=endpoint),
        )
        actor: Any = SimpleNamespace(_ranks=SimpleNamespace(procs=procs, incarnation=SimpleNamespace(ranks=range(1))))
        actor._ask_rank = partial(ReplicaActor._ask_rank, actor)
        request = inspect.unwrap(getattr(ReplicaActor, name)._method)

        reply = asyncio.run(asyncio.wait_for(request(actor, argument), END_S))

    assert reply is (None if name == "make_up" else answers)
