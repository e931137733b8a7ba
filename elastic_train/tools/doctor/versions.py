"""Check the versions of Python and the libraries against the package's requirements."""

from __future__ import annotations

import platform
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import PackageNotFoundError, metadata, requires, version

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from elastic_train.tools.doctor.finding import Finding, error, ok, warning
from elastic_train.tools.doctor.probe import Probe

PACKAGE = "elastic_train"

_SHOWN = ("torch", "torchft", "torchtitan", "torchmonarch")
"""Libraries whose versions are always shown."""


def installed(names: Sequence[str]) -> dict[str, str | None]:
    """Return versions by name, with None for a missing package."""
    found: dict[str, str | None] = {}
    for name in names:
        try:
            found[name] = version(name)
        except PackageNotFoundError:
            found[name] = None
    return found


def wanted() -> tuple[str, list[Requirement]] | None:
    """Return the required Python and libraries, or None if the package is not installed."""
    try:
        python = metadata(PACKAGE)["Requires-Python"]
        found = [Requirement(text) for text in requires(PACKAGE) or []]
    except PackageNotFoundError:
        return None
    return python, [each for each in found if each.marker is None or each.marker.evaluate({"extra": ""})]


def judge_python(needs: str, has: str = platform.python_version()) -> Iterator[Finding]:
    if SpecifierSet(needs).contains(has, prereleases=True):
        yield ok(f"{has} on {platform.machine()}")
    else:
        yield error(f"{has}, but elastic_train needs {needs}", "install it with another Python")


def judge_libraries(needs: Sequence[Requirement], has: Mapping[str, str | None]) -> Iterator[Finding]:
    """
    Args:
        has: versions of all that are needed, by name.
    """
    wrong = False
    for each in needs:
        there = has[each.name]
        # Builds for one accelerator or another are the same version.
        fits = there is not None and each.specifier.contains(there.partition("+")[0], prereleases=True)
        if not fits:
            wrong = True
            yield error(
                f"{each.name} is not installed" if there is None else f"{each.name} {there} is not {each.specifier}",
                f"pip install '{each.name}{each.specifier}'",
            )
    if not wrong:
        yield ok(", ".join(f"{name} {has[name]}" for name in _SHOWN if has.get(name)))


def judge_imports(probe: Probe) -> Iterator[Finding]:
    """Report import failures and the platform of the torch build."""
    for name, why in probe.failures.items():
        yield error(f"{name} cannot be imported: {why}", "install a build of it for this machine and this torch")
    if probe.torch:
        collectives = "RCCL" if probe.rocm else "NCCL"
        yield ok(
            f"torch {probe.torch} for {probe.build}"
            + (f", {collectives} {probe.collectives}" if probe.collectives else "")
        )


def judge_installation(needs: tuple[str, list[Requirement]] | None) -> Iterator[Finding]:
    """Check the versions without importing the libraries."""
    if needs is None:
        yield warning(
            f"{PACKAGE} is not installed as a package, so the versions of its libraries cannot be checked",
            "pip install -c constraints.txt -e .",
        )
        return
    python, libraries = needs
    yield from judge_python(python)
    yield from judge_libraries(libraries, installed([each.name for each in libraries]))
