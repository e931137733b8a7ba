"""Draw and inject random faults at a steady rate, regardless of the run's state."""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from elastic_train.config import EnvironmentProblem
from elastic_train.events import Record
from elastic_train.orchestrator.control_socket import send_request
from elastic_train.replica.health.process_watch import is_alive, kill_process
from scripts.testbed.launched_run import process_of_rank

OUTSIDE = "sigkill"
"""SIGKILL from outside, which also hits a recovering replica. The run itself injects all other kinds."""

DEATHS = (OUTSIDE, "kill", "exit", "segfault", "exception")
HANGS = ("hang", "stop")
SUPERVISION = ("replica_actor", "lighthouse")
HOSTS = ("host",)
"""Where a replica has a host of its own, which may be lost."""

_SHARES = (0.8, 0.1, 0.1)
"""Shares of deaths, hangs and infrastructure faults."""


@dataclass(frozen=True, kw_only=True)
class FaultEvent:
    """One fault to come."""

    after_s: float
    """Since the one before."""
    kind: str
    replica: int
    rank: int


def draw_faults(seed: int, *, mtbf_s: float, replicas: int, ranks: int, hosts: bool = False) -> Iterator[FaultEvent]:
    """Faults without an end, the same for the same seed: the time between two is exponentially distributed.

    Args:
        mtbf_s: mean seconds from one fault to the next.
        ranks: processes of each replica.
        hosts: whether those may fail too.
    """
    chance = random.Random(seed)
    groups = (DEATHS, HANGS, SUPERVISION + HOSTS if hosts else SUPERVISION)
    while True:
        (kinds,) = chance.choices(groups, _SHARES)
        yield FaultEvent(
            after_s=chance.expovariate(1 / mtbf_s),
            kind=chance.choice(kinds),
            replica=chance.randrange(replicas),
            rank=chance.randrange(ranks),
        )


def timetable(
    faults: Iterable[FaultEvent], seed: int, *, mtbf_s: float, shares: Mapping[str, float]
) -> Iterator[tuple[float, FaultEvent | str]]:
    """Yield the faults with their seconds from the start, and the kinds of ``outages`` between them.

    Each kind has its own random stream, so that a share changes no other fault. It comes once in each period of
    ``mtbf_s / share``, at a random time. Exponential gaps would leave many a soak without so rare a fault.
    """

    def of_replicas() -> Iterator[tuple[float, FaultEvent | str]]:
        at_s = 0.0
        for fault_event in faults:
            at_s += fault_event.after_s
            yield at_s, fault_event

    def of_kind(kind: str, period_s: float) -> Iterator[tuple[float, FaultEvent | str]]:
        chance = random.Random(f"{kind} {seed}")
        return (((number + chance.random()) * period_s, kind) for number in itertools.count())

    outages = [of_kind(kind, mtbf_s / share) for kind, share in shares.items() if share]
    return heapq.merge(of_replicas(), *outages, key=lambda entry: entry[0])


def inject_fault(fault_event: FaultEvent, run_dir: Path, events: Sequence[Record]) -> str | None:
    """Inject a fault. Return None, or the reason why it missed."""
    if fault_event.kind == OUTSIDE:
        return _kill(fault_event, events)
    request = {
        "op": "inject",
        "replica": fault_event.replica,
        "rank": fault_event.rank,
        "kind": fault_event.kind,
        "point": "step",
    }
    try:
        reply: Mapping[str, Any] = send_request(run_dir, request)
    except EnvironmentProblem as error:
        return str(error)
    return None if reply["ok"] else str(reply["text"])


def _kill(fault_event: FaultEvent, events: Sequence[Record]) -> str | None:
    process = process_of_rank(events, fault_event.replica, fault_event.rank)
    if process is None:
        return f"replica {fault_event.replica} has no processes yet"
    # In a stall the log is old, and the pid may be another process's by now.
    if not is_alive(process):
        return f"replica {fault_event.replica} is between two lives"
    kill_process(process)
    return None
