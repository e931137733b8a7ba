"""Benchmark donors and a joiner: processes that only transfer a state.

The state is one rank's, filled with random numbers: half outer (anchors, momenta), half inner (moments). Each transfer
has a new joiner process, as in a run, so its time includes allocating memory. A warm joiner allocates beforehand.
"""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import os
import secrets
import signal
import socket
import threading
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerContext
from multiprocessing.process import BaseProcess
from types import TracebackType
from typing import Any

import torch

from elastic_train.peer_ckpt.channel import Channels
from elastic_train.peer_ckpt.client import Donor, PeerClient
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.shards import combine, hash_tensors, raw_bytes
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.replica.engines.torchft.transport import MeteredHTTPTransport
from scripts.testbed import children
from scripts.testbed.namespaces import enter

RAW, OURS, GROUP, HTTP = "raw", "ours", "process_group", "http"

PARAMETERS = 32
"""Parameters that the state belongs to: as many tensors of each kind."""

OUTER, INNER = "outer", "inner"

_KINDS = {OUTER: ("anchor", "momentum"), INNER: ("exp_avg", "exp_avg_sq")}
_TENSORS = 4 * PARAMETERS
_LOOPBACK = "127.0.0.1"
_CPU = torch.device("cpu")
_JOINER = 100
_SILENCE_S = 60.0
_ANSWER_S = 900.0
_EXIT_S = 10.0

Sections = dict[str, dict[str, torch.Tensor]]


class PeerFailed(RuntimeError):
    """A donor or a joiner failed, or is gone."""


@dataclass(frozen=True, kw_only=True)
class DonorHost:
    """Where a donor is."""

    host: str = _LOOPBACK
    """Address at which it listens."""
    namespace: str = ""
    """Network namespace; empty: that of this process."""


@dataclass(frozen=True, kw_only=True)
class TransferMethod:
    """How a state is transferred."""

    transport: str
    """RAW: plain sockets that check nothing; OURS: PeerServer and PeerClient; GROUP: the same, the bytes by process
    groups of gloo; HTTP: torchft's transport."""
    warm: bool = False
    """The joiner has used the memory that it receives into before. Not with HTTP, which takes its own."""


@dataclass(frozen=True, kw_only=True)
class TimedTransfer:
    """One transfer as the joiner saw it."""

    seconds: float
    """From the first request to the last byte."""
    bytes: int
    """Of tensors."""
    hash: int
    """Hash of the received state."""
    shares: tuple[int, ...] = ()
    """Bytes that each donor gave, if they were counted."""


@dataclass(frozen=True, kw_only=True)
class Offer:
    """A donor's state, ready for transfer."""

    address: str
    hash: int
    """Of its state."""


