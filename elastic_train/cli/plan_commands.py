"""Commands for what comes before a run: does the machine have what it needs, what is to be applied, which settings."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

from elastic_train.cli.config_flags import FLAGS, FOLDER, ConfigCommand, given, load
from elastic_train.number_flags import FiniteFloat
from elastic_train.tools.simulation.flags import FLAGS as SIMULATION_FLAGS


class Jobs(click.ParamType[int | None]):
    """A number of runs, or None for as many as fit."""

    name = "jobs"

    def convert(self, value: str | int, param: click.Parameter | None, ctx: click.Context | None) -> int | None:
        return None if value == "auto" else int(click.IntRange(min=1)(value, param, ctx))


def _doctor(config: Path | None, as_json: bool, **flags: str | None) -> int:
    """Looks whether this machine, and the scheduler of CONFIG, have what a run needs.

    Each line is ok, a warning or an error, with what to do. Without CONFIG only warnings are told: of what somebody
    might need. Exit code 1: a run of CONFIG cannot succeed.
    """
    if config is None and any(text is not None for text in flags.values()):
        raise click.UsageError("flags change a CONFIG: name one")
    loaded = None if config is None else load(config, flags).config

    import json

    from elastic_train.tools.doctor import diagnosis
    from elastic_train.tools.doctor.finding import Level

    found = diagnosis.run_checks(diagnosis.checks_of(loaded))
    if loaded is None:
        found = diagnosis.without_config(found)
    if as_json:
        click.echo(json.dumps(diagnosis.as_dict(found, config)))
    else:
        for line in diagnosis.lines(found):
            click.echo(line)
    return 1 if diagnosis.count(found, Level.ERROR) else 0


def _manifests(config: Path, out: Path | None, **flags: str | None) -> int:
    """Writes what kubectl applies to run CONFIG in a Kubernetes cluster.

    The flags are those of `run`.
    """
    loaded = load(config, flags)

    from elastic_train.orchestrator.manifests import manifests, write
    from elastic_train.orchestrator.scheduler.kubernetes_yaml import to_yaml

    made = manifests(loaded.config, config.stem)
    if out is None:
        click.echo(to_yaml(made), nl=False)
        return 0
    for file in write(made, out):
        click.echo(file)
    return 0


def _simulate(config: Path, **given: Any) -> int:
    """Works out how a run of CONFIG would fare on a cluster that fails. It starts nothing.

    States, escalation and quorums follow the rules of a real run. How long things take is measured in a run (--from),
    given by a flag, or assumed, and shown with the result. Beside it stand two other ways to train, under the same
    failures. docs/simulation.md says what all of it means.

    S are seconds, or a range of them in which all are equally likely, as in 60:1800.
    """
    wishes = {flag.name: given.pop(flag.name) for flag in SIMULATION_FLAGS}
    loaded = load(config, given)

    from elastic_train.tools.simulation.simulate import simulate

    return simulate(loaded.config, **wishes)


def _sweep(
    config: Path, out: Path | None, jobs: int | None, tolerance: float, as_json: bool, **flags: str | None
) -> int:
    """Trains CONFIG with one setting after the other, and says which to take.

    Each key of the config is a flag, as in `run`, and may have several values, parted by commas: every combination is
    a run of its own. Commas inside quotes, brackets and braces part nothing. Sweep debug.seed as well, to see how much
    of a difference is chance.

    The same command goes on with a sweep that was interrupted, and runs again what has failed.
    """
    from elastic_train.tools.sweep.grid import make_grid

    grid = make_grid(config, given(flags), os.environ)

    from elastic_train.tools.sweep.sweep_command import sweep

    return sweep(grid, out=out, jobs=jobs, tolerance=tolerance, as_json=as_json)


COMMANDS = (
    ConfigCommand(
        "doctor",
        callback=_doctor,
        help=_doctor.__doc__,
        short_help="Looks whether this machine has what a run needs.",
        params=[
            click.Argument(["config"], type=FOLDER, required=False),
            click.Option(["--json", "as_json"], is_flag=True, help="Print one JSON object."),
            *FLAGS,
        ],
    ),
    ConfigCommand(
        "manifests",
        callback=_manifests,
        help=_manifests.__doc__,
        short_help="Writes what kubectl applies to run it in a cluster.",
        params=[
            click.Argument(["config"], type=FOLDER),
            click.Option(
                ["--out"], type=FOLDER, metavar="DIR", help="Folder for one file per object. [default: print them all]"
            ),
            *FLAGS,
        ],
    ),
    ConfigCommand(
        "simulate",
        callback=_simulate,
        help=_simulate.__doc__,
        short_help="Works out how it would fare on a cluster that fails.",
        params=[click.Argument(["config"], type=FOLDER), *SIMULATION_FLAGS, *FLAGS],
    ),
    ConfigCommand(
        "sweep",
        callback=_sweep,
        help=_sweep.__doc__,
        short_help="Tries several settings and says which to take.",
        params=[
            click.Argument(["config"], type=FOLDER),
            click.Option(
                ["--out"],
                type=FOLDER,
                metavar="DIR",
                help="Folder of the sweep. [default: under job.dump_folder, the same for the same sweep]",
            ),
            click.Option(
                ["--jobs"],
                type=Jobs(),
                default="1",
                show_default=True,
                metavar="N",
                help="Runs at a time; auto: as many as there are cores and memory for. They disturb each other's times "
                "if they share cores or a network.",
            ),
            click.Option(
                ["--tolerance"],
                type=FiniteFloat(min=0, max=1),
                default=0.005,
                show_default=True,
                metavar="PART",
                help="By what part of the lowest loss another may be higher and count as equal.",
            ),
            click.Option(["--json", "as_json"], is_flag=True, help="Print one JSON object."),
            *FLAGS,
        ],
    ),
)
