"""A real SLURM on one machine: each node in network, UTS and mount namespaces of its own, on a bridge.

Debian's packages slurm-wlm and munge, installed if they are missing, run as root without systemd. Everything of a
testbed lies in a folder of its own, and bears a number that no other one has at the time, so several can be there at
once. ``scripts/slurm_testbed.sh`` is its command line. Only the standard library is used.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

NODES = ("n1", "n2", "n3", "n4")
PARTITIONS = ("main", "urgent")
"""The second takes nodes away from jobs of the first."""
APT = ("flock", "--close", "/var/lib/apt", "apt-get")
"""apt-get fails at once while another one runs, so the testbeds take turns."""

_SERVING = ("IDLE", "ALLOCATED", "MIXED")
_PROGRAMS = ("slurmctld", "slurmd", "munged", "sbatch")
_PACKAGES = ("slurm-wlm", "munge")
_NUMBERS = 250
_COMMAND_S = 30.0
_INSTALL_S = 900.0
_START_S = 20.0
_LEAVE_S = 15.0
_POLL_S = 0.1

_CONF = """\
ClusterName=testbed{number}
SlurmctldHost={machine}({address}.1)
CommunicationParameters=NoCtldInAddrAny
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
CliFilterPlugins=user_defaults
AuthInfo=socket={directory}/munge.socket,cred_expire=10
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/spool-%n
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdPidFile={directory}/slurmd-%n.pid
SlurmctldLogFile={directory}/log/slurmctld.log
SlurmdLogFile={directory}/log/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
MpiDefault=none
SwitchType=switch/none
GresTypes=gpu
SchedulerType=sched/backfill
SchedulerParameters=batch_sched_delay=0,sched_interval=2,bf_interval=2
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
ReturnToService=2
SlurmctldTimeout=10
SlurmdTimeout=10
InactiveLimit=0
MinJobAge=60
SlurmdParameters=config_overrides
{nodes}
PartitionName=main Nodes=ALL Default=YES MaxTime=INFINITE State=UP PriorityTier=1 GraceTime=15
PartitionName=urgent Nodes=ALL MaxTime=INFINITE State=UP PriorityTier=2
"""
_NODE = "NodeName={name} NodeHostname={name} NodeAddr={host} Port=6818 CPUs=2 RealMemory=8000 Gres=gpu:1 State=UNKNOWN"
_GPU_NODES = """\
SuspendProgram=/bin/true
ResumeProgram=/bin/true
SuspendTime=3600
ResumeTimeout=3600
NodeName=g[1-{count}] NodeAddr={address}.[101-{last}] CPUs=96 RealMemory=2000000 Gres=gpu:8 Weight=10 State=CLOUD"""
"""SLURM gives jobs these nodes, and then waits for them to boot. Their weight keeps small jobs on the real ones."""


class TestbedFailed(RuntimeError):
    """The testbed cannot start here."""

    __test__ = False


class SlurmTestbed:
    """One testbed, in its folder."""

    def __init__(self, directory: Path, programs: Path | None = None, *, gpu_nodes: int = 0) -> None:
        """
        Args:
            directory: an absolute path, short enough for a socket in it (60 characters or so).
            programs: a folder whose ``usr`` has another SLURM than the machine's, from ``slurm_programs``.
            gpu_nodes: further nodes of 8 GPUs, which exist only for the scheduler and run nothing.
        """
        self._gpu_nodes = gpu_nodes
        self._programs = programs
        self.directory = directory
        self.conf = directory / "slurm.conf"
        self._state_file = directory / "testbed.json"

    @property
    def environment(self) -> dict[str, str]:
        """Variables that point SLURM's commands at this testbed."""
        variables = {"SLURM_CONF": str(self.conf)}
        if self._programs:
            variables["PATH"] = f"{self._programs}/usr/bin:{self._programs}/usr/sbin:{os.environ['PATH']}"
        return variables

    @property
    def log(self) -> Path:
        """Folder of the logs."""
        return self.directory / "log"

    def up(self) -> None:
        """Start it, unless it runs with all its nodes. Whatever is left of an earlier one goes.

        Raises:
            TestbedFailed: it does not start; nothing of it is left but its logs.
        """
        _require_root()
        if self._state_file.exists() and self._is_up():
            return
        self.down()
        install()
        try:
            self._start()
        except BaseException:
            self.down()
            raise

    def down(self) -> None:
        """End every process of it, and take namespaces and bridge away; the logs stay."""
        _require_root()
        if not self._state_file.exists():
            return
        number = self._number()
        for node in NODES:
            self.kill_node(node)
            # The kernel takes its time over what is in a namespace, and the next testbed may have the same number.
            _run("ip", "link", "delete", _link(number, node), check=False)
            _run("ip", "netns", "delete", _namespace(number, node), check=False)
        for program in ("slurmctld", "munged"):
            self._end(program)
        _run("ip", "link", "delete", _bridge(number), check=False)
        for name in ("state", *(f"spool-{node}" for node in NODES)):
            shutil.rmtree(self.directory / name, ignore_errors=True)
        self._state_file.unlink()

    def start_node(self, node: str) -> None:
        """Start a node that is down, and wait until jobs can have it, or one has it."""
        self._launch(node)
        self._wait_for(node)

    def _launch(self, node: str) -> None:
        number = self._number()
        # SLURM's own way into namespaces, "ip netns exec", hides control groups, without which slurmd ends.
        inside = ("nsenter", f"--net=/run/netns/{_namespace(number, node)}", "unshare", "--uts", "--mount")
        script = f"hostname {node} && {self._with_hosts} && exec slurmd -D -N {node}"
        if self._programs:
            script += f" -d {self._programs}/usr/sbin/slurmstepd"
        with (self.log / f"slurmd-{node}.console").open("ab") as console:
            subprocess.Popen(
                (*inside, "sh", "-c", script),
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
                env={**_without_site_variables(), **self.environment},
            )

    def _wait_for(self, node: str) -> None:
        self._wait(lambda: self.node_state(node) in _SERVING, f"node {node} does not start")

    def kill_node(self, node: str) -> None:
        """Let everything on a node end at once, as when it loses its power."""
        deadline = time.monotonic() + _LEAVE_S
        while pids := self.pids(node):
            for pid in pids:
                _kill(pid, signal.SIGKILL)
            if time.monotonic() > deadline:
                raise TestbedFailed(f"processes of node {node} do not end: {pids}")
            time.sleep(_POLL_S)

    def pids(self, node: str) -> list[int]:
        """Every process of a node that lives."""
        listed = _run("ip", "netns", "pids", _namespace(self._number(), node), check=False)
        return [int(pid) for pid in listed.split() if _state(int(pid)) not in ("Z", "")]

    def slurm(self, *words: str) -> str:
        """Run a SLURM command and return its output."""
        return _run(*words, environment=self.environment)

    def node_state(self, node: str) -> str:
        """As SLURM writes it, such as IDLE, ALLOCATED or DOWN*."""
        return self.slurm("sinfo", "--noheader", "--partition=main", f"--nodes={node}", "--format=%T").strip().upper()

    @property
    def address(self) -> str:
        """Of this machine, as its nodes reach it."""
        return f"{_network(self._number())}.1"

    def wait_until_idle(self, timeout_s: float) -> None:
        """Wait until there is no job any more, nor one that is cleaned up.

        Raises:
            TestbedFailed: there still is one.
        """
        deadline = time.monotonic() + timeout_s
        while jobs := self.slurm("squeue", "--noheader", "--format=%i %j %T").strip():
            if time.monotonic() > deadline:
                raise TestbedFailed(f"jobs are left: {jobs}")
            time.sleep(_POLL_S)

    def _start(self) -> None:
        self.log.mkdir(parents=True, exist_ok=True)
        number = _make_bridge()
        self._state_file.write_text(json.dumps({"number": number}))
        address = _network(number)
        hosts = {node: f"{address}.{index}" for index, node in enumerate(NODES, start=11)}
        machine = socket.gethostname().partition(".")[0]
        for node, host in hosts.items():
            _make_node(number, node, host)
        nodes = "\n".join(_NODE.format(name=name, host=host) for name, host in hosts.items())
        if count := self._gpu_nodes:
            nodes += "\n" + _GPU_NODES.format(count=count, address=address, last=100 + count)
        conf = _CONF.format(number=number, machine=machine, address=address, directory=self.directory, nodes=nodes)
        if self._programs:
            conf += f"PluginDir={next(self._programs.glob('usr/lib/*/slurm-wlm'))}\n"
        self.conf.write_text(conf, encoding="utf-8")
        (self.directory / "gres.conf").write_text(f"NodeName={','.join(NODES)} Name=gpu File=/dev/null\n")
        known = {"localhost": "127.0.0.1", machine: f"{address}.1", **hosts}
        (self.directory / "hosts").write_text("".join(f"{host} {name}\n" for name, host in known.items()))
        for name in ("state", *(f"spool-{node}" for node in NODES)):
            (self.directory / name).mkdir(exist_ok=True)
        self._start_munged()
        # It listens at the address that its machine's name has for it, and nowhere else.
        self.slurm("unshare", "--mount", "sh", "-c", f"{self._with_hosts} && exec slurmctld -f {self.conf}")
        self._wait(lambda: "is UP" in self.slurm("scontrol", "ping"), "slurmctld does not start")
        for node in NODES:
            self._launch(node)
        for node in NODES:
            self._wait_for(node)

    @property
    def _with_hosts(self) -> str:
        return f"mount --bind {self.directory / 'hosts'} /etc/hosts"

    def _start_munged(self) -> None:
        key = self.directory / "munge.key"
        key.unlink(missing_ok=True)
        with open(os.open(key, os.O_WRONLY | os.O_CREAT, 0o400), "wb") as file:
            file.write(secrets.token_bytes(128))
        paths = {
            "key-file": key,
            "socket": self.directory / "munge.socket",
            "pid-file": self.directory / "munged.pid",
            "log-file": self.log / "munged.log",
            "seed-file": self.directory / "munge.seed",
        }
        _run("munged", "--force", *(f"--{option}={path}" for option, path in paths.items()))

    def _is_up(self) -> bool:
        try:
            return all(self.pids(node) for node in NODES) and "is UP" in self.slurm("scontrol", "ping")
        except TestbedFailed:
            return False

    def _end(self, program: str) -> None:
        try:
            pid = int((self.directory / f"{program}.pid").read_text())
        except (OSError, ValueError):
            return
        deadline = time.monotonic() + _LEAVE_S
        while _is_program(pid, program, self.directory):
            _kill(pid, signal.SIGTERM if time.monotonic() < deadline - _LEAVE_S / 2 else signal.SIGKILL)
            if time.monotonic() > deadline:
                raise TestbedFailed(f"{program} ({pid}) does not end")
            time.sleep(_POLL_S)

    def _wait(self, condition: Callable[[], bool], failure: str) -> None:
        deadline, last_error = time.monotonic() + _START_S, ""
        while True:
            try:
                if condition():
                    return
            except TestbedFailed as error:
                last_error = f" ({error})"
            if time.monotonic() > deadline:
                raise TestbedFailed(f"{failure}{last_error}: see {self.log}")
            time.sleep(_POLL_S)

    def _number(self) -> int:
        return int(json.loads(self._state_file.read_text())["number"])


