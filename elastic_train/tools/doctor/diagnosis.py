"""All checks, each by itself: one that fails or does not end is a line of the result, and stops no other.

Findings for people, and for programs.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from elastic_train.clock import Clock, SystemClock
from elastic_train.config import RunConfig
from elastic_train.orchestrator import visible_devices
from elastic_train.tools.doctor import batch_system, hardware, machine, paths, versions
from elastic_train.tools.doctor.finding import Finding, Level, error
from elastic_train.tools.doctor.probe import Probe, ProbeFailed, look

BOUND_S = 150.0
"""On all checks together."""
PROBE_S = 120.0
"""On importing the libraries: on a cold file system that takes a minute."""

_LEVEL_WIDTH = max(len(level) for level in Level)


@dataclass(frozen=True, kw_only=True)
class Check:
    """One thing that is looked at."""

    name: str
    examine: Callable[[], Iterable[Finding]]


@dataclass(frozen=True, kw_only=True)
class Checked:
    """A finding, and whose it is."""

    check: str
    finding: Finding


class _Probing:
    """What the libraries say, which several checks ask for and is asked of them once."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._found: Probe | ProbeFailed | None = None

    def told(self) -> Probe:
        """
        Raises:
            ProbeFailed: they say nothing.
        """
        with self._lock:
            if self._found is None:
                try:
                    self._found = look(PROBE_S)
                except ProbeFailed as failure:
                    self._found = failure
        if isinstance(self._found, ProbeFailed):
            raise self._found
        return self._found

    def known(self) -> Probe:
        """The same; nothing is known if they say nothing, for that is told by the check of the libraries."""
        try:
            return self.told()
        except ProbeFailed:
            return Probe(failures={})


def checks_of(config: RunConfig | None, clock: Clock | None = None) -> list[Check]:
    """What is looked at for a config, or for whatever may be run here."""
    probing = _Probing()
    found = [
        ("versions", lambda: versions.judge_installation(versions.wanted())),
        ("libraries", lambda: versions.judge_imports(probing.told())),
        (
            "accelerators",
            lambda: hardware.judge_accelerators(visible_devices.find(os.environ), probing.known(), config),
        ),
        ("rdma", lambda: hardware.judge_rdma(hardware.rdma_ports(), probing.known(), config)),
        ("device memory", lambda: hardware.judge_device(config, probing.known())),
        ("host memory", lambda: hardware.judge_host(config, probing.known(), hardware.host_memory())),
        ("shared memory", lambda: machine.judge_shared_memory(machine.shared_memory_bytes(), config)),
        ("limits", lambda: machine.judge_limits(machine.limits(), has_rdma=bool(hardware.rdma_ports()))),
        ("clock", lambda: machine.judge_clock(machine.is_clock_kept(), config)),
        ("addresses", lambda: machine.judge_addresses(config)),
        ("ports", lambda: machine.judge_ports(config)),
        ("scheduler", lambda: batch_system.judge_scheduler(config)),
        ("job", lambda: batch_system.judge_job(config)),
        ("hosts", lambda: _hosts(config, clock or SystemClock())),
        ("data", lambda: paths.judge_data(config)),
        ("tokenizer", lambda: paths.judge_tokenizer(config)),
        ("weights", lambda: paths.judge_beginning(config)),
        ("tls", lambda: paths.judge_tls(config)),
        ("run folder", lambda: _folder(config)),
    ]
    return [Check(name=name, examine=examine) for name, examine in found]


def run_checks(checks: Sequence[Check], *, bound_s: float = BOUND_S, clock: Clock | None = None) -> list[Checked]:
    """Make all of them at once; what they have found, in their order."""
    clock = clock or SystemClock()
    ends_at = clock.monotonic() + bound_s
    results: dict[str, list[Finding]] = {}

    def make(check: Check) -> None:
        try:
            results[check.name] = list(check.examine())
        except Exception as failure:
            results[check.name] = [error(_said(failure))]

    threads = [threading.Thread(target=make, args=(check,), name=check.name, daemon=True) for check in checks]
    for thread in threads:
        thread.start()
    found = []
    for check, thread in zip(checks, threads, strict=True):
        thread.join(max(ends_at - clock.monotonic(), 0.0))
        late = [error(f"did not end within {bound_s:g} s", "what it looks at hangs: a file system, a driver, a name")]
        found += [Checked(check=check.name, finding=finding) for finding in results.get(check.name, late)]
    return found


def without_config(found: Iterable[Checked]) -> list[Checked]:
    """Nothing is an error where nobody has said what is to run."""
    return [
        replace(each, finding=replace(each.finding, level=Level.WARNING)) if each.finding.level is Level.ERROR else each
        for each in found
    ]


def _hosts(config: RunConfig | None, clock: Clock) -> Iterator[Finding]:
    if config is not None and config.scheduler.kind == "ssh":
        yield from batch_system.judge_hosts(batch_system.ask_hosts(config, clock))


def _folder(config: RunConfig | None) -> Iterator[Finding]:
    if config is not None:
        yield from paths.judge_folder(paths.look_at(Path(config.job.dump_folder)), config)


def _said(failure: Exception) -> str:
    if isinstance(failure, ProbeFailed):
        return str(failure)
    return f"the check itself failed: {type(failure).__name__}: {failure}"


def lines(found: Sequence[Checked]) -> Iterator[str]:
    """One for each finding, one more for what to do about it, and the sum."""
    width = max((len(each.check) for each in found), default=0)
    for each in found:
        finding = each.finding
        yield f"{finding.level:<{_LEVEL_WIDTH}}  {each.check:<{width}}  {' '.join(finding.text.split())}"
        if finding.remedy:
            yield f"{'':<{_LEVEL_WIDTH}}  {'':<{width}}  -> {finding.remedy}"
    yield ", ".join(_sums(found)) or "nothing is wrong"


def as_dict(found: Sequence[Checked], config: Path | None) -> dict[str, Any]:
    """One object of what JSON knows."""
    return {
        "config": None if config is None else str(config),
        "errors": count(found, Level.ERROR),
        "warnings": count(found, Level.WARNING),
        "findings": [
            {
                "check": each.check,
                "level": str(each.finding.level),
                "text": each.finding.text,
                "remedy": each.finding.remedy,
            }
            for each in found
        ],
    }


def count(found: Sequence[Checked], level: Level) -> int:
    return sum(each.finding.level is level for each in found)


def _sums(found: Sequence[Checked]) -> Iterator[str]:
    for level, what in ((Level.ERROR, "error"), (Level.WARNING, "warning")):
        number = count(found, level)
        if number:
            yield f"{number} {what}" if number == 1 else f"{number} {what}s"
