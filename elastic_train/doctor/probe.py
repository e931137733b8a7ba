"""What can only be learned by importing the libraries: run in a process of its own, which may hang or crash.

A driver that does not answer, or a library that does not fit, ends this program and not who asked. It prints one JSON
object.
"""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from elastic_train.doctor.program import NoAnswer, ask

_LIBRARIES = ("torch", "torchft", "monarch.actor")


class ProbeFailed(Exception):
    """The libraries could not be looked at; the text says why."""


@dataclass(frozen=True, kw_only=True)
class Accelerator:
    """One that torch sees."""

    name: str
    memory: int
    """Bytes."""


@dataclass(frozen=True, kw_only=True)
class Probe:
    """What the libraries say of themselves."""

    failures: Mapping[str, str]
    """Libraries that cannot be imported, and why."""
    torch: str = ""
    cuda: str = ""
    """Version of CUDA that torch is built for; empty: it is not."""
    rocm: str = ""
    """The same for ROCm."""
    collectives: str = ""
    """Version of NCCL, or of RCCL; empty: torch has none."""
    reconfigurable: bool = False
    """Whether torch has NCCL groups that survive the death of a member."""
    accelerators: tuple[Accelerator, ...] = ()

    @property
    def build(self) -> str:
        """What torch is built for."""
        if self.rocm:
            return f"ROCm {self.rocm}"
        return f"CUDA {self.cuda}" if self.cuda else "CPU"


def look(within_s: float) -> Probe:
    """Ask the libraries, in another process.

    Raises:
        ProbeFailed: they do not answer in time, or end the process.
    """
    try:
        said = ask([sys.executable, "-P", "-m", "elastic_train.doctor.probe"], within_s)
    except NoAnswer as silence:
        raise ProbeFailed(f"a process that imports the libraries and asks for accelerators: {silence}") from silence
    if said.code:
        raise ProbeFailed(f"a process that imports the libraries ended with {said.end}")
    return parsed(said.output)


def parsed(text: str) -> Probe:
    """What the program has printed. Libraries may have printed before it."""
    said = json.loads(text.strip().splitlines()[-1])
    accelerators = tuple(Accelerator(**each) for each in said.pop("accelerators"))
    return Probe(**said, accelerators=accelerators)


def _main() -> None:
    failures = {}
    for library in _LIBRARIES:
        try:
            importlib.import_module(library)
        except Exception as error:
            failures[library] = f"{type(error).__name__}: {error}"
    said: dict[str, Any] = {"failures": failures, "accelerators": []}
    if "torch" not in failures:
        said |= _torch()
    sys.stdout.write(json.dumps(said) + "\n")


def _torch() -> dict[str, Any]:
    import torch

    from elastic_train.exchange.nccl import can_reconfigure

    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    properties = [torch.cuda.get_device_properties(number) for number in range(count)]
    collectives = torch.cuda.nccl.version() if count else ()  # type: ignore[no-untyped-call]
    return {
        "torch": torch.__version__,
        "cuda": torch.version.cuda or "",
        "rocm": torch.version.hip or "",
        "collectives": ".".join(map(str, collectives)),
        "reconfigurable": bool(count) and can_reconfigure(),
        "accelerators": [{"name": each.name, "memory": each.total_memory} for each in properties],
    }


if __name__ == "__main__":
    _main()