class Peers:
    """Donors, all with the same state. Leaving the context ends their processes, and a joiner's if one is left."""

    def __init__(self, size: int, donors: Sequence[DonorHost], *, streams: int, joiner: str = "") -> None:
        """
        Args:
            size: bytes of the state, about: it is divided into equal tensors.
            streams: connections of the joiner to each donor; raw sockets and ours alike.
            joiner: the namespace of the joiner; empty: that of this process.

        Raises:
            PeerFailed: a donor did not get ready.
        """
        self._context = peer_context(__name__)
        self._numel = max(size // (4 * _TENSORS), 1)
        self._streams = streams
        self._namespace = joiner
        self._token = secrets.token_hex(16)
        self._outer_step = 0
        self._connections: list[Connection] = []
        self.processes: list[BaseProcess] = []
        try:
            for donor_host in donors:
                self._connections.append(self._start(_run_donor, donor_host, self._token, self._numel, streams))
            for slot, connection in enumerate(self._connections):
                answer_of(connection, f"donor {slot}")
        except BaseException:
            self.end()
            raise

    def __enter__(self) -> Peers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end()

    def transfer(self, method: TransferMethod, donors: int = 1) -> TimedTransfer:
        """Let a new joiner have the state from the first ``donors`` donors; only OURS takes it from more than one.

        Raises:
            PeerFailed: a process failed, or the received state differs.
        """
        if donors > 1 and method.transport != OURS:
            raise ValueError(f"{method.transport} takes a state from one donor")
        self._outer_step += 1
        offers: list[Offer] = [self._ask(slot, "offer", method.transport, self._outer_step) for slot in range(donors)]
        connection = self._start(
            _run_joiner, self._namespace, self._token, self._numel, self._streams, method, self._outer_step, offers
        )
        joiner = self.processes.pop()
        try:
            timed: TimedTransfer = answer_of(connection, "the joiner")
        finally:
            joiner.kill()
            joiner.join(_EXIT_S)
            connection.close()
        for slot in range(donors):
            self._ask(slot, "withdraw", method.transport)
        if any(timed.hash != offer.hash for offer in offers):
            raise PeerFailed(f"{method.transport}: what arrived is not what was sent")
        return timed

    def end(self) -> None:
        """Kill all processes."""
        children.end(self.processes, self._connections)

    def _start(self, target: Callable[..., None], *arguments: Any) -> Connection:
        parent_end, child_end = self._context.Pipe()
        process = self._context.Process(target=target, args=(child_end, *arguments), daemon=True)
        process.start()
        child_end.close()
        self.processes.append(process)
        return parent_end

    def _ask(self, slot: int, *command: Any) -> Any:
        try:
            self._connections[slot].send(command)
        except OSError as error:
            raise PeerFailed(f"donor {slot} is gone") from error
        return answer_of(self._connections[slot], f"donor {slot}")


def needed_bytes(size: int, donors: int) -> int:
    """Memory that a measurement needs, roughly: each donor's state, and the joiner's with what HTTP has of it twice."""
    return (donors + 2) * size + (donors + 2) * 300_000_000


def peer_context(module: str) -> ForkServerContext:
    """Starts processes that have a module loaded already, and torch with it."""
    # Fork alone would copy the threads' locks of this process; the server has none.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([module])
    return context


def answer_of(connection: Connection, label: str, within_s: float = _ANSWER_S) -> Any:
    """Return the next message of a process in :func:`child_setup`. Raise PeerFailed if it failed."""
    if not connection.poll(within_s):
        raise PeerFailed(f"{label} did not answer in {within_s:.0f} s")
    try:
        answer = connection.recv()
    except (EOFError, OSError) as error:
        raise PeerFailed(f"{label} is gone") from error
    if isinstance(answer, PeerFailed):
        raise answer
    return answer


class RawServer:
    """Sends tensors over plain sockets: over the i-th of n connections the i-th, the (i+n)-th and so on."""

    def __init__(self, host: str, tensors: Sequence[torch.Tensor], streams: int) -> None:
        self._listener = socket.create_server((host, 0))
        self._listener.settimeout(_SILENCE_S)
        port = self._listener.getsockname()[1]
        self.address = f"{host}:{port}"
        self._tensors = tensors
        self._streams = streams
        self._thread = threading.Thread(target=self._serve, name="raw donor", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Wait until everything is sent."""
        self._thread.join()
        self._listener.close()

    def _serve(self) -> None:
        with ThreadPoolExecutor(self._streams) as pool:
            for _ in range(self._streams):
                connection, _ = self._listener.accept()
                pool.submit(self._send, connection)

    def _send(self, connection: socket.socket) -> None:
        with connection:
            connection.settimeout(_SILENCE_S)
            stream = connection.recv(1)[0]
            for tensor in self._tensors[stream :: self._streams]:
                connection.sendall(raw_bytes(tensor))


def receive_raw(address: str, tensors: Sequence[torch.Tensor], streams: int) -> None:
    """Fill ``tensors`` from a :class:`RawServer` with the same number of streams and tensors of the same sizes.

    Raises:
        OSError: the server closed early or timed out.
    """
    host, _, port = address.rpartition(":")

    def receive(stream: int) -> None:
        with socket.create_connection((host, int(port)), _SILENCE_S) as connection:
            connection.sendall(bytes([stream]))
            for tensor in tensors[stream::streams]:
                content = raw_bytes(tensor)
                while content:
                    count = connection.recv_into(content)
                    if not count:
                        raise ConnectionError("the donor ended too early")
                    content = content[count:]

    with ThreadPoolExecutor(streams) as pool:
        for future in [pool.submit(receive, stream) for stream in range(streams)]:
            future.result()


def make_state(numel: int, make: Callable[[int], torch.Tensor]) -> Sections:
    """A rank's state by section and name: tensors of ``numel`` numbers each, as ``make`` gives them."""
    return {
        section: {f"{index}.{kind}": make(numel) for index in range(PARAMETERS) for kind in kinds}
        for section, kinds in _KINDS.items()
    }


def state_hash(state: Mapping[str, Mapping[str, torch.Tensor]]) -> int:
    """Of all tensors of a state."""
    return combine(hash_tensors(state[section]) for section in _KINDS)


def _all_tensors(state: Mapping[str, Mapping[str, torch.Tensor]]) -> list[torch.Tensor]:
    return [tensor for section in _KINDS for tensor in state[section].values()]


class _Donor:
    """A donor: the state and its transports."""

    def __init__(self, host: str, token: str, numel: int, streams: int) -> None:
        self._host = host
        self._streams = streams
        generator = torch.Generator().manual_seed(0)
        self._state = make_state(numel, lambda numel: torch.rand(numel, generator=generator))
        self._hash = state_hash(self._state)
        self._server = PeerServer(host, token, lambda attempt, dead: {}, channels=Channels(host, _CPU))
        self._http = _open_http_transport(host)
        self._raw: RawServer | None = None

    def handle(self, command: str, *arguments: Any) -> Any:
        match command, *arguments:
            case "offer", transport, outer_step:
                return Offer(address=self._offer(transport, outer_step), hash=self._hash)
            case "withdraw", transport:
                return self._withdraw(transport)
        raise ValueError(f"no such order: {command}")

    def _offer(self, transport: str, outer_step: int) -> str:
        if transport == RAW:
            self._raw = RawServer(self._host, _all_tensors(self._state), self._streams)
            return self._raw.address
        if transport == HTTP:
            self._http.send_checkpoint([1], outer_step, self._state, timedelta(seconds=_ANSWER_S))
            return self._http.address()
        # A snapshot of its own for every transfer, so that the checksums are made in each, as after an outer step.
        header = {
            "outer_step": outer_step,
            "rank_hash": 0,
            "state_hash": self._hash,
            "whole_hash": self._hash,
            "history": {},
        }
        self._server.publish(Snapshot(header, self._state))
        return self._server.address

    def _withdraw(self, transport: str) -> None:
        if transport == HTTP:
            self._http.disallow_checkpoint()
        if self._raw is not None:
            self._raw.close()
            self._raw = None


def _fetch(
    method: TransferMethod, token: str, numel: int, streams: int, outer_step: int, offers: Sequence[Offer]
) -> TimedTransfer:
    addresses = [offer.address for offer in offers]
    # Not zeros(), which leaves it to the kernel to make the memory when it is first written.
    spare = _all_tensors(make_state(numel, lambda numel: torch.full((numel,), 1.0))) if method.warm else []

    def allocate(shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
        return spare.pop() if spare else torch.empty(shape, dtype=dtype)

    shares: tuple[int, ...] = ()
    if method.transport == RAW:
        began = time.perf_counter()
        state = make_state(numel, lambda numel: allocate((numel,), torch.float32))
        receive_raw(addresses[0], _all_tensors(state), streams)
    elif method.transport == HTTP:
        transport = _open_http_transport(_LOOPBACK)
        # torch warns of torchft's read-only bytes, which are never written here.
        warnings.simplefilter("ignore", UserWarning)
        began = time.perf_counter()
        state = transport.recv_checkpoint(0, addresses[0], outer_step, timedelta(seconds=_ANSWER_S))
    else:
        donors = [Donor(slot=slot, incarnation=1, address=address) for slot, address in enumerate(addresses)]
        client = PeerClient(token, channel_device=_CPU if method.transport == GROUP else None)
        began = time.perf_counter()
        fetched = client.fetch(
            donors,
            (INNER, OUTER),
            want=outer_step,
            timeout_s=_ANSWER_S,
            shared=(OUTER,),
            joiner=f"{_JOINER}.1",
            streams=streams,
            idle_s=_SILENCE_S,
            into=allocate,
        )
        state = {section: dict(tensors) for section, tensors in fetched.snapshot.sections.items()}
        if method.transport == GROUP and fetched.by_channel != sum(fetched.donors.values()):
            raise PeerFailed("not everything came by process groups")
        shares = tuple(fetched.donors.get(donor, 0) for donor in donors)
    seconds = time.perf_counter() - began
    size = sum(tensor.nbytes for tensor in _all_tensors(state))
    return TimedTransfer(seconds=seconds, bytes=size, hash=state_hash(state), shares=shares)


def _open_http_transport(host: str) -> MeteredHTTPTransport:
    return MeteredHTTPTransport(timeout_s=_ANSWER_S, chunks=0, advertise_host=host, on_receive=lambda: None)


def _run_joiner(
    connection: Connection,
    namespace: str,
    token: str,
    numel: int,
    streams: int,
    method: TransferMethod,
    outer_step: int,
    offers: Sequence[Offer],
) -> None:
    with child_setup(connection, namespace, "the joiner"):
        connection.send(_fetch(method, token, numel, streams, outer_step, offers))


def _run_donor(connection: Connection, donor_host: DonorHost, token: str, numel: int, streams: int) -> None:
    with child_setup(connection, donor_host.namespace, "a donor"):
        donor = _Donor(donor_host.host, token, numel, streams)
        connection.send(None)
        while True:
            connection.send(donor.handle(*connection.recv()))


@contextlib.contextmanager
def child_setup(connection: Connection, namespace: str, label: str) -> Iterator[None]:
    """Set up a child process: enter its namespace, and send its errors to the parent.

    Args:
        connection: to the process that has started this one.
        namespace: network namespace; empty: that of this process.
    """
    # Ctrl-C reaches every process of a terminal. The parent ends this one.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # The parent is gone, or has already received this process's error.
    with contextlib.suppress(EOFError, OSError):
        try:
            # Enter before starting threads: only this thread and its descendants move.
            if namespace:
                enter(namespace)
            torch.set_num_threads(1)
            # Collect now, outside the timing. The first collection copies the memory of all objects inherited from the
            # fork server.
            gc.collect()
            gc.freeze()
            # Gloo talks over loopback; only what needs no namespace uses it.
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
            yield
        except (EOFError, BrokenPipeError):
            raise
        except Exception as error:
            connection.send(PeerFailed(f"{label}: {str(error) or type(error).__name__}"))
