"""Commands that prepare a run: check the machine, write manifests, simulate, sweep."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click

from elastic_train.cli.config_flags import ConfigCommand, given_flags, length_finder, load
from elastic_train.cli.console import ignore_write_errors
from elastic_train.cli.path_arguments import CONFIG, FOLDER, FOLDER_OR_URL, resolve_path
from elastic_train.cli.train_commands import keys_left_open, load_named, overriding_keys
from elastic_train.config import RunConfig
from elastic_train.config.errors import note_lines
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.number_flags import FiniteFloat
from elastic_train.storage.store_path import is_url, location
from elastic_train.tools.doctor.device_check import CHECKS
from elastic_train.tools.simulation.flags import FLAGS as SIMULATION_FLAGS


class Jobs(click.ParamType[int | None]):
    """A number of runs, or None for as many as fit."""

    name = "jobs"

    def convert(self, value: str | int, param: click.Parameter | None, ctx: click.Context | None) -> int | None:
        return None if value == "auto" else int(click.IntRange(min=1)(value, param, ctx))


@click.command("doctor", cls=ConfigCommand, short_help="Check that this machine can run a config.")
@click.argument("config", type=CONFIG, required=False)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON object: config, errors, warnings and findings (check, level, text, remedy).",
)
def _doctor(config: Path | None, as_json: bool, **flags: str | None) -> int:
    """Check that this machine and the scheduler can run CONFIG.

    Each line is ok, a warning or an error, with advice. Without CONFIG, anything that a run might miss is only a
    warning. Exit code 1: a run of CONFIG cannot succeed.
    """
    loaded = _optional_config(config, flags)

    import json

    from elastic_train.tools.doctor import diagnosis
    from elastic_train.tools.doctor.finding import Level

    findings = diagnosis.run_checks(diagnosis.checks_of(loaded))
    if loaded is None:
        findings = diagnosis.without_config(findings)
    if as_json:
        click.echo(json.dumps(diagnosis.as_dict(findings, config)))
    else:
        for line in diagnosis.lines(findings):
            click.echo(line)
    return 1 if diagnosis.count(findings, Level.ERROR) else 0


@click.command("check-device", cls=ConfigCommand, short_help="Train, sync and recover on this machine's accelerators.")
@click.argument("config", type=CONFIG, required=False)
@click.option(
    "--out",
    type=FOLDER,
    default="check-device.json",
    show_default=True,
    metavar="FILE",
    help="The report. It replaces an earlier report, and no other file.",
)
@click.option(
    "--only",
    type=click.Choice(("machine", *CHECKS)),
    multiple=True,
    metavar="CHECK",
    help="A check to run; name as many as you want. [default: all]",
)
@click.option(
    "--mib",
    type=click.IntRange(min=1),
    metavar="N",
    help="Size of the state whose sync and transfer are timed. [default: 256, or 8 times diloco.bucket_mb if more]",
)
@click.option(
    "--hold_s",
    type=FiniteFloat(min=0),
    metavar="S",
    help="How long survival trains on after its last kill. [default: 300 on accelerators, else 0]",
)
@click.option(
    "--timeout_s",
    type=FiniteFloat(min=0, min_open=True, max=1_000_000),
    metavar="S",
    help="Time limit of each check, and of each half of speed. [default: 1800 for a real run, else 300]",
)
@click.option("--json", "as_json", is_flag=True, help="Print the report too, as one line.")
def _check_device(
    config: Path | None,
    out: Path,
    only: tuple[str, ...],
    mib: int | None,
    hold_s: float | None,
    timeout_s: float | None,
    as_json: bool,
    **flags: str | None,
) -> int:
    """Train, sync and recover on all accelerators of this machine, or on its CPU, and write a report that you can send.

    \b
    machine       doctor finds no error in libraries, accelerators, their compute mode and limits; it always runs
    codecs        codecs, outer step, CONFIG's isotropic updates and the state's hash give the same bits as on the CPU
    reduce_gloo   the accelerators average through host memory
    reduce_nccl   the same by NCCL or RCCL
    publication   a snapshot is copied correctly beside a busy stream
    transfer      a joiner that fetches a snapshot has its donor's state
    channel       the same by process groups, from each accelerator to the next
    model         CONFIG's model trains in its layout; its peak memory is compared with the dry run's estimate
    two_replicas  if one replica fills the host: the same with two of half its ranks and layers, which exchange
    speed         the model's tokens/s and MFU, beside those of plain torchtitan on the same accelerators
    survival      one of three small replicas is killed several times, and the others train on

    The checks average as CONFIG does: with its way of averaging, backend, overlap, compression and bucket size.

    Run it on an idle host of the kind that will train. It trains on the embedded corpus, and touches neither your data
    nor your scheduler. A check that fails, crashes or hangs stops no other. Exit code 1: one has failed.

    The report has versions, the machine, each check's figures, and the last log lines of a failed check. Credentials
    are hidden in it, but host names and paths are not: read it before you send it.
    """
    loaded = _optional_config(config, flags)

    import json

    from elastic_train.tools.doctor.device_check.report import is_replaceable
    from elastic_train.tools.doctor.device_check.sequence import DeviceCheckOptions, check_device

    if not is_replaceable(out):
        raise click.UsageError(f"--out {out} exists, and is no earlier report: name another file")
    ignore_write_errors()
    say = partial(click.echo, err=as_json)
    options = DeviceCheckOptions(out=out, only=only, mib=mib, hold_s=hold_s, timeout_s=timeout_s)
    report = check_device(loaded, options, say)
    say(f"{', '.join(report['failed']) or 'nothing'} failed; the report is {out}")
    if as_json:
        click.echo(json.dumps(report))
    return 1 if report["failed"] else 0


def _optional_config(config: Path | None, flags: Mapping[str, str | None]) -> RunConfig | None:
    if config is None and any(text is not None for text in flags.values()):
        raise click.UsageError("flags change a CONFIG: name one")
    return None if config is None else load(config, flags).config


@click.command("manifests", cls=ConfigCommand, short_help="Write the Kubernetes manifests for a config.")
@click.argument("config", type=CONFIG, required=False)
@click.option("--out", type=FOLDER, metavar="DIR", help="Folder for one file per object. [default: print them all]")
@click.option(
    "--resume",
    metavar="DIR",
    help="Go on from a run or from one of its checkpoints, as with run. Give the path that pods see.",
)
@click.option(
    "--monitoring_namespace",
    default="monitoring",
    show_default=True,
    metavar="NAME",
    help="With dashboard.enable: the namespace whose pods may scrape the metrics.",
)
@click.option(
    "--create_namespace",
    is_flag=True,
    help="Write the Namespace too. `kubectl delete -f` then deletes all that is in it.",
)
@click.option("--existing_namespace", is_flag=True, help="Leave out the Namespace, which is the default.")
def _manifests(
    config: Path | None,
    out: Path | None,
    resume: str | None,
    monitoring_namespace: str,
    create_namespace: bool,
    existing_namespace: bool,
    **flags: str | None,
) -> int:
    """Write the Kubernetes manifests that run CONFIG, for kubectl apply.

    The flags are those of `run`. A controller that is evicted resumes from the newest checkpoint.

    With --resume and without CONFIG, continue with that run's own config, which this machine must see.
    """
    if resume is not None and is_url(resume):
        resume = str(FOLDER_OR_URL.convert(resume, None, None))
    loaded, name = load_named(config, None if resume is None else location(resume), flags, length_finder("job"))

    from elastic_train.observe.terminal import printable
    from elastic_train.orchestrator.scheduler.kubernetes.manifests import manifest_notes, manifests, write
    from elastic_train.orchestrator.scheduler.kubernetes.objects import to_yaml

    objects = manifests(
        loaded.config,
        name,
        resume=resume,
        left_open=keys_left_open(loaded, resumes=resume is not None),
        overriding=overriding_keys(flags, resumes=resume is not None),
        code=loaded.code,
        monitoring_namespace=monitoring_namespace,
        with_namespace=create_namespace and not existing_namespace,
    )
    for line in note_lines((*loaded.notes, *manifest_notes(loaded.config, loaded.code))):
        click.echo(printable(line), err=True)
    if out is None:
        click.echo(to_yaml(objects), nl=False)
        return 0
    for file in write(objects, out):
        click.echo(file)
    return 0


@click.command(
    "simulate",
    cls=ConfigCommand,
    short_help="Simulate a run on a cluster with failures.",
    params=[click.Argument(["config"], type=CONFIG), *SIMULATION_FLAGS],
)
def _simulate(config: Path, **flags: Any) -> int:
    """Simulate a run of CONFIG on a cluster with failures. Nothing is started.

    Replicas sync and restart by the rules of a real run. Durations are measured in a run (--from), given by a flag, or
    assumed as in the dry run; the result lists them. DiLoCo, averaged gradients and two baselines get the same
    failures, and the result says which diloco.averaging to take. See docs/tuning.md.

    S is a number of seconds, or a uniform range such as 60:1800.
    """
    options = {flag.name: flags.pop(flag.name) for flag in SIMULATION_FLAGS}
    options = {name: resolve_path(value) if isinstance(value, Path) else value for name, value in options.items()}
    loaded = load(config, flags, find_length=length_finder("run"))
    if loaded.config.training.steps == OPEN_LENGTH and options["hours"] is None:
        raise click.UsageError("only the script knows its length: give --training.steps or --hours")
    if loaded.config.job.script:
        click.echo("note: a script's model is unknown, so what is assumed fits a toy: give your own times", err=True)

    from elastic_train.tools.simulation.simulate import simulate

    return simulate(loaded.config, **options)


@click.command("sweep", cls=ConfigCommand, short_help="Train with several settings and recommend one.")
@click.argument("config", type=CONFIG)
@click.option(
    "--out",
    type=FOLDER,
    metavar="DIR",
    help="Folder of the sweep. [default: under job.dump_folder, the same for the same sweep]",
)
@click.option(
    "--jobs",
    type=Jobs(),
    default="1",
    show_default=True,
    metavar="N",
    help="Runs at a time; auto: as many as there are cores and memory for. They disturb each other's times "
    "if they share cores or a network.",
)
@click.option(
    "--tolerance",
    type=FiniteFloat(min=0, max=1),
    default=0.005,
    show_default=True,
    metavar="FRACTION",
    help="Losses within this fraction of the lowest count as equal; for a loss of your own, of its range in a run.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def _sweep(
    config: Path, out: Path | None, jobs: int | None, tolerance: float, as_json: bool, **flags: str | None
) -> int:
    """Run a grid search over settings of CONFIG, and recommend one.

    Each config key is a flag, as in `run`, and may have several comma-separated values. CONFIG may list them too, as in
    sync_every = [10, 50]. Every combination is a separate run. Commas inside quotes, brackets and braces do not
    separate values. Sweep debug.seed as well, to see how much of a difference is noise.

    Repeat the command to resume an interrupted sweep and retry its failed runs. Exit code 1: a run has failed.
    """
    from elastic_train.tools.sweep.grid import make_grid

    ignore_write_errors()
    grid = make_grid(config, given_flags(flags), os.environ)

    from elastic_train.tools.sweep.sweep_command import sweep

    return sweep(grid, out=out, jobs=jobs, tolerance=tolerance, as_json=as_json)


COMMANDS = (_doctor, _check_device, _manifests, _simulate, _sweep)
