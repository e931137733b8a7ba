"""Large objects, the check at the start and timeouts, by the real clients against mocks on loopback."""

import io
import os
import random
import socket
import threading
from collections import Counter
from contextlib import contextmanager

import fsspec.config
import pytest
import torch
import torch.distributed.checkpoint as dcp

from elastic_train.config import CheckpointConfig, RunConfig
from elastic_train.data import read_monitor
from elastic_train.orchestrator.store_runs import require_store
from elastic_train.replica.checkpoint import tensor_files
from elastic_train.replica.checkpoint.content import fill
from elastic_train.replica.checkpoint.manifest_file import measure
from elastic_train.replica.checkpoint.unfinished import Staging
from elastic_train.replica.checkpoint.write_progress import WriteProgress
from elastic_train.storage import store_client, store_path, store_transfer
from elastic_train.storage.store_client import StoreRefused, StoreUnreachable
from elastic_train.storage.store_path import StorePath
from elastic_train.storage.store_transfer import WHOLE, Download, PartUpload
from elastic_train.tools.doctor.paths import judge_store, warning
from scripts.testbed.mock_s3 import MockS3, Refusal

PIECE, IN_FLIGHT = 1 << 14, 3
CONTENT = random.Random(0).randbytes(6 * PIECE + 5)
FOLDER = StorePath("s3", "bucket/run")
FILE = FOLDER / "file"
END_S = 60


@pytest.fixture(scope="module")
def server():
    with MockS3() as server, pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
            patch.delenv(name)
        # Without botocore's own attempts, each error reaches our code.
        for name, value in (server.environment | {"AWS_MAX_ATTEMPTS": "1"}).items():
            patch.setenv(name, value)
        store_client.renew_clients()
        server.start()
        yield server
        server.shutdown()
        store_client.renew_clients()


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    for name, value in {"PIECE": PIECE, "ONE_REQUEST_BYTES": 2 * PIECE, "IN_FLIGHT": IN_FLIGHT}.items():
        monkeypatch.setattr(store_transfer, name, value)
    monkeypatch.setattr(store_path, "_PAUSE_S", 0.0)


@pytest.fixture
def store(server):
    server.objects, server.uploads, server.requests, server.on_request = {}, {}, [], lambda request: None
    return server


def refusing(operation, refusal, times=1000):
    refusals = [refusal] * times
    return lambda request: refusals.pop() if request.operation == operation and refusals else None


def upload(content=CONTENT):
    FILE.upload(lambda file: [file.write(content[at : at + 5000]) for at in range(0, len(content), 5000)], len(content))


def operations(store):
    return Counter(request.operation for request in store.requests)


def test_parts_of_one_size_are_in_flight_together(store):
    together = threading.Barrier(IN_FLIGHT, timeout=END_S)
    store.on_request = lambda request: together.wait() and None if 0 < request.part <= 6 else None

    upload()

    assert (list(map(len, store.objects[FILE.key])), FILE.read_bytes()) == ([PIECE] * 6 + [5], CONTENT)


@pytest.mark.parametrize(("size", "requests"), [(0, 1), (2 * PIECE, 1), (3 * PIECE, 5)])
def test_only_a_large_object_has_parts_and_none_is_empty(store, size, requests):
    upload(CONTENT[:size])

    assert (len(store.requests), FILE.read_bytes()) == (requests, CONTENT[:size])


def test_parts_grow_so_that_s3_takes_them_all(store, monkeypatch):
    monkeypatch.setattr(store_transfer, "_PARTS", 2)
    upload()

    assert operations(store)["part"] == 3


def test_a_writer_waits_for_its_oldest_part(monkeypatch):
    numbers, seen = [], []

    class Part:
        def __init__(self, send, number, content):
            numbers.append(number)

        def result(self):
            seen.append(len(numbers))

    monkeypatch.setattr(store_transfer, "in_daemon_thread", Part)
    PartUpload(lambda method: {"UploadId": "1"}, len(CONTENT)).write(CONTENT)

    assert (numbers, seen) == ([1, 2, 3, 4, 5, 6], [3, 4, 5])


def test_an_outage_repeats_only_its_parts(store):
    store.on_request = refusing("part", Refusal(503, "ServiceUnavailable"), times=2)
    upload()

    assert (operations(store), FILE.read_bytes()) == ({"begin": 1, "part": 9, "complete": 1}, CONTENT)


