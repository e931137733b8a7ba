"""docs/security.md holds: its table of ports, and its recipe for WireGuard.

The controller, two hosts and a stranger without any secret are network namespaces.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from elastic_train.orchestrator.scheduler.controller_link import AUTHORITY_VARIABLE
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.namespaces import HostNetwork, Node, command_in
from scripts.testbed.process_tree import MarkedProcess
from tests.support import ssh
from tests.support.event_logs import check_invariants, named
from tests.support.kube_api import kube_api
from tests.support.kubelet import Kubelet
from tests.support.listeners import Listener, listeners
from tests.support.paths import ROOT
from tests.support.skipping import skip_outside_ci
from tests.support.whole_runs import LEISURELY, as_flags

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("network", [3], indirect=True, ids=["three hosts"])]

END_S = 300
PAGE = (ROOT / "docs" / "security.md").read_text(encoding="utf-8")
LOOPBACK = "127.0.0.1"
FIXED = {"lighthouse.port": 29510, "scheduler.port": 29520, "diloco.manager_port": 29530, "dashboard.port": 29540}
RUN = ("--orchestrator.replicas", "2", "--training.steps", "100000", "--recovery.standby", "false", *LEISURELY)

CLIENTS = {
    "Monarch's root": "tls",
    "Monarch's worker": "monarch",
    "worker rendezvous": "rendezvous",
    "Lighthouse's gate": "lighthouse",
    "registry": "tls",
    "states for peers": "tls",
    "torchft's transport": "tls",
    "torchft's manager": "manager",
    "stores of torch.distributed": "store",
}
"""The method of ``Stranger`` for a row. All others get a bare connection."""
THREADS = {"stores of torch.distributed": "pt_tcpstore_uv", "gloo": "gloo_tcp_loop"}
"""The rows with several ports in one process, and the name of the thread that serves each port."""


@dataclass(frozen=True)
class DocumentedPort:
    """A row of the table of ports."""

    service: str
    process: str
    address: str
    port: str
    when: str
    answer: str
    encrypted: str


class Outcome(NamedTuple):
    """What a stranger gets at a port, in the words of the table."""

    answer: str
    encrypted: str


def section(heading: str) -> str:
    return PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def table() -> list[DocumentedPort]:
    """Without its markup."""
    lines = [line for line in section("Ports").splitlines() if line.startswith("|")][2:]
    plain = (re.sub(r"\[(.*?)\]\(.*?\)", r"\1", re.sub(r"[*`]", "", line)) for line in lines)
    return [DocumentedPort(*(cell.strip() for cell in line.strip("|").split("|"))) for line in plain]


def process_of(run: LaunchedRun, listener: Listener) -> str:
    """In the table's words."""
    if listener.pid == run.process.pid:
        return "controller"
    if listener.pid in {event["pid"] for event in named(run, "lighthouse_started")}:
        return "Lighthouse"
    if listener.pid in {pid for event in named(run, "procs_started") for pid in event["pids"]}:
        return "rank"
    words = psutil.Process(listener.pid).cmdline()
    if any(".dashboard." in word for word in words):
        return "dashboard"
    modules = {"host_worker": "worker", "serving_process": "ReplicaActor"}
    return next((modules[last] for word in words if (last := word.rpartition(".")[2]) in modules), " ".join(words))


def row_of(run: LaunchedRun, listener: Listener, rows: Sequence[DocumentedPort]) -> DocumentedPort:
    process = process_of(run, listener)
    address = {LOOPBACK: "loopback", listener.node.host: "its machine's"}.get(listener.address)
    port = next((key for key, number in FIXED.items() if number == listener.port), "any")
    library = next((service for service, thread in THREADS.items() if listener.is_served_by(thread)), None)
    fitting = [
        row
        for row in rows
        if (row.process.removesuffix(" 0"), row.address, row.port, "tcp") == (process, address, port, listener.protocol)
        and (row.service == library if library else row.service not in THREADS)
    ]
    assert len(fitting) == 1, f"{listener} of {process} fits {len(fitting)} rows of docs/security.md"
    return fitting[0]


