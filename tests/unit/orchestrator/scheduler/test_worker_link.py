"""Where the workers of a job call, by real connections."""

import asyncio
from collections.abc import Callable

import pytest

from elastic_train.orchestrator.scheduler.worker_link import ConnectedWorker, WorkerRendezvous, rendezvous_address

TIMEOUT_S = 60.0


async def call(rendezvous: WorkerRendezvous, line: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", rendezvous.port)
    writer.write(line.encode())
    return reader, writer


async def opened() -> WorkerRendezvous:
    rendezvous = WorkerRendezvous()
    await rendezvous.open("127.0.0.1", 0)
    return rendezvous


def test_all_hosts_of_a_job_are_there_once_each_has_called() -> None:
    async def scene() -> list[ConnectedWorker]:
        rendezvous = await opened()
        party = rendezvous.expect("job-1", 2)
        writers = []
        for part in (1, 0):
            _, writer = await call(rendezvous, f"call {rendezvous.token} job-1 {part} 10.0.0.{part} node{part}\n")
            writers.append(writer)
        workers = await asyncio.wait_for(party.complete(), TIMEOUT_S)
        for writer, caller in zip(writers, workers, strict=True):
            writer.close()
            caller.link.close()
        rendezvous.close()
        return workers

    assert [(caller.host, caller.address) for caller in asyncio.run(scene())] == [
        ("node0", "10.0.0.0"),
        ("node1", "10.0.0.1"),
    ]


@pytest.mark.parametrize(
    "line",
    [
        lambda token: "call wrong job-1 0 10.0.0.1 node\n",
        lambda token: f"call {token} job-2 0 10.0.0.1 node\n",
        lambda token: f"call {token} job-1 1 10.0.0.1 node\n",
        lambda token: f"call {token} job-1 0 nowhere node\n",
        lambda token: "GET / HTTP/1.1\n",
        lambda token: "x" * 5000,
    ],
    ids=["secret", "job", "part", "address", "stranger", "endless"],
)
def test_an_unexpected_worker_is_turned_away(line: Callable[[str], str]) -> None:
    async def scene() -> tuple[bytes, list[ConnectedWorker]]:
        rendezvous = await opened()
        party = rendezvous.expect("job-1", 1)
        reader, writer = await call(rendezvous, line(rendezvous.token))
        try:
            said = await asyncio.wait_for(reader.read(), TIMEOUT_S)
        except ConnectionResetError:
            # What was left unread ends a connection like this.
            said = b""
        writer.close()
        rendezvous.close()
        return said, party.workers

    assert asyncio.run(scene()) == (b"", [])


def test_a_part_has_one_host() -> None:
    async def scene() -> list[ConnectedWorker]:
        rendezvous = await opened()
        party = rendezvous.expect("job-1", 1)
        _, first = await call(rendezvous, f"call {rendezvous.token} job-1 0 10.0.0.1 first\n")
        await asyncio.wait_for(party.complete(), TIMEOUT_S)
        reader, second = await call(rendezvous, f"call {rendezvous.token} job-1 0 10.0.0.2 second\n")
        assert await asyncio.wait_for(reader.read(), TIMEOUT_S) == b""
        for writer in (first, second):
            writer.close()
        party.workers[0].link.close()
        rendezvous.close()
        return party.workers

    assert [caller.host for caller in asyncio.run(scene())] == ["first"]


def test_it_never_listens_on_all_addresses() -> None:
    with pytest.raises(OSError, match="bind"):
        asyncio.run(WorkerRendezvous().open("203.0.113.1", 0))


def test_a_caller_is_told_the_address_as_a_url_has_it() -> None:
    assert rendezvous_address("fe80::1", 7) == "[fe80::1]:7"
