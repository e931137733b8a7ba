"""Commands that train: here, or with the controller as a job."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from elastic_train.cli.config_flags import FLAGS, FOLDER, PROGRAM, ConfigCommand, load
from elastic_train.cli.model_commands import write_weights
from elastic_train.config import EnvironmentProblem, Loaded, RunConfig, load_config
from elastic_train.process_setup import stderr_to

if TYPE_CHECKING:
    from elastic_train.observe.live import LiveView

INTERRUPTED = 130


def _run(config: Path, run_dir: Path | None, resume: Path | None, dry_run: bool, **flags: str | None) -> int:
    """Train a model from CONFIG, a TOML file.

    Each config key is also a flag that overrides the file. Its value is TOML, or a bare word for a string.
    """
    loaded = load(config, flags)
    return _show_plan(loaded) if dry_run else _train(loaded, config.stem, run_dir, resume)


def _submit(config: Path, run_dir: Path | None, resume: Path | None, only_print: bool, **flags: str | None) -> int:
    """Train a model from CONFIG, a TOML file, with the controller in a SLURM job.

    Needs scheduler.kind = "slurm". The controller submits the replicas' jobs, and shuts the run down gracefully before
    its time limit. It is then requeued, and resumes from the newest checkpoint.
    """
    loaded = load(config, flags)

    from elastic_train.orchestrator import submit

    if only_print:
        click.echo(submit.describe(loaded.config, name=config.stem, run_dir=run_dir, resume=resume), nl=False)
        return 0
    job, folder = submit.submit(loaded.config, name=config.stem, run_dir=run_dir, resume=resume)
    for note in loaded.notes:
        click.echo(note)
    click.echo(f"job {job}: the run's folder is {folder}")
    return 0


@click.command("controller-job", hidden=True)
@click.argument("config", type=FOLDER)
@click.option("--run_dir", type=FOLDER, required=True)
@click.option("--resume", type=FOLDER)
def controller_job(config: Path, run_dir: Path, resume: Path | None) -> int:
    """Train inside the job that `submit` submitted, again after each requeue."""
    loaded = load_config(config, {}, os.environ)

    from elastic_train.orchestrator.submit import TimeLimit, next_job_run, queue_again

    limit = TimeLimit()
    limit.listen()
    job_run = next_job_run(run_dir, resume, loaded.config.checkpoint.folder)
    code = _train(loaded, config.stem, job_run.run_dir, job_run.resume)
    if code == INTERRUPTED and limit.is_over():
        click.echo(queue_again(loaded.config, job_run))
    return code


def _train(loaded: Loaded, name: str, run_dir: Path | None, resume: Path | None) -> int:
    from elastic_train.observe.summary import summary_lines
    from elastic_train.orchestrator.run import run

    view = _view(loaded.config)
    end = run(loaded.config, loaded.notes, name=name, run_dir=run_dir, resume=resume, view=view)
    for line in summary_lines(view.run_state):
        click.echo(line)
    if end.status == "succeeded" and loaded.config.checkpoint.last_save_in_hf:
        _write_hf(Path(view.run_state.run_dir))
    if end.status != "succeeded" and view.run_state.checkpoint is not None and loaded.config.diloco.engine == "elastic":
        folder = Path(view.run_state.run_dir)
        click.echo(f"to go on: {PROGRAM} run {folder / 'config.toml'} --resume {folder}")
    if end.status == "failed":
        click.echo(f"{PROGRAM}: {end.cause}: {end.reason}", err=True)
    return end.exit_code


def _write_hf(folder: Path) -> None:
    """Export the final model. A failure here does not fail the run, whose final checkpoint is already written."""
    try:
        # The run has set up logging. Keep the libraries' log lines off the console.
        with stderr_to(folder / "logs" / "controller.log"):
            write_weights(folder, folder / "hf")
    except EnvironmentProblem as problem:
        click.echo(f"{PROGRAM}: {problem}; to try again: {PROGRAM} export {folder} --out DIR", err=True)


def _view(config: RunConfig) -> LiveView:
    if config.dashboard.enable:
        from elastic_train.observe.dashboard.beside_run import WithDashboard

        return WithDashboard(host=config.dashboard.host, port=config.dashboard.port)

    from elastic_train.observe.live import LiveView

    return LiveView()


def _show_plan(loaded: Loaded) -> int:
    from elastic_train.tools.planning.job_requests import requests_of
    from elastic_train.tools.planning.plan import plan_lines, plan_of

    config = loaded.config
    for line in plan_lines(config, plan_of(config), requests_of(config)):
        click.echo(line)
    for note in loaded.notes:
        click.echo(f"note: {note}")
    return 0


_CONFIG_PARAMS: tuple[click.Parameter, ...] = (
    click.Argument(["config"], type=FOLDER),
    click.Option(
        ["--run_dir"],
        type=FOLDER,
        help="Folder of the run. [default: a new one under job.dump_folder]",
    ),
    click.Option(
        ["--resume"],
        type=FOLDER,
        metavar="RUN_DIR",
        help="Resume from that run's newest valid checkpoint, with the number of replicas in CONFIG.",
    ),
)

COMMANDS = (
    ConfigCommand(
        "run",
        callback=_run,
        help=_run.__doc__,
        short_help="Train a model from a TOML config.",
        params=[
            *_CONFIG_PARAMS,
            click.Option(
                ["--dry_run"],
                is_flag=True,
                help="Start nothing: show hosts, ranks, memory and traffic, and the requests to the scheduler.",
            ),
            *FLAGS,
        ],
    ),
    ConfigCommand(
        "submit",
        callback=_submit,
        help=_submit.__doc__,
        short_help="Submit a run to SLURM, with the controller as a job.",
        params=[
            *_CONFIG_PARAMS,
            click.Option(["--print", "only_print"], is_flag=True, help="Print the job's script, and submit nothing."),
            *FLAGS,
        ],
    ),
    controller_job,
)
