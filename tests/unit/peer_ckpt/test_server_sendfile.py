"""Chunks that leave from shared memory without a copy: the same bytes, the same bounds, and never a mixture."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import closing

import pytest
import torch
import xxhash

from elastic_train.net.http_connection import HttpConnection
from elastic_train.orchestrator.certificates import Authority
from elastic_train.peer_ckpt.client import Donor, PeerClient
from elastic_train.peer_ckpt.layout import CHECKSUM_BYTES
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.system_calls import memfd_create
from tests.support.identities import TOKEN, identity
from tests.support.waiting import soon, wait_until

TIMEOUT_S = 30.0
ROOM = 64 << 20
STEP = 4
CHUNK_BYTES = 128 << 10
HOST = "127.0.0.1"
OTHER_HOST = "127.0.0.2"
"""Its clients connect from ``HOST``."""


@pytest.fixture
def ends() -> Iterator[tuple[HttpConnection, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        remote = socket.create_connection(listener.getsockname(), TIMEOUT_S)
        local, _ = listener.accept()
    with closing(HttpConnection(local)) as connection, remote:
        yield connection, remote


def read(connection: socket.socket, size: int) -> bytes:
    content = bytearray()
    while len(content) < size and (piece := connection.recv(size - len(content))):
        content += piece
    return bytes(content)


# -- a connection ------------------------------------------------------------------------------------------------------


def test_bytes_of_a_file_arrive_as_they_are(file: int, ends: tuple[HttpConnection, socket.socket]) -> None:
    connection, remote = ends
    content = torch.arange(3 << 20, dtype=torch.int32).numpy().tobytes()
    os.write(file, content)
    # More than the sockets hold, so that it has to wait for room.
    sender = threading.Thread(target=connection.send_file, args=(file, 5, len(content) - 9, soon(), TIMEOUT_S))
    sender.start()

    assert read(remote, len(content) - 9) == content[5:-4]
    sender.join()


def test_send_file_times_out_if_the_receiver_does_not_read(
    file: int, ends: tuple[HttpConnection, socket.socket]
) -> None:
    connection, _ = ends
    os.truncate(file, 64 << 20)

    with pytest.raises(TimeoutError):
        connection.send_file(file, 0, 64 << 20, soon(), 0.05)
    with pytest.raises(TimeoutError):
        connection.send_file(file, 0, 1, time.monotonic(), TIMEOUT_S)


def test_a_file_that_ends_too_early_is_an_error(file: int, ends: tuple[HttpConnection, socket.socket]) -> None:
    os.write(file, b"abc")
    with pytest.raises(OSError, match="ends at byte 3"):
        ends[0].send_file(file, 0, 4, soon(), TIMEOUT_S)


def test_a_blocked_sender_is_cut_off(file: int, ends: tuple[HttpConnection, socket.socket]) -> None:
    connection, remote = ends
    os.truncate(file, 64 << 20)
    failures: list[OSError] = []

    def send() -> None:
        try:
            connection.send_file(file, 0, 64 << 20, soon(), TIMEOUT_S)
        except OSError as error:
            failures.append(error)

    sender = threading.Thread(target=send)
    sender.start()
    assert read(remote, 1 << 20) == bytes(1 << 20)
    connection.cut_off()
    sender.join(TIMEOUT_S)

    assert [type(error) for error in failures] == [BrokenPipeError]


# -- a server ----------------------------------------------------------------------------------------------------------


def tensors() -> dict[str, dict[str, torch.Tensor]]:
    return {
        "outer": {
            "small": torch.arange(9.0),
            "anchor": torch.arange(500_000, dtype=torch.int32),
            "odd": torch.arange(100_001, dtype=torch.int16).view(torch.bfloat16),
        },
        "inner": {"step": torch.tensor(3.0), "nothing": torch.empty(0)},
    }


def state(memory: SharedMemory | None) -> Snapshot:
    sections = tensors()
    if memory is not None:
        sections = {
            section: {
                name: memory.allocate(tuple(tensor.shape), tensor.dtype).copy_(tensor)
                for name, tensor in by_name.items()
            }
            for section, by_name in sections.items()
        }
    return Snapshot({"outer_step": STEP}, sections)


def serve(snapshot: Snapshot, memory: SharedMemory | None, host: str = OTHER_HOST, **settings: object) -> PeerServer:
    server = PeerServer(
        host,
        TOKEN,
        lambda attempt, dead: {},
        memory=memory,
        part_bytes=CHUNK_BYTES,
        **settings,  # type: ignore[arg-type]
    )
    server.publish(snapshot)
    return server


def is_complete(sections: Mapping[str, Mapping[str, torch.Tensor]]) -> bool:
    return all(
        torch.equal(sections[section][name].view(torch.uint8), tensor.view(torch.uint8))
        for section, by_name in tensors().items()
        for name, tensor in by_name.items()
        if tensor.dim()
    ) and bool(sections["inner"]["step"] == 3)


def donor(server: PeerServer, slot: int = 0) -> Donor:
    return Donor(slot=slot, incarnation=0, address=server.address)


@pytest.mark.parametrize(("in_memory", "host"), [(True, OTHER_HOST), (True, HOST), (False, OTHER_HOST)])
def test_sendfile_is_used_only_from_shared_memory_to_another_host(
    file: int, in_memory: bool, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory = SharedMemory(f"/proc/self/fd/{file}", room=ROOM)
    sent: list[int] = []
    send_file = HttpConnection.send_file

    def counted(connection: HttpConnection, file: int, start: int, size: int, deadline: float, idle_s: float) -> None:
        sent.append(size)
        send_file(connection, file, start, size, deadline, idle_s)

    monkeypatch.setattr(HttpConnection, "send_file", counted)
    with closing(serve(state(memory if in_memory else None), memory, host)) as server:
        fetched = PeerClient(TOKEN).fetch([donor(server)], ["outer", "inner"], want=STEP, timeout_s=TIMEOUT_S)

    assert is_complete(fetched.snapshot.sections)
    # Nearly all of it, but for what is too small.
    assert sum(sent) > 2_000_000 if in_memory and host == OTHER_HOST else not sent


def test_sendfile_is_not_used_with_tls(file: int, monkeypatch: pytest.MonkeyPatch) -> None:
    member = identity(Authority())
    memory = SharedMemory(f"/proc/self/fd/{file}", room=ROOM)

    def fail(*arguments: object) -> None:
        raise AssertionError("that would be plain text")

    monkeypatch.setattr(HttpConnection, "send_file", fail)
    with closing(serve(state(memory), memory, tls=member)) as server:
        fetched = PeerClient(TOKEN, tls=member).fetch([donor(server)], ["outer"], want=STEP, timeout_s=TIMEOUT_S)

    assert torch.equal(fetched.snapshot.sections["outer"]["anchor"], tensors()["outer"]["anchor"])


def test_a_chunk_overwritten_in_transit_fails_its_checksum(file: int) -> None:
    memory = SharedMemory(f"/proc/self/fd/{file}", room=ROOM)
    snapshot = state(memory)
    start, stop = 36, 36 + CHUNK_BYTES
    original = snapshot.sections["outer"]["anchor"].numpy().tobytes()[:CHUNK_BYTES]
    with closing(serve(snapshot, memory)) as server:
        host, _, port = server.address.removeprefix("http://").rpartition(":")
        with socket.create_connection((host, int(port)), TIMEOUT_S) as connection:
            target = f"/part?section=outer&start={start}&stop={stop}&for=1.0"
            connection.sendall(f"GET {target} HTTP/1.1\r\nAuthorization: Bearer {TOKEN}\r\n\r\n".encode())
            # The head comes first; the rest has left the server's hands, and is still unread.
            head = read_head(connection)
            wait_until(lambda: server.load == 0)
            snapshot.retire("outer")
            snapshot.sections["outer"]["anchor"].fill_(-1)
            body = read(connection, CHUNK_BYTES + CHECKSUM_BYTES)

    assert b"200 OK" in head
    content, checksum = body[:-CHECKSUM_BYTES], body[-CHECKSUM_BYTES:]
    assert len(content) == CHUNK_BYTES
    # A kernel that had copied them sends what they were.
    assert content == original or xxhash.xxh3_64_digest(content) != checksum


def read_head(connection: socket.socket) -> bytes:
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += connection.recv(1)
    return head


def test_a_chunk_overwritten_in_transit_comes_from_another_donor() -> None:
    first, second = (memfd_create("test") for _ in range(2))
    memories = [SharedMemory(f"/proc/self/fd/{file}", room=ROOM) for file in (first, second)]
    snapshots = [state(memory) for memory in memories]
    servers = [serve(snapshot, memory) for snapshot, memory in zip(snapshots, memories, strict=True)]
    written = threading.Event()

    def progress(received: int, total: int, donors: Mapping[Donor, int]) -> None:
        if received and not written.is_set():
            written.set()
            snapshots[0].retire("outer")
            snapshots[0].sections["outer"]["anchor"].fill_(-1)

    try:
        fetched = PeerClient(TOKEN).fetch(
            [donor(servers[0], 0), donor(servers[1], 1)],
            ["inner", "outer"],
            want=STEP,
            timeout_s=TIMEOUT_S,
            shared=("outer",),
            on_progress=progress,
        )
    finally:
        for server in servers:
            server.close()
        os.close(first)
        os.close(second)

    assert written.is_set()
    assert is_complete(fetched.snapshot.sections)
