"""Replicas on hosts of their own, which are network namespaces: a host dies, a link is cut, loses packets or is slow.

The controller is in the namespace in the middle, through which the hosts reach each other.
"""

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from elastic_train.replica.checkpoint.storage import checkpoints_in
from elastic_train.replica.health.process_watch import is_alive, logged_processes
from scripts.testbed.launched_run import LaunchedRun
from scripts.testbed.namespaces import HostNetwork, command_in
from scripts.testbed.process_tree import MarkedProcess
from tests.process.resizing import ask, check_successor_came_first, last_seq, stop_and_check, wait_until_done
from tests.support import own_model, ssh
from tests.support.event_logs import check_invariants, named, newest_commit
from tests.support.skipping import skip_outside_ci
from tests.support.waiting import wait_until
from tests.support.whole_runs import (
    LEISURELY,
    LOGS_SAMPLES,
    as_flags,
    inject,
    stop_with_one_model,
    wait_for_joint_commit,
)

pytestmark = pytest.mark.slow

END_S = 300
LEAVE_S = 30.0
SOON = ("--recovery.host_timeout_s", "6", "--recovery.isolation_timeout_s", "13", "--scheduler.cool_down_s", "5")
IMPATIENT = as_flags(dict.fromkeys(("diloco.timeout_s", "diloco.connect_timeout_s", "peer_ckpt.idle_timeout_s"), 3))

USERS_CONFIG = """
Host one
    HostName {one}
Host gate
    HostName {two}
Host two
    HostName {two}
    ProxyJump gate
Host *
    ControlMaster auto
    ControlPath {folder}/%n
    RequestTTY force
    RemoteCommand tmux attach
    LocalForward 127.0.0.1:6006 127.0.0.1:6006
    ExitOnForwardFailure yes
"""
"""Aliases, a jump host, and settings for interactive use. Each of those would break a worker's link."""

OnHosts = Callable[..., LaunchedRun]


@pytest.fixture
def shells(network: HostNetwork, tmp_path: Path) -> Iterator[list[MarkedProcess]]:
    """An sshd on each host."""
    if missing := ssh.missing():
        skip_outside_ci(
            f"hosts are reached by ssh: install {', '.join(missing)} (Debian: openssh-server, openssh-client)"
        )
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

    def start(*flags: str, shell: str = "", names: Sequence[str] = (), config: str = "llama3_tiny.toml") -> LaunchedRun:
        shell = shell or ssh.client_command(tmp_path)
        hosts = json.dumps(names or [host.host for host in network.hosts])
        scheduler = ("--scheduler.kind", "ssh", "--scheduler.hosts", hosts, "--scheduler.ssh_command", shell)
        replicas = ("--orchestrator.replicas", "2", "--training.steps", "100000", "--recovery.standby", "false")
        words = [*scheduler, *replicas, *LEISURELY, *flags]
        run = LaunchedRun(config, tmp_path / "run", words, prefix=command_in(network.middle.name))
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


def check_one_loss(run: LaunchedRun, replica: int) -> list[list[str]]:
    """One replica failed with its host, and came back when the old one could not count any more; its hosts in turn."""
    joined = run.wait_for_event("joined", END_S)
    assert (joined["replica"], joined["incarnation"]) == (replica, 1)
    wait_for_joint_commit(run, joined["seq"])
    (failure,) = named(run, "failure_detected")
    assert (failure["replica"], failure["cause"]) == (replica, "host_lost")
    (lost,) = named(run, "allocation_lost")
    assert lost["replica"] == replica
    granted = [event["hosts"] for event in named(run, "allocation_granted", replica=replica)]
    assert len(granted) == 2
    assert granted[0] == lost["hosts"]
    assert not named(run, "fenced", "replica_retired")
    check_invariants(run)
    return granted


def hosts_of(run: LaunchedRun, *flags: str) -> dict[str, tuple[str, list[int]]]:
    """The state and the replicas of each host, after `elastic-train hosts` with these flags."""
    reply = run.command("hosts", "--json", *flags)
    assert reply.returncode == 0, reply.stdout + reply.stderr
    return {row["host"]: (row["state"], row["replicas"]) for row in json.loads(reply.stdout)["hosts"]}


