"""Starts processes that have the simulated device, and collects what it reports about them."""

from __future__ import annotations

import hashlib
import json
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import asdict
from importlib.metadata import distribution
from pathlib import Path
from typing import Any, TypeVar

from filelock import FileLock

from scripts.testbed.simulated_device.settings import LIBRARY_VARIABLE, REPORTS_VARIABLE, SETTINGS_VARIABLE, Settings

T = TypeVar("T")

_HERE = Path(__file__).resolve().parent
_ROOT = _HERE.parents[2]
# Not by XDG_CACHE_HOME, which each test sets to an empty folder.
_CACHE = Path.home() / ".cache" / "elastic_train_testbed" / "simulated_device"
_COMPILE = ("g++", "-std=c++20", "-O1", "-shared", "-fPIC")


class NoSimulatedDevice(RuntimeError):
    """This environment cannot have the device."""


class SimulatedMachine:
    """A machine with simulated accelerators. All descendants of a process with its ``environment`` have them."""

    def __init__(self, reports: Path, settings: Settings) -> None:
        """
        Args:
            reports: the file to which the processes append their races and stray contexts.

        Raises:
            NoSimulatedDevice: torch is no CPU build, or g++ is missing.
        """
        self.settings = settings
        self._reports = reports
        self._library = built_library()

    @property
    def environment(self) -> dict[str, str]:
        """The variables to add to those of this process."""
        return {
            "PYTHONPATH": os.pathsep.join(filter(None, (str(_HERE / "site"), os.getenv("PYTHONPATH"), str(_ROOT)))),
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(self.settings.devices))),
            SETTINGS_VARIABLE: json.dumps(asdict(self.settings)),
            LIBRARY_VARIABLE: str(self._library),
            REPORTS_VARIABLE: str(self._reports),
        }

    @property
    def prefix(self) -> tuple[str, ...]:
        """The words that run a command on this machine."""
        return ("env", *(f"{name}={value}" for name, value in self.environment.items()))

    def call(self, function: Callable[..., T], *arguments: Any, **keywords: Any) -> T:
        """Call a module's function in a new process on this machine. Arguments and result must be picklable.

        Raises:
            subprocess.CalledProcessError: the function raised, or its process crashed. Its traceback is on stderr.
        """
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "call"
            file.write_bytes(pickle.dumps((function, arguments, keywords)))
            command = [sys.executable, "-m", f"{__package__}.call", str(file)]
            subprocess.run(command, env=os.environ | self.environment, check=True)
            return pickle.loads(file.read_bytes())

    def take_reports(self) -> list[str]:
        """Return the races and stray contexts since the last call."""
        try:
            lines = self._reports.read_text(encoding="utf-8").splitlines()
        except FileNotFoundError:
            return []
        self._reports.unlink()
        return lines


def has_cpu_build() -> bool:
    """Return whether the installed torch leaves its CUDA slots empty."""
    torch = distribution("torch")
    return not any(Path(str(torch.locate_file(f"torch/lib/libc10_{kind}.so"))).exists() for kind in ("cuda", "hip"))


def built_library() -> Path:
    """Return the library for the installed torch. The first caller builds it, in about half a minute."""
    torch = distribution("torch")
    folder = Path(str(torch.locate_file("torch")))
    if not has_cpu_build():
        raise NoSimulatedDevice(f"the simulated device needs torch's CPU build, and this is {torch.version}")
    sources = b"".join(path.read_bytes() for path in sorted((_HERE / "library").iterdir()))
    library = _CACHE / f"{hashlib.sha256(repr((torch.version, _COMPILE)).encode() + sources).hexdigest()[:16]}.so"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with FileLock(library.with_suffix(".lock")):
        if library.exists():
            return library
        if shutil.which(_COMPILE[0]) is None:
            raise NoSimulatedDevice("the simulated device needs g++ 12 or newer")
        partial = library.with_suffix(".partial")
        files = ["-isystem", folder / "include", _HERE / "library" / "device.cpp", "-o", partial]
        # No run path: environments with the same torch share the library, and each loads its own torch first.
        subprocess.run([*_COMPILE, *files, "-L", folder / "lib", "-lc10", "-ltorch_cpu"], check=True)
        return partial.rename(library)
