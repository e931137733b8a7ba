"""Installs the programs of the Kubernetes testbed into a cache folder, once. Nothing is installed on the machine."""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import Mapping
from pathlib import Path

import filelock
import platformdirs

from scripts.testbed.slurm import APT

IMAGE = "testbed.invalid/box:1"
"""The one image of all pods: ``/busybox``, and links into a ``/usr`` that a pod may mount."""

# Read at import, because every test gets an empty cache folder.
CACHE = platformdirs.user_cache_path("elastic_train_testbed")

_CONDA = ("kubernetes-server", "kubernetes-client", "etcd", "runc")
_NFT = ("nftables", "libnftables1", "libnftnl11", "libjansson4", "libedit2")
_DEBIAN = ("containerd", "containernetworking-plugins", "busybox-static", *_NFT)
_INSTALL_S = 900.0


class ClusterFailed(RuntimeError):
    """The cluster does not start, or a command in it fails."""


class NoCluster(ClusterFailed):
    """This machine lacks something that a cluster needs."""


def install() -> Path:
    """Return the folder of the programs, and fill it if that was not done before.

    Raises:
        NoCluster: an installer is missing.
        ClusterFailed: an installer fails.
    """
    folder = CACHE / f"kubernetes-{hashlib.sha256(repr((_CONDA, _DEBIAN, IMAGE)).encode()).hexdigest()[:8]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with filelock.FileLock(f"{folder}.lock"):
        if (folder / "ready").exists():
            return folder
        require("micromamba", "apt-get", "dpkg")
        shutil.rmtree(folder, ignore_errors=True)
        downloads = folder / "downloads"
        downloads.mkdir(parents=True)
        private = {"MAMBA_ROOT_PREFIX": str(downloads), "CONDA_PKGS_DIRS": str(downloads / "conda")}
        create = ("create", "--yes", "--quiet", "--prefix", folder / "conda", "--override-channels")
        run("micromamba", *create, "--channel", "conda-forge", *_CONDA, environment=private, timeout_s=_INSTALL_S)
        _download_debian(downloads)
        for package in downloads.glob("*.deb"):
            run("dpkg", "--extract", package, folder / "debian")
        shutil.rmtree(downloads)
        (folder / "image.tar").write_bytes(_image(next((folder / "debian").glob("**/bin/busybox")).read_bytes()))
        (folder / "ready").touch()
    return folder


def search_path(programs: Path) -> str:
    """Return a ``PATH`` that has the installed programs first."""
    return os.pathsep.join((f"{programs}/conda/bin", f"{programs}/debian/usr/bin", os.environ["PATH"]))


def require(*programs: str) -> None:
    """Raise NoCluster unless the machine has these programs."""
    if missing := [program for program in programs if not shutil.which(program)]:
        raise NoCluster(f"the Kubernetes testbed needs {' and '.join(missing)}: install that, or add it to PATH")


def run(
    *words: str | Path,
    text: str = "",
    environment: Mapping[str, str] | None = None,
    folder: Path | None = None,
    timeout_s: float = 60.0,
) -> str:
    """Run a command with ``text`` as its input, and return its output.

    Raises:
        ClusterFailed: it is not there, fails, or takes too long.
    """
    command = " ".join(map(str, words))
    try:
        process = subprocess.run(
            words,
            check=False,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            input=text,
            cwd=folder,
            timeout=timeout_s,
            env={**os.environ, **(environment or {})},
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ClusterFailed(f"{command}: {error}") from error
    if process.returncode != 0:
        raise ClusterFailed(f"{command}: {process.stderr.strip() or f'exit code {process.returncode}'}")
    return process.stdout


def _download_debian(folder: Path) -> None:
    try:
        run(*APT, "download", *_DEBIAN, folder=folder, timeout_s=_INSTALL_S)
    except ClusterFailed:
        # A fresh machine has no package lists, or old ones.
        run(*APT, "update", timeout_s=_INSTALL_S)
        run(*APT, "download", *_DEBIAN, folder=folder, timeout_s=_INSTALL_S)


def _image(busybox: bytes) -> bytes:
    """Return the image as an archive for ``ctr images import``. It serves as the pause image too."""
    files = {"busybox": busybox, "etc/passwd": b"root:x:0:0:root:/tmp:/busybox\n"}
    layer = _archive(files, folders=("etc", "tmp", "usr"), into_usr=("bin", "sbin", "lib", "lib64"))
    config = {
        "architecture": run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Entrypoint": ["/busybox", "sleep", str(2**31 - 1)]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    return _archive(
        {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode(), "layer.tar": layer}
    )


def _archive(files: Mapping[str, bytes], *, folders: tuple[str, ...] = (), into_usr: tuple[str, ...] = ()) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name in (*folders, *into_usr, *files):
            entry = tarfile.TarInfo(name)
            entry.mode = 0o1777 if name == "tmp" else 0o755
            if name in folders:
                entry.type = tarfile.DIRTYPE
            elif name in into_usr:
                entry.type, entry.linkname = tarfile.SYMTYPE, f"usr/{name}"
            else:
                entry.size = len(files[name])
            archive.addfile(entry, io.BytesIO(files.get(name, b"")))
    return buffer.getvalue()
