"""Commands that train: here, or with the controller as a job."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from elastic_train.cli.config_flags import ConfigCommand, load
from elastic_train.cli.console import ignore_write_errors
from elastic_train.cli.model_commands import write_weights
from elastic_train.cli.path_arguments import CONFIG, FOLDER, examples
from elastic_train.cli.suggestions import PROGRAM, command_line
from elastic_train.config import EnvironmentProblem, Loaded, RunConfig, load_config
from elastic_train.process_setup import stderr_to

if TYPE_CHECKING:
    from elastic_train.observe.live import LiveView

INTERRUPTED = 130
_EXAMPLE = "llama3_tiny"


def _run(config: Path | None, run_dir: Path | None, resume: Path | None, dry_run: bool, **flags: str | None) -> int:
    """Train a model from CONFIG: a TOML file, or the name of an example such as llama3_debug.

    Without CONFIG, train the example llama3_tiny; with --resume, continue with that run's own config.

    Each config key is also a flag that overrides the file. Its value is TOML, or a bare word for a string. A boolean
    without a value is true.
    """
    if not dry_run:
        ignore_write_errors()
    if config is not None:
        loaded, name = load(config, flags), config.stem
    elif resume is not None:
        from elastic_train.observe.status import find_run, read_run_state

        resume = find_run(resume)
        loaded, name = load(resume / "config.toml", flags), read_run_state(resume).name
    else:
        loaded, name = load(examples()[_EXAMPLE], flags, is_users=False), _EXAMPLE
        note = f"no CONFIG was named, so this is the example {_EXAMPLE}; {PROGRAM} init writes a config of your own"
        loaded = replace(loaded, notes=(note, *loaded.notes))
    return _show_plan(loaded) if dry_run else _train(loaded, name, run_dir, resume)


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
    ignore_write_errors()
    job, folder = submit.submit(loaded.config, name=config.stem, run_dir=run_dir, resume=resume)
    for note in loaded.notes:
        click.echo(note)
    click.echo(f"job {job}: the run's folder is {folder}")
    return 0


@click.command("controller-job", hidden=True)
@click.argument("config", type=CONFIG)
@click.option("--run_dir", type=FOLDER, required=True)
@click.option("--resume", type=FOLDER)
def controller_job(config: Path, run_dir: Path, resume: Path | None) -> int:
    """Train inside the job of `submit` or `manifests`, again after each requeue or eviction."""
    # The first process of a container ignores signals for which it has no handler.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    ignore_write_errors()
    loaded = load_config(config, {}, os.environ)

    from elastic_train.orchestrator.submit import TimeLimit, next_job_run, queue_again

    limit = TimeLimit()
    limit.listen()
    job_run = next_job_run(run_dir, resume, loaded.config.checkpoint.folder)
    if finished := _finished_before(run_dir, job_run.run_dir, loaded.config):
        click.echo(f"{finished} has trained this config to its last step: to train it again, change job.description")
        if loaded.config.checkpoint.last_save_in_hf and not (finished / "hf").exists():
            click.echo("\n".join(_write_hf(finished)))
        return 0
    code = _train(loaded, config.stem, job_run.run_dir, job_run.resume)
    if code == INTERRUPTED and limit.is_over():
        click.echo(queue_again(loaded.config, job_run))
    return code


def _finished_before(first: Path, upcoming: Path, config: RunConfig) -> Path | None:
    """Return the folder of the job's latest run if it has trained to the end."""
    from elastic_train.events import read_all
    from elastic_train.orchestrator.run_folder import RunFolder
    from elastic_train.replica.checkpoint.storage import valid_checkpoints

    if upcoming == first:
        return None
    number = int(upcoming.name.rpartition("-")[2]) - 1
    latest = first if number == 1 else first.with_name(f"{first.name}-{number}")
    last_step = 0
    for event in read_all(RunFolder(latest).events):
        if event["event"] == "run_finished" and event["status"] == "succeeded":
            return latest
        if event["event"] == "sync_committed":
            last_step = max(last_step, event["inner_step"])
    if last_step < config.training.steps:
        return None
    # The controller was stopped at the very end. No run can resume from a checkpoint of the last step.
    newest = next(iter(valid_checkpoints(latest / config.checkpoint.folder, [])), None)
    return latest if newest is not None and newest.facts.step >= config.training.steps else None


def _train(loaded: Loaded, name: str, run_dir: Path | None, resume: Path | None) -> int:
    from elastic_train.observe.summary import summary_lines
    from elastic_train.observe.terminal import printable
    from elastic_train.orchestrator.run import run

    view = _view(loaded.config)
    end = run(loaded.config, loaded.notes, name=name, run_dir=run_dir, resume=resume, view=view)
    exported = []
    if end.status == "succeeded" and loaded.config.checkpoint.last_save_in_hf:
        exported = _write_hf(Path(view.run_state.run_dir))
    lines = [*summary_lines(view.run_state), *exported]
    if end.status != "succeeded" and view.run_state.checkpoint is not None and loaded.config.diloco.engine == "elastic":
        folder = Path(view.run_state.run_dir)
        lines.append(f"to go on: {command_line('run', folder / 'config.toml', '--resume', folder)}")
    view.conclude(lines)
    if end.status == "failed":
        click.echo(printable(f"{PROGRAM}: {end.cause}: {end.reason}"), err=True)
    return end.exit_code


def _write_hf(folder: Path) -> list[str]:
    """Export the final model and return a summary. A failure does not fail the run, whose checkpoint is written."""
    try:
        # The run has set up logging. Keep the libraries' log lines off the console.
        with stderr_to(folder / "logs" / "controller.log"):
            return write_weights(folder, folder / "hf")
    except (EnvironmentProblem, OSError) as problem:
        click.echo(f"{PROGRAM}: {problem}; to try again: {command_line('export', folder, '--out', 'DIR')}", err=True)
        return []


def _view(config: RunConfig) -> LiveView:
    if config.dashboard.enable:
        from elastic_train.observe.dashboard.beside_run import WithDashboard

        return WithDashboard(host=config.dashboard.host, port=config.dashboard.port)

    from elastic_train.observe.live import LiveView

    return LiveView()


def _show_plan(loaded: Loaded) -> int:
    from elastic_train.tools.planning.input_notes import input_notes
    from elastic_train.tools.planning.job_requests import requests_of
    from elastic_train.tools.planning.plan import plan_lines, plan_of

    config = loaded.config
    notes = [*loaded.notes, *input_notes(config)]
    for line in plan_lines(config, plan_of(config), requests_of(config)):
        click.echo(line)
    for note in notes:
        click.echo(f"note: {note}")
    return 0


_FOLDERS: tuple[click.Parameter, ...] = (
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
            click.Argument(["config"], type=CONFIG, required=False),
            *_FOLDERS,
            click.Option(
                ["--dry_run"],
                is_flag=True,
                help="Start nothing: show hosts, ranks, memory and traffic, and the requests to the scheduler.",
            ),
        ],
    ),
    ConfigCommand(
        "submit",
        callback=_submit,
        help=_submit.__doc__,
        short_help="Submit a run to SLURM, with the controller as a job.",
        params=[
            click.Argument(["config"], type=CONFIG),
            *_FOLDERS,
            click.Option(["--print", "only_print"], is_flag=True, help="Print the job's script, and submit nothing."),
        ],
    ),
    controller_job,
)
