"""Run donors, joiners and unauthorized clients in subprocesses, and inject a planned fault into their transfers."""

from __future__ import annotations

import contextlib
import os
import random
import secrets
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import torch

from elastic_train.peer_ckpt.client import Donor, PeerClient, TransferFailed
from elastic_train.peer_ckpt.server import PeerServer
from elastic_train.peer_ckpt.snapshot import Snapshot
from elastic_train.tensors.hashes import hash_tensors
from scripts.faults.peer_processes import PeerFailed, answer_of, child_setup, peer_context
from scripts.faults.transfer.scenario import INNER, MIB, OUTER, OUTER_STEP, DonorState, JoinerResult, Plan, draw, judge
from scripts.faults.trials import Trial
from scripts.testbed.fault_proxy import FaultProxy, NetworkFault

_HOST = "127.0.0.1"
_SECTIONS = (INNER, OUTER)
_TENSORS = 48
"""Of each section."""
_DTYPES = (torch.float32, torch.bfloat16, torch.int64)
_TIMEOUT_S = 60.0
_IDLE_S = 6.0
"""Longer than a healthy donor's silence on a busy machine."""
_TAKEN_S = 5.0
_WAIT_S = 90.0
"""Timeout of each wait, far above the normal duration."""
_POLL_S = 0.05
_EXIT_S = 10.0
_CROWD = 200
"""Connections of strangers before the transfers, and again in their middle."""
_LINGERING = 100
_CONNECT_S = 1.0

Sections = dict[str, dict[str, torch.Tensor]]

RESULTS = "transfers.jsonl"


@dataclass(frozen=True, kw_only=True)
class TrialResult:
    """The result of a trial."""

    results: Mapping[int, JoinerResult]
    """By joiner."""
    wall_s: float
    reasons: tuple[str, ...]
    """Why it failed; empty if it passed."""


class _Child(NamedTuple):
    process: BaseProcess
    connection: Connection


