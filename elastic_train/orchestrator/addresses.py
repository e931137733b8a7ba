"""Finds this machine's addresses where the config leaves them open, and reserves ports."""

from __future__ import annotations

import contextlib
import dataclasses
import ipaddress
import socket
from collections.abc import Sequence

from elastic_train.config import EnvironmentProblem, RunConfig

_ANY_PORT = 9
_ANYWHERE = "203.0.113.1"
"""An address for documentation (RFC 5737), to which nothing is sent: it only stands for "not in this network"."""


def with_addresses(config: RunConfig) -> RunConfig:
    """Return the config with this machine's addresses filled in.

    Raises:
        EnvironmentProblem: it reaches no other host, or none by that name.
    """
    host = config.orchestrator.advertise_host
    if not host:
        match config.scheduler.kind:
            case "local" | "process":
                host = "127.0.0.1"
            case "ssh":
                host = _towards_all(config.scheduler.hosts)
            case _:
                host = _own()
    elif config.scheduler.kind not in ("local", "process"):
        _require_reachable(host)
    return dataclasses.replace(
        config,
        orchestrator=dataclasses.replace(config.orchestrator, advertise_host=host),
        lighthouse=dataclasses.replace(config.lighthouse, host=config.lighthouse.host or host),
    )


def address_of(host: str) -> str:
    """Resolve a host given as [user@]name, preferring IPv4.

    Raises:
        OSError: the name is unknown.
    """
    found = socket.getaddrinfo(host.rpartition("@")[2], None, type=socket.SOCK_STREAM)
    return str(min(found, key=lambda entry: entry[0] != socket.AF_INET)[4][0])


def towards(host: str) -> str:
    """Return the local address that routes to a host, [user@]name. Sends nothing.

    Raises:
        EnvironmentProblem: the host is unknown or has no route.
    """
    try:
        return _way_to(address_of(host))
    except OSError as error:
        raise EnvironmentProblem(
            f"this machine does not know the way to {host} ({error.strerror}): name hosts by addresses in "
            "scheduler.hosts, or set orchestrator.advertise_host"
        ) from error


def _require_reachable(host: str) -> None:
    """
    Raises:
        EnvironmentProblem: the name resolves to a loopback address.
    """
    with contextlib.suppress(OSError):
        if _is_loopback(address := address_of(host)):
            raise EnvironmentProblem(
                f'orchestrator.advertise_host = "{host}" is {address} on this machine, which other hosts do not reach: '
                "give its address"
            )


def _own() -> str:
    """Return a non-loopback address of this machine: that of its host name, or of its default route.

    Raises:
        EnvironmentProblem: it has none.
    """
    with contextlib.suppress(OSError):
        if not _is_loopback(named := address_of(socket.gethostname())):
            return named
    with contextlib.suppress(OSError):
        if not _is_loopback(out := _way_to(_ANYWHERE)):
            return out
    raise EnvironmentProblem(
        "this machine has no address but loopback: set orchestrator.advertise_host to the one under which hosts reach "
        "it"
    )


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback


def _way_to(address: str) -> str:
    with socket.socket(family_of(address), socket.SOCK_DGRAM) as probe:
        probe.connect((address, _ANY_PORT))
        return str(probe.getsockname()[0])


def _towards_all(hosts: Sequence[str]) -> str:
    """Return the local address that routes to the first remote host; loopback if all are local.

    Raises:
        EnvironmentProblem: a host is unreachable, or listed twice.
    """
    ways = [towards(host) for host in hosts]
    named: dict[str, str] = {}
    for host in hosts:
        if (other := named.setdefault(address_of(host), host)) != host:
            raise EnvironmentProblem(
                f"{other} and {host} are the same host: name it once in scheduler.hosts, and set "
                "scheduler.replicas_per_host"
            )
    return next((way for way in ways if not _is_loopback(way)), ways[0])


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of an IPv4 or IPv6 address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def bracketed(address: str) -> str:
    """Format an address for a URL."""
    return f"[{address}]" if ":" in address else address


class ReservedPort:
    """Keeps a server's port while the server restarts. Replicas get the Lighthouse's and the registry's address only
    once.

    The port is bound without listening. On Linux, a server with SO_REUSEADDR can still listen on it. The kernel gives
    it to no outgoing connection, and to no request for a free port.
    """

    def __init__(self, host: str, port: int) -> None:
        """
        Args:
            port: 0: any that is free.

        Raises:
            OSError: the host is not this machine, or the port is in use.
        """
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        self._socket = socket.socket(family)
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.bind((host, port))
        except OSError:
            self._socket.close()
            raise
        self.number: int = self._socket.getsockname()[1]

    def close(self) -> None:
        """Release the port. A second call does nothing."""
        self._socket.close()
