"""Addresses at which other hosts reach this machine, and ports."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.doctor.finding import Finding, error, ok, problem, warning
from elastic_train.doctor.hardware import ON_THIS_MACHINE
from elastic_train.orchestrator.addresses import address_of, with_addresses
from elastic_train.orchestrator.held_port import ReservedPort
from elastic_train.orchestrator.scheduler.host_worker import interface_of

_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_FEW_PORTS = 5000


def judge_addresses(config: RunConfig | None) -> Iterator[Finding]:
    """How this machine's name resolves, and at which address hosts of this config reach it."""
    name = socket.gethostname()
    try:
        named = address_of(name)
    except OSError as failure:
        named = ""
        yield warning(
            f"the name of this machine, {name}, has no address ({failure.strerror})", "add it to DNS or to /etc/hosts"
        )
    if config is None:
        if named:
            yield ok(f"{name} is {named}")
        return
    try:
        host = with_addresses(config).orchestrator.advertise_host
        # It may be a name.
        address = address_of(host)
    except EnvironmentProblem as refusal:
        yield problem(refusal)
        return
    except OSError as failure:
        yield error(
            f"orchestrator.advertise_host = {host} has no address here ({failure.strerror})",
            "give this machine's address, or a name that it has everywhere",
        )
        return
    interface = interface_of(address)
    if config.scheduler.kind in ON_THIS_MACHINE or interface:
        yield ok(f"hosts reach this machine at {address} ({interface or 'no interface of its own'})")
    else:
        yield warning(
            f"hosts are to reach this machine at {address}, which no interface here has",
            "set orchestrator.advertise_host to an address of this machine, or see that the other one leads here",
        )


def judge_ports(
    config: RunConfig | None, *, is_free: Callable[[str, int], str] | None = None, ports: Path = _RANGE
) -> Iterator[Finding]:
    """Whether the ports that the config names can be used, and whether there are enough of the others.

    Args:
        is_free: why a port cannot be used at an address; "" if it can.
    """
    asks = is_free or why_taken
    for key, host, port in _fixed(config):
        if port and (why := asks(host, port)):
            yield error(f"{key} = {port} cannot be used on {host or 'this machine'} ({why})", "choose another, or 0")
    with contextlib.suppress(OSError, ValueError):
        first, last = map(int, ports.read_text().split())
        if last - first < _FEW_PORTS:
            yield warning(
                f"only {last - first + 1} ports for connections ({first} to {last})",
                "sysctl -w net.ipv4.ip_local_port_range='32768 60999'",
            )
        else:
            yield ok(f"{first} to {last} for connections; hosts of a run must reach each other at all of them")


def why_taken(host: str, port: int) -> str:
    """Why nothing can listen there; "" if it can."""
    try:
        ReservedPort(host, port).close()
    except OSError as failure:
        return failure.strerror or str(failure)
    return ""


def _fixed(config: RunConfig | None) -> Iterator[tuple[str, str, int]]:
    """Ports that listen on the controller's machine by the config's word: key, address, port."""
    if config is None:
        return
    try:
        addressed = with_addresses(config)
    except EnvironmentProblem:
        # It is told where addresses are.
        return
    if not addressed.lighthouse.address:
        yield "lighthouse.port", addressed.lighthouse.host, addressed.lighthouse.port
    if config.scheduler.kind not in (*ON_THIS_MACHINE, "ssh"):
        yield "scheduler.port", addressed.orchestrator.advertise_host, config.scheduler.port
    if config.scheduler.kind in ON_THIS_MACHINE:
        yield "diloco.manager_port", addressed.orchestrator.advertise_host, config.diloco.manager_port
