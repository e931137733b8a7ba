"""The real SkyPilot on its SLURM back end, in namespaces that have no route out.

One thread leaves this machine's network and mounts. The SLURM testbed, an sshd as its login node, SkyPilot's API server
and the controller all start from there, with a home folder of their own. So SkyPilot cannot reach a cloud.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import os
import pwd
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

import filelock
import psutil
import tenacity

from scripts.testbed import slurm
from scripts.testbed.kubernetes_programs import CACHE
from scripts.testbed.slurm import SlurmTestbed, TestbedFailed

T = TypeVar("T")

INFRA = "slurm/testbed/main"

_PACKAGES = ("skypilot[slurm,remote]==0.14.1", "wheel")
_UV = "uv==0.13.15"
_DEBIAN = {"sshd": "openssh-server", "ssh": "openssh-client", "rsync": "rsync"}
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_CLONE_NEWNS, _CLONE_NEWNET = 0x00020000, 0x40000000
_INSTALL_S = 900.0
_START_S = 30.0

_SKY_CONFIG = """\
allowed_clouds: [slurm]
slurm:
  cluster_configs:
    testbed:
      tmpdir: {folder}/runtime
"""
_LOGIN = """\
Host testbed
    HostName 127.0.0.1
    User root
    IdentityFile {folder}/key
