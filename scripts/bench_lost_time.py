"""Account for the time that a soak has lost, from its event logs."""

from __future__ import annotations

import json
from pathlib import Path

import click
from rich.table import Table

from elastic_train.events import read_all
from scripts.benchmarks.lost_time import lost_time, seconds_per_token
from scripts.testbed.command_line import CONTEXT, JSON, PASSED, main, show_table


@click.command(context_settings=CONTEXT)
@click.argument("folder", type=click.Path(path_type=Path, exists=True, file_okay=False))
@JSON
def bench_lost_time(folder: Path, as_json: bool) -> int:
    """Show where the replica-seconds went that the soak in FOLDER lost against its run without faults.

    \b
    lost          replica-seconds by kind of fault and phase, and the number of faults
    efficiency    what remains of the replicas' time, up to their last commits
    ceiling       the same if only the steps that died and the hang timeouts were lost

    Exit code 0; 2: wrong use.
    """
    logs = [read_all(path) for path in folder.glob("struck*/events.jsonl")]
    if not logs:
        raise click.UsageError(f"{folder} is not the --out of a soak")
    lost = lost_time(logs, seconds_per_token(read_all(folder / "calm" / "events.jsonl")))
    if as_json:
        figures = {"lost": lost.seconds, "faults": lost.faults, "efficiency": lost.efficiency, "ceiling": lost.ceiling}
        click.echo(json.dumps(figures))
        return PASSED
    table = Table("fault", "phase", "replica-seconds", "share", box=None)
    for kind, phases in lost.seconds.items():
        for phase, value in phases.items():
            table.add_row(f"{lost.faults.get(kind, '')} {kind}", phase, f"{value:.1f}", f"{value / lost.total_s:.2%}")
    show_table(table)
    click.echo(f"efficiency {lost.efficiency:.3f}, ceiling {lost.ceiling:.3f}")
    return PASSED


if __name__ == "__main__":
    main(bench_lost_time)
