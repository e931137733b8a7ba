"""Asks other processes, with a timeout, so that a hanging driver or a silent host cannot take the doctor down.

``run_probe`` imports the libraries in a helper process. ``run_program`` runs any other program.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from elastic_train.helper_process import Helper, Parent
from elastic_train.replica.health.error_text import last_words
from elastic_train.tools.doctor.compute_mode import read_mode

logger = logging.getLogger(__name__)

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
    compute_mode: str = ""
    """As ``nvidia-smi -c`` names it; empty if it is unknown."""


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
    def compute_modes(self) -> list[str]:
        return [accelerator.compute_mode for accelerator in self.accelerators]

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
    purpose = "imports the libraries and lists the GPUs"
    with Helper(f"{__name__}:probe_in_helper", purpose, raises=ProbeFailed, on_output=logger.debug) as helper:
        helper.send()
        probe: Probe = helper.receive(timeout_s=within_s)
    return probe


def probe_in_helper(parent: Parent) -> Probe:
    failures = {}
    for library in _LIBRARIES:
        try:
            importlib.import_module(library)
        except Exception as error:
            failures[library] = f"{type(error).__name__}: {error}"
    return Probe(failures=failures) if "torch" in failures else _with_torch(failures)


def _with_torch(failures: Mapping[str, str]) -> Probe:
    import torch

    from elastic_train.exchange.nccl import can_reconfigure

    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    properties = [torch.cuda.get_device_properties(number) for number in range(count)]
    collectives = torch.cuda.nccl.version() if count else ()  # type: ignore[no-untyped-call]
    return Probe(
        failures=failures,
        # The version has a class of torch's, which the doctor would import to unpickle it.
        torch=str(torch.__version__),
        cuda=torch.version.cuda or "",
        rocm=torch.version.hip or "",
        collectives=".".join(map(str, collectives)),
        reconfigurable=bool(count) and can_reconfigure(),
        accelerators=tuple(
            Accelerator(
                name=device.name,
                memory=device.total_memory,
                architecture=_architecture(device, torch.version.hip),
                compute_mode="" if torch.version.hip else read_mode(number),
            )
            for number, device in enumerate(properties)
        ),
    )


def _architecture(properties: Any, rocm: str | None) -> str:
    return str(properties.gcnArchName) if rocm else f"sm_{properties.major}{properties.minor}"
