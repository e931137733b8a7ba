"""What a slot does about ranks whose ReplicaActor is gone."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.lighthouse.registry_client import RegistryClient
from elastic_train.orchestrator.slot import ReplicaSlot
from elastic_train.replica.segments import SegmentRecords
from tests.support.contexts import context_in

TOKEN = "0123456789abcdef"


@pytest.fixture
def registry() -> Iterator[RegistryServer]:
    server = RegistryServer("127.0.0.1", 0, TOKEN)
    yield server
    server.close()


@pytest.fixture
def rank() -> Iterator[subprocess.Popen[bytes]]:
    """A process that does not end by itself."""
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        yield process
        process.kill()


def slot_of_a_lost_actor(folder: Path, registry: str, number: int, *events: dict[str, Any]) -> ReplicaSlot:
    """Slot 1 in its incarnation ``number``; no ReplicaActor, which had told of ``events``."""
    context = context_in(folder, registry=registry, token=TOKEN)
    slot = ReplicaSlot(1, context, lambda slot: 1)
    slot._number = number
    slot._hosts.segments._append(SegmentRecords(events=list(events), metrics=[], offsets=(1, 0)))
    return slot


def procs_started(process: subprocess.Popen[bytes], incarnation: int) -> dict[str, Any]:
    created = psutil.Process(process.pid).create_time()
    return {
        "t": 0.0,
        "event": "procs_started",
        "replica": 1,
        "incarnation": incarnation,
        "pids": [process.pid],
        "created": [created],
        "standby": False,
    }


def test_ranks_without_an_actor_are_ended_and_then_known_to_be_dead(
    tmp_path: Path, registry: RegistryServer, rank: subprocess.Popen[bytes]
) -> None:
    slot = slot_of_a_lost_actor(tmp_path, registry.url, 2, procs_started(rank, 2))
    asyncio.run(slot.shut_down())
    assert rank.poll() is not None
    assert RegistryClient(registry.url, TOKEN).fetch_membership().ended == {1: 2}


def test_no_replica_is_called_dead_whose_processes_are_not_known(tmp_path: Path, registry: RegistryServer) -> None:
    slot = slot_of_a_lost_actor(tmp_path, registry.url, 0)
    asyncio.run(slot.shut_down())
    assert RegistryClient(registry.url, TOKEN).fetch_membership().ended == {}


def test_a_newer_incarnation_that_has_not_been_heard_of_is_not_called_dead(
    tmp_path: Path, registry: RegistryServer, rank: subprocess.Popen[bytes]
) -> None:
    slot = slot_of_a_lost_actor(tmp_path, registry.url, 2, procs_started(rank, 2))
    slot._number = 3
    asyncio.run(slot.shut_down())
    assert rank.poll() is not None
    assert RegistryClient(registry.url, TOKEN).fetch_membership().ended == {}


def test_the_highest_quorum_that_was_shown_is_known_to_the_next_run_attempt(tmp_path: Path) -> None:
    quorums = [
        {"t": 0.0, "event": "quorum_changed", "replica": 1, "incarnation": incarnation, "quorum_id": number}
        for incarnation, number in ((0, 41), (1, 42), (0, 40))
    ]
    slot = slot_of_a_lost_actor(tmp_path, "", 1, *quorums)
    assert slot._run.run_attempt.quorums_shown == 42
