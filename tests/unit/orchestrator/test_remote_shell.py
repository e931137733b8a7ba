"""The user's ssh config, as the real ssh reads it. Nothing here connects."""

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from elastic_train.config import EnvironmentProblem, RunConfig, SchedulerConfig
from elastic_train.orchestrator.addresses import host_address, with_addresses
from elastic_train.orchestrator.remote_shell import RemoteShell

pytestmark = pytest.mark.skipif(not shutil.which("ssh"), reason="OpenSSH's client is not installed")

CONFIG = """
Host one uno
    HostName 127.0.0.11
    User trainer
    Port 2222
Host behind
    ProxyJump me@inner:2200
Host inner
    ProxyJump outer
Host loop
    ProxyJump loop2
Host loop2
    ProxyJump loop
Host lost
    HostName a..b
Host *
    ControlMaster auto
    ControlPath /tmp/%C
    RequestTTY force
    RemoteCommand tmux attach
    LocalForward 6006 localhost:6006
"""


@pytest.fixture
def command(tmp_path: Path) -> str:
    (file := tmp_path / "100% my config").write_text(CONFIG)
    return shlex.join(["ssh", "-F", str(file)])


def settings(words: list[str]) -> dict[str, str]:
    printed = subprocess.run([words[0], "-G", *words[1:]], capture_output=True, text=True, check=True).stdout
    return {name: value for name, _, value in (line.partition(" ") for line in printed.splitlines())}


def hops(words: list[str]) -> list[dict[str, str]]:
    """The settings of each ssh on the way, from the host back to the first jump."""
    options = settings(words)
    assert "proxyjump" not in options
    if "proxycommand" not in options:
        return [options]
    tokens = options["proxycommand"].split("%%")
    expanded = "%".join(part.replace("%h", options["hostname"]).replace("%p", options["port"]) for part in tokens)
    return [options, *hops(shlex.split(expanded))]


@pytest.mark.parametrize("wrapper", ["", "env A=b "])
def test_an_alias_stands_for_its_host_name(command: str, wrapper: str) -> None:
    shell = RemoteShell(wrapper + command)
    assert [host_address(shell, host) for host in ("one", "me@uno", "127.0.0.9")] == ["127.0.0.11"] * 2 + ["127.0.0.9"]


def test_two_aliases_of_one_host_are_refused(command: str) -> None:
    with pytest.raises(EnvironmentProblem, match="one and uno are the same host"):
        with_addresses(RunConfig(scheduler=SchedulerConfig(kind="ssh", hosts=("one", "uno"), ssh_command=command)))


def test_failed_lookup_names_its_cause(command: str) -> None:
    with pytest.raises(OSError, match=r"its HostName is a\.\.b"):
        host_address(RemoteShell(command), "lost")
    with pytest.raises(OSError, match=r"ssh -G failed: .*Bad configuration option: nonsense"):
        host_address(RemoteShell(f"{command} -o Nonsense=1"), "one")


def test_a_login_keeps_the_users_settings_but_those_that_break_the_link(command: str) -> None:
    options = settings([*RemoteShell(f"{command} -o ControlMaster=yes").login("one"), "true"])
    assert (options["user"], options["port"]) == ("trainer", "2222")
    assert (options["controlmaster"], options["requesttty"]) == ("false", "false")
    assert not options.keys() & {"controlpath", "remotecommand", "localforward"}


@pytest.mark.parametrize(("flags", "host"), [("", "behind"), ("-q -J outer,me@inner:2200", "other")])
def test_no_jump_shares_its_connection(command: str, flags: str, host: str) -> None:
    steps = hops(RemoteShell(f"{command} {flags}").login(host))
    assert [step["hostname"] for step in steps] == [host, "inner", "outer"]
    assert (steps[1]["user"], steps[1]["port"]) == ("me", "2200")
    assert not [step for step in steps if "controlpath" in step]


def test_circular_proxy_jumps_still_yield_a_login_command(command: str) -> None:
    assert RemoteShell(command).login("loop")[-1] == "loop"


@pytest.mark.parametrize("command", ["sh -c 'exit 1'", "false ssh", "/no/ssh -q"])
def test_another_program_is_called_as_it_is(command: str) -> None:
    shell = RemoteShell(command)
    assert (shell.login("me@one"), shell.host_name("me@one")) == ([*shlex.split(command), "me@one"], "one")
