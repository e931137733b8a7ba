"""The archive in which a rank's compile cache travels: a checksum, a serial number, and a zip of the cache's folder.

It holds files, not torch's cache artifacts (``torch.compiler.save_cache_artifacts``). Those lack the compiled C++ of a
CPU, Triton's launchers, and the kernels that autotuning finds at the first launch.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import struct
import zipfile
import zlib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

LIMIT_BYTES = 256 << 20
"""The limit on the files in one archive."""

_HEAD = struct.Struct("<32sI")
_LEFT_OUT = (".lock", ".tmp", ".pyc", ".source", ".ttir", ".ttgir", ".llir", ".ptx", ".amdgcn")
"""Locks, unfinished writes, and Triton's intermediate forms, which are most of its cache and which no launch reads."""


class DamagedArchive(Exception):
    """The bytes are no archive of that name. The message gives the reason."""


@dataclass(frozen=True)
class Archive:
    """An archive whose checksum is right."""

    name: str
    serial: int
    """Counts the files that it and the archives that it grew from have gained. The higher number holds more."""
    content: bytes = field(repr=False)

    @classmethod
    def of(cls, name: str, content: bytes) -> Archive:
        """Check bytes that were stored or sent under a name. Raise ``DamagedArchive`` if they do not fit it."""
        if len(content) < _HEAD.size:
            raise DamagedArchive(f"{name} is cut off")
        checksum, serial = _HEAD.unpack_from(content)
        if checksum != _checksum(name, serial, memoryview(content)[_HEAD.size :]):
            raise DamagedArchive(f"{name} has a wrong checksum")
        return cls(name, serial, content)

    @classmethod
    def read(cls, path: Path) -> Archive:
        """As ``of``, for a file of the archive's name. May also raise OSError."""
        with path.open("rb") as file:
            # Reading more than the limit would only show a wrong checksum too.
            return cls.of(path.name, file.read(min(os.fstat(file.fileno()).st_size, 2 * LIMIT_BYTES)))

    @classmethod
    def pack(cls, name: str, serial: int, folder: Path, files: Iterable[str]) -> Archive:
        """Pack ``files``, which are relative to ``folder``. May raise OSError."""
        packed = io.BytesIO()
        with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as members:
            members.comment = os.fsencode(folder)
            for file in sorted(files):
                members.writestr(file, _archived_content(folder / file))
        body = packed.getbuffer()
        return cls(name, serial, _HEAD.pack(_checksum(name, serial, body), serial) + body)

    def unpack(self, folder: Path) -> None:
        """Write the files to ``folder``, whose path must be as long as that of the folder that was packed.

        Triton finds a kernel's files, and Inductor its autotuning results, by absolute paths. Some are inside pickles,
        which stay valid if a path is replaced by one of the same length.

        Raises:
            DamagedArchive, OSError: the folder may then hold some of the files.
        """
        new = os.fsencode(folder)
        try:
            with zipfile.ZipFile(io.BytesIO(self.content[_HEAD.size :])) as members:
                if len(old := members.comment) != len(new):
                    raise DamagedArchive(f"{self.name} is of a folder whose path has another length")
                if sum(member.file_size for member in members.infolist()) > LIMIT_BYTES:
                    raise DamagedArchive(f"{self.name} holds more than {LIMIT_BYTES} bytes")
                for member in members.infolist():
                    relative = PurePosixPath(member.filename)
                    if relative.is_absolute() or ".." in relative.parts:
                        raise DamagedArchive(f"{self.name} names a file outside of its folder")
                    (folder / relative).parent.mkdir(parents=True, exist_ok=True)
                    (folder / relative).write_bytes(members.read(member).replace(old, new))
        except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
            raise DamagedArchive(f"{self.name} cannot be unpacked: {error}") from error


def stored_serial(path: Path) -> int:
    """Return the serial of an archive's file without checking it; 0 if there is none."""
    try:
        with path.open("rb") as file:
            return int(_HEAD.unpack(file.read(_HEAD.size))[1])
    except (OSError, struct.error):
        return 0


def cache_files(folder: Path) -> dict[str, int]:
    """Return the sizes of the files in a cache's folder that belong in an archive, by their relative paths."""
    sizes = {}
    for parent, _, names in os.walk(folder):
        for path in (Path(parent, name) for name in names if not name.endswith(_LEFT_OUT)):
            sizes[str(path.relative_to(folder))] = path.stat().st_size
    return sizes


def _archived_content(path: Path) -> bytes:
    """Return a file's content for an archive. Triton 3.8 ignores a kernel whose group lists a file that is missing."""
    content = path.read_bytes()
    if path.name.startswith("__grp__"):
        # A group of another form travels as it is.
        with suppress(ValueError, LookupError, TypeError, AttributeError):
            group = json.loads(content)
            kept = {name: child for name, child in group["child_paths"].items() if not name.endswith(_LEFT_OUT)}
            return json.dumps(group | {"child_paths": kept}).encode()
    return content


def _checksum(name: str, serial: int, body: memoryview) -> bytes:
    checksum = hashlib.sha256(f"{name} {serial}\n".encode())
    checksum.update(body)
    return checksum.digest()
