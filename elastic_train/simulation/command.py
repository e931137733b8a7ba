"""`elastic-train simulate`: from what was asked to what is told."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import click

from elastic_train.config import ConfigError, RunConfig
from elastic_train.simulation import report
from elastic_train.simulation.assumed import assumed
from elastic_train.simulation.comparison import Question, compare, sized
from elastic_train.simulation.failures import FailureRates
from elastic_train.simulation.inputs import given
from elastic_train.simulation.measured import measured
from elastic_train.whole_file import write_atomically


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
    """Answers with the exit code. The arguments are those of `flags`; `durations` are inputs by their names."""
    if host_share + device_share > 1:
        raise ConfigError("--host_share and --device_share are parts of all failures: together at most 1")
    present = config.orchestrator.replicas * config.orchestrator.hosts_per_replica
    sizes = [sized(config, count) for count in hosts or (present,)]
    question = Question(
        wear=FailureRates(mtbf_hours=mtbf_hours, host_share=host_share, device_share=device_share),
        seconds=None if hours is None else 3600 * hours,
        checkpoint_every_s=checkpoint_every_s,
        jitter=jitter,
        seed=seed,
    )
    inputs = assumed(sizes[-1], link_gbit_s)
    if run_dir is not None:
        inputs = inputs.but(measured(run_dir))
    inputs = inputs.but(given(durations))
    for note in _left_out(config):
        click.echo(f"note: {note}", err=True)
    comparisons = [compare(size, inputs, question) for size in sizes]
    told = json.dumps(report.as_dict(comparisons, inputs, question, cost_per_hour))
    for line in [told] if as_json else report.lines(comparisons, inputs, question, cost_per_hour):
        click.echo(line)
    if out is not None:
        from elastic_train.simulation.picture import draw

        draw(comparisons, out / "simulation.png")
        write_atomically(out / "simulation.json", f"{told}\n".encode())
        click.echo(f"written to {out}: simulation.png and simulation.json", err=True)
    return 0


def _left_out(config: RunConfig) -> Iterator[str]:
    """What the config says and a simulation does not do."""
    if config.faults.at:
        yield "faults.at is left out; faults.every_s is not"
    if config.diloco.engine != "elastic":
        yield f'diloco.engine = "{config.diloco.engine}" is simulated as "elastic"'
