"""Stand-ins of replicas against the real registry, gate and Lighthouse, over TLS.

A stand-in does not train. It has a replica's link and its connection to the Lighthouse, and sends what a replica sends,
as often. Its ranks appear only as addresses: they reach the registry over the same link
(``RegistryMirror`` in ``lighthouse/registry_client.py``).
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import random
import resource
import secrets
import selectors
import statistics
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar, cast

import psutil

from elastic_train.config import DilocoConfig, LighthouseConfig, OrchestratorConfig, RunConfig
from elastic_train.lighthouse.actor import LighthouseServices, Listening, Ports, load_native
from elastic_train.lighthouse.liveness import HEARTBEATS_PER_TIMEOUT, MANAGER_HEARTBEATS_PER_TIMEOUT, is_responding
from elastic_train.lighthouse.members import Membership
from elastic_train.lighthouse.registry_link import LINK_ROUTE, PING, LinkEnd, encode
from elastic_train.lighthouse.tunnel import Tunnel
from elastic_train.net.forwarding import LOOPBACK
from elastic_train.net.http_client import Connection as HttpClient
from elastic_train.net.tls import Tls, set_host_tls
from elastic_train.orchestrator.certificates import Authority, HostKey
from elastic_train.process_setup import redirect_output

T = TypeVar("T")

_KEPT: list[LighthouseServices] = []
"""torchft's server ends with its last reference."""
_WAIT = timedelta(seconds=120)
_POLL_S = 1.0
"""As a replica that waits for a quorum, and as the controller's probe."""
_SPREAD = 0.1
"""Share of the interval over which the stand-ins reach a sync."""
_BEATING = 32
"""Threads that send the heartbeats."""


def run_stand_ins(
    count: int, ranks: int, syncs: int, interval_s: float, grace_s: float | None, log: Path, results: Connection
) -> None:
    """Send the figures to ``results``. Call it in a process of its own, and kill that with its children afterwards."""
    redirect_output(log)
    os.environ.update(RUST_LOG="warn", TOKIO_WORKER_THREADS="1")
    # Otherwise each thread that waits for the GIL wakes up 200 times a second.
    sys.setswitchinterval(0.05)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    config = RunConfig(
        orchestrator=OrchestratorConfig(replicas=count),
        lighthouse=LighthouseConfig(host=LOOPBACK),
        diloco=DilocoConfig(grace_s=grace_s),
    )
    authority, key, token = Authority(), HostKey(), secrets.token_hex()
    tls = key.files(authority.sign(key.public, LOOPBACK), authority.certificate)
    set_host_tls(tls)
    listening = _fork_server(partial(_serve, config, token, tls))
    # As a ReplicaActor's, it does not share the GIL with the replicas.
    tunnel = _fork_server(lambda: Tunnel(listening.lighthouse, tls, _WAIT.total_seconds()).address)
    results.send(_Crowd(config, listening, tunnel, token, tls, ranks).measure(syncs, interval_s))
    threading.Event().wait()


def _serve(config: RunConfig, token: str, tls: Tls) -> Listening:
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    services = LighthouseServices(config, token, tls)
    _KEPT.append(services)
    return services.start(Ports(lighthouse=0, registry=0), Membership(), lambda address: None)


def _fork_server(start: Callable[[], T]) -> T:
    """Start a server in a process that lasts as long as this one, and return its address."""
    parent_end, child_end = multiprocessing.Pipe(duplex=False)

    def serve() -> None:
        child_end.send(start())
        parent = multiprocessing.parent_process()
        assert parent is not None
        parent.join()

    multiprocessing.get_context("fork").Process(target=serve).start()
    child_end.close()
    return cast(T, parent_end.recv())


def _await(calls: list[Future[Any]]) -> None:
    for call in calls:
        call.result(_WAIT.total_seconds())


