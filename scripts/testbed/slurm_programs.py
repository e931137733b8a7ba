"""Installs a newer SLURM and Apptainer into a cache folder, once. Nothing is installed on the machine."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable
from pathlib import Path

import filelock

from scripts.testbed.kubernetes_programs import CACHE, NoCluster, run

_RELEASE = "trixie"
"""Debian 13, which has SLURM 24.11. conda-forge has 22.05, as Debian 12 does."""
_SOURCE = f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian {_RELEASE} main"
_SLURM = ("slurmctld", "slurmd", "slurm-client", "slurm-wlm-basic-plugins")
_LIBRARIES = ("libc6", "libhwloc15", "libjson-c5", "liblua5.1-0", "libmunge2", "libreadline8t64", "libyaml-0-2")
_INSTALL_S = 900.0


def newer_slurm() -> Path:
    """Return the folder whose ``usr`` has the newer SLURM. Its programs use the C library of their own release.

    Raises:
        ClusterFailed: an installer is missing or fails.
    """
    return _install_once("slurm", (_RELEASE, *_SLURM, *_LIBRARIES), _unpack_slurm)


def apptainer() -> Path:
    """Return the folder of Apptainer's programs.

    Raises:
        ClusterFailed: an installer is missing or fails.
    """
    return _install_once("apptainer", (), lambda folder: _install_from_conda(folder, "apptainer")) / "conda" / "bin"


def _install_once(name: str, contents: tuple[str, ...], fill: Callable[[Path], None]) -> Path:
    folder = CACHE / f"{name}-{hashlib.sha256(repr(contents).encode()).hexdigest()[:8]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with filelock.FileLock(f"{folder}.lock"):
        if not (folder / "ready").exists():
            shutil.rmtree(folder, ignore_errors=True)
            (folder / "downloads").mkdir(parents=True)
            fill(folder)
            shutil.rmtree(folder / "downloads")
            (folder / "ready").touch()
    return folder


def _install_from_conda(folder: Path, package: str) -> None:
    _require("micromamba")
    private = {"MAMBA_ROOT_PREFIX": str(folder / "downloads"), "CONDA_PKGS_DIRS": str(folder / "downloads" / "conda")}
    create = ("create", "--yes", "--quiet", "--prefix", folder / "conda", "--override-channels")
    run("micromamba", *create, "--channel", "conda-forge", package, environment=private, timeout_s=_INSTALL_S)


def _unpack_slurm(folder: Path) -> None:
    _require("apt-get", "dpkg")
    downloads = folder / "downloads"
    (downloads / "lists" / "partial").mkdir(parents=True)
    (downloads / "status").touch()
    (downloads / "sources.list").write_text(f"{_SOURCE}\n", encoding="utf-8")
    # The machine's own sources and package lists stay as they are.
    apt = (
        "apt-get",
        *(f"-oDir::Etc::SourceList={downloads}/sources.list", "-oDir::Etc::SourceParts=-", f"-oDir::Cache={downloads}"),
        *(f"-oDir::State::Lists={downloads}/lists", f"-oDir::State::status={downloads}/status"),
    )
    run(*apt, "update", timeout_s=_INSTALL_S)
    run(*apt, "download", *_SLURM, *_LIBRARIES, "patchelf", folder=downloads, timeout_s=_INSTALL_S)
    for package in downloads.glob("*.deb"):
        run("dpkg", "--extract", package, downloads if package.name.startswith("patchelf") else folder)
    plugins = next(folder.glob("usr/lib/*/slurm-wlm"))
    libraries = plugins.parent
    loader = next(libraries.glob("ld-linux*"))
    # Not LD_LIBRARY_PATH, which every program of a job would inherit.
    patchelf = (loader, "--library-path", libraries, downloads / "usr/bin/patchelf")
    programs = _elf_files(folder / "usr/bin") + _elf_files(folder / "usr/sbin")
    run(*patchelf, "--set-interpreter", loader, *programs)
    run(*patchelf, "--force-rpath", "--set-rpath", f"{plugins}:{libraries}", *programs, *_elf_files(plugins))
    # Debian's installation makes these links.
    for program in (folder / "usr/sbin").glob("*-wlm"):
        program.with_name(program.name.removesuffix("-wlm")).symlink_to(program.name)


def _elf_files(folder: Path) -> list[Path]:
    files = [path for path in folder.iterdir() if path.is_file() and not path.is_symlink()]
    return [path for path in files if path.read_bytes().startswith(b"\x7fELF")]


def _require(*programs: str) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        raise NoCluster(f"the SLURM testbed needs {' and '.join(missing)}: install that, or add it to PATH")
