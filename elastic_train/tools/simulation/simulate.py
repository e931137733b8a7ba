"""`elastic-train simulate`: run the comparisons and print them as tables or JSON."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from elastic_train.config import ConfigError, RunConfig
from elastic_train.config.engines import engines_text
from elastic_train.observe import messages
from elastic_train.storage.atomic_file import write_atomically
from elastic_train.storage.line_file import to_json_value
from elastic_train.tools.planning.averaging import LEAST_SPEED, RULE, chosen_averaging
from elastic_train.tools.simulation.comparison import GRADIENTS, LOCKSTEP, RELOAD, Comparison, Scenario, compare, sized
from elastic_train.tools.simulation.failure_rates import FailureRates
from elastic_train.tools.simulation.inputs import Inputs, given, inputs_of
from elastic_train.tools.simulation.measured import measured
from elastic_train.tools.simulation.outcome import Outcome

_COLUMNS = ("", "efficiency", "useful", "replicas", "syncs or checkpoints", "tokens", "wasted GPU time")
_DECIDING = ("step_s", "sync_s", "exchange_s")


def simulate(
    config: RunConfig,
    *,
    hosts: tuple[int, ...] | None,
    hours: float | None,
    run_dir: Path | None,
    mtbf_hours: float,
    host_share: float,
    device_share: float,
    link_gbit_s: float,
    jitter: float,
    checkpoint_every_s: float | None,
    cost_per_hour: float | None,
    seed: int,
    as_json: bool,
    out: Path | None,
    **durations: str | None,
) -> int:
    """Return the exit code. The arguments are those of `flags`; `durations` are inputs by their names."""
    if host_share + device_share > 1:
        raise ConfigError("--host_share and --device_share are parts of all failures: together at most 1")
    present = config.orchestrator.replicas * config.orchestrator.hosts_per_replica
    sizes = [sized(config, count) for count in hosts or (present,)]
    scenario = Scenario(
        rates=FailureRates(mtbf_hours=mtbf_hours, host_share=host_share, device_share=device_share),
        link_gbit_s=link_gbit_s,
        seconds=None if hours is None else 3600 * hours,
        checkpoint_every_s=checkpoint_every_s,
        jitter=jitter,
        seed=seed,
    )
    known = ({} if run_dir is None else measured(run_dir)) | given(durations)
    for note in _left_out(config):
        click.echo(f"note: {note}", err=True)
    comparisons = [compare(size, inputs_of(size, link_gbit_s, known), scenario) for size in sizes]
    if config.diloco.constant_batch and any(map(_loses_by_waiting, comparisons)):
        click.echo(
            "note: averaged gradients wait while survivors train a missing replica's micro-batches: try more and "
            "smaller ones, or --diloco.constant_batch false",
            err=True,
        )
    json_text = json.dumps(as_dict(comparisons, scenario, cost_per_hour))
    for line in [json_text] if as_json else lines(comparisons, scenario, cost_per_hour):
        click.echo(line)
    if out is not None:
        from elastic_train.tools.simulation.chart import draw

        draw(comparisons, out / "simulation.png")
        write_atomically(out / "simulation.json", f"{json_text}\n".encode())
        click.echo(f"written to {out}: simulation.png and simulation.json", err=True)
    return 0


def lines(comparisons: Sequence[Comparison], scenario: Scenario, cost_per_hour: float | None) -> Iterator[str]:
    """Yield the inputs of the last cluster size, then a table for each size."""
    durations = comparisons[-1].inputs.by_name()
    widest = max(len(str(duration)) for duration in durations.values())
    yield "inputs, as --help explains them:"
    for name, duration in durations.items():
        yield f"  {name:<19}  {duration!s:<{widest}}  {duration.source}"
    if scenario.jitter:
        yield f"  a replica's steps differ by {scenario.jitter:.1%} from each other (standard deviation)"
    yield f"  {_rates_text(scenario)}"
    for comparison in comparisons:
        yield ""
        yield from _table(comparison, cost_per_hour)
        if own := [f"{name} {d}" for name, d in comparison.inputs.by_name().items() if d != durations[name]]:
            yield f"  other inputs at this size: {', '.join(own)}"
        yield f"  {_choice_text(comparison)}"
    yield ""
    yield f"the rule: {RULE}"
    if guessed := [name for name in _DECIDING if durations[name].source.startswith("assumed")]:
        advice = "give --link_gbit_s, your own times, or --from a run that has them"
        yield f"the choice rests on assumed {', '.join(guessed)}: {advice}"
    yield "efficiency: the share of GPU time in training steps; useful: in steps that are in the model at the end"
    yield f'"{LOCKSTEP}" and "{RELOAD}" are data parallel training, with torchft and without'


def as_dict(comparisons: Sequence[Comparison], scenario: Scenario, cost_per_hour: float | None) -> dict[str, Any]:
    """Return inputs and results as strict JSON values."""
    result: dict[str, Any] = to_json_value(
        {
            "inputs": _inputs(comparisons[-1].inputs),
            "mtbf_hours": scenario.rates.mtbf_hours,
            "host_share": scenario.rates.host_share,
            "device_share": scenario.rates.device_share,
            "jitter": scenario.jitter,
            "seed": scenario.seed,
            "sizes": [
                {
                    "hosts": comparison.hosts,
                    "replicas": comparison.replicas,
                    "accelerators": comparison.accelerators,
                    "checkpoint_every_s": comparison.checkpoint_every_s,
                    "inputs": _inputs(comparison.inputs),
                    "choice": {
                        "averaging": comparison.averaging,
                        "speed": comparison.speed,
                        "least_speed": LEAST_SPEED,
                        "reason": _choice_text(comparison),
                    },
                    "ways": {
                        method: _outcome(outcome, comparison.accelerators, cost_per_hour)
                        for method, outcome in comparison.outcomes.items()
                    },
                }
                for comparison in comparisons
            ],
        }
    )
    return result


def _inputs(inputs: Inputs) -> dict[str, Any]:
    return {
        name: {"mean_s": duration.mean, "least_s": duration.least, "most_s": duration.most, "source": duration.source}
        for name, duration in inputs.by_name().items()
    }


def wasted_hours(outcome: Outcome, accelerators: int) -> float:
    """Accelerator hours that left nothing in the model."""
    return (1 - outcome.useful) * accelerators * outcome.seconds / 3600


def _choice_text(comparison: Comparison) -> str:
    if comparison.speed is None:
        return "no choice of diloco.averaging: DiLoCo finished no sync in this time"
    shares = comparison.ours(GRADIENTS).shares
    choice = (
        f'take diloco.averaging = "{comparison.averaging}": averaged gradients train {comparison.speed:.1%} of '
        f"DiLoCo's tokens a second; {shares['sync']:.1%} of their time is the all-reduce, {shares['wait']:.1%} waiting"
    )
    if (planned := chosen_averaging(comparison.dry_run_speed)) == comparison.averaging:
        return choice
    return (
        f'{choice}. The dry run\'s estimate for this link is {comparison.dry_run_speed:.1%}, and so "{planned}": it '
        "leaves out failures, waiting, the run's last interval, and times that were given or measured"
    )


def _loses_by_waiting(comparison: Comparison) -> bool:
    """Return whether failures, more than the links, may have decided against averaged gradients."""
    outcome = comparison.ours(GRADIENTS)
    return comparison.averaging == "updates" and outcome.failures > 0 and outcome.spent["wait"] > outcome.spent["sync"]


def _rates_text(scenario: Scenario) -> str:
    rates = scenario.rates
    if rates.mtbf_hours <= 0:
        return "hosts do not fail by themselves"
    return (
        f"each host fails once in {rates.mtbf_hours:,g} h on average: the host itself {rates.host_share:.0%}, a "
        f"GPU {rates.device_share:.0%}, else a process"
    )


def _table(comparison: Comparison, cost_per_hour: float | None) -> Iterator[str]:
    outcomes = comparison.outcomes
    first = next(iter(outcomes.values()))
    saved = comparison.checkpoint_every_s
    checkpoints = "never" if math.isinf(saved) else f"every {messages.seconds(saved)}"
    yield (
        f"{comparison.hosts:,} hosts, {comparison.replicas:,} replicas, {comparison.accelerators:,} GPUs, "
        f"{messages.seconds(first.seconds)}; {first.failures:,} failures; checkpoints {checkpoints}"
    )
    method_rows = [
        _row(method, outcome, comparison.accelerators, cost_per_hour) for method, outcome in outcomes.items()
    ]
    rows = [_COLUMNS, *method_rows]
    widths = [max(len(row[column]) for row in rows) for column in range(len(_COLUMNS))]
    for row in rows:
        name, *cells = row
        yield "  " + "  ".join([name.ljust(widths[0]), *(c.rjust(w) for c, w in zip(cells, widths[1:], strict=True))])
    for method, outcome in outcomes.items():
        if outcome.retired:
            yield f"  {method}: {outcome.retired:,} replicas were dropped for the rest of the run"
        if outcome.end:
            yield f"  {method} ended early: {outcome.end}"


def _row(method: str, outcome: Outcome, accelerators: int, cost_per_hour: float | None) -> tuple[str, ...]:
    wasted = wasted_hours(outcome, accelerators)
    cost = "" if cost_per_hour is None else f", costs {wasted * cost_per_hour:,.0f}"
    return (
        method,
        f"{outcome.efficiency:.1%}",
        f"{outcome.useful:.1%}",
        _participants(outcome),
        f"{outcome.commits:,}",
        _short(outcome.tokens),
        f"{wasted:,.1f} h{cost}",
    )


def _participants(outcome: Outcome) -> str:
    if outcome.fewest == outcome.most:
        return f"{outcome.most:,}"
    return f"{outcome.fewest:,} to {outcome.most:,}, mean {outcome.mean:,.1f}"


def _short(count: float) -> str:
    """Abbreviate a token count: `67.1 B`."""
    for unit in ("", " k", " M", " B"):
        if count < 1000:
            return f"{count:.1f}{unit}" if unit else f"{count:.0f}"
        count /= 1000
    return f"{count:,.1f} T"


def _outcome(outcome: Outcome, accelerators: int, cost_per_hour: float | None) -> dict[str, Any]:
    wasted = wasted_hours(outcome, accelerators)
    return {
        "seconds": outcome.seconds,
        "efficiency": outcome.efficiency,
        "useful": outcome.useful,
        "shares": outcome.shares,
        "participants": {
            "min": outcome.fewest,
            "mean": outcome.mean,
            "max": outcome.most,
            "changes": outcome.participants,
        },
        "commits": outcome.commits,
        "steps": outcome.steps,
        "tokens": outcome.tokens,
        "tokens_per_minute": 60 * outcome.tokens / outcome.seconds if outcome.seconds else 0.0,
        "failures": outcome.failures,
        "retired": outcome.retired,
        "end": outcome.end,
        "wasted_accelerator_hours": wasted,
        "wasted_cost": None if cost_per_hour is None else wasted * cost_per_hour,
    }


def _left_out(config: RunConfig) -> Iterator[str]:
    """Yield a note for each setting that the simulation ignores."""
    if config.faults.at:
        yield "faults.at is left out; faults.every_s is not"
    if not config.diloco.traits.is_modelled:
        modelled = engines_text(lambda traits: traits.is_modelled)
        yield f'diloco.engine = "{config.diloco.engine}" is simulated as {modelled}'
