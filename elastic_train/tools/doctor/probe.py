"""What can only be learned by importing the libraries: run in a process of its own, which may hang or crash.

A driver that does not answer, or a library that does not fit, ends this program and not who asked. It prints one JSON
object.

Programs that are asked something and may not answer: they and all they have started end in time.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

_REST_S = 1.0
"""How long the rest of what an ended program has said may take to come."""


_LIBRARIES = ("torch", "torchft", "monarch.actor")


class NoAnswer(Exception):
    """The program did not end in time, or cannot be started; the text says which."""


@dataclass(frozen=True, kw_only=True)
class Said:
    """How a program has ended."""

    code: int
    """Negative: the signal that ended it."""
    output: str
    complaint: str
    """The last line of what it wrote to stderr, if any."""

    @property
    def end(self) -> str:
        """For people."""
        how = f"signal {-self.code}" if self.code < 0 else f"code {self.code}"
        return f"{how}: {self.complaint or 'it said nothing'}"


def ask(words: Sequence[str], within_s: float) -> Said:
    """Run a program to its end.

    Raises:
        NoAnswer: it does not end in time, or does not start.
    """
    try:
        process = subprocess.Popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            start_new_session=True,
        )
    except OSError as error:
        raise NoAnswer(f"{words[0]} cannot be started ({error.strerror})") from error
    try:
        output, complaints = process.communicate(timeout=within_s)
    except subprocess.TimeoutExpired as late:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=_REST_S)
        raise NoAnswer(f"no answer within {within_s:g} s") from late
    lines = complaints.strip().splitlines()
    return Said(code=process.returncode, output=output, complaint=lines[-1] if lines else "")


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
        said = ask([sys.executable, "-P", "-m", "elastic_train.tools.doctor.probe"], within_s)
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
