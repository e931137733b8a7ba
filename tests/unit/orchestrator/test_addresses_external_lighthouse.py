"""An external Lighthouse that cannot be used is named before anything starts, and stops no run."""

import socket
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import grpc
import pytest

from elastic_train.config import load_config
from elastic_train.lighthouse.actor import load_native
from elastic_train.orchestrator import addresses
from elastic_train.orchestrator.addresses import ReservedPort, await_lighthouse, lighthouse_problem
from elastic_train.tools.doctor.diagnosis import checks_of
from tests.support.clocks import ManualClock
from tests.support.paths import CONFIGS

TINY = CONFIGS / "llama3_tiny.toml"


@pytest.fixture
def port():
    with closing(ReservedPort("127.0.0.1", 0)) as reserved:
        yield reserved


@pytest.fixture
def address(port):
    return f"http://127.0.0.1:{port.number}"


@pytest.fixture
def start_lighthouse(port, request):
    def start():
        server = load_native().LighthouseServer(bind=f"127.0.0.1:{port.number}", min_replicas=1)
        request.addfinalizer(server.shutdown)

    return start


def test_the_doctor_tells_a_lighthouse_from_a_closed_port(address, start_lighthouse):
    config = load_config(TINY, {}, {"TORCHFT_LIGHTHOUSE": address}).config
    check = next(check for check in checks_of(config) if check.name == "lighthouse")

    (closed,) = check.examine()
    start_lighthouse()
    (answering,) = check.examine()

    assert (closed.level, answering.level) == ("warning", "ok")
    assert f'"{address}" refuses connections' in closed.text


class GrpcProxy(grpc.GenericRpcHandler):
    def __init__(self, target):
        self._target = target

    def service(self, details):
        def forward(request, context):
            try:
                options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
                with grpc.insecure_channel(self._target, options) as channel:
                    return channel.unary_unary(details.method)(request)
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())

        return grpc.unary_unary_rpc_method_handler(forward)


def test_lighthouse_is_recognized_behind_a_proxy_that_passes_only_grpc(
    port, address, start_lighthouse, request, monkeypatch
):
    proxy = grpc.server(ThreadPoolExecutor(1), [GrpcProxy(f"127.0.0.1:{port.number}")])
    public = f"http://127.0.0.1:{proxy.add_insecure_port('127.0.0.1:0')}"
    proxy.start()
    request.addfinalizer(lambda: proxy.stop(None).wait())

    assert "(gRPC status UNAVAILABLE): correct the port, or start the Lighthouse behind" in lighthouse_problem(public)
    start_lighthouse()
    page = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    before = page(f"{address}/status").read()
    # A proxy for downloads is not asked.
    monkeypatch.setenv("http_proxy", address)
    monkeypatch.setenv("no_proxy", "")

    assert lighthouse_problem(public) == ""
    assert page(f"{address}/status").read() == before, "it counts no replica"


def test_silent_port_is_reported_as_giving_no_answer(port, address, monkeypatch):
    monkeypatch.setattr(addresses, "_ANSWER_S", 0.1)
    port.listen()

    assert "gives no answer" in lighthouse_problem(address)


def test_unknown_lighthouse_name_is_reported(monkeypatch):
    def unknown(*_):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)

    assert "has an unknown name (Name or service not known)" in lighthouse_problem("http://head.invalid:29510")


def test_hanging_resolver_is_reported_as_giving_no_answer(monkeypatch, request):
    released = threading.Event()
    request.addfinalizer(released.set)
    monkeypatch.setattr(addresses, "_ANSWER_S", 0.1)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: released.wait() and [])

    assert "gives no answer" in lighthouse_problem("http://head.invalid:29510")


@pytest.mark.parametrize("reply", [b"", b"SSH-2.0-x\r\n", b"HTTP/1.0 404 No\r\n\r\n", b"HTTP/1.0 200 OK\r\n\r\nhello"])
def test_another_server_is_not_taken_for_a_lighthouse(reply):
    def answer():
        for _ in range(2):
            with server.accept()[0] as connection, suppress(OSError):
                connection.recv(4096)
                connection.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=answer, daemon=True).start()

        assert "something else listens there" in lighthouse_problem(f"http://127.0.0.1:{server.getsockname()[1]}")


@pytest.mark.parametrize(("is_job", "patience_s"), [(False, 10), pytest.param(True, 1800, marks=pytest.mark.slow)])
def test_unreachable_lighthouse_is_reported_at_once_and_a_note_at_the_timeout(address, is_job, patience_s):
    clock, messages = ManualClock(), []

    def progress(text):
        messages.append((clock.monotonic(), "refuses connections" in text))

    (note,) = await_lighthouse(address, progress, clock, is_job=is_job, sleep=clock.advance)

    assert "refuses connections" in note
    assert messages == [(0, True)]
    assert clock.monotonic() == pytest.approx(patience_s, abs=1)


def test_a_job_outlasts_an_outage(address, start_lighthouse):
    clock = ManualClock()

    def sleep(seconds):
        clock.advance(seconds)
        if clock.monotonic() == 300:
            start_lighthouse()

    notes = await_lighthouse(address, lambda _: None, clock, is_job=True, sleep=sleep)

    assert (notes, clock.monotonic()) == ([], 300)
