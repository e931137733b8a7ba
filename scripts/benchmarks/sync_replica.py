"""Benchmark replicas: processes that run only the data path of outer syncs.

No Lighthouse, no vote and no training: the quorum is always the same, and the parameters move by numbers that are
known beforehand, so that the mean of all pseudo-gradients is known exactly.
"""

from __future__ import annotations

import contextlib
import math
import multiprocessing
import os
import resource
import signal
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from types import TracebackType
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import nn
from torchft.coordination import LighthouseServer

from elastic_train.diloco.common.attempt import AttemptResult
from elastic_train.diloco.common.peer_collectives import PeerGroup
from elastic_train.diloco.common.quorum import Quorum, QuorumNumbering, QuorumRequest
from elastic_train.diloco.common.reduce import ErrorFeedback, Reducer
from elastic_train.diloco.common.reports import MemberReport, averaging_weights
from elastic_train.diloco.compress import Scratch, make_codec
from elastic_train.diloco.updates.attempt import AttemptRunner
from elastic_train.diloco.updates.buckets import CandidateWriter
from elastic_train.diloco.updates.contribution import Contribution
from elastic_train.diloco.updates.outer_optimizer import OuterOptimizer
from elastic_train.diloco.updates.outer_state import FlatFragment
from elastic_train.exchange.reconfigurable_group import Group
from elastic_train.lighthouse.members import Member
from elastic_train.peer_ckpt.shared_memory import SharedMemory
from elastic_train.replica.memory_files import MemoryFiles
from elastic_train.tensors.shards import raw_bytes
from scripts.benchmarks.torchft_sync import TorchftReplica
from scripts.testbed import children

METHODS = ("none", "bf16", "int8", "int4")
"""Every compression, the one that the others are compared with first."""

_HOST = "127.0.0.1"
_CPU = torch.device("cpu")
_CONNECT_S = 60.0
_OPERATION_S = 120.0
_ANSWER_S = 900.0
# Not a power of two, so that buckets begin and end within parameters.
_PARAMETER_NUMEL = 1_000_000
_SO_MAX_PACING_RATE = 47
_MOVE = 1e-3
_OUTER = OuterOptimizer(lr=0.7, momentum=0.9, nesterov=True, weight_decay=0.0)


class ReplicaFailed(RuntimeError):
    """A replica failed or died, so the whole group is unusable."""


@dataclass(frozen=True, kw_only=True)
class TimedSync:
    """One sync as one replica saw it."""

    seconds: float
    """From the parameters to the parameters: the exchange, the outer step, its hash and the new parameters."""
    bytes: int
    """Sent by this replica."""
    candidate: int
    """Hash of the candidate."""
    rss: int
    """Bytes that the process holds in memory afterwards."""
    peak_rss: int
    """Peak resident bytes."""


@dataclass(frozen=True, kw_only=True)
class SyncSetup:
    """How replicas sync."""

    by_torchft: bool = False
    """With torchft's DiLoCo. Such replicas only have ``torchft_s``."""
    connections: int = 1
    connection_mbit: int = 0
    """What each connection carries at most; 0: no limit."""


