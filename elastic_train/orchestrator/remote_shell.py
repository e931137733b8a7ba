"""The remote shell of ``scheduler.ssh_command``: the machine that a host's name stands for, and how to log in there.

OpenSSH evaluates the user's config itself (``ssh -G``). Any other program is called exactly as it is given.
"""

from __future__ import annotations

import errno
import getopt
import re
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import PurePath

_ANSWER_S = 20.0
_MAX_JUMPS = 8

_OVERRIDES = {
    # Closing a shared connection would end every session on it: those of other replicas, and the user's own.
    "ControlMaster=no": (0, 0),
    "ControlPath=none": (0, 0),
    # A second login cannot bind the same ports, which ExitOnForwardFailure makes fatal.
    "ClearAllForwardings=yes": (0, 0),
    # The session's input and output are the link to the worker.
    "RequestTTY=no": (0, 0),
    "PermitLocalCommand=no": (0, 0),
    "RemoteCommand=none": (7, 6),
    "SessionType=default": (8, 7),
    "StdinNull=no": (8, 7),
    "ForkAfterAuthentication=no": (8, 7),
}
"""Options that override the user's config, each with the first version of OpenSSH that has it."""

_FLAGS = "1246AaB:b:Cc:D:E:e:F:fGgI:i:J:KkL:l:Mm:NnO:o:P:p:Q:qR:S:sTtVvW:w:XxYy"
"""The flags of ssh, for getopt."""
_VERSION = re.compile(r"OpenSSH_(\d+)\.(\d+)")
_JUMP = re.compile(r"(?:ssh://)?(?:(?P<user>.*)@)?(?P<host>\[.*\]|.*?)(?::(?P<port>\d+))?")


class RemoteShell:
    """One ``scheduler.ssh_command``. Its methods block, and read the user's config anew each time."""

    def __init__(self, command: str) -> None:
        self._words = shlex.split(command)
        # A wrapper may come first, as in "sshpass -e ssh".
        end = next((index + 1 for index, word in enumerate(self._words) if PurePath(word).name == "ssh"), 0)
        self._program, self._arguments = self._words[:end], self._words[end:]
        version = _openssh_version(self._program) if end else None
        self._is_openssh = version is not None
        self._overrides = [f"-o{option}" for option, since in _OVERRIDES.items() if version and version >= since]

    def host_name(self, host: str) -> str:
        """Return the name or address that ``host``, [user@]name, stands for.

        Raises:
            OSError: ssh rejects its config.
        """
        if not self._is_openssh:
            return host.rpartition("@")[2]
        return self._settings([*self._program, *self._arguments, host])["hostname"]

    def login(self, host: str) -> list[str]:
        """Return the command line that runs one more argument, a shell command, on ``host``.

        If ssh rejects its config, this command fails with the reason.
        """
        if not self._is_openssh:
            return [*self._words, host]
        # ssh keeps the first value that it gets for an option.
        start = [*self._program, *self._overrides]
        try:
            if jumps := self._settings([*self._program, *self._arguments, host]).get("proxyjump"):
                flags, _ = getopt.getopt(self._arguments, _FLAGS)
                config_flags = [word for flag in flags if flag[0] == "-F" for word in flag]
                other_flags = [word for flag in flags if flag[0] != "-J" for word in flag if word]
                return [*start, self._proxy(jumps, config_flags, _MAX_JUMPS), *other_flags, host]
        except (OSError, getopt.GetoptError):
            pass
        return [*start, *self._arguments, host]

    def _proxy(self, jumps: str, config_flags: Sequence[str], jumps_left: int) -> str:
        """Return the ProxyCommand that ssh makes of ProxyJump, with the overrides. ssh passes no -o on to a jump."""
        earlier, _, last = jumps.rpartition(",")
        jump = _JUMP.fullmatch(last)
        if jump is None or not jumps_left:
            raise OSError(errno.ELOOP, f"ProxyJump {jumps} leads to no host")
        ssh = [self._program[-1], *config_flags]
        target = [
            word for flag, group in (("-l", "user"), ("-p", "port")) if jump[group] for word in (flag, jump[group])
        ]
        target += ["--", jump["host"].strip("[]")]
        earlier = earlier or self._settings([*ssh, *target]).get("proxyjump", "")
        command = [*ssh, *self._overrides, *([self._proxy(earlier, config_flags, jumps_left - 1)] if earlier else [])]
        # Each ssh on the way expands % once.
        return f"-oProxyCommand={shlex.join(command).replace('%', '%%')} -W '[%h]:%p' {shlex.join(target)}"

    def _settings(self, words: Sequence[str]) -> dict[str, str]:
        """Return the options that hold for an ssh command line, by their names in lower case."""
        end = next(index + 1 for index, word in enumerate(words) if PurePath(word).name == "ssh")
        completed = _run([*words[:end], "-G", *self._overrides, *words[end:]])
        settings = {name: value for name, _, value in (line.partition(" ") for line in completed.stdout.splitlines())}
        if completed.returncode or "hostname" not in settings:
            reason = next(iter(completed.stderr.strip().splitlines()), f"code {completed.returncode}")
            raise OSError(errno.EINVAL, f"ssh -G failed: {reason}")
        return settings


def _openssh_version(program: Sequence[str]) -> tuple[int, int] | None:
    """Return None for any other program, and for one that is missing."""
    try:
        completed = _run([*program, "-V"])
    except OSError:
        return None
    match = _VERSION.search(completed.stderr)
    return (int(match[1]), int(match[2])) if match and not completed.returncode else None


def _run(words: Sequence[str]) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            words,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="surrogateescape",
            timeout=_ANSWER_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise OSError(errno.ETIMEDOUT, f"ssh did not read its config within {_ANSWER_S:g} s") from error
