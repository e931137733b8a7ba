"""Replicas on hosts of their own, which are network namespaces: a host dies, a link is cut, loses packets or is slow.

The controller is in the namespace in the middle, through which the hosts reach each other.
"""

import contextlib
import json
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from elastic_train.replica.health.process_watch import is_alive
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.namespaces import HostNetwork, command_in
from scripts.testbed.process_tree import MarkedProcess
from tests.process.conftest import LEISURELY
from tests.process.logs import check_the_states, named
from tests.support import ssh

END_S = 300
LEAVE_S = 30.0
SOON = ("--recovery.host_timeout_s", "6", "--recovery.isolation_timeout_s", "13", "--scheduler.cool_down_s", "5")

OnHosts = Callable[..., LaunchedRun]


@pytest.fixture
def shells(network: HostNetwork, tmp_path: Path) -> Iterator[list[MarkedProcess]]:
    """An sshd on each host."""
    if missing := ssh.missing():
        refuse = pytest.fail if os.environ.get("CI") else pytest.skip
        refuse(f"hosts are reached by ssh: install {', '.join(missing)} (Debian: openssh-server, openssh-client)")
    ssh.make_keys(tmp_path)
    with contextlib.ExitStack() as stack:
        serving: list[MarkedProcess] = []
        for index, host in enumerate(network.hosts):
            command = [*command_in(host.name), *ssh.server_command(tmp_path)]
            shell = stack.enter_context(MarkedProcess(command, tmp_path / f"shell_{index}.console"))
            shell.wait_until(lambda shell=shell: ssh.LISTENING in shell.tail(), 60)  # type: ignore[misc]
            serving.append(shell)
        yield serving


@pytest.fixture
def launch(network: HostNetwork, shells: list[MarkedProcess], tmp_path: Path) -> Iterator[OnHosts]:
    """Starts a run of two replicas; at the end it may have left no process on any host."""
    runs: list[LaunchedRun] = []

    def start(*flags: str) -> LaunchedRun:
        shell = ssh.client_command(tmp_path)
        hosts = ", ".join(f'"{host.host}"' for host in network.hosts)
        scheduler = ("--scheduler.kind", "ssh", "--scheduler.hosts", f"[{hosts}]", "--scheduler.ssh_command", shell)
        replicas = ("--orchestrator.replicas", "2", "--training.steps", "100000", "--recovery.standby", "false")
        words = [*scheduler, *replicas, *LEISURELY, *flags]
        run = LaunchedRun("llama3_tiny.toml", tmp_path / "run", words, prefix=command_in(network.middle.name))
        runs.append(run)
        return run

    yield start
    leaks = [process for run in runs for process in run.end()]
    assert not leaks, f"runs that had ended left processes: {leaks}"
    own = {shell.process.pid for shell in shells}
    on_hosts = []
    for pid in (pid for index in range(len(network.hosts)) for pid in network.pids(index) if pid not in own):
        with contextlib.suppress(psutil.NoSuchProcess):
            on_hosts.append(psutil.Process(pid))
    left = psutil.wait_procs(on_hosts, timeout=LEAVE_S)[1]
    assert not left, f"processes were left on the hosts: {left}"


def wait_for_both(run: LaunchedRun, after: int = 0) -> None:
    """Until both replicas have committed a sync together."""
    for slot in (0, 1):
        run.wait_for_event(
            "sync_committed",
            END_S,
            lambda e, slot=slot: e["replica"] == slot and e["participants"] == [0, 1] and e["seq"] > after,  # type: ignore[misc]
        )


def check_one_loss(run: LaunchedRun, replica: int) -> list[list[str]]:
    """One replica failed with its host, and came back when the old one could not count any more; its hosts in turn."""
    joined = run.wait_for_event("joined", END_S)
    assert (joined["replica"], joined["incarnation"]) == (replica, 1)
    wait_for_both(run, joined["seq"])
    (failure,) = named(run, "failure_detected")
    assert (failure["replica"], failure["cause"]) == (replica, "host_lost")
    (lost,) = named(run, "allocation_lost")
    assert lost["replica"] == replica
    granted = [event["hosts"] for event in named(run, "allocation_granted") if event["replica"] == replica]
    assert len(granted) == 2
    assert granted[0] == lost["hosts"]
    assert not named(run, "fenced", "replica_retired")
    check_the_states(run)
    return granted


@pytest.mark.timeout(2 * END_S)
def test_a_host_that_dies_is_replaced_by_another_and_nothing_outlives_the_controller(
    launch: OnHosts, tmp_path: Path
) -> None:
    # The other host has room for both.
    run = launch(*SOON, "--scheduler.replicas_per_host", "2")
    wait_for_both(run)
    # The replicas find a new Lighthouse through their tunnels.
    (lighthouse,) = named(run, "lighthouse_started")
    os.kill(lighthouse["pid"], signal.SIGKILL)
    again = run.wait_for_event("lighthouse_started", END_S, lambda event: event["restarts"] == 1)
    wait_for_both(run, again["seq"])
    page = tmp_path / "run" / "lighthouse.json"
    assert json.loads(page.read_bytes())["address"] == again["address"] == lighthouse["address"]
    assert page.stat().st_mode & 0o777 == 0o600

    reply = run.command("inject", "--replica", "1", "--rank", "0", "--kind", "host")
    assert reply.returncode == 0, reply.stdout + reply.stderr
    first, second = check_one_loss(run, 1)
    assert first != second
    assert [event["kind"] for event in named(run, "fault_injected")] == ["host"]

    # The end of the test sees to it that nothing is left on any host.
    run.process.kill()


@pytest.mark.timeout(2 * END_S)
def test_a_bad_link_costs_time_and_a_replica_that_is_cut_off_ends_itself_and_comes_back(
    network: HostNetwork, launch: OnHosts
) -> None:
    network.lose(0, 0.03)
    network.slow_down(1, 20)
    run = launch(*SOON)
    run.wait_until(lambda: sum(event["replica"] == 0 for event in named(run, "sync_committed")) >= 3, END_S)
    assert named(run, "failure_detected", "allocation_lost", "fenced") == []
    for replica in (0, 1):
        steps = [e["outer_step"] for e in named(run, "sync_committed") if e["replica"] == replica]
        assert steps == list(range(1, steps[-1] + 1))

    cut = 1
    (replica,) = [e["replica"] for e in named(run, "allocation_granted") if e["hosts"] == [network.hosts[cut].host]]
    (before,) = [event for event in named(run, "procs_started") if event["replica"] == replica]
    network.cut(cut)
    run.wait_for_event("failure_detected", END_S, lambda event: event["cause"] == "host_lost")
    # It cannot be told to end, and ends all the same.
    ranks = list(zip(before["pids"], before["created"], strict=True))
    run.wait_until(lambda: not any(map(is_alive, ranks)), END_S)
    lost = run.wait_for_event("allocation_lost", END_S)
    # The other one goes on alone.
    run.wait_for_event("sync_committed", END_S, lambda e: e["participants"] == [1 - replica] and e["seq"] > lost["seq"])
    network.mend(cut)
    first, second = check_one_loss(run, replica)
    assert first == second
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()
    check_the_states(run)