def try_from(stranger: Node, ports: Sequence[tuple[str, str, int]], authority: str = "") -> list[Outcome]:
    """What the stranger gets with each client, host and port."""
    program = (sys.executable, "-m", "tests.support.stranger", stranger.host, authority)
    command = (*command_in(stranger.name), *program, *(f"{client},{host},{port}" for client, host, port in ports))
    completed = subprocess.run(command, capture_output=True, text=True, timeout=END_S, cwd=ROOT, check=False)
    assert completed.returncode == 0, completed.stderr
    return [Outcome(*outcome) for outcome in json.loads(completed.stdout.splitlines()[-1])]


def check_that_both_train(run: LaunchedRun) -> None:
    """Both replicas commit another sync together, and none has ever failed."""
    now = max((event["seq"] for event in run.events()), default=0)
    run.wait_for_event("sync_committed", END_S, lambda event: event["participants"] == [0, 1] and event["seq"] > now)
    assert named(run, "failure_detected", "allocation_lost", "lighthouse_lost", "fenced") == []
    check_invariants(run)


@contextlib.contextmanager
def run_in_pods(network: HostNetwork, folder: Path, *flags: str) -> Iterator[tuple[LaunchedRun, str]]:
    """A run on the first two hosts, once it trains, and the certificate of its authority."""
    with kube_api(network.middle.name) as api, Kubelet(api, network.hosts[:2], folder / "pods").serving():
        keys = {
            "scheduler.kind": "kubernetes",
            "scheduler.poll_s": 1,
            "scheduler.kubernetes.image": "registry.example/elastic:1",
            "scheduler.kubernetes.namespace": "train",
            "scheduler.kubernetes.kubeconfig": api.kubeconfig(folder / "kubeconfig"),
            "scheduler.kubernetes.context": "here",
            "orchestrator.advertise_host": network.middle.host,
            **FIXED,
        }
        words = [*RUN, *as_flags(keys), *flags]
        with LaunchedRun("llama3_tiny.toml", folder / "run", words, prefix=command_in(network.middle.name)) as run:
            check_that_both_train(run)
            yield run, api.all_of("secrets")[0]["stringData"].get(AUTHORITY_VARIABLE, "")


@pytest.mark.timeout(2 * END_S)
@pytest.mark.parametrize("engine", ["elastic", pytest.param("torchft", marks=pytest.mark.extended)])
def test_each_port_is_in_the_table_and_answers_a_stranger_as_it_says(
    network: HostNetwork, tmp_path: Path, engine: str
) -> None:
    *hosts, stranger = network.hosts
    rows = [row for row in table() if not row.when.endswith(" engine") or row.when == f"{engine} engine"]
    with run_in_pods(network, tmp_path, "--diloco.engine", engine, "--dashboard.enable", "true") as (run, authority):
        # The cluster's API server is in the tests' process.
        listening = [
            listener for node in (network.middle, *hosts) for listener in listeners(node, without={os.getpid()})
        ]
        ports = [(row_of(run, listener, rows), listener) for listener in listening]
        assert {row for row, _ in ports} == set(rows)
        counts = Counter((row.service, listener.pid) for row, listener in ports if row.service not in THREADS)
        # A row lists the ports of one process with commas.
        surplus = [(service, count) for (service, _), count in counts.items() if count > len(service.split(", "))]
        assert not surplus, f"a process has a port more than docs/security.md says: {surplus}"

        # A port on loopback is tried at its machine's address.
        attempts = [(CLIENTS.get(row.service, "tcp"), listener.node.host, listener.port) for row, listener in ports]
        outcomes = try_from(stranger, attempts, authority)
        assert [(row.service, *outcome) for (row, _), outcome in zip(ports, outcomes, strict=True)] == [
            (row.service, row.answer, row.encrypted) for row, _ in ports
        ]
        run.wait_for_event("note", END_S, lambda event: stranger.host in event["text"])
        check_that_both_train(run)


