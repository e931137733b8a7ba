"""Check from a run's log that it handled each injected fault."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from statistics import median

from elastic_train.config import FaultSpec
from elastic_train.events import Record
from elastic_train.run_state.records import Recovery
from elastic_train.run_state.state import RunState
from scripts.faults.fault_plan import FaultPlan, Outage
from scripts.faults.lives import broken_invariants, resume_phases
from scripts.faults.outages import CONTROLLER, STALL

CAUSE_OF_KIND: Mapping[str, str] = {
    "kill": "signal",
    "exit": "proc_exit",
    "segfault": "signal",
    "exception": "exception",
    "comms": "comm_error",
    "hang": "hang",
    "stop": "hang",
    "replica_actor": "signal",
    "host": "host_lost",
}
"""The cause that a failure must be reported with, by the kind of the fault."""

FENCE_CAUSE_OF_KIND: Mapping[str, str] = {"nan": "non_finite", "garbage": "outlier", "bitflip": "diverged"}
"""Why a replica must be kept out of the average, by the kind of a fault that it gets over without a restart."""

HARMLESS = frozenset({"slow", "lighthouse"})
"""Fault kinds that must not affect a replica."""

_INTERVALS_IN_A_STALL = 3
"""The second half of a stall must see a commit, if it is longer than so many usual intervals."""


@dataclass(frozen=True, kw_only=True)
class Strike:
    """One fault and its recovery. Durations are seconds; phases count from the fault."""

    fault: str
    kind: str
    replica: int | None
    """None: it struck the whole run."""
    cause: str
    detail: str
    recovered_s: float | None
    """Until the end of the first inner step of the next incarnation, or for a fault that takes no restart until the
    next commit of the replica, or of any in a stall; None if there was none."""
    phases: Mapping[str, float] = field(default_factory=dict)
    survivor_wait_s: float | None = None
    """The longest that a peer waited in the sync in which the replica came back."""
    outage_wait_s: float | None = None
    """The longest that a peer waited in a sync without it."""


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The outcome of each planned fault, and all violations."""

    strikes: tuple[Strike, ...]
    unfinished: tuple[str, ...]
    """Faults whose replica was still on its way when its peers finished: the plan left it too little time."""
    reasons: tuple[str, ...]
    """Why the run failed, one sentence each; empty if it passed."""


def judge(
    plan: FaultPlan, *logs: Sequence[Record], kills: Sequence[float] = (), stalls: Sequence[tuple[float, float]] = ()
) -> Verdict:
    """Follow every fault of the plan through the logs, and check these themselves.

    Args:
        logs: of the run, and of those that resumed it.
        kills: when each controller but the last was killed, in unix seconds.
        stalls: when each stall began and ended.
    """
    events = [event for log in logs for event in log]
    killed, stalled = ([outage for outage in plan.outages if outage.kind == kind] for kind in (CONTROLLER, STALL))
    verdicts = [
        *(_judge_life(plan.of_life(number), log, is_last=number == len(kills)) for number, log in enumerate(logs)),
        *(_judge_kill(outage, t, log) for outage, t, log in zip(killed, kills, logs[1:], strict=False)),
        *(_judge_stall(outage, *span, events) for outage, span in zip(stalled, stalls, strict=False)),
    ]
    return Verdict(
        strikes=tuple(strike for verdict in verdicts for strike in verdict.strikes),
        unfinished=tuple(text for verdict in verdicts for text in verdict.unfinished),
        reasons=(
            *(reason for verdict in verdicts for reason in verdict.reasons),
            *(f"{outage} did not happen" for outage in (*killed[len(kills) :], *stalled[len(stalls) :])),
            *(f"{name}: {text}" for name, texts in broken_invariants(logs).items() for text in texts),
        ),
    )


