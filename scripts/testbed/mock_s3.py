"""An S3 server in memory, on loopback, with the limits and faults of real stores. ``object_store`` has a real one."""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit

_PACED_BYTES = 1 << 20


class Request(NamedTuple):
    """What a client has asked for."""

    operation: str
    """get, head, put, create (a conditional put), delete, list, begin, part, complete, abort or list_uploads."""
    key: str
    span: range = range(0)
    """Of a get with a range."""
    part: int = 0


class Refusal(NamedTuple):
    """An error as S3 sends it."""

    status: int
    code: str


class MockS3(ThreadingHTTPServer):
    """Takes any bucket. As Cloudflare R2 does, it wants all parts but the last to have one size."""

    request_queue_size = 128

    def __init__(self, bytes_per_s: float = 0.0) -> None:
        """
        Args:
            bytes_per_s: of each connection; 0: no limit.
        """
        super().__init__(("127.0.0.1", 0), _Handler)
        self.bytes_per_s = bytes_per_s
        self.objects: dict[str, list[bytes]] = {}
        """Each in its parts. To join them would take longer than their upload."""
        self.uploads: dict[str, dict[int, bytes]] = {}
        self.requests: list[Request] = []
        self.on_request: Callable[[Request], Refusal | None] = lambda request: None
        """Called in the request's thread, once all of it has arrived. It may wait, or refuse it."""
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server_port}",
            "AWS_ACCESS_KEY_ID": "mock",
            "AWS_SECRET_ACCESS_KEY": "mock",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "BOTO_CONFIG": os.devnull,
            "no_proxy": "127.0.0.1",
        }
        """All that a client needs."""

    def start(self) -> None:
        """Serve in a thread, until ``shutdown``."""
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()

    def handle_error(self, request: object, client_address: object) -> None:
        """A client may give a request up."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: MockS3

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(url.query, keep_blank_values=True).items()}
        began, body = time.monotonic(), self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self._pace(began, len(body))
        span = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        request = Request(
            self._operation(query),
            unquote(url.path).removeprefix("/"),
            range(int(span[1]), int(span[2]) + 1) if span else range(0),
            int(query.get("partNumber", 0)),
        )
        self.server.requests.append(request)
        answer = self.server.on_request(request) or self._carry_out(request, query.get("uploadId", ""), body)
        if isinstance(answer, Refusal):
            self._send(answer.status, f"<Error><Code>{answer.code}</Code><Message>mock</Message></Error>".encode())
        else:
            self._send(200, answer)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815

    def _operation(self, query: dict[str, str]) -> str:
        if "uploads" in query:
            return "begin" if self.command == "POST" else "list_uploads"
        if "uploadId" in query:
            return {"PUT": "part", "POST": "complete", "DELETE": "abort"}[self.command]
        if "list-type" in query:
            return "list"
        return "create" if "If-None-Match" in self.headers else self.command.lower()

    def _carry_out(self, request: Request, upload: str, body: bytes) -> list[memoryview] | bytes | Refusal:
        objects, uploads = self.server.objects, self.server.uploads
        match request.operation:
            case "get" | "head" if request.key not in objects:
                return Refusal(404, "NoSuchKey")
            case "get" | "head":
                return list(_slices(objects[request.key], request.span or range(1 << 62)))
            case "create" if request.key in objects:
                return Refusal(412, "PreconditionFailed")
            case "create" | "put":
                objects[request.key] = [body]
            case "delete":
                objects.pop(request.key, None)
            case "list" | "list_uploads":
                return b"<Result><IsTruncated>false</IsTruncated></Result>"
            case "begin":
                uploads[upload := os.urandom(8).hex()] = {}
                return f"<Result><UploadId>{upload}</UploadId></Result>".encode()
            case _ if upload not in uploads:
                return Refusal(404, "NoSuchUpload")
            case "part":
                uploads[upload][request.part] = body
            case "abort":
                del uploads[upload]
            case "complete":
                parts = [uploads[upload][int(number)] for number in re.findall(rb"<PartNumber>(\d+)", body)]
                if len(set(map(len, parts[:-1]))) > 1 or len(parts[-1]) > len(parts[0]):
                    return Refusal(400, "InvalidPart")
                objects[request.key] = parts
                del uploads[upload]
                return b"<Result><ETag>mock</ETag></Result>"
        return b""

    def _send(self, status: int, content: list[memoryview] | bytes) -> None:
        pieces = [memoryview(content)] if isinstance(content, bytes) else content
        self.send_response(status)
        self.send_header("Content-Length", str(sum(map(len, pieces))))
        self.send_header("ETag", '"mock"')
        self.end_headers()
        began, sent = time.monotonic(), 0
        for piece in pieces if self.command != "HEAD" else ():
            sent += len(piece)
            self._pace(began, sent)
            self.wfile.write(piece)

    def _pace(self, began: float, size: int) -> None:
        if self.server.bytes_per_s:
            time.sleep(max(0.0, began + size / self.server.bytes_per_s - time.monotonic()))

    def log_message(self, *_: object) -> None:
        pass


def _slices(parts: list[bytes], span: range) -> Iterator[memoryview]:
    offset = 0
    for part in parts:
        stop = min(span.stop - offset, len(part))
        for start in range(max(span.start - offset, 0), stop, _PACED_BYTES):
            yield memoryview(part)[start : min(start + _PACED_BYTES, stop)]
        offset += len(part)