"""
_SSHD = """\
ListenAddress 127.0.0.1
HostKey {folder}/key
AuthorizedKeysFile {folder}/key.pub
PidFile none
StrictModes no
PasswordAuthentication no
MaxSessions 100
SetEnv {variables}
"""
# SkyPilot downloads uv, Python and its own dependencies to each new cluster, unless it finds them there.
_SBATCH = """\
#!/bin/sh
for script; do :; done
name=$(sed -n 's/^#SBATCH --job-name=//p' "$script")
home={folder}/home/.sky_clusters/$name
mkdir -p "$home/.local/bin" "$home/.sky/wheels" "{folder}/runtime/$name"
ln -s {venv}/bin/uv "$home/.local/bin/uv"
ln -s {venv} "$home/sky-user-env"
ln -s {venv} "{folder}/runtime/$name/skypilot-runtime"
basename {folder}/home/.sky/wheels/*/ > "$home/.sky/wheels/current_sky_wheel_hash"
exec {sbatch} "$@"
"""


class SkypilotTestbed:
    """One testbed, in its folder."""

    def __init__(self, folder: Path) -> None:
        """
        Args:
            folder: an absolute path, short enough for a socket in it.
        """
        self.folder = folder
        self.home = folder / "home"
        self.slurm = SlurmTestbed(folder / "slurm")
        """Call its methods through ``inside``."""
        self.python = folder / "python"
        """Runs SkyPilot's interpreter in the testbed: the value for scheduler.skypilot.sdk_python."""
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="skypilot-testbed")
        self._namespaces: Path | None = None

    @property
    def prefix(self) -> tuple[str, ...]:
        """Words that run a command in the testbed, on the login node."""
        return (str(self.folder / "enter"),)

    def inside(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function in the testbed's namespaces."""
        return self._thread.submit(function, *arguments).result()

    def sky(self, *words: str) -> None:
        """Run a command of SkyPilot's command line. Raises TestbedFailed."""
        _run(self.python, "-c", "from sky.cli import cli; cli()", *words)

    def up(self) -> None:
        """Start SLURM and the login node. SkyPilot starts its API server at the first call.

        Raises:
            TestbedFailed: it does not start; no process of it is left.
        """
        if os.geteuid() != 0:
            raise TestbedFailed("only root can make the namespaces that SkyPilot runs in")
        venv = install()
        try:
            self.inside(self._start, venv)
        except BaseException:
            self.down()
            raise

    def down(self) -> None:
        """End every process in its namespaces, the API server too. The folder stays."""
        if self._namespaces is not None:
            self.inside(self.slurm.down)
            while left := self._processes():
                for process in left:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.kill()
            self._namespaces = None
        self._thread.shutdown()

    def _processes(self) -> list[psutil.Process]:
        assert self._namespaces is not None
        network, processes = (self._namespaces / "net").readlink(), []
        for process in psutil.process_iter():
            with contextlib.suppress(OSError):
                if Path(f"/proc/{process.pid}/ns/net").readlink() == network:
                    processes.append(process)
        return processes

    def _start(self, venv: Path) -> None:
        self._isolate()
        # All clusters share the installation, and SkyPilot would replace a version that it does not expect.
        _run("mount", "--bind", "--read-only", venv, venv)
        self.slurm.up()
        _run("mount", "--bind", self.slurm.directory / "hosts", "/etc/hosts")
        _run("ip", "-all", "netns", "exec", "ip", "route", "flush", "exact", "0/0")
        variables = {
            **self.slurm.environment,
            "PATH": f"{self.folder}/bin:{_PATH}",
            "XDG_CACHE_HOME": f"{self.folder}/cache",
            "SKYPILOT_DISABLE_USAGE_COLLECTION": "1",
            "UV_OFFLINE": "1",
        }
        self._write_files(venv, variables)
        _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.folder / "key")
        _run(
            shutil.which("sshd", path=_PATH) or "sshd", "-f", self.folder / "sshd.conf", "-E", self.folder / "sshd.log"
        )
        for attempt in tenacity.Retrying(stop=tenacity.stop_after_delay(_START_S), wait=tenacity.wait_fixed(0.1)):
            with attempt:
                socket.create_connection(("127.0.0.1", 22)).close()

    def _isolate(self) -> None:
        """Move this thread, and so all that it starts, to a network and mounts of its own."""
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS | _CLONE_NEWNET) != 0:
            raise TestbedFailed(f"no namespaces can be made: {os.strerror(ctypes.get_errno())}")
        self._namespaces = Path(f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns")
        _run("mount", "--make-rprivate", "/")
        _run("ip", "link", "set", "lo", "up")
        # The names of the nodes' namespaces may be in use outside.
        for mount_point in ("/run/netns", "/run/sshd"):
            _run("mount", "--mkdir", "--types", "tmpfs", "--options", "mode=755", "none", mount_point)
        # SkyPilot writes to ~root, whatever HOME says.
        others = (":".join(map(str, user)) for user in pwd.getpwall() if user.pw_uid != 0)
        users = "\n".join((f"root:*:0:0::{self.home}:/bin/bash", *others, ""))
        for name, text in (("passwd", users), ("resolv.conf", "")):
            _write(self.folder / name, text)
            _run("mount", "--bind", self.folder / name, f"/etc/{name}")

    def _write_files(self, venv: Path, variables: dict[str, str]) -> None:
        folder, settings = self.folder, " ".join(f"{name}={value}" for name, value in variables.items())
        _write(self.home / ".sky" / "config.yaml", _SKY_CONFIG.format(folder=folder))
        _write(self.home / ".slurm" / "config", _LOGIN.format(folder=folder))
        for name in (".bash_profile", ".bashrc"):
            _write(self.home / name, f"export {settings}\n")
        _write(folder / "sshd.conf", _SSHD.format(folder=folder, variables=settings))
        _write(folder / "bin" / "sbatch", _SBATCH.format(folder=folder, venv=venv, sbatch=shutil.which("sbatch")))
        # The API server builds a wheel of itself. pip reads "0" as: build without downloads.
        offline = "PIP_NO_INDEX=1 PIP_NO_BUILD_ISOLATION=0"
        enter = f"nsenter --net={self._namespaces}/net --mount={self._namespaces}/mnt"
        _write(folder / "enter", f'#!/bin/sh\nexec {enter} env HOME={self.home} {settings} "$@"\n')
        # Without this machine's variables, which may hold a cloud's keys or a proxy.
        alone = f"env -i HOME={self.home} USER=root LANG=C.UTF-8 {settings} {offline}"
        _write(self.python, f'#!/bin/sh\nexec {enter} {alone} {venv}/bin/python "$@"\n')


def install() -> Path:
    """Return SkyPilot's virtual environment, and install it and the programs that it calls if they are missing.

    Raises:
        TestbedFailed: an installer fails.
    """
    slurm.install()
    if missing := [package for program, package in _DEBIAN.items() if not shutil.which(program, path=_PATH)]:
        _run(*slurm.APT, "update")
        _run("env", "DEBIAN_FRONTEND=noninteractive", "RUNLEVEL=1", *slurm.APT, "install", "--yes", *missing)
    venv = CACHE / f"skypilot-{hashlib.sha256(repr((_PACKAGES, _UV, sys.version)).encode()).hexdigest()[:8]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with filelock.FileLock(f"{venv}.lock"):
        if not (venv / "ready").exists():
            _run(sys.executable, "-m", "venv", "--clear", venv)
            _run(venv / "bin" / "pip", "install", _UV)
            _run(venv / "bin" / "uv", "pip", "install", "--compile-bytecode", "--python", venv, *_PACKAGES)
            (venv / "ready").touch()
    return venv


def _write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
    file.chmod(0o755 if text.startswith("#!") else 0o644)


def _run(*words: str | Path) -> None:
    command = " ".join(map(str, words))
    try:
        process = subprocess.run(
            words, check=False, capture_output=True, encoding="utf-8", stdin=subprocess.DEVNULL, timeout=_INSTALL_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise TestbedFailed(f"{command}: {error}") from error
    if process.returncode != 0:
        raise TestbedFailed(f"{command}: {' '.join(process.stderr.split())[-500:]}")
