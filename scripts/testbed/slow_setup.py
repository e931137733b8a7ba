"""Makes every set-up of a group take longer, as NCCL's does on a cluster. The product has no key for that.

Python imports this module as ``sitecustomize`` in the processes of a run, so it imports only the standard library.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

_SETTINGS = "ELASTIC_TRAIN_SLOW_SETUP"


def slow_down(communicator: Any, seconds: float) -> None:
    """Delay the ``connect`` of a communicator's class in this process."""
    connect = communicator.connect

    def slowly(self: Any, setup: Any) -> None:
        time.sleep(seconds)
        connect(self, setup)

    communicator.connect = slowly


def prefix(folder: Path, seconds: float, *, nccl: bool) -> list[str]:
    """Return the words that run a command with slow set-ups.

    Args:
        folder: an empty one, which must stay while the command runs.
        nccl: delay NCCL or RCCL instead of gloo.
    """
    (folder / "sitecustomize.py").symlink_to(__file__)
    # Last, so that the simulated device's module comes first. It runs this one.
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(folder)]))
    return ["env", f"PYTHONPATH={path}", f"{_SETTINGS}={json.dumps([seconds, nccl])}"]


class _AfterImport:
    """Changes a module as soon as it is imported."""

    def __init__(self, name: str, change: Callable[[Any], None]) -> None:
        self._name = name
        self._change = change

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec: Any = PathFinder.find_spec(name, path) if name == self._name else None
        if spec is not None:
            spec.loader.exec_module = partial(self._execute, spec.loader.exec_module)
        return spec  # type: ignore[no-any-return]

    def _execute(self, execute: Callable[[ModuleType], None], module: ModuleType) -> None:
        execute(module)
        self._change(module)


def _install(seconds: float, nccl: bool) -> None:
    module, name = ("nccl", "NcclCommunicator") if nccl else ("communicator", "GlooCommunicator")
    hook = _AfterImport(
        f"elastic_train.exchange.{module}", lambda imported: slow_down(getattr(imported, name), seconds)
    )
    sys.meta_path.insert(0, hook)


if __name__ == "sitecustomize":
    _install(*json.loads(os.environ[_SETTINGS]))
