"""The actor that runs torchft's Lighthouse, its gate, the registry, and the heartbeat relay.

Both services are restarted together, at the same addresses (``orchestrator/lighthouse_supervisor.py``). Replicas wait
at their sync meanwhile, and retry their requests.
"""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import os
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import psutil
from monarch.actor import Actor, concurrent_endpoint

from elastic_train import runtime
from elastic_train.config import RunConfig
from elastic_train.lighthouse.gate import Gate, gate_tls
from elastic_train.lighthouse.grace_window import GraceWindow
from elastic_train.lighthouse.liveness import HEARTBEATS_PER_TIMEOUT
from elastic_train.lighthouse.members import Membership
from elastic_train.lighthouse.registry import RegistryServer
from elastic_train.net.forwarding import LOOPBACK
from elastic_train.net.tls import Tls
from elastic_train.process_setup import raise_open_file_limit, redirect_output

logger = logging.getLogger(__name__)

_NATIVE_MODULE = "torchft._torchft"

_CALL_TIMEOUT = timedelta(seconds=5)


@dataclass(frozen=True, kw_only=True)
class Ports:
    """Ports to listen on; 0: any free port."""

    lighthouse: int
    registry: int


class ServerProcess(NamedTuple):
    """Identifies the servers' process, as ``ProcessId`` does in the layers above."""

    pid: int
    created: float
    """In unix seconds."""


@dataclass(frozen=True, kw_only=True)
class Listening:
    """Addresses of the running Lighthouse and registry."""

    lighthouse: str
    """``http://host:port``."""
    registry: str
    """``http://host:port``."""
    process: ServerProcess


class LighthouseActor(Actor):
    """Runs the Lighthouse and the registry in their own process, so that nothing else delays the Lighthouse's ticks.

    If ``lighthouse.address`` names an external Lighthouse, only the registry is started.
    """

    def __init__(self, config: RunConfig, token: str, tls: Tls | None, log: Path, page_token: str = "") -> None:
        """
        Args:
            token: required in each request to the registry.
            tls: how the registry is reached; None: in plain text.
            page_token: required to end a replica from the Lighthouse's page, if there is a gate.
        """
        redirect_output(log)
        self._services = LighthouseServices(config, token, tls, page_token)
        self._strangers: asyncio.Queue[str] = asyncio.Queue()

    @concurrent_endpoint
    async def process(self) -> ServerProcess:
        """Return ``Listening.process``, by which a process whose start fails can be killed."""
        return _this_process()

    @concurrent_endpoint
    async def start(self, ports: Ports, membership: Membership) -> Listening:
        """Start the servers and return their addresses.

        Args:
            membership: the registry's initial membership.

        Raises:
            OSError: the host is not one of this machine's.
            RuntimeError: the port is taken.
        """
        loop = asyncio.get_running_loop()
        return self._services.start(
            ports, membership, lambda address: loop.call_soon_threadsafe(self._strangers.put_nowait, address)
        )

    @concurrent_endpoint
    async def serve(self) -> None:
        """Block forever. The call fails when this process dies, which notifies the caller."""
        await asyncio.Event().wait()

    @concurrent_endpoint
    async def wait_for_stranger(self) -> str:
        """Wait until the gate refuses a client at a new address, and return that address."""
        return await self._strangers.get()

    @concurrent_endpoint
    async def shut_down(self) -> None:
        """Stop listening."""
        self._services.close()


