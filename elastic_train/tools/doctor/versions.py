"""Check the versions of Python and the libraries against the package's requirements."""

from __future__ import annotations

import platform
import shlex
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import PackageNotFoundError, metadata, requires, version
from pathlib import Path
from typing import NamedTuple

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from elastic_train.tools.doctor.finding import Finding, error, ok, warning
from elastic_train.tools.doctor.probe import Probe

PACKAGE = "elastic_train"

_SHOWN = ("torch", "torchft", "torchtitan", "torchmonarch")
"""Libraries whose versions are always shown."""


class Requirements(NamedTuple):
    """What the package declares that it needs."""

    python: str
    libraries: list[Requirement]


def installed(names: Sequence[str]) -> dict[str, str | None]:
    """Return versions by name, with None for a missing package."""
    versions: dict[str, str | None] = {}
    for name in names:
        try:
            versions[name] = version(name)
        except PackageNotFoundError:
            versions[name] = None
    return versions


def read_requirements() -> Requirements | None:
    """Return the required Python and libraries, or None if the package is not installed."""
    try:
        python = metadata(PACKAGE)["Requires-Python"]
        declared = [Requirement(text) for text in requires(PACKAGE) or []]
    except PackageNotFoundError:
        return None
    return Requirements(
        python, [library for library in declared if library.marker is None or library.marker.evaluate({"extra": ""})]
    )


def judge_python(required: str, running: str = platform.python_version()) -> Iterator[Finding]:
    if SpecifierSet(required).contains(running, prereleases=True):
        yield ok(f"{running} on {platform.machine()}")
    else:
        yield error(f"{running}, but elastic_train needs {required}", "install it with another Python")


def judge_libraries(libraries: Sequence[Requirement], versions: Mapping[str, str | None]) -> Iterator[Finding]:
    """
    Args:
        versions: versions of all that are needed, by name.
    """
    wrong = False
    for library in libraries:
        installed_version = versions[library.name]
        # Builds for one accelerator or another are the same version.
        fits = installed_version is not None and library.specifier.contains(
            installed_version.partition("+")[0], prereleases=True
        )
        if not fits:
            wrong = True
            yield error(
                f"{library.name} is not installed"
                if installed_version is None
                else f"{library.name} {installed_version} is not {library.specifier}",
                _install_advice(library),
            )
    if not wrong:
        yield ok(", ".join(f"{name} {versions[name]}" for name in _SHOWN if versions.get(name)))


def _install_advice(library: Requirement) -> str:
    if library.name == "torch":
        # pip would take PyPI's build for CUDA, in place of one for another accelerator or from a vendor.
        return f"install a torch{library.specifier} that is built for this machine's GPU"
    return f"pip install '{library.name}{library.specifier}'"


def judge_imports(probe: Probe) -> Iterator[Finding]:
    """Report import failures and the platform of the torch build."""
    for name, reason in probe.failures.items():
        yield error(f"{name} cannot be imported: {reason}", "install a build of it for this machine and this torch")
    if probe.torch:
        collectives = "RCCL" if probe.rocm else "NCCL"
        yield ok(
            f"torch {probe.torch} for {probe.build}"
            + (f", {collectives} {probe.collectives}" if probe.collectives else "")
        )


def judge_installation(requirements: Requirements | None) -> Iterator[Finding]:
    """Check the versions without importing the libraries."""
    if requirements is None:
        yield warning(
            f"{PACKAGE} is not installed as a package, so the versions of its libraries cannot be checked",
            f"pip install -e {shlex.quote(str(Path(__file__).parents[3]))}",
        )
        return
    python, libraries = requirements
    yield from judge_python(python)
    yield from judge_libraries(libraries, installed([library.name for library in libraries]))
