"""What a living run answers to a request to let a replica go."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from elastic_train.events import read_all
from elastic_train.lifecycle import ReplicaLifecycle, ReplicaState
from elastic_train.orchestrator.manager import OrchestrationManager
from tests.support.contexts import context_in


def asked(folder: Path, replica: int, state: ReplicaState) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """The answer of a run whose replicas are all in that state, and what it has written."""
    context = context_in(folder)
    manager = OrchestrationManager(context, "run")
    for slot in manager._slots:
        slot.lifecycle = ReplicaLifecycle(state)

    async def answer() -> dict[str, Any]:
        try:
            return await manager._answer({"op": "drain", "replica": replica})
        finally:
            await manager._control.close()

    return asyncio.run(answer()), read_all(folder / "events.jsonl")


def test_a_replica_that_trains_is_let_go_and_the_log_records_the_request(tmp_path: Path) -> None:
    reply, events = asked(tmp_path, 1, ReplicaState.RUNNING)
    assert reply == {"ok": True, "text": "replica 1 leaves at its next sync, and is then started again"}
    assert [(event["event"], event["replica"]) for event in events] == [
        ("control", 1),
        ("drain_started", 1),
        ("replica_state", 1),
    ]
    assert events[-1]["to"] == "DRAINING"


@pytest.mark.parametrize(
    ("replica", "state", "text"),
    [
        (2, ReplicaState.RUNNING, "there are 2 replicas, counted from 0"),
        (0, ReplicaState.HEALING, "replica 0 is HEALING and cannot be asked to leave now"),
    ],
)
def test_one_that_cannot_leave(tmp_path: Path, replica: int, state: ReplicaState, text: str) -> None:
    reply, events = asked(tmp_path, replica, state)
    assert reply == {"ok": False, "text": text}
    assert "drain_started" not in [event["event"] for event in events]
