"""Import the libraries in a subprocess, which prints their properties as one JSON object.

A hanging driver or an incompatible library then cannot take the caller down. ``run_program`` enforces the timeout on
the subprocess and its children.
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

from elastic_train.replica.health.error_text import last_words

_REST_S = 1.0
"""Timeout for reading the remaining output of a killed program."""


_LIBRARIES = ("torch", "torchft", "monarch.actor")


class NoAnswer(Exception):
    """The program timed out or could not start."""


@dataclass(frozen=True, kw_only=True)
class ProgramResult:
    """A program's exit code and output."""

    code: int
    """Negative: the signal that ended it."""
    output: str
    complaint: str
    """Last line of stderr, if any."""

    @property
    def end(self) -> str:
        """The exit status as readable text."""
        how = f"signal {-self.code}" if self.code < 0 else f"code {self.code}"
        return f"{how}: {self.complaint or 'no error output'}"


def run_program(words: Sequence[str], within_s: float, stdin: bytes = b"") -> ProgramResult:
    """Run a program to its end, with ``stdin`` as its input.

    Raises:
        NoAnswer: it does not end in time, or does not start.
    """
    try:
        process = subprocess.Popen(
            words,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
    except OSError as error:
        raise NoAnswer(f"{words[0]} cannot be started ({error.strerror})") from error
    try:
        output, stderr = process.communicate(stdin, timeout=within_s)
    except subprocess.TimeoutExpired as late:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=_REST_S)
        raise NoAnswer(f"no answer within {within_s:g} s") from late
    last = last_words(stderr.decode(errors="replace"))
    return ProgramResult(code=process.returncode, output=output.decode(errors="replace"), complaint=last)


class ProbeFailed(Exception):
    """The probe timed out or crashed."""


@dataclass(frozen=True, kw_only=True)
class Accelerator:
    """An accelerator visible to torch."""

    name: str
    memory: int
    """Bytes."""
    architecture: str = ""
    """Such as sm_90 or gfx942."""


@dataclass(frozen=True, kw_only=True)
class Probe:
    """Versions and capabilities of the libraries."""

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
        """The platform that torch is built for."""
        if self.rocm:
            return f"ROCm {self.rocm}"
        return f"CUDA {self.cuda}" if self.cuda else "CPU"


def run_probe(within_s: float) -> Probe:
    """Run the probe in a subprocess.

    Raises:
        ProbeFailed: it timed out or crashed.
    """
    try:
        reply = run_program([sys.executable, "-P", "-m", "elastic_train.tools.doctor.probe"], within_s)
    except NoAnswer as no_answer:
        raise ProbeFailed(f"a process that imports the libraries and lists accelerators: {no_answer}") from no_answer
    if reply.code:
        raise ProbeFailed(f"a process that imports the libraries ended with {reply.end}")
    return parse_probe(reply.output)


def parse_probe(text: str) -> Probe:
    """Parse the probe's last output line. Libraries may have printed earlier ones."""
    reply = json.loads(text.strip().splitlines()[-1])
    accelerators = tuple(Accelerator(**fields) for fields in reply.pop("accelerators"))
    return Probe(**reply, accelerators=accelerators)


def _main() -> None:
    failures = {}
    for library in _LIBRARIES:
        try:
            importlib.import_module(library)
        except Exception as error:
            failures[library] = f"{type(error).__name__}: {error}"
    reply: dict[str, Any] = {"failures": failures, "accelerators": []}
    if "torch" not in failures:
        reply |= _torch()
    sys.stdout.write(json.dumps(reply) + "\n")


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
        "accelerators": [
            {
                "name": device.name,
                "memory": device.total_memory,
                "architecture": _architecture(device, torch.version.hip),
            }
            for device in properties
        ],
    }


def _architecture(properties: Any, rocm: str | None) -> str:
    return str(properties.gcnArchName) if rocm else f"sm_{properties.major}{properties.minor}"


if __name__ == "__main__":
    _main()