def check_the_move(run: LaunchedRun, old: str, new: str) -> None:
    """Both replicas move from one host to another in turn, so that the state needs no checkpoint."""
    assert hosts_of(run, "--remove", new) == {old: ("used", [0, 1])}
    refusal = run.command("hosts", "--remove", old)
    assert (refusal.returncode, "no replica would have hosts" in refusal.stdout) == (1, True)
    before = run.events()[-1]["seq"]
    assert hosts_of(run, "--add", new, "--remove", old)[old] == ("leaving", [0, 1])
    run.wait_until(lambda: sum(event["seq"] > before for event in named(run, "joined")) == 2, END_S)
    wait_for_joint_commit(run, named(run, "joined")[-1]["seq"])
    assert hosts_of(run) == {new: ("used", [0, 1])}
    moves = [(e["event"], e["replica"]) for e in named(run, "replica_left", "heal_finished") if e["seq"] > before]
    first = moves[0][1]
    assert moves == [(name, slot) for slot in (first, 1 - first) for name in ("replica_left", "heal_finished")]
    assert [e["cause"] for e in named(run, "failure_detected") if e["seq"] > before] == ["preempted"] * 2
    check_invariants(run)


@pytest.mark.timeout(2 * END_S)
@pytest.mark.extended
def test_hosts_die_are_added_and_removed_and_only_the_last_commit_outlives_the_controller(
    network: HostNetwork, launch: OnHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = (host.host for host in network.hosts)
    shell = ssh.configured_client(tmp_path, USERS_CONFIG.format(one=one, two=two, folder=tmp_path))
    monkeypatch.setenv("A_SECRET", "it's hidden")
    variables = ("--scheduler.environment", '["A_SECRET", "A_SETTING=a $b"]')
    # Each host has room for both.
    run = launch(*SOON, *variables, "--scheduler.replicas_per_host", "2", shell=shell, names=("one", "two"))
    wait_for_joint_commit(run)
    for started in named(run, "procs_started"):
        rank = psutil.Process(started["pids"][0])
        assert (rank.environ()["A_SECRET"], rank.environ()["A_SETTING"]) == ("it's hidden", "a $b")
    assert not [path for path in tmp_path.iterdir() if path.is_socket()]
    # The replicas find a new Lighthouse through their tunnels.
    (lighthouse,) = named(run, "lighthouse_started")
    os.kill(lighthouse["pid"], signal.SIGKILL)
    again = run.wait_for_event("lighthouse_started", END_S, lambda event: event["restarts"] == 1)
    wait_for_joint_commit(run, again["seq"])
    page = tmp_path / "run" / "lighthouse.json"
    assert json.loads(page.read_bytes())["address"] == again["address"] == lighthouse["address"]
    assert page.stat().st_mode & 0o777 == 0o600

    inject(run, "host", replica=1)
    first, second = check_one_loss(run, 1)
    assert first != second
    assert [event["kind"] for event in named(run, "fault_injected")] == ["host"]
    check_the_move(run, *second, *first)

    # The end of the test sees to it that nothing is left on any host.
    last_commit = max(event["inner_step"] for event in named(run, "sync_committed"))
    run.process.kill()
    wait_until(lambda: any(step >= last_commit for step, _ in checkpoints_in(run.run_dir / "checkpoint")))


@pytest.mark.timeout(3 * END_S)
@pytest.mark.extended
@pytest.mark.parametrize("network", [3], indirect=True, ids=["three hosts"])
def test_an_added_host_takes_a_successor_then_the_run_grows_and_a_replica_that_was_given_up_returns(
    network: HostNetwork, launch: OnHosts
) -> None:
    *listed, added = (host.host for host in network.hosts)
    no_restarts = ("--recovery.restarts_in_place", "0", "--recovery.reallocations", "0")
    run = launch(*SOON, *no_restarts, *LOGS_SAMPLES, names=listed)
    wait_for_joint_commit(run)
    reply = run.command("hosts", "--add", added)
    assert (reply.returncode, "`elastic-train scale --replicas 3`" in reply.stdout) == (0, True), reply

    (emptied,) = named(run, "allocation_granted", replica=1)[0]["hosts"]
    assert run.command("drain", "--host", emptied).returncode == 0
    check_successor_came_first(run, 1, "host")
    assert named(run, "successor_started")[0]["hosts"] == [added]

    wait_for_joint_commit(run, wait_until_done(run, ask(run, "scale", "--replicas", "3")), slots=(0, 1, 2))
    assert hosts_of(run)[emptied] == ("used", [2])

    # Its host answers again at once, and is used after scheduler.cool_down_s.
    inject(run, "host", replica=2)
    retired = run.wait_for_event("replica_retired", END_S)
    assert (retired["replica"], retired["cause"]) == (2, "host_lost")
    wait_for_joint_commit(run, retired["seq"])
    run.wait_for_event("joined", END_S, lambda event: event["replica"] == 2 and event["seq"] > retired["seq"])
    wait_for_joint_commit(run, last_seq(run), slots=(0, 1, 2))

    stop_and_check(run)
    assert [(e["replica"], e["reason"]) for e in named(run, "replica_added")] == [(2, "scale"), (2, "hosts")]
    assert [(e["replica"], e["cause"]) for e in named(run, "failure_detected")] == [(1, "preempted"), (2, "host_lost")]


@pytest.mark.timeout(2 * END_S)
@pytest.mark.extended
def test_a_bad_link_costs_time_and_a_replica_that_is_cut_off_ends_itself_and_comes_back(
    network: HostNetwork, launch: OnHosts
) -> None:
    network.lose(0, 0.03)
    network.slow_down(1, 20)
    run = launch(*SOON)
    run.wait_until(lambda: sum(event["replica"] == 0 for event in named(run, "sync_committed")) >= 3, END_S)
    assert named(run, "failure_detected", "allocation_lost", "fenced") == []
    for replica in (0, 1):
        steps = [e["outer_step"] for e in named(run, "sync_committed", replica=replica)]
        assert steps == list(range(1, steps[-1] + 1))

    cut = 1
    (replica,) = [e["replica"] for e in named(run, "allocation_granted") if e["hosts"] == [network.hosts[cut].host]]
    (before,) = named(run, "procs_started", replica=replica)
    network.cut(cut)
    run.wait_for_event("failure_detected", END_S, lambda event: event["cause"] == "host_lost")
    # It cannot be told to end, and ends all the same.
    ranks = logged_processes(before)
    run.wait_until(lambda: not any(map(is_alive, ranks)), END_S)
    lost = run.wait_for_event("allocation_lost", END_S)
    # The other one goes on alone.
    run.wait_for_event("sync_committed", END_S, lambda e: e["participants"] == [1 - replica] and e["seq"] > lost["seq"])
    network.mend(cut)
    first, second = check_one_loss(run, replica)
    assert first == second

    # With the controller cut off from all hosts, they write their last commit, and the run goes on from it.
    for host in (0, 1):
        network.cut(host)
    run.wait_until(lambda: len(named(run, "failure_detected")) == 3, END_S)
    last_commit = newest_commit(run)
    for host in (0, 1):
        network.mend(host)
    assert run.wait_for_event("run_restored", END_S)["outer_step"] >= last_commit
    run.process.send_signal(signal.SIGTERM)
    assert run.wait(END_S) == 130, run.tail()
    check_invariants(run)


@contextlib.contextmanager
def broken_link(network: HostNetwork, one: str, other: str) -> Iterator[None]:
    """Silently drop all packets between two hosts, within the block. Each still reaches all others."""

    def change_rules(verb: str) -> None:
        for source, target in ((one, other), (other, one)):
            command = ("ip", "-n", network.middle.name, "rule", verb, "from", source, "to", target, "blackhole")
            subprocess.run(command, check=True, timeout=LEAVE_S)

    change_rules("add")
    yield
    change_rules("del")


@pytest.mark.timeout(2 * END_S)
@pytest.mark.parametrize(
    "network", [pytest.param(2, marks=pytest.mark.extended), 3], indirect=True, ids=["two hosts", "three hosts"]
)
def test_one_end_of_a_broken_link_sits_out_until_the_link_returns_and_no_replica_restarts(
    network: HostNetwork, launch: OnHosts
) -> None:
    slots = range(len(network.hosts))
    run = launch(*IMPATIENT, "--orchestrator.replicas", str(len(slots)), *LOGS_SAMPLES)
    wait_for_joint_commit(run, slots=slots)
    hosts = {event["replica"]: event["hosts"][0] for event in named(run, "allocation_granted")}

    with broken_link(network, hosts[0], hosts[1]):
        broken = run.wait_for_event("link_broken", END_S)
        outside = broken["replica"]
        assert outside in (0, 1)
        assert (broken["peers"], broken["peer_hosts"]) == ([1 - outside], [hosts[1 - outside]])
        # It stays outside, and does not fail the others' next sync again.
        others = [slot for slot in slots if slot != outside]
        wait_for_joint_commit(run, broken["seq"], slots=others)
        settled = run.events()[-1]["seq"]
        for _ in range(3):
            wait_for_joint_commit(run, run.events()[-1]["seq"], slots=others)
        assert [event for event in named(run, "sync_retried") if event["seq"] > settled] == []

    wait_for_joint_commit(run, settled, slots=slots)
    stop_with_one_model(run)
    assert named(run, "link_broken") == [broken]
    assert named(run, "failure_detected", "allocation_lost") == []


@pytest.mark.extended
@pytest.mark.timeout(2 * END_S)
def test_the_users_code_reaches_the_hosts(launch: OnHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = own_model.enter_copy(tmp_path, monkeypatch)
    run = launch(*own_model.THROUGH_A_KILL, config=str(config))
    run.wait_for_event("run_started", END_S)
    own_model.spoil_module(config)

    assert run.wait(END_S) == 0, run.tail()
    own_model.check_training(run.events())
