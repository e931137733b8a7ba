"""Whatever a peer sends ends in a value, or in the parser's own error."""

import contextlib
import json
import logging
import math
import socket
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode, urlsplit

import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st

from elastic_train.net.http_client import RequestFailed, request_json
from elastic_train.peer_ckpt.channel import Invitation
from elastic_train.peer_ckpt.client import PeerClient
from elastic_train.peer_ckpt.layout import CHUNK_LIMIT, SECTION_LIMIT, STATE_LIMIT, Layout, LayoutError
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.shared_memory import HEAD_BYTES, Index, IndexDamaged
from elastic_train.peer_ckpt.snapshot import Snapshot
from tests.support.canned_server import CannedServer
from tests.support.identities import TOKEN
from tests.support.mutations import DEEP, changed, damaged, fuzz, json_like, values

SNAPSHOT = Snapshot({"outer_step": 4}, {"outer": {"w": torch.ones(2, 3), "none": torch.ones(0, 2)}})
MANIFEST = json.loads(Layout.of(SNAPSHOT, ["outer"]).encode()[8:])
STATUS = {"incarnation": 0, "outer_step": 4, "state_hash": -7, "left": False, "at_sync": True}


# Requests


@pytest.fixture(scope="module")
def donor() -> Iterator[PeerServer]:
    server = PeerServer("127.0.0.1", TOKEN, lambda attempt, dead: STATUS)
    server.publish(SNAPSHOT)
    yield server
    server.close()


def message(target: str, body: bytes = b"") -> bytes:
    return (
        f"POST {target} HTTP/1.1\r\nAuthorization: Bearer {TOKEN}\r\nContent-Length: {len(body)}\r\n\r\n".encode()
        + body
    )


def send(donor: PeerServer, content: bytes) -> bytes:
    received = b""
    port = urlsplit(donor.address).port
    # The server may close the connection before it has read everything.
    with socket.create_connection(("127.0.0.1", port)) as connection, contextlib.suppress(OSError):
        connection.sendall(content)
        connection.shutdown(socket.SHUT_WR)
        while more := connection.recv(1 << 16):
            received += more
    return received


@st.composite
def requests(draw: st.DrawFn) -> bytes:
    query: dict[str, Any] = {"outer_step": 4, "sections": "outer", "section": "outer", "start": 0, "stop": 24}
    query |= draw(st.dictionaries(st.sampled_from([*query, "for", "dead", "attempt", "by"]), values, max_size=2))
    route = draw(st.sampled_from(["status", "manifest", "part", "channel", "taken"]))
    body = draw(json_like({"library": "gloo", "bound_s": 1.0})) if route == "channel" else b""
    valid = message(f"/{route}?{urlencode(query, errors='surrogatepass')}", body)
    return draw(st.just(valid) | damaged(valid))


@fuzz()
@given(content=requests() | st.binary(max_size=60))
@example(content=message("/channel", DEEP))
def test_a_donor_answers_or_refuses_any_request(
    donor: PeerServer, caplog: pytest.LogCaptureFixture, content: bytes
) -> None:
    caplog.clear()
    assert not send(donor, content).startswith(b"HTTP/1.1 500")
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert PeerClient(TOKEN).status(donor.address, timeout_s=60.0) == STATUS


def test_a_request_cannot_multiply_the_manifest(donor: PeerServer) -> None:
    assert send(donor, message("/manifest?sections=outer,outer")).endswith(b"a section is listed twice")


# Responses


class Scripted(CannedServer):
    def answer(self, content: bytes) -> str:
        self._answer = content
        return self.address


@pytest.fixture(scope="module")
def peer() -> Iterator[Scripted]:
    server = Scripted(b"")
    yield server
    server.close()


def response(body: bytes, status: str = "200 OK") -> bytes:
    return f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


