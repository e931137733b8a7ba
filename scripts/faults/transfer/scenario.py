"""Draw a transfer trial from a seed (donors, joiners, fault and its moment), and judge its result."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

TRANSFER_FAULTS: Mapping[str, str] = {
    "kill": "a donor is killed",
    "stop": "a donor is stopped",
    "primary": "the donor that the first joiner takes for its primary is killed",
    "most": "all donors but one are killed",
    "retire": "a donor writes a section anew",
    "flip": "one bit of a tensor is flipped on the way",
    "mislead": "one bit of a manifest is flipped on the way",
    "publish": "every donor publishes the next outer step",
    "overtake": "a donor publishes the next two outer steps, and keeps two",
    "strangers": "strangers crowd the donors' ports",
}
"""By name; each strikes in the middle of the transfers."""

INNER, OUTER = "inner", "outer"

OUTER_STEP = 7
"""The one that is wanted."""

_MOST = 3
_LEAST_MIB, _MOST_MIB = 8, 64
_FRACTIONS = (0.1, 0.5, 0.9)
_NETWORK_FAULTS = ("flip", "mislead")
_IN_MANIFESTS = 6000
"""Bytes: no more than two manifests have."""
MIB = 1 << 20


@dataclass(frozen=True, kw_only=True)
class Plan:
    """One trial."""

    fault: str
    seed: int
    donors: int
    """Their slots count from 0."""
    orders: tuple[tuple[int, ...], ...]
    """For each joiner: the donors that it begins with. It gets the others when it has lost one."""
    mib: int
    """Of the state, about."""
    fraction: float
    """Of the bytes of all joiners, when the fault strikes."""
    struck: tuple[int, ...] = ()
    """Donors that cannot be relied on from then on."""
    section: str = ""
    """Which one is written anew."""
    manifest_byte: int = 0
    """Bytes of manifests that are passed on unharmed."""

    def __str__(self) -> str:
        joiners = f"{len(self.orders)} joiner{'s' if len(self.orders) > 1 else ''}"
        donors = f"{self.donors} donor{'s' if self.donors > 1 else ''}"
        details = [f"{joiners}, {donors}, {self.mib} MiB"]
        if self.fault == "mislead":
            details.append(f"at byte {self.manifest_byte} of the manifests")
        else:
            details.append(f"at {self.fraction:.0%}")
        if self.struck:
            details.append(f"on {', '.join(map(str, self.struck))}")
        return ", ".join([*details, self.section] if self.section else details)


def draw(fault: str, seed: int) -> Plan:
    """The trial of that seed."""
    rng = random.Random(f"{fault} {seed}")
    donors = rng.randint(2 if fault == "most" else 1, _MOST)
    orders = tuple(tuple(rng.sample(range(donors), rng.randint(1, donors))) for _ in range(rng.randint(1, _MOST)))
    struck: tuple[int, ...] = ()
    match fault:
        case "kill" | "stop" | "retire" | "overtake":
            struck = (rng.randrange(donors),)
        case "primary":
            struck = orders[0][:1]
        case "most":
            struck = tuple(sorted(rng.sample(range(donors), donors - 1)))
    return Plan(
        fault=fault,
        seed=seed,
        donors=donors,
        orders=orders,
        mib=rng.randint(_LEAST_MIB, _MOST_MIB),
        fraction=rng.choice(_FRACTIONS),
        struck=struck,
        section=rng.choice((INNER, OUTER)) if fault == "retire" else "",
        manifest_byte=rng.randrange(_IN_MANIFESTS) if fault == "mislead" else 0,
    )


@dataclass(frozen=True, kw_only=True)
class DonorState:
    """A donor's state at the requested outer step."""

    address: str
    header: Mapping[str, object]
    hashes: Mapping[str, int]
    """By section."""


@dataclass(frozen=True, kw_only=True)
class JoinerResult:
    """How the transfer of one joiner ended."""

    error: str = ""
    """The exception's text; empty if the state arrived."""
    failed: bool = False
    """It was a TransferFailed."""
    primary: int = -1
    """Slot of the donor that it has the header and the inner section from."""
    header: Mapping[str, object] | None = None
    hashes: Mapping[str, int] | None = None
    confirmed: bool = False
    """The primary received the joiner's confirmation."""
    lost: tuple[int, ...] = ()
    """Donors dropped during the transfer."""
    refetched: int = 0
    """Bytes."""
    threads: tuple[str, ...] = ()
    """Those that were left when it had ended."""


def judge(plan: Plan, states: Sequence[DonorState], results: Mapping[int, JoinerResult]) -> list[str]:
    """Return all violations, one sentence each.

    Args:
        states: by slot.
        results: by joiner; one that is not there did not end.
    """
    violations: list[str] = []
    failed = [number for number, result in results.items() if result.error]
    for number, _ in enumerate(plan.orders):
        if (result := results.get(number)) is None:
            violations.append(f"joiner {number} did not end")
            continue
        violations += [f"joiner {number} {complaint}" for complaint in _complaints(plan, states, result)]
    if plan.fault in _NETWORK_FAULTS:
        # It strikes one joiner on the way from one donor.
        if len(failed) > (plan.donors == 1):
            violations.append(f"one bit was flipped, and {len(failed)} joiners failed: {results[failed[0]].error}")
        if plan.fault == "flip" and not failed and not any(result.refetched for result in results.values()):
            violations.append("no joiner noticed the flipped bit")
    elif failed and len(plan.struck) < plan.donors:
        violations.append(f"joiner {failed[0]} failed with a sound donor at hand: {results[failed[0]].error}")
    return violations


def _complaints(plan: Plan, states: Sequence[DonorState], result: JoinerResult) -> list[str]:
    violations: list[str] = []
    if result.threads:
        violations.append(f"has left threads behind: {', '.join(result.threads)}")
    if plan.fault not in _NETWORK_FAULTS and (healthy := sorted(set(result.lost) - set(plan.struck))):
        violations.append(f"gave up {healthy}, which nothing had struck")
    if result.error:
        return violations if result.failed else [*violations, f"ended in something else: {result.error}"]
    if result.primary not in range(len(states)):
        return [*violations, f"has the state of {result.primary}, which was no donor"]
    if not result.confirmed and result.primary not in plan.struck:
        violations.append(f"could not tell replica {result.primary} that the state arrived")
    primary = states[result.primary]
    if result.header != primary.header:
        violations.append(f"has another header than replica {result.primary}")
    if result.hashes != primary.hashes:
        violations.append(f"has another state than replica {result.primary}")
    return violations
