"""The program that runs on each host and lets the controller start processes there.

Monarch's worker runs as its child, so it can end all processes even while Monarch is busy. It does so when the
controller releases the host. If the link closes without that, or the heartbeats (one line a second) stop, the ranks
first get the time to write their last commit. Over the link it says which code it has, gets its certificate, reports
the worker's port and the death of a ReplicaActor, and finally confirms that all processes have ended.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import re
import select
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import psutil

from elastic_train import runtime
from elastic_train.config import EnvironmentProblem
from elastic_train.machine_limits import usable_cores
from elastic_train.net.tls import Tls, TlsProblem
from elastic_train.orchestrator.addresses import ReservedPort
from elastic_train.orchestrator.certificates import HostKey, adopt
from elastic_train.orchestrator.monarch_env import configure, monarch_address, trainer_environment
from elastic_train.orchestrator.scheduler.controller_link import (
    ENDED,
    EXITED,
    LISTENING,
    RESUME,
    STRIKE,
    SUSPEND,
    WARM,
    WATCH,
    ControllerLink,
    Released,
    connect_to_controller,
)
from elastic_train.orchestrator.suspension import suspend_descendants
from elastic_train.orchestrator.visible_devices import find
from elastic_train.process_setup import HASH_SEED_VARIABLE, choose_temporary_folder
from elastic_train.replica.health.process_watch import ProcessId, ProcessWatch
from elastic_train.replica.lease import descendants_but_ranks, is_relay, rank_parents
from elastic_train.replica.log_segments import keep_segments
from elastic_train.replica.startup.fork_supervisor import RANK_MODULES, SCRIPT_MODULES, ForkSupervisor
from elastic_train.replica.startup.warm_start import is_serving, serving_if_slow
from elastic_train.system_calls import adopt_orphans, end_with, pidfd_open, readable, refused_call

logger = logging.getLogger(__name__)

_PORT_ATTEMPTS = 100
_ORPHANS_POLL_S = 0.2
_LAST_LINES_S = 2.0
_REPORT_DELAY_S = 0.3
"""How long the report of a death is held back. If the whole host is going down, this process ends meanwhile."""
_WATCH_LINE = re.compile(rf"{WATCH} ([1-9][0-9]{{0,6}}) ([0-9]{{1,15}})")


def main(arguments: Sequence[str] | None = None) -> int:
    """Serve until the input ends, or the worker does; 0 in the first case."""
    parser = argparse.ArgumentParser(description=__doc__)
    connection_mode = parser.add_mutually_exclusive_group(required=True)
    connection_mode.add_argument("--address", help="address of this host, for the controller and other hosts")
    connection_mode.add_argument("--call", help="host:port of the controller; the connection replaces stdin and stdout")
    parser.add_argument("--job", default="-", help="name of this host's job")
    parser.add_argument("--part_variable", default="", help="variable with the number of this host in its job")
    parser.add_argument("--host_variable", default="", help="variable with the name of this host")
    parser.add_argument("--folder", help="working folder, if it exists")
    parser.add_argument("--position", type=int, default=0, help="index among the replicas on this host, from 0")
    parser.add_argument("--replicas", type=int, default=1, help="number of replicas on this host")
    parser.add_argument("--procs", type=int, default=1, help="processes per replica")
    parser.add_argument("--isolation", type=float, default=60.0, help="seconds without input after which it ends")
    parser.add_argument("--script", action="store_true", help="the ranks run a script, and not torchtitan")
    parser.add_argument("--hash_seed", help="of the ranks' interpreters")
    parser.add_argument("--tls", action="store_true", help="get a certificate from the controller, and require TLS")
    parser.add_argument("--site_tls", nargs=3, type=Path, help="the site's own certificate, key and authority")
    # A later release may pass more flags. The comparison of the code then tells its controller why this host refuses.
    options, unknown = parser.parse_known_args(arguments)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname).1s %(name)s: %(message)s")
    if unknown:
        logger.warning("ignoring unknown arguments: %s", " ".join(unknown))
    if options.folder and os.path.isdir(options.folder):
        os.chdir(options.folder)
    configure()
    if note := choose_temporary_folder():
        logger.warning("%s", note)
    if refusal := refused_call():
        logger.error("%s", refusal)
        return 1
    with keep_segments([None], options.procs), serving_if_slow():
        return _serve(options)


def _serve(options: argparse.Namespace) -> int:
    accelerators = find(os.environ)
    site = Tls(*options.site_tls) if options.site_tls else None
    try:
        accelerators.check(options.replicas, options.procs)
        if site is not None:
            site.check()
        link, address = (
            (ControllerLink(), options.address)
            if options.address
            else connect_to_controller(
                options.call, options.job, options.part_variable, options.host_variable, tls=options.tls, site=site
            )
        )
        link.compare_code(options.isolation)
        dial_name = _obtain_certificate(link, address, site, options.isolation) if options.tls else address
        reserved = _reserve_unused_port(link, address, options.isolation)
    except Released:
        link.send(ENDED)
        return 0
    except (EnvironmentProblem, TlsProblem) as problem:
        logger.error("%s", problem)
        return 1
    for name, value in host_environment(address, options.replicas, options.procs).items():
        os.environ.setdefault(name, value)
    os.environ.update(accelerators.share(options.position, options.procs) | accelerators.allocator(os.environ))
    if options.hash_seed:
        os.environ[HASH_SEED_VARIABLE] = options.hash_seed
    # Preemption sends SIGTERM to every process. The ranks handle it; the others must live until the ranks leave.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    # No process on the host may escape the cleanup.
    adopt_orphans()
    port = reserved.number
    modules = SCRIPT_MODULES if options.script else RANK_MODULES
    forks = ForkSupervisor({}, accelerators=bool(accelerators.ids), modules=modules)
    worker = os.fork()
    if worker == 0:
        _run_monarch_worker(monarch_address(dial_name, port, tls=options.tls), link)
    with contextlib.closing(reserved), forks:
        link.send(f"{LISTENING} {port} {dial_name} {WARM if is_serving() else ''}")
        try:
            is_orderly = _wait(worker, link, options.isolation)
            forks.close()
            _await_orphans(link)
        except Released:
            is_orderly = True
    _end_descendants()
    link.send(ENDED)
    return 0 if is_orderly else 1


def _obtain_certificate(link: ControllerLink, address: str, site: Tls | None, timeout_s: float) -> str:
    """Get this host's certificate. Return the name to dial it by.

    Raises:
        EnvironmentProblem: the controller sent none.
    """
    key = HostKey()
    name, note = adopt(key.files(*link.request_certificates(key.public, timeout_s)), address, site)
    if note:
        logger.warning("%s", note)
    return name


def _reserve_unused_port(link: ControllerLink, address: str, timeout_s: float) -> ReservedPort:
    """Reserve a port that no earlier worker of the run had here. The kernel repeats one after about a hundred.

    Raises:
        EnvironmentProblem: there is none, or the controller does not answer.
    """
    # A refused port stays reserved meanwhile, or the kernel could offer it again.
    with contextlib.ExitStack() as refused:
        for _ in range(_PORT_ATTEMPTS):
            reserved = ReservedPort(address, 0)
            if link.claim_port(reserved.number, timeout_s):
                return reserved
            refused.callback(reserved.close)
    raise EnvironmentProblem(f"earlier workers of this run have used all ports that this host offers at {address}")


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
        (name for name, entries in psutil.net_if_addrs().items() if any(entry.address == address for entry in entries)),
        "",
    )


def _run_monarch_worker(address: str, link: ControllerLink) -> None:
    """Run Monarch's worker in this process, which dies with its parent."""
    end_with(os.getppid())
    link.close_in_child()
    try:
        from monarch.actor import run_worker_loop_forever

        run_worker_loop_forever(address=address, ca="trust_all_connections")
    finally:
        os._exit(1)


