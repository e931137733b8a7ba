"""Sums up the trials of a check."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Sequence
from typing import Any

from scripts.check_loops.trial import Trial

_MOST_REFUSED = 0.05
_MOST_MISSED = 0.2
"""Shares of the seeds. One more is allowed, so that chance does not fail a short check."""
_SHOWN_REASONS = 12


def summarize(trials: Sequence[Trial], planned: int) -> dict[str, Any]:
    """Return the check's JSON. Only seeds that agree count for the faults and the figures."""
    trials = sorted(trials, key=lambda trial: trial.recipe.seed)
    agreed, refused, failed = ([t for t in trials if t.verdict == name] for name in ("agreed", "refused", "failed"))
    missed = [trial for trial in agreed if trial.missed_faults]
    faults: Counter[str] = Counter(dict.fromkeys(("kills", "heals", "resizes", "resumes"), 0))
    for trial in agreed:
        faults.update(trial.outcome.counts())
    problems = {
        f"{len(failed)} of {len(trials)} seeds have failed": failed,
        f"{len(refused)} of {len(trials)} seeds were refused": len(refused) > 1 + _MOST_REFUSED * len(trials),
        f"{len(missed)} of {len(trials)} seeds have missed faults": len(missed) > 1 + _MOST_MISSED * len(trials),
        f"the check was stopped after {len(trials)} of {planned} seeds": len(trials) < planned,
    }
    return {
        "passed": not any(problems.values()),
        "problems": [text for text, is_present in problems.items() if is_present],
        "seeds": len(trials),
        "agreed": len(agreed),
        "agreed_through_all_faults": len(agreed) - len(missed),
        "refused": len(refused),
        "failed": len(failed),
        "faults": dict(faults),
        "compared_values": sum(trial.comparison.values for trial in agreed),
        **{name: _spread(agreed, name) for name in ("deviation", "tolerance", "tolerance_used")},
        "missed_faults": {str(trial.recipe.seed): trial.missed_faults for trial in missed},
        "refusals": [_details(trial) for trial in refused],
        "failures": [_details(trial) for trial in failed],
    }


def progress_line(trial: Trial) -> str:
    """Return the verdict on a seed, with its first reasons and its parts unless it agrees."""
    counts = ", ".join(f"{name} {count}" for name, count in trial.outcome.counts().items() if count) or "no faults"
    missed = f"; missed {', '.join(trial.missed_faults)}" if trial.missed_faults else ""
    line = f"seed {trial.recipe.seed} {trial.verdict} in {trial.duration_s:.0f} s ({counts}{missed})"
    if trial.verdict == "agreed":
        return f"{line}: within {trial.comparison.deviation:.1e}"
    return "\n    ".join([f"{line}:", *trial.reasons[:_SHOWN_REASONS], f"parts: {'; '.join(trial.recipe.names)}"])


def _spread(trials: Sequence[Trial], figure: str) -> dict[str, float]:
    by_seed = {trial.recipe.seed: getattr(trial.comparison, figure) for trial in trials}
    if not by_seed:
        return {}
    seed = max(by_seed, key=by_seed.__getitem__)
    return {"median": statistics.median(by_seed.values()), "largest": by_seed[seed], "seed_of_largest": seed}


def _details(trial: Trial) -> dict[str, Any]:
    return {
        "seed": trial.recipe.seed,
        "parts": trial.recipe.names,
        "played_faults": trial.outcome.played,
        "reasons": trial.reasons[:_SHOWN_REASONS],
        "reason_count": len(trial.reasons),
    }
