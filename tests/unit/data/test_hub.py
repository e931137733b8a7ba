"""Data that a server gives, which limits its callers, fails or hangs up for a while."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import datasets
import httpx
import pytest

from elastic_train.config import EnvironmentProblem
from elastic_train.data import read_monitor
from elastic_train.data.hub import read_with_retries
from elastic_train.data.position import ShardPosition
from elastic_train.data.run_data import pin_source
from elastic_train.data.shards.documents import Documents
from elastic_train.data.sources import DataError, Source

PAUSE_S = 0.001
REVISION = "0123456789abcdef"
FILES = {f"/{name}.jsonl": [f"{name}{number}" for number in range(9)] for name in "ab"}


class Hub(ThreadingHTTPServer):
    """Serves ``FILES``. Requests for a part of one meet ``troubles`` first: each is a status, or 0 to hang up."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.troubles: list[int] = []

    def url(self, path: str) -> str:
        return f"http://127.0.0.1:{self.server_port}{path}"


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        if self.path.startswith("/api/datasets/"):
            if self.server.troubles:
                return self.send_error(self.server.troubles.pop(0))
            return self.send_dataset_info(self.path == "/api/datasets/org/texts")
        trouble = self.server.troubles.pop(0) if "Range" in self.headers and self.server.troubles else None
        if trouble == 0:
            return
        texts = FILES.get(self.path)
        status = trouble or (200 if texts else 404)
        content = "".join(json.dumps({"text": text}) + "\n" for text in texts or []) if status == 200 else ""
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content.encode())

    def send_dataset_info(self, file_exists: bool) -> None:
        content = json.dumps({"id": "org/texts", "sha": REVISION}) if file_exists else "{}"
        self.send_response(200 if file_exists else 404)
        self.send_header("Content-Length", str(len(content)))
        if not file_exists:
            self.send_header("X-Error-Code", "RepoNotFound")
        self.end_headers()
        self.wfile.write(content.encode())

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_train.data.hub._FIRST_PAUSE_S", PAUSE_S)


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    # The library's own attempts, before it gives up.
    for name in ("READ_MAX_RETRIES", "OPEN_MAX_RETRIES"):
        monkeypatch.setattr(f"datasets.config.STREAMING_{name}", 2)
    for name in ("READ_RETRY", "READ_SERVER_UNAVAILABLE_RETRY", "READ_RATE_LIMIT_RETRY", "OPEN_RETRY"):
        monkeypatch.setattr(f"datasets.config.STREAMING_{name}_INTERVAL", PAUSE_S)
    with Hub() as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server
        server.shutdown()
        thread.join()


class Waits(read_monitor.ReadMonitor):
    """Writes down what is waited for, and what was tried again."""

    def __init__(self) -> None:
        self.inside = 0
        self.retries: list[tuple[str, str]] = []

    @contextmanager
    def wait_for_remote(self, source: str) -> Iterator[None]:
        self.inside += 1
        yield
        self.inside -= 1

    def report_retry(self, source: str, error: str) -> None:
        assert self.inside == 1
        self.retries.append((source, error))


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> Waits:
    waits = Waits()
    monkeypatch.setattr(read_monitor, "_installed", waits)
    return waits


def test_a_run_pins_the_current_revision_of_a_hub_dataset(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.url(""))
    assert pin_source(Source(kind="hub", name="org/texts")).key == REVISION
    hub.troubles += [429, 503]
    assert pin_source(Source(kind="hub", name="org/texts")).key == REVISION
    hub.troubles += [501]
    assert pin_source(Source(kind="hub", name="org/texts")).key == ""

    with pytest.raises(EnvironmentProblem, match="neither a path nor a dataset that the hub has for you"):
        pin_source(Source(kind="hub", name="org/none"))

    hub.shutdown()
    hub.server_close()
    assert pin_source(Source(kind="hub", name="org/texts")).key == ""


def open_stream(hub: Hub) -> Documents:
    data = datasets.load_dataset("json", data_files=[hub.url(path) for path in FILES], split="train", streaming=True)
    return Documents(data, 1, name="the hub")


@pytest.mark.parametrize("trouble", [429, 503, 0])
def test_a_failing_hub_is_retried_without_losing_a_document(hub: Hub, waits: Waits, trouble: int) -> None:
    documents = open_stream(hub).shard(0).documents(ShardPosition(document=3))
    texts = []
    for _ in range(2):
        hub.troubles = [trouble] * 9
        # Up to the end of a file: the next document opens the other.
        texts += [next(documents).text for _ in range(6)]
        assert not hub.troubles

    assert texts == [text for file in FILES.values() for text in file][3:15]
    assert len(waits.retries) > 2
    assert {source for source, _ in waits.retries} == {"the hub"}


def test_only_transient_errors_are_retried(hub: Hub, waits: Waits) -> None:
    def read(path: str) -> int:
        return len(httpx.get(hub.url(path), headers={"Range": "bytes=0-"}).raise_for_status().content)

    hub.troubles = [429, 503, 0]
    assert read_with_retries("the hub", lambda: read("/a.jsonl")) > 0
    limited, down, silent = (error for _, error in waits.retries)
    assert "429" in limited
    assert "503" in down
    assert "disconnected" in silent

    for trouble in ([401], [403], []):
        hub.troubles = trouble
        with pytest.raises(httpx.HTTPStatusError):
            read_with_retries("the hub", lambda: read("/none.jsonl"))
    assert len(waits.retries) == 3


def test_a_file_that_is_gone_is_a_data_error(hub: Hub, waits: Waits, monkeypatch: pytest.MonkeyPatch) -> None:
    documents = open_stream(hub).shard(0).documents(ShardPosition(file=1))
    monkeypatch.delitem(FILES, "/b.jsonl")

    with pytest.raises(DataError, match="the hub file 2 cannot be read further"):
        next(documents)
    assert not waits.retries


def test_a_retried_read_continues_in_the_middle_of_a_file(waits: Waits, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_train.data.shards.documents._TABLE_ROWS", 2)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    breaks = [3, 5, 5]

    def records(_: list[int]) -> Iterator[dict[str, str]]:
        for number in range(7):
            if number in breaks:
                breaks.remove(number)
                raise TimeoutError("no answer")
            yield {"text": str(number)}

    data = datasets.IterableDataset.from_generator(records, gen_kwargs={"_": [0]})
    documents = Documents(data, 1, name="the hub").shard(0).documents(ShardPosition())

    assert [document.text for document in documents] == list("0123456")
    assert waits.retries == [("the hub", "no answer")] * 3