class LighthouseServices:
    """What ``LighthouseActor`` runs, with the same arguments and errors."""

    def __init__(self, config: RunConfig, token: str, tls: Tls | None, page_token: str = "") -> None:
        # Each replica takes up to four descriptors.
        raise_open_file_limit()
        self._config = config.lighthouse
        self._timeout_ms = config.known_death_ms
        self._grace_s = config.diloco.grace_s
        self._token = token
        self._tls = tls
        self._gate_tls = gate_tls(config.lighthouse)
        self._page_token = page_token
        self._relay: HeartbeatRelay | None = None
        self._gate: Gate | None = None
        self._server: Any = None
        self._registry: RegistryServer | None = None

    def start(self, ports: Ports, membership: Membership, on_stranger: Callable[[str], object]) -> Listening:
        """Start the servers. ``on_stranger`` is the gate's."""
        config = self._config
        self._registry = RegistryServer(config.host, ports.registry, self._token, tls=self._tls, membership=membership)
        if self._gate_tls is None:
            lighthouse = direct = config.address or _url(
                config.host, self._start_lighthouse(config.host, ports.lighthouse)
            )
        else:
            loopback_port = self._start_lighthouse(LOOPBACK, 0)
            self._gate = Gate(
                config.host,
                ports.lighthouse,
                lighthouse_port=loopback_port,
                tls=self._gate_tls,
                token=self._page_token,
                on_stranger=on_stranger,
            )
            lighthouse, direct = _url(config.host, self._gate.port), _url(LOOPBACK, loopback_port)
        if self._grace_s is not None:
            self._relay = HeartbeatRelay.with_grace(direct, self._registry, self._timeout_ms, self._grace_s)
        elif self._timeout_ms < config.heartbeat_timeout_ms:
            self._relay = HeartbeatRelay(direct, self._registry.alive, self._timeout_ms)
        return Listening(lighthouse=lighthouse, registry=self._registry.url, process=_this_process())

    def close(self) -> None:
        """Stop listening."""
        if self._gate is not None:
            self._gate.close()
        if self._relay is not None:
            self._relay.close()
        if self._registry is not None:
            self._registry.close()
        if self._server is not None:
            self._server.shutdown()

    def _start_lighthouse(self, host: str, port: int) -> int:
        """Start torchft's server, and return its port."""
        config = self._config
        self._server = load_native().LighthouseServer(
            bind=f"{host}:{port}",
            min_replicas=config.min_replicas,
            join_timeout_ms=config.join_timeout_ms,
            quorum_tick_ms=config.quorum_tick_ms,
            heartbeat_timeout_ms=self._timeout_ms,
        )
        return int(self._server.address().rpartition(":")[2])


def _this_process() -> ServerProcess:
    return ServerProcess(os.getpid(), psutil.Process().create_time())


def _url(host: str, port: int) -> str:
    return f"http://{host}:{port}"


class HeartbeatRelay:
    """A thread that sends the Lighthouse heartbeats for each replica that the registry counts as alive.

    The Lighthouse detects a death only by missing heartbeats, so it runs with a short timeout. It then drops a replica
    as soon as its end is known, and otherwise after ``heartbeat_timeout_ms``. That short timeout grows with the
    replicas (``RunConfig.known_death_ms``), so the relay's work does not.
    """

    def __init__(self, lighthouse: str, alive: Callable[[], Iterable[str]], timeout_ms: int) -> None:
        """
        Args:
            lighthouse: its address, ``http://host:port``.
            alive: returns torchft's ids of the replicas that count as alive now.
            timeout_ms: the Lighthouse's.
        """
        self._client = load_native().LighthouseClient(lighthouse, connect_timeout=_CALL_TIMEOUT)
        self._alive = alive
        self._period_s = timeout_ms / 1000 / HEARTBEATS_PER_TIMEOUT
        self._closed = runtime.Event()
        self._thread = runtime.Thread(target=self._send, name="heartbeat relay", daemon=True)
        self._thread.start()

    @classmethod
    def with_grace(cls, lighthouse: str, registry: RegistryServer, timeout_ms: int, grace_s: float) -> HeartbeatRelay:
        """Return a relay that has the Lighthouse drop late replicas too. Their Managers must send no heartbeats."""
        # The Lighthouse's own timeout is the end of the window.
        window = GraceWindow(grace_s - timeout_ms / 1000)
        return cls(lighthouse, lambda: registry.alive(window), timeout_ms)

    def close(self) -> None:
        """Stop sending."""
        self._closed.set()
        self._thread.join()

    def _send(self) -> None:
        while not self._closed.wait(self._period_s):
            try:
                for replica_id in self._alive():
                    self._client.heartbeat(replica_id, _CALL_TIMEOUT)
            except (RuntimeError, TimeoutError) as error:
                logger.warning("a heartbeat did not reach the Lighthouse: %s", error)


def load_native() -> ModuleType:
    """Load ``torchft._torchft`` without torchft's Python package.

    The package imports torch, which would cost hundreds of megabytes, and seconds at each restart of the Lighthouse.

    Raises:
        ImportError: torchft is not installed, or is built in another way.
    """
    if _NATIVE_MODULE in sys.modules:
        return sys.modules[_NATIVE_MODULE]
    package = importlib.util.find_spec("torchft")
    folders = (package.submodule_search_locations or []) if package is not None else []
    for path in (Path(folder) / f"_torchft{suffix}" for folder in folders for suffix in EXTENSION_SUFFIXES):
        if path.exists():
            loader = ExtensionFileLoader(_NATIVE_MODULE, str(path))
            spec = importlib.util.spec_from_file_location(_NATIVE_MODULE, path, loader=loader)
            assert spec is not None, "a loader was given"
            module = importlib.util.module_from_spec(spec)
            loader.exec_module(module)
            sys.modules[_NATIVE_MODULE] = module
            return module
    raise ImportError("torchft has no compiled part: install it again, from a wheel", name=_NATIVE_MODULE)
