"""Medians and worst cases over many recoveries."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from elastic_train.observe.report.figures import Spread, spread, spreads
from scripts.faults.check_run import Strike


def phases(strikes: Sequence[Strike]) -> dict[str, Spread]:
    """Seconds from the fault to each milestone, over the recoveries that reached it, the earliest milestone first."""
    return spreads([strike.phases for strike in strikes])


def by_kind(strikes: Sequence[Strike]) -> dict[str, dict[str, Any]]:
    """For each kind of fault: how many there were, how many were recovered from, and in what time."""
    figures: dict[str, dict[str, Any]] = {}
    for kind in sorted({strike.kind for strike in strikes}):
        of_kind = [strike for strike in strikes if strike.kind == kind]
        figures[kind] = {
            "count": len(of_kind),
            "recovered": sum(strike.recovered_s is not None for strike in of_kind),
            **asdict(spread(strike.recovered_s for strike in of_kind)),
            "phases": {name: measured.median_s for name, measured in phases(of_kind).items()},
        }
    return figures


def recovery_figures(strikes: Sequence[Strike]) -> dict[str, Any]:
    """Return the recovery times and the survivors' waits."""
    at_return = spread(strike.survivor_wait_s for strike in strikes)
    in_outage = spread(strike.outage_wait_s for strike in strikes)
    return {
        **asdict(spread(strike.recovered_s for strike in strikes)),
        "survivor_wait_median_s": at_return.median_s,
        "survivor_wait_worst_s": at_return.worst_s,
        "survivor_outage_wait_worst_s": in_outage.worst_s,
        "phases": {name: asdict(measured) for name, measured in phases(strikes).items()},
    }
