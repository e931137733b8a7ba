"""A rank's compile cache: begins with the archive that an earlier rank has left, and leaves one after a compilation.

Each incarnation compiles into a new folder. torch's C++ compiler writes in place, so a folder in which a rank was
killed may hold half a library, which torch would load for ever. An archive has only files that were complete.

A rank unpacks only before it builds its model. So each replica of a cold start compiles its own first evaluation.
"""

from __future__ import annotations

import hashlib
import logging
import os
import platform
import shutil
import sys
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path

import torch

from elastic_train import runtime
from elastic_train.config import RunConfig
from elastic_train.device import detect
from elastic_train.events import EventWriter
from elastic_train.replica.compilation.archive import LIMIT_BYTES, Archive, DamagedArchive, cache_files
from elastic_train.storage.atomic_file import write_atomically
from elastic_train.storage.private_folder import make_private

logger = logging.getLogger(__name__)

INDUCTOR_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"
TRITON_VARIABLE = "TRITON_CACHE_DIR"

_PATH_BYTES = 160
"""Every cache's path is padded to this length, as ``Archive.unpack`` needs. TMPDIR has at most 48 bytes."""


def compiles(config: RunConfig) -> bool:
    """Return whether this rank compiles. On an accelerator torchtitan always compiles flex attention."""
    return config.compile.enable or detect().kind != "cpu"


def has_own_cache(environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether the user has named Inductor's folder. torch itself sets the variable to its default."""
    # Private names are imported where they are used, so that a run that compiles nothing does not depend on them.
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    folder = environ.get(INDUCTOR_VARIABLE, "")
    return bool(folder) and os.path.abspath(folder) != os.path.abspath(default_cache_dir())


def close_own_cache(environ: Mapping[str, str] = os.environ) -> None:
    """Make the folders that the user has named for the compilers private, if they are new."""
    for folder in filter(None, map(environ.get, (INDUCTOR_VARIABLE, TRITON_VARIABLE))):
        with suppress(OSError):
            make_private(folder)


def archive_name(rank: int, local_rank: int, *, for_script: bool = False) -> str:
    """Return the name of this rank's archive, which the same rank of any replica on like hardware shares.

    Ranks differ by their pipeline stage, their process groups and the number of their device.
    """
    if detect().kind == "cpu":
        # The C++ is compiled for the instructions of this processor, and torch's own keys do not name them all.
        instructions = sorted(
            name for name, is_supported in torch.cpu.get_capabilities().items() if is_supported is True
        )
        hardware = [*instructions, str(torch.get_num_threads())]
    elif for_script:
        # To ask for the name would start CUDA, and torch then chooses no device for the script. Its own keys have it.
        hardware = [detect().kind]
    else:
        hardware = [torch.cuda.get_device_name(min(local_rank, torch.cuda.device_count() - 1))]
    system = [platform.machine(), *platform.libc_ver(), sys.implementation.cache_tag]
    libraries = [torch.__version__, version("torchtitan")]
    return f"rank_{rank}.{hashlib.sha256(repr([hardware, system, libraries]).encode()).hexdigest()[:16]}"


class CompileCache:
    """The cache of this process. A cache that cannot be read or written only costs a compilation."""

    def __init__(self, events: EventWriter) -> None:
        self._events = events
        self._archive: Path | None = None
        self._folder = Path()
        self._serial = 0
        self._is_cached = False
        self._packed: set[str] = set()
        """The files that belong in the archive."""
        self._seen: set[str] = set()
        """These, and those that the limit has left out."""
        self._compiled_s = 0.0
        self._packer = runtime.ThreadPoolExecutor(1, thread_name_prefix="compile cache")

    def open(self, archive: Path, incarnation: int, environ: MutableMapping[str, str] = os.environ) -> None:
        """Make a new folder beside ``archive``, unpack that if it exists, and point the compilers to the folder."""
        # The compiler of a killed rank may still write to the last incarnation's folder.
        rank_folder = archive.with_suffix("")
        folder = rank_folder / f"{incarnation}_"
        folder = folder.with_name(folder.name + "_" * (_PATH_BYTES - len(os.fsencode(folder))))
        shutil.rmtree(rank_folder, ignore_errors=True)
        try:
            archive.parent.mkdir(exist_ok=True)
            folder.mkdir(parents=True)
            self._unpack(archive, folder)
        except OSError as error:
            logger.warning("the compile cache is not carried: %s", error)
            return
        self._archive, self._folder = archive, folder
        environ[INDUCTOR_VARIABLE] = str(folder)
        # Otherwise kernels that are written in Triton itself go to the user's home.
        environ.setdefault(TRITON_VARIABLE, str(folder / "triton"))

    def pack_if_compiled(self) -> None:
        """If torch has compiled since the last call, pack the cache in the background. Nothing may be compiling."""
        from torch._dynamo.utils import calculate_time_spent

        compiled_s = calculate_time_spent()["total_wall_time"]
        if compiled_s == self._compiled_s:
            return
        duration_s, self._compiled_s = compiled_s - self._compiled_s, compiled_s
        try:
            # Listed here, as the next compilation may begin before they are packed.
            files = {} if self._archive is None else cache_files(self._folder)
        except OSError as error:
            logger.warning("the compile cache cannot be listed: %s", error)
            files = {}
        self._packer.submit(self._publish, files, duration_s)

    def _unpack(self, path: Path, folder: Path) -> None:
        if not path.exists():
            return
        try:
            archive = Archive.read(path)
            # Even if it cannot be used, so that this rank's archive replaces it.
            self._serial = archive.serial
            archive.unpack(folder)
        except (DamagedArchive, OSError) as error:
            logger.warning("the compile cache begins empty: %s", error)
            shutil.rmtree(folder)
            folder.mkdir()
        else:
            self._is_cached, self._packed = True, set(cache_files(folder))
            self._seen = set(self._packed)

    def _publish(self, files: dict[str, int], duration_s: float) -> None:
        try:
            self._pack(files)
        except OSError as error:
            logger.warning("the compile cache cannot be packed: %s", error)
        self._events.emit(
            "compiled",
            duration_s=round(duration_s, 3),
            cached=self._is_cached,
            archive=None if self._archive is None else self._archive.name,
            serial=self._serial,
        )

    def _pack(self, files: dict[str, int]) -> None:
        new = files.keys() - self._seen
        if self._archive is None or not new:
            return
        self._seen |= new
        # Beyond the limit the older files go. They may be of a config that the run no longer has.
        choices = [(self._packed & files.keys()) | new, new]
        chosen = next((names for names in choices if sum(map(files.__getitem__, names)) <= LIMIT_BYTES), None)
        if chosen is None:
            logger.warning("a compilation wrote more than %d bytes, and is not carried", LIMIT_BYTES)
            return
        self._packed, serial = chosen, self._serial + len(new)
        write_atomically(self._archive, Archive.pack(self._archive.name, serial, self._folder, chosen).content)
        self._serial = serial
