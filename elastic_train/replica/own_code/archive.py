"""Takes the user's modules from the controller to the ranks, as a zip file.

So hosts need no shared folder for them, and a replica that restarts after weeks runs the code that the run began with.
Installed libraries do not travel.
"""

from __future__ import annotations

import importlib.machinery
import io
import os
import site
import stat
import sys
import sysconfig
import tempfile
import zipfile
from collections.abc import Collection, Iterator
from contextlib import suppress
from importlib.metadata import packages_distributions
from pathlib import Path

import xxhash

from elastic_train.config import ConfigError
from elastic_train.storage.atomic_file import write_atomically

CODE_FILE = "code.zip"
"""The archive in a run's folder."""
MAX_BYTES = 16 << 20


def pack(packages: Collection[str]) -> bytes:
    """Return the source files of those imported top-level modules that are not installed; empty if there are none.

    Equal files give equal bytes.

    Raises:
        ConfigError: they are too large.
    """
    files = {name: file for package in packages for name, file in _sources(package)}
    if _size(files) > MAX_BYTES:
        # A large library may be installed as a link to its checkout.
        libraries = packages_distributions()
        files = {name: file for name, file in files.items() if name.partition("/")[0] not in libraries}
    return pack_files(files)


def pack_files(files: dict[str, Path]) -> bytes:
    """As ``pack``, for files by their names in the archive."""
    if _size(files) > MAX_BYTES:
        owners = ", ".join(sorted({name.partition("/")[0] for name in files}))
        raise ConfigError(f"your modules ({owners}) have more than {MAX_BYTES >> 20} MiB: install them on all hosts")
    if not files:
        return b""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, file in sorted(files.items()):
            archive.writestr(zipfile.ZipInfo(name), file.read_bytes(), zipfile.ZIP_DEFLATED)
    return content.getvalue()


def _size(files: dict[str, Path]) -> int:
    return sum(file.stat().st_size for file in files.values())


def _sources(package: str) -> Iterator[tuple[str, Path]]:
    """Yield the names in the archive and the files of a module, or of a whole package."""
    modules = {name: module for name, module in [*sys.modules.items()] if name.partition(".")[0] == package}
    specs = [vars(module).get("__spec__") for module in modules.values() if hasattr(module, "__dict__")]
    files = {spec.name: Path(spec.origin) for spec in specs if spec is not None and spec.has_location}
    # A compiled part would not fit another machine, and without it the copy would hide the host's own.
    if any(_is_installed(file) or file.suffix not in importlib.machinery.SOURCE_SUFFIXES for file in files.values()):
        return
    for name, file in files.items():
        path = name.replace(".", "/")
        if file.name != "__init__.py":
            yield f"{path}.py", file
        elif name.rpartition(".")[0] not in files:
            # Some of its modules may be imported only later, inside a function.
            yield from ((f"{path}/{part.relative_to(file.parent)}", part) for part in package_files(file.parent))
        else:
            yield f"{path}/__init__.py", file


def package_files(folder: Path) -> Iterator[Path]:
    """Yield the modules of a package, and of the packages in it."""
    for entry in folder.iterdir():
        if entry.suffix == ".py" and entry.is_file():
            yield entry
        elif entry.name.isidentifier() and not entry.is_symlink() and (entry / "__init__.py").is_file():
            yield from package_files(entry)


def _is_installed(file: Path) -> bool:
    libraries = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
    return any(file.resolve().is_relative_to(Path(folder).resolve()) for folder in libraries)


def use(code: bytes) -> None:
    """Let this process import from an archive first. It is unpacked, since some libraries read a module's file."""
    if code:
        sys.path.insert(0, str(unpack(code)))


def unpack(code: bytes) -> Path:
    """Write an archive's files, and return their folder."""
    folder = _private_folder() / xxhash.xxh3_128_hexdigest(code)
    with zipfile.ZipFile(io.BytesIO(code)) as archive:
        for name in archive.namelist():
            # Even if it is there: a cleaner of temporary files removes old ones.
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            write_atomically(folder / name, archive.read(name))
    return folder


def _private_folder() -> Path:
    """Return a folder that no other user can write. The data cache would not do, as users may share it."""
    # One for all processes, since those that are killed remove nothing.
    folder = Path(tempfile.gettempdir(), f"elastic_train-code-{os.getuid()}")
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    status = folder.lstat()
    is_private = stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and not status.st_mode & 0o077
    return folder if is_private else Path(tempfile.mkdtemp(prefix=f"{folder.name}-"))
