"""How Monarch is set up: the only place that writes its environment.

Every variable must be set before monarch is imported, here and so, by inheritance, in every process that it starts.

Monarch finds a dead process by polling, and 0.7 leaks about 2.5 kB per poll and mesh. So it polls often only where
nothing else detects a death.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, MutableMapping

from elastic_train.orchestrator.addresses import bracketed
from elastic_train.peer_ckpt.tls import Tls
from elastic_train.process_setup import limit_dns_timeout

POLL = "HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY"
RARELY = "25s"

SETTINGS = {
    POLL: "2s",
    # Silence that Monarch treats as death. An exit is seen at once, and heartbeats reveal a stopped process. So these
    # are a fallback, and must tolerate a loaded machine.
    "HYPERACTOR_MESH_GET_ACTOR_STATE_MAX_IDLE": "30s",
    "HYPERACTOR_MESH_GET_PROC_STATE_MAX_IDLE": "31s",
    # At least the sum of the three above.
    "HYPERACTOR_MESH_SUPERVISION_WATCHDOG_TIMEOUT": "90s",
    # An actor whose controller is silent for so long stops itself. Trainers of a dead ReplicaActor do not wait for
    # it: its successor ends them by pid.
    "HYPERACTOR_MESH_ORPHAN_TIMEOUT": "90s",
    "HYPERACTOR_MESH_TERMINATE_TIMEOUT": "2s",
    "HYPERACTOR_CLEANUP_TIMEOUT": "500ms",
    "HYPERACTOR_STOP_ACTOR_TIMEOUT": "1s",
    "HYPERACTOR_REMOTE_STOP_GRACE_PERIOD": "500ms",
    "HYPERACTOR_PROCESS_EXIT_TIMEOUT": "1s",
}


def configure(environ: MutableMapping[str, str] = os.environ, *, is_local: bool = False) -> None:
    """Set Monarch's timeouts, the DNS timeout and torchft's log level. Keep variables that are already set.

    Args:
        is_local: whether all processes of the run are on this host.
    """
    if is_local and _kernel_tells_exit_status():
        environ.setdefault(POLL, RARELY)
    limit_dns_timeout(environ)
    # Otherwise torchft logs all members on every replica at every sync.
    environ.setdefault("RUST_LOG", "warn")
    for name, value in SETTINGS.items():
        environ.setdefault(name, value)


def use_tls(tls: Tls) -> None:
    """Set the files with which Monarch serves and dials ``tls://`` addresses."""
    os.environ.update(zip(("HYPERACTOR_TLS_CERT", "HYPERACTOR_TLS_KEY", "HYPERACTOR_TLS_CA"), tls.paths, strict=True))


def monarch_address(host: str, port: int, *, tls: bool) -> str:
    """Return the address of a worker or of the root. With ``tls``, its certificate must name ``host``."""
    return f"{'tls' if tls else 'tcp'}://{bracketed(host)}:{port}"


def configure_for_ranks(environ: MutableMapping[str, str] = os.environ) -> None:
    """Set how often a ReplicaActor's ranks are polled: it needs that only for unforked ranks on an old kernel."""
    environ[POLL] = RARELY if _kernel_tells_exit_status() else "5s"


def _kernel_tells_exit_status() -> bool:
    return tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 15)


def trainer_environment(
    *, replicas: int, procs: int, cores: int, interface: str, environ: Mapping[str, str] = os.environ
) -> dict[str, str]:
    """Return the variables for the ranks on one host. Each gets its share of the cores, unless OMP_NUM_THREADS is set.

    Args:
        replicas: how many share the host.
        interface: the network interface to their peers; "": the libraries choose.
    """
    environment = {"TOKENIZERS_PARALLELISM": "false", "PYTHONUNBUFFERED": "1"}
    environment["OMP_NUM_THREADS"] = environ.get("OMP_NUM_THREADS") or str(max(1, cores // (replicas * procs)))
    if interface:
        environment["GLOO_SOCKET_IFNAME"] = interface
    return environment