def test_a_lost_upload_begins_anew_but_not_for_ever(store):
    store.on_request = refusing("part", Refusal(404, "NoSuchUpload"), times=1)
    upload()
    assert (operations(store)["begin"], FILE.read_bytes()) == (2, CONTENT)

    store.on_request = refusing("complete", Refusal(400, "InvalidPart"))
    with pytest.raises(StoreRefused, match="InvalidPart"):
        upload()
    assert (operations(store)["begin"], store.uploads) == (2 + 3, {})


def test_a_write_that_fails_publishes_nothing(store):
    def fail(file):
        file.write(CONTENT)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        FILE.upload(fail, len(CONTENT))
    assert (store.objects, store.uploads) == ({}, {})


@pytest.fixture
def google(store, monkeypatch):
    """Google's XML API takes parts as S3 does."""
    monkeypatch.delenv("STORAGE_EMULATOR_HOST", raising=False)
    for name in ("gs", "gcs"):
        # Otherwise the client looks for this machine's credentials, also at Google's metadata server.
        monkeypatch.setitem(
            fsspec.config.conf, name, {"token": "anon", "endpoint_url": store.environment["AWS_ENDPOINT_URL"]}
        )
    monkeypatch.setattr("gcsfs.retry.is_retriable", lambda error: False)
    store_client.renew_clients()
    yield StorePath("gs", "bucket/a run/100%+é")
    store_client.renew_clients()


def test_google_has_parts_in_flight_together_and_an_outage_repeats_only_those(store, google):
    together, refuse = threading.Barrier(IN_FLIGHT, timeout=END_S), refusing("part", Refusal(503, "SlowDown"), times=1)
    store.on_request = lambda request: (
        refuse(request) if request.part == 7 else together.wait() and None if request.part else None
    )

    google.upload(lambda file: file.write(CONTENT), len(CONTENT))

    assert operations(store) == {"begin": 1, "part": 8, "complete": 1}
    assert b"".join(store.objects[google.key]) == CONTENT


@pytest.mark.parametrize(("operation", "status"), [("begin", 403), ("part", 404), ("complete", 400)])
def test_what_google_does_not_take_in_parts_is_streamed(store, google, monkeypatch, operation, status):
    streamed = io.BytesIO()
    monkeypatch.setattr(StorePath, "_upload_stream", lambda path, fill, client: fill(streamed))
    store.on_request = refusing(operation, Refusal(status, "Refused"))

    google.upload(lambda file: file.write(CONTENT), len(CONTENT))

    assert (streamed.getvalue(), store.objects, store.uploads) == (CONTENT, {}, {})


def test_verification_has_several_ranges_in_flight(store):
    store.objects[FILE.key] = [CONTENT]
    together = threading.Barrier(IN_FLIGHT, timeout=END_S)
    store.on_request = lambda request: together.wait() and None if 0 < request.span.stop <= 3 * PIECE else None

    assert measure(FOLDER, [FILE.name], lambda: None)[FILE.name]["size"] == len(CONTENT)
    assert (operations(store)["get"], together.broken) == (7, False)


def test_a_download_holds_only_a_few_pieces(monkeypatch):
    asked, start = [], store_transfer.in_daemon_thread
    monkeypatch.setattr(store_transfer, "in_daemon_thread", lambda *call: asked.append(call[2]) or start(*call))
    download = Download(lambda start, stop: CONTENT[start:stop], len(CONTENT), WHOLE)

    for done in range(1, 4):
        download.read(PIECE)
        assert (max(asked), len(download._held)) == ((done - 1 + IN_FLIGHT) * PIECE, 1)


@pytest.mark.parametrize("seed", range(5))
def test_a_reader_that_departs_from_its_plan_gets_the_right_bytes(seed):
    chance = random.Random(seed)
    spans = [range(*sorted(chance.sample(range(len(CONTENT) + 99), 2))) for _ in range(12)]
    file = io.BufferedReader(Download(lambda start, stop: CONTENT[start:stop], len(CONTENT), spans[:8]))

    for span in chance.sample(spans, len(spans)):
        file.seek(span.start)
        assert file.read(len(span)) == CONTENT[span.start : span.stop]


