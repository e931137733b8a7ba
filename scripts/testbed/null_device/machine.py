"""Builds the null device for the installed torch, and returns the environment in which a process has it."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

from filelock import FileLock

_SOURCES = Path(__file__).resolve().parent / "library"
# Not by XDG_CACHE_HOME, which each test sets to an empty folder.
_CACHE = Path.home() / ".cache" / "elastic_train_testbed" / "null_device"
_DRIVER, _NVML = "libcuda.so.1", "libnvidia-ml.so.1"
_COMPILE = ("g++", "-std=c++20", "-O1", "-shared", "-fPIC", "-fvisibility=hidden", f"-Wl,-soname,{_DRIVER}")
_UNUSED_HEADERS = ("cuda_fp16.h", "cuda_bf16.h", "cuda_fp8.h")
"""nccl.h includes them. The real ones need headers that no wheel has."""


class NoNullDevice(RuntimeError):
    """This environment cannot have the device."""


def environment() -> dict[str, str]:
    """Return the variables to add to those of this process.

    Raises:
        NoNullDevice: torch is not PyPI's build for CUDA 13, or g++ is missing.
    """
    folder = _built_folder()
    return {
        # It comes before NVIDIA's libraries, which torch loads too. A function that it lacks therefore fails in them.
        "LD_PRELOAD": str(folder / _DRIVER),
        "LD_LIBRARY_PATH": os.pathsep.join(filter(None, (str(folder), os.getenv("LD_LIBRARY_PATH")))),
        "TRITON_LIBCUDA_PATH": str(folder),
    }


def _built_folder() -> Path:
    """Return the folder with the library under both its names. The first caller builds it, in a few seconds."""
    try:
        nccl, triton = distribution("nvidia-nccl-cu13"), distribution("triton")
    except PackageNotFoundError:
        raise NoNullDevice("the null device needs torch's build for CUDA 13: pip install torch==2.14.1") from None
    sources = b"".join(path.read_bytes() for path in sorted(_SOURCES.iterdir()))
    folder = _CACHE / hashlib.sha256(repr((nccl.version, triton.version, _COMPILE)).encode() + sources).hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    with FileLock(folder / "lock"):
        if (folder / _NVML).exists():
            return folder
        if shutil.which(_COMPILE[0]) is None:
            raise NoNullDevice("the null device needs g++ 12 or newer")
        for header in _UNUSED_HEADERS:
            (folder / header).touch()
        includes = (
            folder,
            nccl.locate_file("nvidia/nccl/include"),
            triton.locate_file("triton/backends/nvidia/include"),
        )
        flags = [f"-isystem{include}" for include in includes]
        subprocess.run([*_COMPILE, *flags, _SOURCES / "device.cpp", "-o", folder / _DRIVER], check=True)
        (folder / _NVML).symlink_to(_DRIVER)
    return folder