def install() -> None:
    """Install SLURM and munge if they are not there.

    Raises:
        TestbedFailed: that is not possible.
    """
    if all(map(shutil.which, _PROGRAMS)):
        return
    if not shutil.which("apt-get"):
        raise TestbedFailed(f"there is no SLURM here, and no apt-get to install {' and '.join(_PACKAGES)} with")
    # In runlevel 1 no service is started.
    quiet = {"DEBIAN_FRONTEND": "noninteractive", "RUNLEVEL": "1"}
    _run(*APT, "update", environment=quiet, timeout_s=_INSTALL_S)
    packages = ("install", "--yes", "--no-install-recommends", *_PACKAGES)
    _run(*APT, *packages, environment=quiet, timeout_s=_INSTALL_S)


def main(arguments: list[str]) -> int:
    """Run ``up`` or ``down``."""
    match arguments:
        case [("up" | "down") as command, directory]:
            testbed = SlurmTestbed(Path(directory))
        case _:
            print("usage: scripts/slurm_testbed.sh up|down [DIR]", file=sys.stderr)
            return 2
    try:
        if command == "down":
            testbed.down()
            return 0
        testbed.up()
    except TestbedFailed as failure:
        print(f"slurm_testbed: {failure}", file=sys.stderr)
        return 1
    for name, value in testbed.environment.items():
        print(f"export {name}={value}")
    return 0


