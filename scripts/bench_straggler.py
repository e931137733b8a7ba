"""Measure what one slow or hung replica of four costs the others, with and without ``diloco.grace_s``.

The replicas run the real outer sync (``scripts/faults/sync``). Their inner steps only wait, so two cores suffice.
"""

from __future__ import annotations

import json
import tempfile
from dataclasses import replace
from pathlib import Path

import click

from scripts.faults.sync.checks import violations_of
from scripts.faults.sync.families import GRACE, slowed
from scripts.faults.sync.spec import Outage, WorldSpec, fast_config
from scripts.faults.sync.world import World
from scripts.testbed.command_line import CONTEXT, FAILED, JSON, PASSED, main

_STRAGGLER = 3
_SLOWER = 5
_SYNC_EVERY = 20
_GOAL = 0.95

_SECONDS = click.FloatRange(min=0, min_open=True)


@click.command(context_settings=CONTEXT)
@click.option("--syncs", default=30, show_default=True, type=click.IntRange(min=6), metavar="N", help="Of each run.")
@click.option("--step_s", default=0.05, show_default=True, type=_SECONDS, metavar="S", help="A healthy inner step.")
@click.option("--grace_s", default=0.4, show_default=True, type=_SECONDS, metavar="S")
@click.option("--hang_s", default=20.0, show_default=True, type=_SECONDS, metavar="S", help="Length of the hang.")
@click.option("--only_grace", is_flag=True, help="Leave out the slow and the hung run without a window.")
@JSON
def bench(syncs: int, step_s: float, grace_s: float, hang_s: float, only_grace: bool, as_json: bool) -> int:
    """Print the others' speed from the first commit on, as a ratio to a healthy run without a window."""
    healthy = replace(
        GRACE,
        steps=syncs * _SYNC_EVERY,
        step_s=(step_s,) * GRACE.replicas,
        diloco=fast_config(sync_every=_SYNC_EVERY, timeout_s=30.0, quorum_timeout_s=3600.0),
        stall_s=60.0,
        bound_s=3600.0,
    )
    hang = Outage(hung=frozenset({_STRAGGLER}), outer_steps=syncs, longest_s=hang_s)
    cases = {"slow": slowed(healthy, _STRAGGLER, _SLOWER), "hung": replace(healthy, outages=(hang,))}
    window = replace(healthy.diloco, grace_s=grace_s)
    specs = {f"{name}_with_grace": replace(spec, diloco=window) for name, spec in {"healthy": healthy, **cases}.items()}
    if not only_grace:
        specs |= {f"{name}_without_grace": spec for name, spec in cases.items()}
    usual, _ = _measure(healthy)
    measured = {}
    for name, spec in specs.items():
        speed, counted = _measure(spec)
        measured[name] = {"speed": round(speed / usual, 3), "syncs_with_the_straggler": counted}
        click.echo(f"{name}: {measured[name]}")
    if as_json:
        click.echo(json.dumps({"syncs": syncs, "step_s": step_s, "grace_s": grace_s, "hang_s": hang_s, **measured}))
    return PASSED if all(measured[f"{name}_with_grace"]["speed"] >= _GOAL for name in cases) else FAILED


def _measure(spec: WorldSpec) -> tuple[float, int]:
    """Return the others' inner steps per second, and the number of syncs that had tokens of the straggler."""
    with tempfile.TemporaryDirectory() as folder:
        account = World(spec, Path(folder)).run()
    if problems := violations_of(spec, account):
        raise click.ClickException(problems[0])
    commits = {slot: [e for e in events if e["event"] == "sync_committed"] for slot, events in account.events.items()}
    counted = sum(bool(commit["tokens"]) for commit in commits.pop(_STRAGGLER))
    return sum((log[-1]["steps"] - log[0]["steps"]) / (log[-1]["t"] - log[0]["t"]) for log in commits.values()), counted


if __name__ == "__main__":
    main(bench)
