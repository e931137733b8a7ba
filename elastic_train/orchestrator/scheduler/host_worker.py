"""The program that runs on each host and lets the controller start processes there.

Its stdin and stdout lead to the controller, through a remote shell or its own connection. Monarch's worker runs as its
child, so it can end all processes even while Monarch is busy. It does so when stdin closes (the controller released the
host or died), or when the heartbeats, one line a second, stop. On stdout it reports the worker's port, and finally that
all processes have ended.
"""

from __future__ import annotations

import argparse
import ctypes
import logging
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence

import psutil

from elastic_train.config import EnvironmentProblem
from elastic_train.orchestrator.addresses import bracketed, family_of
from elastic_train.orchestrator.fork_supervisor import ForkSupervisor
from elastic_train.orchestrator.monarch_env import configure, trainer_environment
from elastic_train.orchestrator.visible_devices import find
from elastic_train.process_setup import settle_temporary_folder, usable_cores

logger = logging.getLogger(__name__)

LISTENING = "listening"
"""Prefix of the line with the worker's port."""
ENDED = "ended"
"""Output line: all processes on the host have ended."""
STRIKE = "strike"
"""Input line: kill everything at once and silently, like a power failure."""

CALL = "call"
"""Prefix of a connecting worker's first line: token, job, host index, address, host name."""
TOKEN_VARIABLE = "ELASTIC_TRAIN_CALL_TOKEN"
"""Holds the token that the worker sends."""

_CALL_S = 60.0
"""How long to retry connecting to the controller."""
_CONNECT_S = 10.0
_CALL_PAUSE_S = 1.0
_LINE_BYTES = 1 << 10
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


def main(arguments: Sequence[str] | None = None) -> int:
    """Serve until the input ends, or the worker does; 0 in the first case."""
    parser = argparse.ArgumentParser(description=__doc__)
    way = parser.add_mutually_exclusive_group(required=True)
    way.add_argument("--address", help="address of this host, for the controller and other hosts")
    way.add_argument("--call", help="host:port of the controller; the connection replaces stdin and stdout")
    parser.add_argument("--job", default="-", help="name of this host's job")
    parser.add_argument("--part_variable", default="", help="variable with the number of this host in its job")
    parser.add_argument("--host_variable", default="", help="variable with the name of this host")
    parser.add_argument("--folder", help="working folder, if it exists")
    parser.add_argument("--position", type=int, default=0, help="index among the replicas on this host, from 0")
    parser.add_argument("--replicas", type=int, default=1, help="number of replicas on this host")
    parser.add_argument("--procs", type=int, default=1, help="processes per replica")
    parser.add_argument("--isolation", type=float, default=60.0, help="seconds without input after which it ends")
    given = parser.parse_args(arguments)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname).1s %(name)s: %(message)s")
    if given.folder and os.path.isdir(given.folder):
        os.chdir(given.folder)
    configure()
    if note := settle_temporary_folder():
        logger.warning("%s", note)
    accelerators = find(os.environ)
    try:
        accelerators.check(given.replicas, given.procs)
        address = given.address or _call(given.call, given.job, given.part_variable, given.host_variable)
    except EnvironmentProblem as problem:
        logger.error("%s", problem)
        return 1
    for name, value in host_environment(address, given.replicas, given.procs).items():
        os.environ.setdefault(name, value)
    os.environ.update(accelerators.share(given.position, given.procs))
    # Preemption sends SIGTERM to every process. The ranks handle it; the others must live until the ranks leave.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    # Adopt orphans, so that no process on the host escapes the cleanup.
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    port = _free_port(address)
    forks = ForkSupervisor({}, accelerators=bool(accelerators.ids))
    worker = os.fork()
    if worker == 0:
        _work(f"tcp://{bracketed(address)}:{port}")
    with forks:
        _send(f"{LISTENING} {port}")
        wanted = _wait(worker, given.isolation)
    _end_all_below()
    _send(ENDED)
    return 0 if wanted else 1