def _require_root() -> None:
    if os.geteuid() != 0:
        raise TestbedFailed("only root can make network namespaces and start SLURM in them")


def _network(number: int) -> str:
    return f"10.78.{number}"


def _bridge(number: int) -> str:
    return f"et-slurm-{number}"


def _namespace(number: int, node: str) -> str:
    return f"elastic-train-slurm-{number}-{node}"


def _link(number: int, node: str) -> str:
    return f"ets{number}-{node}"


def _make_bridge() -> int:
    """Create a bridge with an unused number. Creation is atomic, so concurrent callers get different numbers."""
    for number in _numbers():
        try:
            _run("ip", "link", "add", _bridge(number), "type", "bridge")
        except TestbedFailed as failure:
            if "exists" in str(failure):
                continue
            raise
        _run("ip", "address", "add", f"{_network(number)}.1/24", "dev", _bridge(number))
        _run("ip", "link", "set", _bridge(number), "up")
        return number
    raise TestbedFailed(f"there are {_NUMBERS} testbeds on this machine already")


def _numbers() -> Iterator[int]:
    yield from range(1, _NUMBERS + 1)


def _make_node(number: int, node: str, host: str) -> None:
    namespace, link = _namespace(number, node), _link(number, node)
    _run("ip", "netns", "add", namespace)
    _run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", namespace)
    _run("ip", "link", "set", link, "master", _bridge(number), "up")
    _run("ip", "-n", namespace, "address", "add", f"{host}/24", "dev", "eth0")
    for device in ("lo", "eth0"):
        _run("ip", "-n", namespace, "link", "set", device, "up")
    _run("ip", "-n", namespace, "route", "add", "default", "via", f"{_network(number)}.1")


