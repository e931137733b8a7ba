"""Access to the Lighthouse's page: viewing is open, and ending a replica needs the page's token.

No byte of a client's request reaches the Lighthouse but a checked path, so no client can upgrade to gRPC.
"""

from __future__ import annotations

import hmac
import io
import re
from dataclasses import dataclass
from email.message import Message
from http import HTTPStatus
from http.client import HTTPException, parse_headers
from urllib.parse import parse_qs

_REQUEST = re.compile(rb"([A-Z]+) (/[!-~]*) HTTP/1\.[01]")
_KILL = re.compile(r"/replica/[A-Za-z0-9_:.%-]{1,256}/kill")
_NEEDS_TOKEN = "this needs the page's token: open the url in lighthouse.json of the run folder"


@dataclass(frozen=True)
class PageRequest:
    """A request that may go to the Lighthouse."""

    method: str
    path: str

    def encode(self) -> bytes:
        head = "Host: lighthouse\r\nContent-Length: 0\r\nConnection: close"
        return f"{self.method} {self.path} HTTP/1.1\r\n{head}\r\n\r\n".encode()


def route(head: bytes, token: str, port: int) -> PageRequest | bytes:
    """Return the request to send to the Lighthouse, or the gate's own response.

    Args:
        head: of an HTTP/1 request, with its empty line.
        port: of the gate. It is in the cookie's name, because browsers share cookies among a host's ports.
    """
    line, _, rest = head.partition(b"\r\n")
    try:
        headers = parse_headers(io.BytesIO(rest))
    except HTTPException:
        return _response(HTTPStatus.BAD_REQUEST, "too many headers")
    if (request := _REQUEST.fullmatch(line)) is None:
        return _response(HTTPStatus.BAD_REQUEST, "this is no HTTP/1 request")
    method, (path, _, query) = request[1].decode(), request[2].decode().partition("?")
    cookie = f"lighthouse_{port}"
    if method == "GET" and path == "/" and (given := parse_qs(query).get("token")):
        if not _same(given[0], token):
            return _response(HTTPStatus.FORBIDDEN, _NEEDS_TOKEN)
        # The redirect takes the token out of the address bar.
        keep = f"Set-Cookie: {cookie}={token}; Path=/; HttpOnly; SameSite=Strict"
        return _response(HTTPStatus.SEE_OTHER, "the token is accepted", "Location: /", keep)
    if method == "GET" and path in ("/", "/status"):
        return PageRequest(method, path)
    if method == "POST" and _KILL.fullmatch(path):
        allowed = _has_token(headers, token, cookie)
        return PageRequest(method, path) if allowed else _response(HTTPStatus.FORBIDDEN, _NEEDS_TOKEN)
    return _response(HTTPStatus.NOT_FOUND, "the Lighthouse has no such page")


def _has_token(headers: Message, token: str, cookie: str) -> bool:
    if _same(str(headers.get("Authorization", "")), f"Bearer {token}"):
        return True
    # SameSite does not stop a page on another port of this host.
    origin = headers.get("Origin")
    if origin is not None and str(origin).partition("://")[2] != str(headers.get("Host")):
        return False
    return any(_same(pair.strip(), f"{cookie}={token}") for pair in str(headers.get("Cookie", "")).split(";"))


def _same(given: str, wanted: str) -> bool:
    return hmac.compare_digest(given.encode(errors="replace"), wanted.encode())


def _response(status: HTTPStatus, text: str, *headers: str) -> bytes:
    lines = (
        f"HTTP/1.1 {status.value} {status.phrase}",
        "Content-Type: text/plain; charset=utf-8",
        f"Content-Length: {len(text) + 1}",
        "Cache-Control: no-store",
        "Connection: close",
        *headers,
        "",
        f"{text}\n",
    )
    return "\r\n".join(lines).encode()
