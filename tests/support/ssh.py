"""A real sshd on a host that is a network namespace: it accepts the key that the test has made."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from pathlib import Path

LISTENING = "Server listening"
"""What sshd prints once it accepts connections."""

_NEEDED = ("sshd", "ssh", "ssh-keygen")
# A user's PATH may lack sshd's folder.
_SEARCH_PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin"
# What a login does not bring along and a test has set: caches of its own, no network, its mark.
_VARIABLES = ("ELASTIC_TRAIN_*", "HF_*", "PYTHONPATH", "RES_OPTIONS", "TMPDIR", "WANDB_MODE", "XDG_*")


def missing() -> list[str]:
    """Programs of OpenSSH that are not installed."""
    return [name for name in _NEEDED if shutil.which(name, path=_SEARCH_PATH) is None]


def make_keys(folder: Path) -> None:
    """One key for the servers, and one for the clients."""
    for name in ("server", "client"):
        command = ("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / name))
        subprocess.run(command, check=True, timeout=60)
    # sshd's directory for privilege separation.
    Path("/run/sshd").mkdir(exist_ok=True)


def server_command(folder: Path) -> list[str]:
    """It serves until it is ended, and uses only its own settings."""
    sshd = shutil.which("sshd", path=_SEARCH_PATH)
    assert sshd is not None
    settings = {
        "AuthorizedKeysFile": folder / "client.pub",
        "HostKey": folder / "server",
        "PidFile": "none",
        "StrictModes": "no",
        "PasswordAuthentication": "no",
        "AcceptEnv": " ".join(_VARIABLES),
    }
    return [sshd, "-D", "-e", "-f", "none", *(f"-o{name}={value}" for name, value in settings.items())]


def client_command(folder: Path) -> str:
    """The remote shell, as ``scheduler.ssh_command`` has it."""
    return shlex.join(["ssh", "-F", "none", *(f"-o{name}={value}" for name, value in _client(folder).items())])


def configured_client(folder: Path, sections: str) -> str:
    """A remote shell that has its settings from a file like ~/.ssh/config, which begins with ``sections``."""
    file = folder / "ssh_config"
    file.write_text("\n".join([sections, "Host *", *(f"{name} {value}" for name, value in _client(folder).items())]))
    return shlex.join(["ssh", "-F", str(file)])


def _client(folder: Path) -> dict[str, object]:
    return {
        "BatchMode": "yes",
        "IdentitiesOnly": "yes",
        "IdentityFile": folder / "client",
        "StrictHostKeyChecking": "no",
        "UserKnownHostsFile": "/dev/null",
        "LogLevel": "ERROR",
        "SendEnv": " ".join(_VARIABLES),
    }


SEPARATE_HOST = """#!/bin/sh
# A host that has an empty folder in the place of the runs, and no credentials of its own.
unset AWS_ENDPOINT_URL AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
exec unshare --mount sh -c 'mount -t tmpfs none "$0" && exec sh -c "$1"' {runs} "$2"
"""