def _is_program(pid: int, program: str, directory: Path) -> bool:
    """Whether that process is the one that was started for this testbed, and lives."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return False
    return _state(pid) != "Z" and program in words[0] and any(str(directory) in word for word in words[1:])


def _state(pid: int) -> str:
    """The kernel's letter for a process; "": there is none."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except OSError:
        return ""
    match = re.search(r"\) (\w)", status)
    return match[1] if match else ""


def _kill(pid: int, number: signal.Signals) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return


def _without_site_variables() -> dict[str, str]:
    """The environment without the variables that a test sets to mislead the product."""
    prefixes = ("SLURM_", "SBATCH_", "SRUN_", "SQUEUE_", "SCANCEL_", "SINFO_")
    return {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}


def _run(
    *words: str, environment: Mapping[str, str] | None = None, timeout_s: float = _COMMAND_S, check: bool = True
) -> str:
    """Run a command and return its output.

    Raises:
        TestbedFailed: it is not there, fails, or takes too long.
    """
    try:
        process = subprocess.run(
            words,
            check=False,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            stdin=subprocess.DEVNULL,
            env={**_without_site_variables(), **(environment or {})},
        )
    except FileNotFoundError as error:
        raise TestbedFailed(f"there is no command {words[0]}") from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise TestbedFailed(f"{' '.join(words)}: {error}") from error
    if check and process.returncode != 0:
        reason = " ".join(process.stderr.split()) or f"exit code {process.returncode}"
        raise TestbedFailed(f"{' '.join(words)}: {reason}")
    return process.stdout


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
