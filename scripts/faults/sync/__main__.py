"""Run one world and print its violations."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import click

from elastic_train.config import ConfigError, FaultSpec
from scripts.faults.sync.checks import violations_of
from scripts.faults.sync.spec import WorldSpec, fast_config
from scripts.faults.sync.world import World
from scripts.testbed.command_line import CONTEXT, FAILED, PASSED, main


@click.command(context_settings=CONTEXT)
@click.option("--replicas", default=3, show_default=True, type=click.IntRange(min=1), metavar="N")
@click.option("--ranks", default=1, show_default=True, type=click.IntRange(min=1), metavar="N", help="A replica's.")
@click.option("--steps", default=200, show_default=True, type=click.IntRange(min=1), metavar="N", help="Inner steps.")
@click.option("--fragments", default=1, show_default=True, type=click.IntRange(min=1), metavar="N")
@click.option("--overlap_steps", default=0, show_default=True, type=click.IntRange(min=0), metavar="N")
@click.option("--merge_alpha", default=0.0, show_default=True, type=float, metavar="A")
@click.option("--compression", default="none", show_default=True, metavar="NAME")
@click.option("--gradient_steps", type=click.IntRange(min=1), metavar="N", help="The steps that average gradients.")
@click.option("--fault", "faults", multiple=True, metavar="SLOT.RANK@OUTER_STEP/POINT:KIND")
@click.option("--lag_s", default=0.0, show_default=True, type=float, metavar="S", help="Delay of a kill.")
@click.option("--late", multiple=True, metavar="SLOT@OUTER_STEP", help="A slot that joins at this outer step.")
@click.option("--lighthouse_ends_at", type=int, metavar="OUTER_STEP")
@click.option("--folder", type=click.Path(path_type=Path, file_okay=False), help="[default: a temporary one]")
def world(
    replicas: int,
    ranks: int,
    steps: int,
    fragments: int,
    overlap_steps: int,
    merge_alpha: float,
    compression: str,
    gradient_steps: int | None,
    faults: tuple[str, ...],
    lag_s: float,
    late: tuple[str, ...],
    lighthouse_ends_at: int | None,
    folder: Path | None,
) -> int:
    """Run one world of replicas with unequal tokens, and check it against a computation in float64."""
    try:
        spec = WorldSpec(
            replicas=replicas,
            ranks=ranks,
            steps=steps,
            diloco=fast_config(
                averaging="gradients" if gradient_steps else "updates",
                gradient_steps=gradient_steps,
                fragments=fragments,
                overlap_steps=overlap_steps,
                merge_alpha=merge_alpha,
                compression=compression,
            ),
            tokens=tuple(100 * (slot + 1) for slot in range(replicas)),
            step_s=(0.004,) * replicas,
            faults=tuple(FaultSpec.parse(fault) for fault in faults),
            lag_s=lag_s,
            late={int(slot): int(step) for slot, _, step in (text.partition("@") for text in late)},
            lighthouse_ends_at=lighthouse_ends_at,
        )
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
    folder = folder or Path(tempfile.mkdtemp(prefix="world-"))
    result = World(spec, folder).run()
    violations = violations_of(spec, result)
    for end in result.ends:
        click.echo(f"ended: {end}")
    for reason in violations:
        click.echo(reason)
    click.echo(f"{'FAILED' if violations else 'passed'} in {result.wall_s:.1f} s; see {folder}")
    return FAILED if violations else PASSED


if __name__ == "__main__":
    sys.exit(main(world))