class Loads(read_monitor.ReadMonitor):
    def __init__(self):
        self.subject, self.progress = None, []

    @contextmanager
    def wait_for_store(self, subject):
        self.subject = subject
        yield
        self.subject = None

    def record_progress(self):
        self.progress.append(self.subject)


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_a_load_fetches_only_its_tensors_all_ahead_and_shows_progress(store, monkeypatch):
    monkeypatch.setattr(store_transfer, "_GAP", 0)
    monkeypatch.setattr(tensor_files, "_DIRECTORY_BYTES", PIECE // 2)
    state = {f"t{index}": torch.rand(size) for index, size in enumerate([1, 5 * PIECE // 4, 7, 9, PIECE, PIECE // 4])}
    dcp.save(state, storage_writer=tensor_files.TensorFiles(Staging(FOLDER, ""), WriteProgress()), no_dist=True)
    ahead, start = [], store_transfer.in_daemon_thread
    monkeypatch.setattr(store_transfer, "in_daemon_thread", lambda *call: ahead.append(call) or start(*call))
    monkeypatch.setattr(read_monitor, "_installed", monitor := Loads())
    store.requests.clear()

    loaded = {name: torch.zeros_like(tensor) for name, tensor in reversed(state.items()) if name != "t4"}
    fill(loaded, tensor_files.tensor_reader(FOLDER))

    assert all(torch.equal(tensor, state[name]) for name, tensor in loaded.items())
    assert operations(store)["get"] == len(ahead)
    fetched = sum(len(request.span) for request in store.requests if request.key.endswith(".distcp"))
    assert fetched < sum(map(len, store.objects[f"{FOLDER.key}/__0_0.distcp"])) - state["t4"].nbytes
    assert monitor.progress == [f"checkpoint {FOLDER}"] * 5


def test_the_check_tries_what_a_run_does_and_leaves_nothing(store):
    assert FOLDER.require(writes=True) == []

    assert operations(store).keys() == {"list", "create", "get", "begin", "part", "complete", "list_uploads", "delete"}
    assert (store.objects, store.uploads) == ({}, {})


@pytest.mark.parametrize(
    ("operation", "refusal", "words"),
    [
        ("create", Refusal(501, "NotImplemented"), "may both write: the store has no conditional writes"),
        ("begin", Refusal(501, "NotImplemented"), "no checkpoint is written if"),
        ("list_uploads", Refusal(403, "AccessDenied"), "what a killed writer has uploaded stays"),
    ],
)
def test_what_only_some_runs_need_is_a_note(store, operation, refusal, words):
    store.on_request = refusing(operation, refusal)

    assert ([words in note for note in FOLDER.require(writes=True)], store.objects) == ([True], {})


@pytest.mark.parametrize("operation", ["list", "create", "get", "delete"])
@pytest.mark.parametrize(("status", "kind"), [(429, StoreUnreachable), (403, StoreRefused)])
def test_the_check_tells_an_outage_from_a_refusal(store, operation, status, kind):
    store.on_request = refusing(operation, Refusal(status, "No"))

    with pytest.raises(StoreRefused) as raised:
        FOLDER.require(writes=True)
    assert raised.type is kind


@pytest.mark.parametrize("refusals", [0, 1000])
def test_the_first_to_create_wins_with_and_without_conditional_writes(store, refusals):
    store.on_request = refusing("create", Refusal(501, "NotImplemented"), refusals)

    assert [FILE.create(content) for content in (b"first", b"second", b"first")] == [True, False, True]


def test_a_rival_between_the_look_and_the_write_wins(store):
    store.on_request = lambda request: store.objects.update({FILE.key: [b"rival"]} if request[0] == "create" else {})

    assert (FILE.create(b"ours"), FILE.read_bytes()) == (False, b"rival")


@pytest.mark.parametrize(("scheme", "limit"), [("s3", "_REQUEST_S"), ("gs", "_SILENCE_S")])
def test_a_request_that_gets_no_answer_ends_as_an_outage(server, scheme, limit, monkeypatch):
    monkeypatch.setattr(store_client, limit, 0.2)
    # Only our own timeout may end the request, and only our own code repeat it.
    monkeypatch.setattr("gcsfs.retry.is_retriable", lambda error: False)
    monkeypatch.setattr("s3fs.S3FileSystem.read_timeout", 10 * END_S)
    for name in ("gs", "gcs"):
        # Otherwise the client looks for this machine's credentials, also at Google's metadata server.
        monkeypatch.setitem(fsspec.config.conf, name, {"token": "anon"})
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for name in ("AWS_ENDPOINT_URL", "STORAGE_EMULATOR_HOST"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{silent.getsockname()[1]}")
        store_client.renew_clients()

        def give_up(*_):
            raise InterruptedError

        monkeypatch.setattr(store_path.logger, "warning", give_up)
        try:
            with pytest.raises(InterruptedError):
                StorePath(scheme, "bucket/key").write_bytes(b"x")
        finally:
            store_client.renew_clients()


def test_the_doctor_and_the_start_say_what_a_store_lacks(store):
    store.on_request = refusing("begin", Refusal(501, "NotImplemented"))
    config = RunConfig(checkpoint=CheckpointConfig(enable=True, folder=str(FOLDER)))

    (note,) = require_store(config, writes=True)
    assert warning(note) in list(judge_store(config))