class _StandIn:
    """One incarnation."""

    def __init__(self, crowd: _Crowd, slot: int, incarnation: int) -> None:
        self.member = {"slot": slot, "incarnation": incarnation}
        self.name = f"replica_{slot}:{'0' * 16}"
        self.ends: dict[int, float] = {}
        """By slot, when its end arrived."""
        self._addresses = [f"https://10.0.{slot // 256}.{slot % 256}:{40000 + rank}" for rank in range(crowd.ranks)]
        self._voters = crowd.count
        self._numbers = itertools.count(1)
        self._calls: dict[int, Future[Any]] = {}
        with HttpClient(crowd.listening.registry, crowd.token, tls=crowd.tls) as connection:
            deadline = time.monotonic() + _WAIT.total_seconds()
            self.end = LinkEnd(connection.upgrade(LINK_ROUTE, deadline=deadline), sys.maxsize)
        self.end.send(PING)
        self.lighthouse = load_native().LighthouseClient(crowd.tunnel, connect_timeout=_WAIT)

    def register(self) -> Future[Any]:
        return self.call("/register", addresses=self._addresses)

    def call(self, target: str, **body: Any) -> Future[Any]:
        number = next(self._numbers)
        future = self._calls[number] = Future()
        self.end.send(encode({"id": number, "target": target, "body": self.member | body}))
        return future

    def receive(self) -> None:
        for message in self.end.receive():
            if "changes" in message:
                for slot in message["changes"]["membership"]["ended"]:
                    self.ends.setdefault(int(slot), time.monotonic())
            elif "answer" in message:
                self._calls.pop(message["id"]).set_result(message["answer"])
            elif "id" in message:
                self._calls.pop(message["id"]).set_exception(RuntimeError(message))

    def sync(self, outer_step: int, delay_s: float) -> int:
        """Reach a sync after a delay, and return the number of members that its quorum had."""
        time.sleep(delay_s)
        self.call("/progress", outer_step=outer_step, at_sync=True, left=False, voters=self._voters)
        address = self._addresses[0]
        quorum = self.lighthouse.quorum(self.name, _WAIT, address, address, outer_step, len(self._addresses))
        for step in (outer_step, outer_step + 1):
            self.call("/progress", outer_step=step, at_sync=False, left=False, voters=self._voters)
        self.call("/held", outer_step=outer_step + 1, state_hash=1, host=address, load=0)
        return len(quorum.participants)