def _wait(worker: int, link: ControllerLink, isolation_s: float) -> bool:
    """Wait until the link closes or times out (True), or the worker ends (False). May raise ``Released``."""
    worker_pidfd, watches = pidfd_open(worker), list[ProcessWatch]()
    while True:
        descriptors = [worker_pidfd, link.fileno(), *(watch.descriptor for watch in watches)]
        ready = runtime.wait_awake(partial(readable, descriptors), isolation_s)
        _reap_orphans()
        # A ReplicaActor that runs has its own lease, and can tell a suspended controller from a lost one.
        if not ready and all(watch.is_stopped for watch in watches):
            logger.error("no heartbeat from the controller for %g s: ending all processes on this host", isolation_s)
            return True
        if link.fileno() in ready:
            if (lines := _read(link)) is None or (lines := _suspend_if_told(link, lines)) is None:
                return True
            requests = filter(None, map(_WATCH_LINE.fullmatch, lines))
            watches += [ProcessWatch(ProcessId(int(request[1]), int(request[2]) / 1000)) for request in requests]
        dead = [watch for watch in watches if watch.descriptor < 0 or watch.descriptor in ready or watch.ended]
        # Processes die with Monarch's worker. That is the loss of the host.
        if readable([worker_pidfd], _REPORT_DELAY_S if dead else 0.0):
            return False
        for watch in dead:
            status = watch.status()
            link.send(f"{EXITED} {watch.process.pid} {'' if status is None else status}")
            watch.close()
            watches.remove(watch)


def _suspend_if_told(link: ControllerLink, lines: list[str]) -> list[str] | None:
    """Keep this host's processes stopped for as long as the lines say. Return all lines so far, as ``_read`` does."""
    if lines.count(SUSPEND) > lines.count(RESUME):
        with suspend_descendants():
            while lines.count(SUSPEND) > lines.count(RESUME):
                readable([link.fileno()], None)
                if (more := _read(link)) is None:
                    return None
                lines = [*lines, *more]
    return lines


def _await_orphans(link: ControllerLink) -> None:
    """Kill all but the ranks, and wait until those have ended by themselves. May raise ``Released``."""
    for process in descendants_but_ranks(psutil.Process()):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    poller = select.poll()
    poller.register(link, select.POLLIN)
    while rank_parents(psutil.Process()):
        if poller.poll(_ORPHANS_POLL_S * 1000) and _read(link) is None:
            poller.unregister(link)
    psutil.wait_procs(list(filter(is_relay, psutil.Process().children(recursive=True))), _LAST_LINES_S)


def _read(link: ControllerLink) -> list[str] | None:
    """Return the lines that have arrived; None if the link has closed. May raise ``Released``."""
    try:
        lines = link.read()
    except Released:
        raise
    except (EOFError, OSError) as error:
        logger.error("the input broke off: %s", error)
        return None
    if STRIKE in lines:
        _kill_descendants()
        os.kill(os.getpid(), signal.SIGKILL)
        # The first process of a container cannot kill itself.
        os._exit(1)
    return lines


def _reap_orphans() -> None:
    """Reap the adopted processes that have ended, such as a dead rank's log relay."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            continue


def _end_descendants() -> None:
    """Kill and reap all descendants."""
    while True:
        _kill_descendants()
        try:
            os.waitpid(-1, 0)
        except ChildProcessError:
            return


def _kill_descendants() -> None:
    for process in psutil.Process().children(recursive=True):
        try:
            process.kill()
        except psutil.NoSuchProcess:
            continue


if __name__ == "__main__":
    sys.exit(main())