def _call(where: str, job: str, part_variable: str, host_variable: str) -> str:
    """Connect stdin and stdout to the controller. Return the connection's local address.

    Raises:
        EnvironmentProblem: the controller is unreachable, or this host's index in the job is missing.
    """
    host, _, port = where.rpartition(":")
    part = os.environ.get(part_variable, "")
    if part_variable and not part.isdecimal():
        raise EnvironmentProblem(f"this host's index in its job is unknown: {part_variable} is {part!r}")
    token = os.environ.pop(TOKEN_VARIABLE, "-")
    name = os.environ.get(host_variable) or socket.gethostname()
    connection = _connect(host.strip("[]"), int(port))
    with connection:
        address = str(connection.getsockname()[0])
        connection.sendall(f"{CALL} {token} {job} {part or 0} {address} {name}\n".encode())
        os.dup2(connection.fileno(), 0)
        os.dup2(connection.fileno(), 1)
    return address


def _connect(host: str, port: int) -> socket.socket:
    deadline, pause = time.monotonic() + _CALL_S, threading.Event()
    while True:
        try:
            connection = socket.create_connection((host, port), timeout=_CONNECT_S)
        except OSError as error:
            if time.monotonic() >= deadline:
                raise EnvironmentProblem(f"the controller is not reached at {host}, port {port}: {error}") from error
            pause.wait(_CALL_PAUSE_S)
        else:
            connection.settimeout(None)
            return connection


def host_environment(address: str, replicas: int, procs: int) -> dict[str, str]:
    """Return the default environment for a replica's processes on this host."""
    interface = interface_of(address)
    if not interface:
        logger.warning("no interface of this host has the address %s; gloo chooses one by itself", address)
    cores = usable_cores()
    return {
        **trainer_environment(replicas=replicas, procs=procs, cores=cores, interface=interface),
        **({"NCCL_SOCKET_IFNAME": f"={interface}"} if interface else {}),
    }


def interface_of(address: str) -> str:
    """Name of the interface of this host that has an address; "" if none has."""
    return next(
        (name for name, found in psutil.net_if_addrs().items() if any(each.address == address for each in found)), ""
    )


def _work(address: str) -> None:
    """Run Monarch's worker in this process, which dies with its parent."""
    parent = os.getppid()
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
    # stdin and stdout are reserved for the protocol with the controller.
    os.dup2(2, 1)
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    try:
        from monarch.actor import run_worker_loop_forever

        run_worker_loop_forever(address=address, ca="trust_all_connections")
    finally:
        os._exit(1)


def _wait(worker: int, isolation_s: float) -> bool:
    """Wait until stdin closes or times out (True), or the worker ends (False)."""
    ended = os.pidfd_open(worker)
    waiting = select.poll()
    waiting.register(0, select.POLLIN)
    waiting.register(ended, select.POLLIN)
    begun = b""
    while True:
        found = waiting.poll(isolation_s * 1000)
        if not found:
            logger.error("no heartbeat from the controller for %g s: ending all processes on this host", isolation_s)
            return True
        for descriptor, _ in found:
            if descriptor == ended:
                return False
            try:
                received = os.read(0, _LINE_BYTES)
            except OSError as error:
                logger.error("the input broke off: %s", error)
                return True
            if not received:
                return True
            lines, begun = whole_lines(begun + received)
            if STRIKE.encode() in lines:
                _kill_all_below()
                os.kill(os.getpid(), signal.SIGKILL)
                # The first process of a container cannot kill itself.
                os._exit(1)


def whole_lines(received: bytes) -> tuple[list[bytes], bytes]:
    """Split input into its whole lines and the start of the next, which is cut at ``_LINE_BYTES``."""
    *lines, begun = received.split(b"\n")
    return [line.removesuffix(b"\r") for line in lines], begun[:_LINE_BYTES]


def _end_all_below() -> None:
    """Kill and reap all descendants."""
    while True:
        _kill_all_below()
        try:
            os.waitpid(-1, 0)
        except ChildProcessError:
            return


def _kill_all_below() -> None:
    for process in psutil.Process().children(recursive=True):
        try:
            process.kill()
        except psutil.NoSuchProcess:
            continue


def _send(line: str) -> None:
    try:
        os.write(1, f"{line}\n".encode())
    except OSError:
        # The controller is gone.
        return


def _free_port(address: str) -> int:
    # A new port for each worker: a client that reconnects to a port it has used before hangs.
    with socket.create_server((address, 0), family=family_of(address)) as server:
        return int(server.getsockname()[1])


def _prctl(option: int, value: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


if __name__ == "__main__":
    sys.exit(main())