def _judge_life(plan: FaultPlan, events: Sequence[Record], *, is_last: bool) -> Verdict:
    run_state = RunState.of(events)
    planned = {str(fault): fault for fault in plan.faults}
    # A fault that one failure is put down to cannot explain another.
    recoveries = {recovery.fault: recovery for recovery in reversed(run_state.recoveries)}
    struck = {
        text: (fault, recoveries[text])
        for text, fault in planned.items()
        if text in recoveries and fault.kind in CAUSE_OF_KIND
    }
    fenced = _fenced_strikes(planned, run_state, events)
    unfinished = _unfinished(plan, struck, fenced, run_state)
    return Verdict(
        strikes=(*(_strike(fault, recovery) for fault, recovery in struck.values()), *fenced.values()),
        unfinished=unfinished,
        reasons=(
            *(_check_end(plan, run_state) if is_last else ()),
            *_check_faults(planned, {*struck, *fenced}, run_state),
            *_check_recoveries(struck, unfinished),
            *_check_fenced(fenced, unfinished),
            *_unexplained_failures(struck, run_state),
            *_unexplained_fences(run_state, events),
        ),
    )


def _judge_kill(outage: Outage, killed_t: float, resumed: Sequence[Record]) -> Verdict:
    phases = resume_phases(killed_t, resumed)
    strike = _outage_strike(outage, phases.get("first step"), phases)
    reasons = (f"the run was not resumed after {outage}",) if strike.recovered_s is None else ()
    return Verdict(strikes=(strike,), unfinished=(), reasons=reasons)


def _judge_stall(outage: Outage, began: float, ended: float, events: Sequence[Record]) -> Verdict:
    """A stall must be called that, and must not hold up the commits."""
    commits = sorted(
        {event["outer_step"]: event["t"] for event in events if event["event"] == "sync_committed"}.values()
    )
    notes = [event for event in events if event["event"] == "note" and began <= event["t"] <= ended]
    noted = next((note["t"] for note in notes if "does not answer" in note["text"]), None)
    committed = next((t for t in commits if t > began), None)
    usual_s = median([later - earlier for earlier, later in pairwise(commits)] or [inf])
    reasons = [] if noted is not None else [f"{outage} was never detected"]
    # Buffers may hide a stall at first. Without a later commit, training was over.
    middle = (began + ended) / 2
    if ended - middle > _INTERVALS_IN_A_STALL * usual_s and next((t for t in commits if t > middle), ended) > ended:
        reasons.append(f"nothing was committed in the last {ended - middle:.0f} s of {outage}")
    strike = _outage_strike(
        outage,
        None if committed is None else round(committed - began, 3),
        {} if noted is None else {"detected": round(noted - began, 3)},
    )
    return Verdict(strikes=(strike,), unfinished=(), reasons=tuple(reasons))


def _outage_strike(outage: Outage, recovered_s: float | None, phases: Mapping[str, float]) -> Strike:
    return Strike(
        fault=str(outage), kind=outage.kind, replica=None, cause="", detail="", recovered_s=recovered_s, phases=phases
    )


Struck = Mapping[str, tuple[FaultSpec, Recovery]]


def _strike(fault: FaultSpec, recovery: Recovery) -> Strike:
    return Strike(
        fault=str(fault),
        kind=fault.kind,
        replica=fault.replica,
        cause=recovery.cause,
        detail=recovery.detail,
        recovered_s=None if recovery.recovered_s is None else round(recovery.recovered_s, 3),
        phases={name: round(after, 3) for name, after in recovery.phases().items()},
        survivor_wait_s=recovery.survivor_wait_s,
        outage_wait_s=recovery.outage_wait_s,
    )


def _fenced_strikes(
    planned: Mapping[str, FaultSpec], run_state: RunState, events: Sequence[Record]
) -> dict[str, Strike]:
    """The faults after which their replica was kept out of an average, before it was struck again."""
    fenced: dict[str, Strike] = {}
    for happened in run_state.faults:
        fault = planned.get(happened.spec)
        if fault is None or fault.kind not in FENCE_CAUSE_OF_KIND or happened.spec in fenced:
            continue
        began = happened.t
        until = min(
            (other.t for other in run_state.faults if other.replica == fault.replica and other.t > began), default=inf
        )
        replica_events = [event for event in events if event.get("replica") == fault.replica and event["t"] >= began]
        fence = next((event for event in replica_events if event["event"] == "fenced" and event["t"] < until), None)
        if fence is None:
            continue
        back = next((e["t"] for e in replica_events if e["event"] == "sync_committed" and e["t"] > fence["t"]), None)
        fenced[happened.spec] = Strike(
            fault=happened.spec,
            kind=fault.kind,
            replica=fault.replica,
            cause=fence["cause"],
            detail="",
            recovered_s=None if back is None else round(back - began, 3),
            phases={"kept out": round(fence["t"] - began, 3)},
        )
    return fenced


