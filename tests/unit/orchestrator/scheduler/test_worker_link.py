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
    async def scenario() -> list[ConnectedWorker]:
        rendezvous = await opened()
        job = rendezvous.expect("job-1", 2)
        writers = []
        for host_index in (1, 0):
            _, writer = await call(
                rendezvous, f"call {rendezvous.token} job-1 {host_index} 10.0.0.{host_index} node{host_index}\n"
            )
            writers.append(writer)
        workers = await asyncio.wait_for(job.complete(), TIMEOUT_S)
        for writer, worker in zip(writers, workers, strict=True):
            writer.close()
            worker.link.close()
        rendezvous.close()
        return workers

    assert [(worker.host, worker.address) for worker in asyncio.run(scenario())] == [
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
    async def scenario() -> tuple[bytes, list[ConnectedWorker]]:
        rendezvous = await opened()
        job = rendezvous.expect("job-1", 1)
        reader, writer = await call(rendezvous, line(rendezvous.token))
        try:
            response = await asyncio.wait_for(reader.read(), TIMEOUT_S)
        except ConnectionResetError:
            # What was left unread ends a connection like this.
            response = b""
        writer.close()
        rendezvous.close()
        return response, job.workers

    assert asyncio.run(scenario()) == (b"", [])


def test_a_second_worker_with_the_same_index_is_rejected() -> None:
    async def scenario() -> list[ConnectedWorker]:
        rendezvous = await opened()
        job = rendezvous.expect("job-1", 1)
        _, first = await call(rendezvous, f"call {rendezvous.token} job-1 0 10.0.0.1 first\n")
        await asyncio.wait_for(job.complete(), TIMEOUT_S)
        reader, second = await call(rendezvous, f"call {rendezvous.token} job-1 0 10.0.0.2 second\n")
        assert await asyncio.wait_for(reader.read(), TIMEOUT_S) == b""
        for writer in (first, second):
            writer.close()
        job.workers[0].link.close()
        rendezvous.close()
        return job.workers

    assert [worker.host for worker in asyncio.run(scenario())] == ["first"]


def test_the_rendezvous_binds_only_the_given_address() -> None:
    with pytest.raises(OSError, match="bind"):
        asyncio.run(WorkerRendezvous().open("203.0.113.1", 0))


def test_an_ipv6_rendezvous_address_has_brackets() -> None:
    assert rendezvous_address("fe80::1", 7) == "[fe80::1]:7"