class Replicas:
    """All replicas of one measurement, in lockstep. Leaving the context ends their processes."""

    def __init__(self, world: int, numel: int, bucket_bytes: int, setup: SyncSetup | None = None) -> None:
        """
        Args:
            world: number of replicas.
            numel: parameters of each.
            bucket_bytes: pseudo-gradient that is exchanged at once, as ``diloco.bucket_mb`` decides.
        """
        self._store = dist.TCPStore(
            _HOST, 0, is_master=True, wait_for_workers=False, timeout=timedelta(seconds=_CONNECT_S)
        )
        address, setup = f"{_HOST}:{self._store.port}/bench", setup or SyncSetup()
        if setup.by_torchft:
            self._lighthouse = LighthouseServer(bind=f"{_HOST}:0", min_replicas=world, quorum_tick_ms=1)
            address = f"http://{_HOST}:{self._lighthouse.address().rpartition(':')[2]}"
        # Fork alone would copy the threads' locks of this process; the server has none, and torch is loaded once.
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__])
        self._ends: list[Connection] = []
        self.processes: list[multiprocessing.process.BaseProcess] = []
        try:
            for rank in range(world):
                connection, child_connection = context.Pipe()
                self._ends.append(connection)
                process = context.Process(
                    target=_serve,
                    args=(child_connection, address, rank, world, numel, bucket_bytes, setup),
                    daemon=True,
                )
                process.start()
                child_connection.close()
                self.processes.append(process)
            self._answers()
        except BaseException:
            self.end()
            raise

    def __enter__(self) -> Replicas:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end()

    def check(self, method: str) -> float:
        """Average the pseudo-gradients of the first interval, without committing that.

        Returns:
            The relative error of the mean: the norm of the error, divided by the norm of the mean in float64.

        Raises:
            ReplicaFailed: see there.
        """
        errors: list[float] = self._ask("check", method)
        return max(errors)

    def sync(self, method: str) -> list[TimedSync]:
        """Train, sync, and return each replica's timing in rank order.

        Raises:
            ReplicaFailed: see there; or they did not all compute the same.
        """
        self._ask("train")
        syncs: list[TimedSync] = self._ask("sync", method)
        if len({sync.candidate for sync in syncs}) != 1:
            raise ReplicaFailed(f"{method}: the replicas computed different candidates")
        return syncs

    def torchft_s(self) -> float:
        """Train, sync, and return the slowest replica's seconds."""
        self._ask("train")
        return max(self._ask("sync"))

    def plain_s(self) -> float:
        """Seconds in which plain sockets carry the parameters' bytes from each replica to the next, all at once."""
        return max(self._ask("plain"))

    def stages(self) -> list[dict[str, float]]:
        """Return each replica's nanoseconds a parameter for each stage alone, by compression."""
        self._ask("train")
        return self._ask("stages")

    def end(self) -> None:
        """Kill all processes."""
        children.end(self.processes, self._ends)

    def _ask(self, *command: str) -> list[Any]:
        for rank, end in enumerate(self._ends):
            try:
                end.send(command)
            except OSError as error:
                raise ReplicaFailed(f"replica {rank} is gone") from error
        return self._answers()

    def _answers(self) -> list[Any]:
        answers = []
        for rank, end in enumerate(self._ends):
            if not end.poll(_ANSWER_S):
                raise ReplicaFailed(f"replica {rank} did not answer in {_ANSWER_S:.0f} s")
            try:
                answer = end.recv()
            except (EOFError, OSError) as error:
                raise ReplicaFailed(f"replica {rank} is gone") from error
            if isinstance(answer, ReplicaFailed):
                raise answer
            answers.append(answer)
        return answers


def needed_bytes(numel: int, world: int, bucket_bytes: int) -> int:
    """Memory that all replicas of one measurement need together, roughly.

    Each has its parameters, anchor and momentum twice, two sets of errors that compression left, of its own numbers
    and (from three replicas) of its part of the sums; and the buckets on their way.
    """
    copies = 1 + 4 + 2 + (2 / world if world > 2 else 0)
    return world * (math.ceil(4 * numel * copies) + 20 * min(bucket_bytes, 4 * numel) + 300_000_000)


def moves_of(rank: int, numel: int) -> torch.Tensor:
    """Return each parameter's decrement per interval: float32 ``[numel]`` noise, seeded by the rank."""
    return torch.randn(numel, generator=torch.Generator().manual_seed(rank)).mul_(_MOVE)


def relative_error(mean: torch.Tensor, moves: Sequence[torch.Tensor], weights: Sequence[float]) -> float:
    """How far a mean is off the one of ``moves`` in float64.

    Args:
        mean: flat float32; the moves repeat along it.
        moves: float32 ``[n]`` of each member.
        weights: of each member, in the same order.
    """
    exact = torch.zeros(moves[0].numel(), dtype=torch.float64)
    for move, weight in zip(moves, weights, strict=True):
        exact.add_(move.double(), alpha=weight)
    off = norm = 0.0
    for start in range(0, mean.numel(), exact.numel()):
        piece = mean[start : start + exact.numel()]
        expected = exact[: piece.numel()]
        off += float((piece.double() - expected).square().sum())
        norm += float(expected.square().sum())
    return math.sqrt(off / norm)