class _Crowd:
    """All stand-ins, and the controller's probe."""

    def __init__(self, config: RunConfig, listening: Listening, tunnel: str, token: str, tls: Tls, ranks: int) -> None:
        self.listening, self.token, self.tls, self.ranks = listening, token, tls, ranks
        self.tunnel, self.count = tunnel, config.orchestrator.replicas
        self._links = selectors.EpollSelector()
        self._config = config
        self._server = psutil.Process(listening.process[0])
        self._stand_ins: dict[int, _StandIn] = {}
        self._probes: list[float] = []

    def measure(self, syncs: int, interval_s: float) -> dict[str, Any]:
        count, began = self.count, time.monotonic()
        threading.Thread(target=self._receive, daemon=True).start()
        for slot in range(count):
            self._start(slot)
        _await([stand_in.register() for stand_in in self._stand_ins.values()])
        _await([stand_in.call("/roll") for stand_in in self._stand_ins.values()])
        for stand_in in self._stand_ins.values():
            stand_in.lighthouse.heartbeat(stand_in.name, _WAIT)
        self._beat()
        threading.Thread(target=self._probe, daemon=True).start()
        start = {"start_s": time.monotonic() - began, "start_cpu_s": self._cpu_s()}
        members: list[int] = []
        quorum_s, notice_s = [], []
        began, cpu_s = time.monotonic(), self._cpu_s()
        self._probes.clear()
        with ThreadPoolExecutor(count) as pool:
            for outer_step in range(syncs):
                arrival = time.monotonic()
                members += self._sync(pool, outer_step, _SPREAD * interval_s)
                quorum_s.append(time.monotonic() - arrival - _SPREAD * interval_s)
                notice_s.append(self._replace(outer_step % count))
                time.sleep(max(0.0, arrival + interval_s - time.monotonic()))
        return start | {
            "cores": (self._cpu_s() - cpu_s) / (time.monotonic() - began),
            "interval_s": (time.monotonic() - began) / syncs,
            "fewest_members": min(members),
            "quorum_s": max(0.0, statistics.median(quorum_s)),
            "notice_s": statistics.median(notice_s),
            "probe_s": max(self._probes, default=0.0),
            "memory_mb": self._server.memory_info().rss / 1e6,
            "threads": self._server.num_threads(),
        }

    def _start(self, slot: int, incarnation: int = 0) -> None:
        stand_in = self._stand_ins[slot] = _StandIn(self, slot, incarnation)
        self._links.register(stand_in.end.descriptor, selectors.EVENT_READ, stand_in)

    def _receive(self) -> None:
        """Read all links. A thread for each, as real replicas have, would spend its time on the GIL."""
        while True:
            for key, _ in self._links.select():
                try:
                    key.data.receive()
                except OSError:
                    self._links.unregister(key.fd)
                    key.data.end.close()

    def _sync(self, pool: ThreadPoolExecutor, outer_step: int, spread_s: float) -> list[int]:
        delays = random.Random(outer_step)
        requests = {
            pool.submit(stand_in.sync, outer_step, delays.uniform(0, spread_s)): stand_in
            for stand_in in self._stand_ins.values()
        }
        while waiting := wait(requests, _POLL_S).not_done:
            for request in waiting:
                requests[request].call("/roll")
        return [request.result() for request in requests]

    def _replace(self, slot: int) -> float:
        """End an incarnation, and let the next join. Return the seconds until all others had been told of the end."""
        victim, began = self._stand_ins[slot], time.monotonic()
        others = [stand_in for stand_in in self._stand_ins.values() if stand_in is not victim]
        for stand_in in others:
            stand_in.ends.pop(slot, None)
        _await([victim.call("/ended")])
        victim.end.cut_off()
        while not all(slot in stand_in.ends for stand_in in others):
            time.sleep(0.05)
        self._start(slot, victim.member["incarnation"] + 1)
        joiner = self._stand_ins[slot]
        wanted = {"host": "", "at_least": 0, "at_most": None, "count": 2, "among": None, "avoid": []}
        _await([joiner.register(), joiner.call("/donors", **wanted), joiner.call("/taken")])
        return max((stand_in.ends[slot] for stand_in in others), default=began) - began

    def _beat(self) -> None:
        """Begin to send the heartbeats of all Managers, and those for the relay. With a window there are only those."""
        timeout_ms, known_ms = self._config.lighthouse.heartbeat_timeout_ms, self._config.known_death_ms
        period_s = known_ms / 1000 / MANAGER_HEARTBEATS_PER_TIMEOUT
        if self._config.relays_heartbeats:
            period_s = min(period_s, timeout_ms / 1000 / HEARTBEATS_PER_TIMEOUT)
        count = self.count

        def beat(first: int) -> None:
            while True:
                began = time.monotonic()
                for stand_in in filter(None, map(self._stand_ins.get, range(first, count, _BEATING))):
                    if self._config.diloco.grace_s is None:
                        stand_in.lighthouse.heartbeat(stand_in.name, _WAIT)
                    if self._config.relays_heartbeats:
                        stand_in.call("/heartbeat", id=stand_in.name, valid_ms=timeout_ms)
                time.sleep(max(0.0, began + period_s - time.monotonic()))

        for first in range(min(count, _BEATING)):
            threading.Thread(target=beat, args=(first,), daemon=True).start()
            time.sleep(period_s / _BEATING)

    def _probe(self) -> None:
        while True:
            began = time.monotonic()
            is_responding(self.listening.lighthouse, _WAIT.total_seconds())
            self._probes.append(time.monotonic() - began)
            time.sleep(_POLL_S)

    def _cpu_s(self) -> float:
        return float(sum(self._server.cpu_times()[:2]))