class TransferTrial:
    """One trial in real processes. It is used once, by :meth:`run`."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._context = peer_context(__name__)
        self._token = secrets.token_hex(16)
        self._donors: list[_Child] = []
        self._joiners: list[_Child] = []
        self._crowd: _Child | None = None
        self._states: list[DonorState] = []
        self._results: dict[int, JoinerResult] = {}

    def run(self) -> TrialResult:
        """Run the trial until all its processes have ended."""
        began = time.monotonic()
        reasons: list[str] = []
        try:
            self._run_transfers(reasons)
        except PeerFailed as error:
            reasons.append(str(error))
        finally:
            reasons += self._end_all()
        return TrialResult(
            results=self._results,
            wall_s=time.monotonic() - began,
            reasons=(*reasons, *judge(self._plan, self._states, self._results)),
        )

    def _run_transfers(self, reasons: list[str]) -> None:
        plan = self._plan
        self._donors = [self._start(_run_donor, self._token, plan, slot) for slot in range(plan.donors)]
        self._states = [self._receive(slot) for slot in range(plan.donors)]
        if plan.fault == "strangers":
            self._crowd = self._start(_run_crowd, [state.address for state in self._states])
            self._gather_crowd()
        with contextlib.closing(self._start_proxy()) as proxy:
            donors = [Donor(slot=slot, incarnation=0, address=address) for slot, address in enumerate(proxy.addresses)]
            self._joiners = [
                self._start(_run_joiner, self._token, number, [donors[slot] for slot in order], donors)
                for number, order in enumerate(plan.orders)
            ]
            if self._await_fault_point(proxy):
                self._inject_fault()
            else:
                reasons.append("the transfers ended before the fault could strike")
            proxy.release()
            for number, (process, connection) in enumerate(self._joiners):
                self._results[number] = answer_of(connection, f"joiner {number}", _WAIT_S)
                process.join(_EXIT_S)

    def _start_proxy(self) -> FaultProxy:
        plan = self._plan
        addresses = [state.address for state in self._states]
        if plan.fault == "mislead":
            return FaultProxy(addresses, NetworkFault.MISLEAD, plan.manifest_byte)
        network_fault = NetworkFault.FLIP if plan.fault == "flip" else NetworkFault.STALL
        return FaultProxy(addresses, network_fault, int(plan.fraction * plan.mib * MIB * len(plan.orders)))

    def _await_fault_point(self, proxy: FaultProxy) -> bool:
        """Return whether the proxy injected its fault before all joiners ended."""
        deadline = time.monotonic() + _WAIT_S
        while not proxy.acted.wait(_POLL_S):
            if all(connection.poll() for _, connection in self._joiners) or time.monotonic() > deadline:
                return proxy.acted.is_set()
        return True

    def _inject_fault(self) -> None:
        """Inject the fault. All forwarded bytes have arrived, and the donors are stalled meanwhile."""
        match self._plan.fault:
            case "kill" | "primary" | "most":
                for slot in self._plan.struck:
                    self._donors[slot].process.kill()
                for slot in self._plan.struck:
                    self._donors[slot].process.join(_EXIT_S)
            case "stop":
                for slot in self._plan.struck:
                    os.kill(self._donors[slot].process.pid or 0, signal.SIGSTOP)
            case "retire":
                self._send_command(self._plan.struck, "retire", self._plan.section)
            case "publish":
                self._send_command(range(self._plan.donors), "publish", 1)
            case "overtake":
                self._send_command(self._plan.struck, "publish", 2)
            case "strangers":
                self._gather_crowd()

    def _gather_crowd(self) -> None:
        if self._crowd is not None:
            self._crowd.connection.send(_CROWD)
            answer_of(self._crowd.connection, "the crowd", _WAIT_S)

    def _send_command(self, slots: Collection[int], *command: Any) -> None:
        for slot in slots:
            try:
                self._donors[slot].connection.send(command)
            except OSError as error:
                raise PeerFailed(f"donor {slot} is gone") from error
        for slot in slots:
            self._receive(slot)

    def _receive(self, slot: int) -> Any:
        return answer_of(self._donors[slot].connection, f"donor {slot}", _WAIT_S)

    def _start(self, target: Callable[..., None], *arguments: Any) -> _Child:
        parent_end, child_end = self._context.Pipe()
        process = self._context.Process(target=target, args=(child_end, *arguments), daemon=True)
        process.start()
        child_end.close()
        return _Child(process, parent_end)

    def _end_all(self) -> list[str]:
        """End all processes. Report those that should have exited already, or could not be killed."""
        left = [
            f"joiner {number} was still there after its transfer"
            for number, (process, _) in enumerate(self._joiners)
            if number in self._results and process.is_alive()
        ]
        started = [*self._donors, *self._joiners, *([] if self._crowd is None else [self._crowd])]
        for process, _ in started:
            process.kill()
        for process, connection in started:
            process.join(_EXIT_S)
            connection.close()
        return left + [f"process {process.pid} could not be ended" for process, _ in started if process.is_alive()]


def make_section(section: str, size: int, seed: int, content: object) -> dict[str, torch.Tensor]:
    """Tensors of about ``size`` bytes, of unequal sizes and types, some of them empty.

    Args:
        seed: decides their shapes.
        content: decides what is in them.
    """
    rng = random.Random(f"{section} {seed}")
    shares = [rng.random() ** 3 for _ in range(_TENSORS)]
    generator = torch.Generator().manual_seed(random.Random(f"{section} {content}").getrandbits(60))
    tensors: dict[str, torch.Tensor] = {}
    for index, share in enumerate(shares):
        dtype = rng.choice(_DTYPES)
        numel = int(size * share / sum(shares)) // dtype.itemsize if index else 0
        raw = torch.randint(0, 256, (numel * dtype.itemsize,), dtype=torch.uint8, generator=generator)
        tensors[f"layers.{index}.{section}"] = raw.view(dtype)
    return tensors


class _Donor:
    """A donor: all donors have the same outer section, and each an inner one and a header of its own."""

    def __init__(self, token: str, plan: Plan, slot: int) -> None:
        size = plan.mib * MIB // len(_SECTIONS)
        state = {
            INNER: make_section(INNER, size, plan.seed, slot),
            OUTER: make_section(OUTER, size, plan.seed, "shared"),
        }
        self._snapshot = Snapshot(self._header(OUTER_STEP, slot), state)
        # Made before, so that the others are held up no longer than it takes to publish them.
        count = {"publish": 1, "overtake": 2}.get(plan.fault, 0)
        self._later = [
            Snapshot(self._header(OUTER_STEP + number, slot), _filled(state, number)) for number in range(1, count + 1)
        ]
        self._server = PeerServer(_HOST, token, lambda attempt, dead: {})
        self._server.publish(self._snapshot)

    @property
    def state(self) -> DonorState:
        hashes = {section: hash_tensors(tensors) for section, tensors in self._snapshot.sections.items()}
        return DonorState(address=self._server.address, header=dict(self._snapshot.header), hashes=hashes)

    def handle(self, command: str, argument: Any) -> None:
        match command:
            case "retire":
                self._snapshot.retire(argument)
                for tensor in self._snapshot.sections[argument].values():
                    tensor.fill_(1)
            case "publish":
                for snapshot in self._later[:argument]:
                    self._server.publish(snapshot)

    def _header(self, outer_step: int, slot: int) -> dict[str, Any]:
        history = {str(step): f"{step * 0x9E3779B97F4A7C15:016x}" for step in range(outer_step)}
        return {"outer_step": outer_step, "slot": slot, "steps": 20 * outer_step + slot, "history": history}


def _filled(state: Sections, value: int) -> Sections:
    return {
        section: {name: torch.full_like(tensor, value) for name, tensor in tensors.items()}
        for section, tensors in state.items()
    }


def _run_donor(connection: Connection, token: str, plan: Plan, slot: int) -> None:
    with child_setup(connection, f"donor {slot}"):
        donor = _Donor(token, plan, slot)
        connection.send(donor.state)
        while True:
            donor.handle(*connection.recv())
            connection.send(None)


def _run_joiner(
    connection: Connection, token: str, number: int, first: Sequence[Donor], donors: Sequence[Donor]
) -> None:
    with child_setup(connection, f"joiner {number}"):
        connection.send(_fetch(token, f"{100 + number}.0", first, donors))


def _fetch(token: str, joiner: str, first: Sequence[Donor], donors: Sequence[Donor]) -> JoinerResult:
    lost: set[int] = set()

    def replace(gone: Collection[Donor]) -> Sequence[Donor]:
        lost.update(donor.slot for donor in gone)
        return donors

    client = PeerClient(token)
    try:
        fetched = client.fetch(
            first,
            _SECTIONS,
            want=OUTER_STEP,
            timeout_s=_TIMEOUT_S,
            shared=(OUTER,),
            joiner=joiner,
            idle_s=_IDLE_S,
            replace=replace,
        )
    except Exception as error:
        text = str(error) or type(error).__name__
        return JoinerResult(
            error=text, failed=isinstance(error, TransferFailed), lost=tuple(sorted(lost)), threads=_threads()
        )
    sections = fetched.snapshot.sections
    return JoinerResult(
        primary=fetched.primary.slot,
        header=dict(fetched.snapshot.header),
        hashes={section: hash_tensors(tensors) for section, tensors in sections.items()},
        confirmed=client.taken(fetched.primary, OUTER_STEP, joiner, _TAKEN_S),
        lost=tuple(sorted(lost)),
        refetched=fetched.refetched,
        threads=_threads(),
    )


def _threads() -> tuple[str, ...]:
    return tuple(thread.name for thread in threading.enumerate() if thread is not threading.main_thread())


def _run_crowd(connection: Connection, addresses: Sequence[str]) -> None:
    with child_setup(connection, "the crowd"):
        strangers = _connect_strangers(addresses)
        while True:
            for _ in range(connection.recv()):
                next(strangers)
            connection.send(None)
            # Keep connecting until the next command.
            while not connection.poll():
                next(strangers)


def _connect_strangers(addresses: Sequence[str]) -> Iterator[None]:
    """Each time, one more stranger does something at one of the addresses; the last ones stay."""
    lingering: deque[socket.socket] = deque()
    greetings = (
        b"",
        b"GET /manifest?outer_step=7&sections=inner HTTP/1.1\r\nAuthorization: Bearer another\r\n\r\n",
        b"GET /part?outer_step=7&section=inner",
        b"\x16\x03\x01" + bytes(range(256)) * 8,
        b"POST /taken HTTP/1.1\r\n" + b"X: y\r\n" * 5000,
    )
    rng = random.Random(0)
    while True:
        parts = urlsplit(rng.choice(addresses))
        with contextlib.suppress(OSError):
            connection = socket.create_connection((parts.hostname, parts.port), _CONNECT_S)
            lingering.append(connection)
            connection.sendall(rng.choice(greetings))
        if len(lingering) > _LINGERING:
            lingering.popleft().close()
        yield


def make(fault: str, seed: int) -> Trial:
    """Make the trial of that seed.

    It counts joiners, those that failed because no donor was left, as they should (``without_donor``), and bytes that
    the joiners had to fetch again.
    """
    plan = draw(fault, seed)
    outcome = TransferTrial(plan).run()
    results = outcome.results.values()
    return Trial(
        kind=fault,
        seed=seed,
        fault=str(plan),
        wall_s=round(outcome.wall_s, 1),
        counts={
            "joiners": len(plan.orders),
            "without_donor": sum(bool(result.error) for result in results),
            "refetched_bytes": sum(result.refetched for result in results),
        },
        reasons=outcome.reasons,
    )