class _FixedQuorum(QuorumRequest):
    """A fixed quorum that needs no Lighthouse."""

    def __init__(self, quorum: Quorum) -> None:
        self._quorum = quorum

    def take(self) -> Quorum:
        return self._quorum


class _Trained:
    """Parameters that move by the same numbers in every interval."""

    def __init__(self, rank: int, numel: int) -> None:
        sizes = [min(_PARAMETER_NUMEL, numel - start) for start in range(0, numel, _PARAMETER_NUMEL)]
        # Starting from zero makes the first pseudo-gradient equal the decrement exactly.
        self._parameters = nn.ParameterList(torch.zeros(size) for size in sizes)
        self._moves = moves_of(rank, sizes[0])

    @torch.no_grad()
    def _train(self) -> None:
        for parameter in self._parameters:
            parameter.sub_(self._moves[: parameter.numel()])


class _TorchftReplica(_Trained):
    def __init__(self, lighthouse: str, rank: int, world: int, numel: int) -> None:
        super().__init__(rank, numel)
        self._replica = TorchftReplica(self._parameters, _OUTER, lighthouse=lighthouse, rank=rank, world=world)

    def execute(self, command: str) -> float | None:
        return self._train() if command == "train" else self._replica.sync_s()


class _Replica(_Trained):
    """The child process: parameters, outer state and an attempt runner per compression."""

    def __init__(self, address: str, rank: int, world: int, numel: int, bucket_bytes: int) -> None:
        super().__init__(rank, numel)
        group = Group(connect_s=_CONNECT_S, timeout_s=_OPERATION_S)
        group.configure(address, str(rank), rank, world)
        memory = SharedMemory(*MemoryFiles().paths(1))
        self._fragment = FlatFragment(self._parameters, device=_CPU, pin_memory=False, allocate=memory.allocate)
        self._bucket_numel = bucket_bytes // 4
        # All compressions share it, because it is large. Each adds what another left, which costs the same.
        self._feedback = ErrorFeedback()
        self._scratch = Scratch(torch.float32)
        self._peer_group = PeerGroup(group)
        tokens = [1000 * (member + 2) for member in range(world)]
        self._all_moves = [moves_of(member, self._moves.numel()) for member in range(world)]
        self._weights = averaging_weights(tokens, [True] * world)
        quorum = Quorum(key=1, number=1, members=tuple(Member(slot, 1) for slot in range(world)), rank=rank)
        self._contribution = Contribution(
            fragment=0,
            report=_report(rank, tokens[rank]),
            trained_tokens=0,
            progress=torch.zeros(1, 4, dtype=torch.int64),
        )
        self._reducers = {method: Reducer(self._peer_group, make_codec(method)) for method in METHODS}
        self._runners = {
            method: AttemptRunner(
                request=_FixedQuorum(quorum),
                numbering=QuorumNumbering(),
                peer_group=self._peer_group,
                reducer=self._reducers[method],
                outer=lambda: _OUTER,
                fragments=[self._fragment],
                weighting="tokens",
                bucket_bytes=bucket_bytes,
                on_fault_point=lambda point: None,
                on_quorum=lambda number, reports: None,
            )
            for method in METHODS
        }

    def execute(self, command: str, *arguments: str) -> Any:
        match command, *arguments:
            case "train", *_:
                return self._train()
            case "plain", *_:
                return self._plain_s()
            case "stages", *_:
                return self._stages()
            case "check", method:
                return self._check(method)
            case "sync", method:
                return self._sync(method)
        raise ValueError(f"no such order: {command}")

    def _check(self, method: str) -> float:
        self._train()
        self._run_attempt(method)
        self._feedback.abort()
        self._fragment.write_parameters()
        # The momentum of the first outer step is the mean itself.
        return relative_error(self._fragment.candidate.momentum, self._all_moves, self._weights)

    def _sync(self, method: str) -> TimedSync:
        self._peer_group.take_bytes()
        began = time.perf_counter()
        attempt = self._run_attempt(method)
        self._fragment.swap()
        self._fragment.write_parameters()
        self._feedback.commit()
        return TimedSync(
            seconds=time.perf_counter() - began,
            bytes=self._peer_group.take_bytes(),
            candidate=attempt.candidate_hash,
            rss=psutil.Process().memory_info().rss,
            peak_rss=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
        )

    def _stages(self) -> dict[str, float]:
        fragment, rates = self._fragment, defaultdict[str, float](float)

        def timed(stage: str, act: Callable[..., None], *arguments: Any, **settings: Any) -> None:
            # Processor time, since other stages use the core while one waits for the peer.
            began = time.process_time_ns()
            act(*arguments, **settings)
            rates[stage] += (time.process_time_ns() - began) / fragment.numel

        for method, reducer in self._reducers.items():
            writer = CandidateWriter(fragment, _CPU, self._scratch)
            for at in range(0, fragment.numel, self._bucket_numel):
                span = slice(at, min(at + self._bucket_numel, fragment.numel))
                bucket = reducer.bucket(span, self._weights, feedback=self._feedback)
                timed(f"fill {method}", writer.fill, bucket)
                timed(f"exchange {method}", bucket.exchange)
                timed(f"step {method}", writer.step, _OUTER, bucket)
        self._feedback.abort()
        timed("new_parameters", fragment.write_parameters)
        return dict(rates)

    def _plain_s(self) -> float:
        with socket.create_server((_HOST, 0)) as server:
            ports = self._peer_group.gather_ints([server.getsockname()[1]])
            outgoing = socket.create_connection((_HOST, ports[self._peer_group.rank - 1][0]))
            with outgoing, server.accept()[0] as incoming, ThreadPoolExecutor(1) as pool:
                began, room = time.perf_counter(), raw_bytes(self._fragment.candidate.anchor)
                sending = pool.submit(outgoing.sendall, raw_bytes(self._fragment.committed.anchor))
                while room:
                    if not (received := incoming.recv_into(room)):
                        raise ConnectionError("the peer is gone")
                    room = room[received:]
                sending.result()
                return time.perf_counter() - began

    def _run_attempt(self, method: str) -> AttemptResult:
        attempt = self._runners[method].run(self._contribution, None if method == "none" else self._feedback)
        if attempt.error is not None:
            raise attempt.error
        return attempt