def _unfinished(plan: FaultPlan, struck: Struck, fenced: Mapping[str, Strike], run_state: RunState) -> tuple[str, ...]:
    """Return the unfinished recoveries. Only the last fault may be one: earlier faults left enough time."""
    last = str(plan.faults[-1]) if plan.faults else ""
    if run_state.status == "succeeded" and last in fenced and fenced[last].recovered_s is None:
        return (last,)
    if run_state.status != "succeeded" or last not in struck:
        return ()
    fault, recovery = struck[last]
    on_its_way = (
        recovery.t_first_step is None and recovery.t_failed_again is None and fault.replica not in run_state.retired
    )
    return (last,) if on_its_way else ()


def _check_end(plan: FaultPlan, run_state: RunState) -> Iterator[str]:
    if run_state.status != "succeeded":
        because = f" ({run_state.cause})" if run_state.cause else ""
        yield (
            f"the run is not succeeded but {run_state.status}{because}, at step {run_state.inner_step} of {plan.steps}"
        )
    elif run_state.inner_step != plan.steps:
        yield f"the run says that it succeeded at step {run_state.inner_step} of {plan.steps}"
    elif run_state.checkpoint is None or run_state.checkpoint.outer_step != run_state.outer_step:
        yield f"there is no checkpoint of the last outer step {run_state.outer_step}"


def _check_faults(planned: Mapping[str, FaultSpec], detected: Set[str], run_state: RunState) -> Iterator[str]:
    happened = [fault.spec for fault in run_state.faults]
    for text, fault in planned.items():
        if text not in happened:
            yield f"{text} did not happen"
        elif text not in detected and fault.kind not in HARMLESS:
            yield f"{text} was never detected"
        if happened.count(text) > 1:
            yield f"{text} happened {happened.count(text)} times"


def _check_recoveries(struck: Struck, unfinished: Sequence[str]) -> Iterator[str]:
    for text, (fault, recovery) in struck.items():
        expected = CAUSE_OF_KIND[fault.kind]
        if recovery.cause != expected:
            yield f"{text} was reported as {recovery.cause} ({recovery.detail}), not as {expected}"
        if recovery.t_failed_again is not None:
            yield f"replica {recovery.replica} failed again on its way back from {text}"
        elif recovery.t_first_step is None and text not in unfinished:
            yield f"replica {recovery.replica} did not come back from {text}"


def _check_fenced(fenced: Mapping[str, Strike], unfinished: Sequence[str]) -> Iterator[str]:
    for text, strike in fenced.items():
        expected = FENCE_CAUSE_OF_KIND[strike.kind]
        if strike.cause != expected:
            yield f"{text} was reported as {strike.cause}, not as {expected}"
        if strike.recovered_s is None and text not in unfinished:
            yield f"replica {strike.replica} did not come back from {text}"


def _unexplained_failures(struck: Struck, run_state: RunState) -> Iterator[str]:
    for recovery in run_state.recoveries:
        if recovery.fault not in struck or struck[recovery.fault][1] != recovery:
            yield f"replica {recovery.replica} failed without a fault: {recovery.cause} ({recovery.detail})"
    for replica, cause in sorted(run_state.retired.items()):
        yield f"replica {replica} was given up: {cause}"


def _unexplained_fences(run_state: RunState, events: Sequence[Record]) -> Iterator[str]:
    """A sync that is tried again may keep a replica out again, so one fault explains more than one."""
    for event in events:
        if event["event"] != "fenced":
            continue
        before = [
            fault.kind for fault in run_state.faults if fault.replica == event["replica"] and fault.t <= event["t"]
        ]
        if not before or before[-1] not in FENCE_CAUSE_OF_KIND:
            yield f"replica {event['replica']} was kept out of the average without a fault: {event['cause']}"
