"""All checks, each by itself: one that fails or does not end is a line of the result, and stops no other."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from elastic_train.clock import Clock, SystemClock
from elastic_train.config import RunConfig
from elastic_train.doctor import capacity, cluster, files, hardware, libraries, machine, network
from elastic_train.doctor.finding import Finding, Level, error
from elastic_train.doctor.probe import Probe, ProbeFailed, look
from elastic_train.orchestrator import accelerators

BOUND_S = 150.0
"""On all checks together."""
PROBE_S = 120.0
"""On importing the libraries: on a cold file system that takes a minute."""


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
        ("versions", lambda: libraries.judge_installation(libraries.wanted())),
        ("libraries", lambda: libraries.judge_imports(probing.told())),
        (
            "accelerators",
            lambda: hardware.judge_accelerators(accelerators.find(os.environ), probing.known(), config),
        ),
        ("rdma", lambda: hardware.judge_rdma(hardware.rdma_ports(), probing.known(), config)),
        ("device memory", lambda: capacity.judge_device(config, probing.known())),
        ("host memory", lambda: capacity.judge_host(config, probing.known(), capacity.host_memory())),
        ("shared memory", lambda: machine.judge_shared_memory(machine.shared_memory_bytes(), config)),
        ("limits", lambda: machine.judge_limits(machine.limits(), has_rdma=bool(hardware.rdma_ports()))),
        ("clock", lambda: machine.judge_clock(machine.is_clock_kept(), config)),
        ("addresses", lambda: network.judge_addresses(config)),
        ("ports", lambda: network.judge_ports(config)),
        ("scheduler", lambda: cluster.judge_scheduler(config)),
        ("job", lambda: cluster.judge_job(config)),
        ("hosts", lambda: _hosts(config, clock or SystemClock())),
        ("data", lambda: files.judge_data(config)),
        ("tokenizer", lambda: files.judge_tokenizer(config)),
        ("weights", lambda: files.judge_beginning(config)),
        ("tls", lambda: files.judge_tls(config)),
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
        yield from cluster.judge_hosts(cluster.ask_hosts(config, clock))


def _folder(config: RunConfig | None) -> Iterator[Finding]:
    if config is not None:
        yield from files.judge_folder(files.look_at(Path(config.job.dump_folder)), config)


def _said(failure: Exception) -> str:
    if isinstance(failure, ProbeFailed):
        return str(failure)
    return f"the check itself failed: {type(failure).__name__}: {failure}"