def _report(rank: int, tokens: int) -> MemberReport:
    return MemberReport(
        outer_step=0,
        tokens=tokens,
        labels=tokens,
        weight_tokens=tokens,
        finite=True,
        state_hash=0,
        slot=rank,
        incarnation=1,
        step_us=0,
        config_digest=0,
        layout_digest=0,
        loss=math.nan,
        grad_norm=math.nan,
        known_changes=0,
    )


def _limit_connections(mbit: int) -> None:
    """Let the kernel pace each of this process's TCP connections."""
    for connection in psutil.Process().net_connections("tcp"):
        with socket.socket(fileno=os.dup(connection.fd)) as duplicate:
            duplicate.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, mbit * 1_000_000 // 8)


def _serve(
    connection: Connection, address: str, rank: int, world: int, numel: int, bucket_bytes: int, setup: SyncSetup
) -> None:
    # Ctrl-C reaches every process of a terminal. The parent ends this one.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.environ["GLOO_SOCKET_IFNAME"] = ",".join(["lo"] * setup.connections)
    torch.set_num_threads(1)
    # The parent is gone, or has already received this process's error.
    with contextlib.suppress(EOFError, OSError):
        try:
            arguments = (address, rank, world, numel)
            replica = _TorchftReplica(*arguments) if setup.by_torchft else _Replica(*arguments, bucket_bytes)
            if setup.connection_mbit:
                _limit_connections(setup.connection_mbit)
            connection.send(None)
            while True:
                connection.send(replica.execute(*connection.recv()))
        except Exception as error:
            connection.send(ReplicaFailed(f"replica {rank}: {error}"))
