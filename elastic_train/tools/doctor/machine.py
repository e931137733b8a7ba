"""Limits of the machine that a run meets late: descriptors, locked memory, /dev/shm, a clock that runs away.

Addresses at which other hosts reach this machine, and ports.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.observe import messages
from elastic_train.orchestrator.addresses import ReservedPort, address_of, with_addresses
from elastic_train.orchestrator.scheduler.host_worker import interface_of
from elastic_train.tools.doctor.finding import Finding, error, ok, problem, warning
from elastic_train.tools.doctor.hardware import ON_THIS_MACHINE

UNLIMITED = resource.RLIM_INFINITY

_OPEN_FILES = 4096
"""A rank has some hundred descriptors: connections to peers, of collectives, of Monarch."""
_THREADS = 4096
"""Of all processes of the user; a rank has some hundred."""
_SHARED_BYTES = 1_000_000_000
"""What a collective library puts there for the ranks of a host, generously; containers have 64 MB by default."""

_TIME_ERROR = 5
_STA_UNSYNC = 0x40
_TIMEX_BYTES = 208
_TIMEX_STATUS = 40
"""Where struct timex of 64-bit Linux has its status."""

_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_FEW_PORTS = 5000


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Soft limits of this process; ``UNLIMITED`` if there is none."""

    open_files: int
    threads: int
    locked_bytes: int


def limits() -> Limits:
    return Limits(
        open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        threads=resource.getrlimit(resource.RLIMIT_NPROC)[0],
        locked_bytes=resource.getrlimit(resource.RLIMIT_MEMLOCK)[0],
    )


def shared_memory_bytes(place: Path = Path("/dev/shm")) -> int | None:
    """Size of the file system for shared memory; None: there is none."""
    try:
        found = os.statvfs(place)
    except OSError:
        return None
    return found.f_blocks * found.f_frsize


def is_clock_kept() -> bool | None:
    """Whether something keeps the clock right, as the kernel was told; None: it does not say."""
    state = (ctypes.c_char * _TIMEX_BYTES)()
    code = ctypes.CDLL(None, use_errno=True).adjtimex(state)
    if code < 0:
        return None
    status = ctypes.c_int.from_buffer(state, _TIMEX_STATUS).value
    return code != _TIME_ERROR and not status & _STA_UNSYNC


def judge_limits(has: Limits, *, has_rdma: bool) -> Iterator[Finding]:
    fine = True
    if _less(has.open_files, _OPEN_FILES):
        fine = False
        yield warning(
            f"{has.open_files} open files for a process are few for many peers",
            "ulimit -n 65536 before the run, and LimitNOFILE where a service starts it",
        )
    if _less(has.threads, _THREADS):
        fine = False
        yield warning(f"{has.threads} threads for all processes of a user are few", "ulimit -u 65536")
    if has_rdma and has.locked_bytes != UNLIMITED:
        fine = False
        yield warning(
            f"locked memory is limited to {messages.size(has.locked_bytes)}, and RDMA locks what it sends from",
            "ulimit -l unlimited; in a container also CAP_IPC_LOCK",
        )
    if fine:
        files = "any number of" if has.open_files == UNLIMITED else has.open_files
        yield ok(f"{files} open files; locked memory {_told(has.locked_bytes)}")


def judge_shared_memory(size: int | None, config: RunConfig | None) -> Iterator[Finding]:
    """What ranks on one host, with accelerators, exchange in /dev/shm. States that outlive a process are not there."""
    if size is None:
        yield warning("there is no /dev/shm", "mount a tmpfs there: collective libraries need it")
        return
    alone = config is not None and config.orchestrator.procs_per_replica == 1
    if config is not None and config.scheduler.kind == "kubernetes" and not alone:
        asked = config.scheduler.kubernetes.shared_memory
        if asked:
            yield ok(f"pods have {asked}")
        else:
            yield warning(
                "pods have what the container runtime gives, often 64 MiB, and NCCL or RCCL may need more",
                'set scheduler.kubernetes.shared_memory, as to "64Gi"',
            )
    elif size < _SHARED_BYTES and not alone:
        yield warning(
            f"/dev/shm has {messages.size(size)}, and NCCL or RCCL may need more for the ranks of a host",
            "docker run --shm-size 16g, or a volume in memory for a pod",
        )
    else:
        yield ok(f"/dev/shm has {messages.size(size)}")


def judge_clock(is_kept: bool | None, config: RunConfig | None) -> Iterator[Finding]:
    """The log of a run has times of several hosts."""
    if is_kept:
        yield ok("kept right, the kernel says")
        return
    text = "nothing keeps it right (NTP)" if is_kept is False else "the kernel does not say whether it is kept right"
    if config is not None and config.scheduler.kind in ON_THIS_MACHINE:
        yield ok(f"{text}, and one machine needs nothing of that")
    else:
        yield warning(text, "run chrony or systemd-timesyncd on all hosts: the log's times are those of who wrote it")


def _less(has: int, needs: int) -> bool:
    return has != UNLIMITED and has < needs


def _told(size: int) -> str:
    return "unlimited" if size == UNLIMITED else messages.size(size)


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