@contextlib.contextmanager
def wireguard(machines: Sequence[Node], folder: Path) -> Iterator[list[str]]:
    """Follow the recipe on each machine, until the end of the context. Yields their addresses in the tunnel."""
    draw_key, bring_up = re.findall(r"```sh\n(.*?)```", section("WireGuard"), re.DOTALL)
    inner = [f"10.99.0.{number}" for number in range(1, len(machines) + 1)]
    Path("/run/wireguard").mkdir(exist_ok=True)

    def on(machine: Node, script: str) -> list[str]:
        # The machines share a file system, and each needs its own two folders.
        (own := folder / machine.name).mkdir(exist_ok=True)
        mounts = 'mount --bind "$0" /etc/wireguard; mount -t tmpfs none /run/wireguard'
        return [*command_in(machine.name), "unshare", "--mount", "sh", "-ec", f"{mounts}\n{script}", str(own)]

    keys = [subprocess.check_output(on(machine, draw_key), text=True, timeout=60) for machine in machines]
    listed = "".join(
        f"{address} {machine.host} {key}" for address, machine, key in zip(inner, machines, keys, strict=True)
    )
    with contextlib.ExitStack() as stack:
        for machine in machines:
            (folder / machine.name / "machines").write_text(listed, encoding="utf-8")
            command = on(machine, f"{bring_up}echo it is up; exec sleep infinity")
            serve(stack, command, folder / f"{machine.name}.wireguard", "it is up")
        yield inner


def serve(stack: contextlib.ExitStack, command: Sequence[str], console: Path, ready: str) -> None:
    """Start a server, and wait until it prints ``ready``."""
    server = stack.enter_context(MarkedProcess(command, console))
    server.wait_until(lambda: ready in server.tail() or server.process.poll() is not None, 60)
    assert ready in server.tail()


@pytest.mark.timeout(2 * END_S)
@pytest.mark.extended
def test_a_run_trains_over_wireguard_and_a_stranger_reaches_no_port(network: HostNetwork, tmp_path: Path) -> None:
    search_path = f"{os.environ['PATH']}:/usr/sbin"
    if missing := ssh.missing() + [
        name for name in ("wg-quick", "wireguard-go", "nft") if not shutil.which(name, path=search_path)
    ]:
        skip_outside_ci(
            f"install {', '.join(missing)} (Debian: openssh-server, wireguard-tools, wireguard-go, nftables)"
        )
    *hosts, stranger = network.hosts
    machines = (network.middle, *hosts)
    ssh.make_keys(tmp_path)
    with contextlib.ExitStack() as stack:
        inner = stack.enter_context(wireguard(machines, tmp_path))
        for host in hosts:
            command = [*command_in(host.name), *ssh.server_command(tmp_path)]
            serve(stack, command, tmp_path / f"{host.name}.sshd", ssh.LISTENING)
        others = {listener.pid for machine in machines for listener in listeners(machine)}
        flags = ("--scheduler.kind", "ssh", "--scheduler.hosts", json.dumps(inner[1:]))
        words = [*RUN, *flags, "--scheduler.ssh_command", ssh.client_command(tmp_path)]
        run = LaunchedRun("llama3_tiny.toml", tmp_path / "run", words, prefix=command_in(network.middle.name))
        stack.enter_context(run)
        check_that_both_train(run)

        attempts = []
        for machine, address in zip(machines, inner, strict=True):
            listening = listeners(machine, without=others)
            assert {listener.address for listener in listening} == {address, LOOPBACK}
            # The stranger's route to the tunnel's addresses leads to the controller's machine, as a neighbor's can.
            attempts += [("tcp", host, listener.port) for listener in listening for host in (address, machine.host)]
        *outcomes, sshd = try_from(stranger, [*attempts, ("tcp", hosts[0].host, 22)])
        assert sshd.answer == "open", "the stranger is on the hosts' network"
        assert {answer for answer, _ in outcomes} == {"unreachable"}
        check_that_both_train(run)