@fuzz()
@given(content=json_like(STATUS).map(response) | damaged(response(json.dumps(STATUS).encode())))
@example(content=response(DEEP))
@example(content=response(b"{}"))
@example(content=b"HTTP/1.1 200 OK\r\nContent-Length: 999999999999999\r\n\r\n")
def test_a_status_is_usable_or_none(peer: Scripted, content: bytes) -> None:
    status = PeerClient(TOKEN).replica_status(peer.answer(content), timeout_s=60.0)
    if status is not None:
        assert [type(status[name]) for name in STATUS] == [int, int, int, bool, bool]
        torch.tensor([status[name] for name in STATUS], dtype=torch.int64)


def test_a_status_code_has_three_digits(peer: Scripted) -> None:
    with pytest.raises(RequestFailed, match="not an HTTP status line"):
        request_json(peer.answer(response(b"{}", "2000 OK")), "/", TOKEN, timeout_s=60.0)


@fuzz()
@given(changed({"library": "gloo", "host": "node-1", "port": 4000, "secret": "ab12", "bound_s": 1.0}))
def test_an_invitation_is_usable_or_refused(value: Any) -> None:
    try:
        invitation = Invitation.from_json(value)
    except ValueError:
        return
    assert invitation.host
    assert f"{invitation.host}:{invitation.port}/{invitation.secret}".encode().count(b"/") == 1
    assert 0.001 <= invitation.bound_s / 2 <= 15


# Manifests


def manifest(shape: list[int], sections: Any = ("outer",), part_bytes: Any = "1048576") -> bytes:
    metadata = {"header": "{}", "sections": json.dumps(sections), "part_bytes": part_bytes}
    tensor = {"dtype": "U8", "shape": shape, "data_offsets": [0, math.prod(shape)]}
    return json.dumps({"__metadata__": metadata, "outer/w": tensor}).encode()


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (manifest([CHUNK_LIMIT + 1], part_bytes="1"), "1048577 chunks, above the limit"),
        (manifest([STATE_LIMIT + 1]), "invalid type or shape"),
        (manifest([0, 2**64]), "invalid type or shape"),
        (manifest([1] * 33), "invalid type or shape"),
        (manifest([1], part_bytes=math.inf), "cannot be parsed"),
        (manifest([1], sections=["outer", 1]), "not a list of names"),
        (manifest([1], sections=["outer", *map(str, range(SECTION_LIMIT))]), "65 sections, above the limit"),
        (DEEP, "nested"),
    ],
    ids=range(8),
)
def test_a_manifest_beyond_a_limit_is_refused_before_anything_is_allocated(text: bytes, reason: str) -> None:
    with pytest.raises(LayoutError, match=reason):
        Layout.decode(text)


@fuzz()
@given(json_like(MANIFEST) | st.lists(st.sampled_from([0, 1, 7, 2**22, 2**40, 2**63]), max_size=4).map(manifest))
def test_a_manifest_describes_tensors_or_is_refused(text: bytes) -> None:
    try:
        layout = Layout.decode(text)
    except LayoutError:
        return
    assert layout.count <= CHUNK_LIMIT
    for spec in layout.specs:
        assert torch.empty(spec.shape, dtype=spec.dtype, device="meta").nbytes == spec.size


def index(shape: list[int]) -> dict[str, Any]:
    tensor = {"dtype": "F32", "shape": shape, "offset": HEAD_BYTES}
    return {"header": {}, "sections": {"outer": {"w": tensor}}, "allocations": [4096]}


@fuzz()
@given(json_like(index([2, 3])) | json_like(index([0, 3])))
@example(json.dumps(index([0, 2**64])).encode())
def test_an_index_describes_tensors_inside_the_file_or_is_refused(text: bytes) -> None:
    size = HEAD_BYTES + 4096
    try:
        decoded = Index.decode(text, size)
    except IndexDamaged:
        return
    for spec, start in (stored for section in decoded.sections.values() for stored in section.values()):
        torch.empty(spec.shape, dtype=spec.dtype, device="meta")
        assert not spec.size or HEAD_BYTES <= start <= size - spec.size
