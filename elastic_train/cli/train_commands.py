"""Commands that train: here, or with the controller as a job."""

from __future__ import annotations

import os
import signal
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from elastic_train.cli import caller
from elastic_train.cli.config_flags import USUAL_KEYS, ConfigCommand, given_flags, length_finder, load
from elastic_train.cli.console import VERBOSE_HELP, ignore_write_errors
from elastic_train.cli.job_work import job_notes, report_finished, work_on_job
from elastic_train.cli.model_commands import export_final_model
from elastic_train.cli.path_arguments import CONFIG, FOLDER, FOLDER_OR_URL, examples
from elastic_train.cli.repeated_flags import override_notes
from elastic_train.cli.suggestions import PROGRAM, command_line
from elastic_train.config import ConfigError, EnvironmentProblem, Loaded, RunConfig, load_config
from elastic_train.config.code_keys import refuse_code_keys
from elastic_train.config.errors import note_lines
from elastic_train.config.keys import value_text
from elastic_train.config.length import STEPS, FindLength
from elastic_train.config.live import CHANGING_KEYS, ConfigHistory
from elastic_train.config.outer_settings import MERGE_ALPHA, OPEN_KEYS
from elastic_train.config.script import is_of_the_run
from elastic_train.config.secret_values import missing_secrets, require_secrets, secret_variables
from elastic_train.config.trained_rate import LR, RATE_KEYS, WARMUP
from elastic_train.process_setup import hide_in_command_line
from elastic_train.storage.store_path import Location, StorePath, StoreRefused, is_url

if TYPE_CHECKING:
    from elastic_train.data.run_data import RunData
    from elastic_train.observe.live import LiveView
    from elastic_train.orchestrator.auto_resume import JobRun
    from elastic_train.run_state.job_record import JobRecord

INTERRUPTED = 130
_EXAMPLE = "llama3_tiny"
_SCRIPT = "job__script"
_NO_KEYS = Path(os.devnull)

_RUN_DIR = click.option("--run_dir", type=FOLDER, help="Folder of the run. [default: a new one under job.dump_folder]")
_RESUME = click.option(
    "--resume",
    type=FOLDER_OR_URL,
    metavar="DIR",
    help="Go on from a run's newest valid checkpoint, or from the one in this folder, such as "
    "outputs/latest/checkpoint/step-500. It may be an s3:// or gs:// URL. --checkpoint.load_step chooses one of a "
    "run by its step.",
)
_AUTO_RESUME = click.option(
    "--auto_resume",
    is_flag=True,
    help="Make the command repeatable: start the run in --run_dir, or go on from its newest state, or exit with 0 if "
    "it is finished. Exit code 2 if it is being trained already. --resume then only says what it begins from.",
)
_DRY_RUN = click.option(
    "--dry_run",
    is_flag=True,
    help="Start nothing: show hosts, ranks, memory and traffic, and the requests to the scheduler.",
)


@click.command("run", cls=ConfigCommand, short_help="Train a model from a TOML config.")
@click.argument("config", type=CONFIG, required=False)
@_RUN_DIR
@_RESUME
@_AUTO_RESUME
@_DRY_RUN
@click.option(
    "--show_samples",
    type=click.IntRange(min=1),
    metavar="N",
    help="With --dry_run: print N sequences of each source as the model gets them, and mark the tokens in the loss.",
)
@click.option("--verbose", is_flag=True, help=VERBOSE_HELP)
def _run(
    config: Path | None,
    run_dir: Path | None,
    resume: Location | None,
    auto_resume: bool,
    dry_run: bool,
    show_samples: int | None,
    verbose: bool,
    **flags: str | None,
) -> int:
    """Train a model from CONFIG: a TOML file, or the name of an example such as llama3_debug.

    Without CONFIG, train the example llama3_tiny; with --resume, continue with that run's own config.

    Each config key is also a flag that overrides the file. Its value is TOML, or a bare word for a string. A boolean
    without a value is true.

    Ctrl-C, SIGTERM or a closed terminal stops the run at its next sync; under nohup it trains on. A second Ctrl-C or
    SIGTERM ends it at once.

    OMP_NUM_THREADS holds for each rank. Without it, the ranks of a host share its cores.
    """
    return _run_config(config, run_dir, resume, auto_resume, dry_run, show_samples, verbose, flags)


@click.command(
    "launch",
    cls=ConfigCommand,
    short_help="Train with a script of your own, in place of torchrun.",
    context_settings={"allow_interspersed_args": False},
    # Without those that have another default here.
    usual_keys=[key for key in USUAL_KEYS if is_of_the_run(key) and key not in (STEPS, "diloco.averaging")],
)
@click.argument("script", nargs=-1, required=True, type=click.UNPROCESSED, metavar="SCRIPT [ARGUMENTS]...")
@click.option("--config", type=CONFIG, help="A TOML file with the run's keys.")
@_RUN_DIR
@_RESUME
@_AUTO_RESUME
@_DRY_RUN
@click.option("--verbose", is_flag=True, help=VERBOSE_HELP)
def _launch(
    script: tuple[str, ...],
    config: Path | None,
    run_dir: Path | None,
    resume: Location | None,
    auto_resume: bool,
    dry_run: bool,
    verbose: bool,
    **flags: str | None,
) -> int:
    """Run the Python file SCRIPT on every rank, as a replica that may fail. Experimental.

    The script calls elastic_train.join, and takes its batches from run.batches. It gets torchrun's variables for its
    own replica, and all words after SCRIPT as its arguments. Each such loop is a stage. Its length is join's
    `steps`, or else one epoch; --training.steps N gives each stage N steps instead.

    The replicas average their gradients at every step, or with `--diloco.averaging updates` by DiLoCo. With
    --validation.freq N, join's `evaluate` is called every N steps. The script decides model, optimizer and batch, so
    the keys for those are refused. All other commands work as for `run`. See docs/own-loop.md.
    """
    flags[_SCRIPT] = value_text(script)
    return _run_config(config, run_dir, resume, auto_resume, dry_run, None, verbose, flags)


def _run_config(
    config: Path | None,
    run_dir: Path | None,
    resume: Location | None,
    auto_resume: bool,
    dry_run: bool,
    show_samples: int | None,
    verbose: bool,
    flags: Mapping[str, str | None],
) -> int:
    if not dry_run:
        if show_samples:
            raise click.UsageError("--show_samples needs --dry_run")
        ignore_write_errors()
        _prepare_isolation(config, run_dir if auto_resume else None, resume, flags)
    begin = partial(_begin, config, run_dir, resume, flags, dry_run=dry_run, show_samples=show_samples, verbose=verbose)
    if not auto_resume:
        return begin(None)
    if run_dir is None:
        raise click.UsageError("--auto_resume needs --run_dir, by which the same command finds its run again")
    settings = _settings_of_job(config, run_dir, resume, flags)
    if not dry_run:
        name = run_dir.name if config is None else config.stem
        return work_on_job(settings, name, run_dir, resume, begin, is_scheduled=False).exit_code

    from elastic_train.orchestrator.auto_resume import plan_job_run
    from elastic_train.orchestrator.store_runs import require_store

    try:
        require_store(settings.config, writes=False)
    except StoreRefused:
        # The plan says so in a note.
        return begin(None)
    job_run = plan_job_run(settings.config, run_dir, resume, is_scheduled=False)
    if job_run.finished is None:
        return begin(job_run)
    report_finished(job_run.finished, is_scheduled=False)
    return 0


def _begin(
    config: Path | None,
    run_dir: Path | None,
    resume: Location | None,
    flags: Mapping[str, str | None],
    job_run: JobRun | None,
    *,
    dry_run: bool,
    show_samples: int | None,
    verbose: bool,
) -> int:
    """Load the config of ``run``, and train it or show its plan."""
    overriding, notes = list(given_flags(flags)), override_notes(click.get_current_context())
    if job_run is not None:
        if config is None and job_run.resume is None and job_run.previous is not None:
            config = _stored_config(job_run.earlier)
        if job_run.resumes_own:
            # What the job has changed while it trained is newer than the command, and it has passed that step.
            overriding, flags = [], {**flags, "checkpoint__load_step": "-1"}
        run_dir, resume = job_run.run_dir, job_run.resume
    elif resume is not None:
        from elastic_train.orchestrator.resume_candidates import whole_run

        resume = whole_run(resume)
    find_length = length_finder("plan" if dry_run else "run", resume, overriding)
    if config is not None or resume is not None:
        loaded, name = load_named(config, resume, flags, find_length)
    elif flags[_SCRIPT]:
        loaded, name = load(_NO_KEYS, flags, find_length=find_length), ""
    else:
        loaded, name = load(examples()[_EXAMPLE], flags, is_users=False, find_length=find_length), _EXAMPLE
        note = f"no CONFIG was named, so this is the example {_EXAMPLE}; {PROGRAM} init writes a config of your own"
        loaded = replace(loaded, notes=(note, *loaded.notes))
    if config is None and loaded.config.job.script:
        name = name or Path(loaded.config.job.script[0]).stem
    loaded = replace(loaded, notes=(*notes, *loaded.notes, *job_notes(loaded.config, job_run)))
    loaded, history = _with_history(loaded, resume, overriding)
    job, lost_run = (None, None) if job_run is None else (job_run.job, job_run.lost)
    if dry_run:
        return _show_plan(loaded, run_dir, resume, job, show_samples)
    return _train(loaded, history, name, run_dir, resume, job, verbose=verbose, lost_run=lost_run)


def _settings_of_job(
    config: Path | None, run_dir: Path, resume: Location | None, flags: Mapping[str, str | None]
) -> Loaded:
    """Return a first look at the config of ``--auto_resume``, and check its other arguments."""
    from elastic_train.run_state.job_record import first_folder_of

    if resume is None and flags["checkpoint__load_step"] not in (None, "-1"):
        raise click.UsageError(
            f"--auto_resume would go back to that step each time: name the run with --resume {run_dir}, and give the "
            "branch another --run_dir"
        )
    settings = _first_look(config, run_dir, resume, flags)
    if (first := first_folder_of(run_dir)) is not None:
        raise click.UsageError(
            f"{run_dir} is a later start of a job: to go on with that, give --run_dir {first}; to branch off, give "
            f"--resume {run_dir} and another --run_dir"
        )
    if os.path.ismount(run_dir) and not is_url(settings.config.checkpoint.folder):
        raise click.UsageError(
            f"{run_dir} is a mount point, and later starts would write beside it, to another disk: "
            f"give --auto_resume a --run_dir inside it, such as {run_dir / 'run'}"
        )
    return settings


def _first_look(
    config: Path | None, job_dir: Path | None, resume: Location | None, flags: Mapping[str, str | None]
) -> Loaded:
    """Return the config as far as files and flags give it. The whole of it depends on the checkpoint and the data."""
    earlier = _stored_config([job_dir] if job_dir else []) or _inherited_from(resume)
    stored = earlier if earlier is not None and earlier.is_file() else None
    source = config or stored or (_NO_KEYS if flags[_SCRIPT] else examples()[_EXAMPLE])
    if config is None:
        _refuse_code_of_checkpoint(source, flags)
    return load_config(source, given_flags(flags), os.environ, is_users=config is not None, resumed=earlier)


def _prepare_isolation(
    config: Path | None, job_dir: Path | None, resume: Location | None, flags: Mapping[str, str | None]
) -> None:
    """Prepare for a private network now: a job's lock and the count of the data start threads."""
    if isinstance(resume, StorePath):
        return
    # The run tells of a wrong config, once it knows all of it.
    with suppress(ConfigError, EnvironmentProblem):
        if resume is not None:
            from elastic_train.orchestrator.resume_candidates import whole_run

            resume = whole_run(resume)
        first = _first_look(config, job_dir, resume, flags)

        from elastic_train.orchestrator.isolation import prepare_isolation

        prepare_isolation(first.config, resume)


def _stored_config(runs: Iterable[Location]) -> Path | None:
    """Return the config of the newest run that these folders stand for. One that was killed as it began has none."""
    from elastic_train.run_state.job_record import runs_of

    files = (run / "config.toml" for folder in runs if isinstance(folder, Path) for run in runs_of(folder))
    return next(filter(Path.is_file, files), None)


def load_named(
    config: Path | None, resume: Location | None, flags: Mapping[str, str | None], find_length: FindLength
) -> tuple[Loaded, str]:
    """Return the config and the name of a run: those of CONFIG, or else of the run that it resumes.

    Raises:
        ConfigError: the config is wrong.
        EnvironmentProblem: what is to be resumed has no config.
    """
    if resume is None:
        if config is None:
            raise click.UsageError("name a CONFIG, or with --resume a run whose config to take")
        return load(config, flags, find_length=find_length), config.stem

    from elastic_train.orchestrator.resume_candidates import resumed_run, start_of, whole_run

    resume = whole_run(resume)
    if isinstance(resume, StorePath):
        resume.require()
    if config is not None:
        loaded = load(config, flags, resumed=_inherited_from(resume), find_length=find_length)
        # A run's stored config does not have its name.
        run_name = start_of(config.parent).name if config.name == "config.toml" else ""
        return loaded, run_name or config.stem
    folder = resumed_run(resume)
    if folder is None:
        problem = "belongs to no run with a config.toml: name CONFIG as well" if resume.exists() else "does not exist"
        raise EnvironmentProblem(f"--resume {resume} {problem}")
    # An earlier release stored a step that it ignored.
    flags = {**flags, "checkpoint__load_step": flags["checkpoint__load_step"] or "-1"}
    stored = folder / "config.toml"
    _refuse_code_of_checkpoint(stored, flags)
    return load(stored, flags, resumed=stored, find_length=find_length), start_of(folder).name or folder.name


def _refuse_code_of_checkpoint(config: Location, flags: Mapping[str, str | None]) -> None:
    """People share checkpoints, and take them for data. The config in one counts only if its run is not there."""
    from elastic_train.orchestrator.resume_candidates import is_checkpoint

    if is_checkpoint(config.parent):
        refuse_code_keys(config, given_flags(flags))


def _with_history(loaded: Loaded, resume: Location | None, flags: Collection[str]) -> tuple[Loaded, ConfigHistory]:
    """Return the config with the live changes of the run that it resumes, and the history for its checkpoints."""
    from elastic_train.orchestrator.inherited_changes import inherit
    from elastic_train.orchestrator.run_length import likely_checkpoint

    if resume is None or (checkpoint := likely_checkpoint(loaded.config, resume)) is None:
        return loaded, ConfigHistory.of_new_run(loaded.config, loaded.left_open)
    config, history, notes = inherit(loaded.config, checkpoint.info, flags)
    return replace(loaded, config=config, notes=(*loaded.notes, *notes)), history


def keys_left_open(loaded: Loaded, *, resumes: bool) -> set[str]:
    """Return the keys that a job leaves to its controller. Only that is sure to see the resumed run and the data."""
    if not resumes and loaded.config.training.epochs is None:
        return set()
    rate_keys = RATE_KEYS if resumes or LR in loaded.left_open else (WARMUP,)
    # validation.enable follows from the holdout, which is always that of the resumed run.
    return {*OPEN_KEYS, *rate_keys, "diloco.outer_nesterov", MERGE_ALPHA, "validation.enable"} - loaded.named


def overriding_keys(flags: Mapping[str, str | None], *, resumes: bool) -> list[str]:
    """Return the keys whose flags override the resumed run's live changes. A job's config does not show that."""
    return [key for key in given_flags(flags) if resumes and key in CHANGING_KEYS]


def _inherited_from(resume: Location | None) -> Location | None:
    """Return the config from which a run inherits, which this machine may not see; None for a new run."""
    if resume is None:
        return None

    from elastic_train.orchestrator.resume_candidates import resumed_run
    from elastic_train.replica.checkpoint.storage import has_resumable, is_resumable

    folder = resumed_run(resume)
    if folder is None and (is_resumable(resume) or has_resumable(resume)):
        # A checkpoint without a config is of an earlier release. An empty config gives the defaults that it had.
        return Path(os.devnull)
    return (folder or resume) / "config.toml"


@click.command("submit", cls=ConfigCommand, short_help="Submit a run to SLURM, with the controller as a job.")
@click.argument("config", type=CONFIG, required=False)
@_RUN_DIR
@_RESUME
@click.option("--print", "only_print", is_flag=True, help="Print the job's script and its notes, and submit nothing.")
def _submit(
    config: Path | None, run_dir: Path | None, resume: Location | None, only_print: bool, **flags: str | None
) -> int:
    """Train a model from CONFIG, a TOML file, with the controller in a SLURM job.

    Needs scheduler.kind = "slurm". The controller submits the replicas' jobs, and shuts the run down gracefully before
    its time limit. It is then requeued, and resumes from the newest checkpoint.

    With --resume and without CONFIG, continue with that run's own config.
    """
    loaded, name = load_named(config, resume, flags, length_finder("job"))

    from elastic_train.orchestrator.scheduler.slurm import controller_job

    overriding = overriding_keys(flags, resumes=resume is not None)
    if only_print:
        script = controller_job.describe(
            loaded.config, name=name, run_dir=run_dir, resume=resume, overriding=overriding
        )
        for line in note_lines(loaded.notes):
            click.echo(line, err=True)
        click.echo(script, nl=False)
        return 0
    ignore_write_errors()
    left_open = keys_left_open(loaded, resumes=resume is not None)
    job, folder, store_notes = controller_job.submit(
        loaded.config, name=name, run_dir=run_dir, resume=resume, left_open=left_open, overriding=overriding
    )
    for note in (*loaded.notes, *store_notes):
        click.echo(note)
    click.echo(f"job {job}: the run's folder is {folder}")
    return 0


@click.command("controller-job", hidden=True)
@click.argument("config", type=CONFIG)
@click.option("--run_dir", type=FOLDER, required=True)
@click.option("--resume", type=FOLDER_OR_URL)
@click.option("--code", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--overriding", multiple=True)
def run_controller_job(
    config: Path, run_dir: Path, resume: Location | None, code: Path | None, overriding: tuple[str, ...]
) -> int:
    """Train inside the job of `submit` or `manifests`, again after each requeue or eviction."""
    # The first process of a container ignores signals for which it has no handler.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    ignore_write_errors()
    settings = load_config(config, {}, os.environ)

    from elastic_train.orchestrator.resume import without_load_step
    from elastic_train.orchestrator.scheduler.slurm.controller_job import TimeLimit, requeue
    from elastic_train.replica.own_code.inspection import inspected

    def train(job_run: JobRun) -> int:
        # What the job itself has changed since is newer than its flags.
        flags = () if job_run.resumes_own else overriding
        resumed, find_length = _inherited_from(job_run.resume), length_finder("run", job_run.resume, flags)
        loaded = load_config(config, {}, os.environ, resumed=resumed, find_length=find_length)
        loaded = inspected(loaded, resumes=job_run.resume is not None, code=code.read_bytes() if code else b"")
        loaded = replace(loaded, notes=(*loaded.notes, *job_notes(loaded.config, job_run))).with_outer_note()
        if job_run.resumes_own:
            # The step is one of the run that the user named, and the job has trained beyond it.
            loaded = replace(loaded, config=without_load_step(loaded.config))
        loaded, history = _with_history(loaded, job_run.resume, flags)
        # A job's log is read after the fact, and may be all that is left of its machine.
        return _train(
            loaded,
            history,
            config.stem,
            job_run.run_dir,
            job_run.resume,
            job_run.job,
            verbose=True,
            is_scheduled=True,
            lost_run=job_run.lost,
        )

    limit = TimeLimit()
    limit.listen()
    exit_code, job_run = work_on_job(settings, config.stem, run_dir, resume, train, is_scheduled=True)
    if exit_code == INTERRUPTED and limit.is_over():
        click.echo(requeue(settings.config, job_run))
    return exit_code


def _train(
    loaded: Loaded,
    history: ConfigHistory,
    name: str,
    run_dir: Path | None,
    resume: Location | None,
    job: JobRecord | None = None,
    *,
    verbose: bool,
    is_scheduled: bool = False,
    lost_run: Path | None = None,
) -> int:
    from elastic_train.observe.alerts import alert_notes, alerting
    from elastic_train.observe.summary import summary_lines
    from elastic_train.observe.terminal import printable
    from elastic_train.orchestrator.go_back import TROUBLES
    from elastic_train.orchestrator.run import run

    require_secrets(loaded.config)
    hide_in_command_line([*secret_variables(loaded.config).values(), loaded.webhook])
    view = _view(loaded.config, verbose=verbose)
    view.subscribers.append(caller.on_event)
    with alerting(loaded, name, view.say, lost_run) as alerts:
        if alerts is not None:
            view.subscribers.append(alerts.on_event)
        try:
            end = run(
                loaded.config,
                (*loaded.notes, *alert_notes(loaded)),
                name=name,
                run_dir=run_dir,
                resume=resume,
                view=view,
                job=job,
                code=loaded.code,
                epochs=loaded.epochs,
                history=history,
            )
        except Exception as error:
            # A user that has just typed the command sees that it is refused. A job may try again, and alerts itself.
            if alerts is not None and job is None and view.run_state.started_t is not None:
                alerts.on_end("failed", str(error) or type(error).__name__)
            raise
        exported = []
        if end.status == "succeeded" and loaded.config.checkpoint.last_save_in_hf:
            exported = export_final_model(Path(view.run_state.run_dir))
        if alerts is not None:
            alerts.on_end(end.status, end.reason)
        lines = [*summary_lines(view.run_state), *exported]
        has_checkpoint = view.run_state.checkpoint is not None or view.run_state.resumed_from is not None
        if end.status != "succeeded" and has_checkpoint and loaded.config.diloco.traits.is_resumable:
            again = command_line("run", "--resume", view.run_state.run_dir)
            if end.cause in TROUBLES and view.run_state.learning.returns:
                lines.append("a resume meets the same data again: lower optimizer.lr, or raise recovery.restores")
            lines.append(f"to go on: {again}" if job is None or is_scheduled else "to go on, repeat the command")
        view.conclude(lines)
    if end.status == "failed":
        caller.report(reason=end.reason)
        click.echo(printable(f"{PROGRAM}: {end.cause}: {end.reason}"), err=True)
    return end.exit_code


def _site_notes(loaded: Loaded) -> Iterator[str]:
    """Yield what this machine lacks for the config's hooks and health check."""
    from elastic_train.observe.alerts import alert_notes
    from elastic_train.site_command import missing_health_check

    yield from alert_notes(loaded)
    if names := missing_secrets(loaded.config):
        yield f"a run would not start without the values of {', '.join(names)}, which were not stored: export them"
    if missing := missing_health_check(loaded.config):
        yield f"a run would not start on this machine: {missing}"


def _view(config: RunConfig, *, verbose: bool) -> LiveView:
    if config.dashboard.enable:
        from elastic_train.observe.dashboard.child_process import WithDashboard
        from elastic_train.orchestrator.control_socket import send_request

        return WithDashboard(
            host=config.dashboard.host, port=config.dashboard.port, send_request=send_request, verbose=verbose
        )

    from elastic_train.observe.cache_keeper import CacheKeepingView

    return CacheKeepingView(verbose=verbose)


def _show_plan(
    loaded: Loaded, run_dir: Path | None, resume: Location | None, job: JobRecord | None, samples: int | None
) -> int:
    from elastic_train.data.run_data import pin_data
    from elastic_train.observe.terminal import printable
    from elastic_train.orchestrator.isolation import isolation_notes
    from elastic_train.orchestrator.store_runs import credentials_note
    from elastic_train.tools.planning.job_requests import requests_of
    from elastic_train.tools.planning.plan import device_notes, machine_notes, plan_lines, suits_this_cpu, torch_notes

    config, resumed_data, data_notes = _rehearse_start(loaded.config, run_dir, resume, job)
    notes = [*loaded.notes, *data_notes, *_site_notes(loaded), *machine_notes(config), *torch_notes(config)]
    on_cpu = suits_this_cpu(config)
    notes += device_notes(config, on_cpu=on_cpu)
    notes += filter(None, [credentials_note(config)])
    notes += isolation_notes(config, resume)
    for line in plan_lines(config, requests_of(config), on_cpu=on_cpu):
        click.echo(line)
    for line in note_lines(notes):
        click.echo(printable(line))
    if samples:
        from elastic_train.data.shown_samples import sample_lines

        for line in ("", *sample_lines(resumed_data or pin_data(config), samples)):
            click.echo(line)
    return 0


class _Rehearsed(NamedTuple):
    config: RunConfig
    resumed_data: RunData | None
    notes: list[str]


def _rehearse_start(
    config: RunConfig, run_dir: Path | None, resume: Location | None, job: JobRecord | None
) -> _Rehearsed:
    """Refuse the data, weights or resume that the run would refuse. Return what the run would have."""
    from elastic_train.data.resumed_data import resume_data, tokens_read
    from elastic_train.data.run_data import pin_data
    from elastic_train.orchestrator.resume import refuse_step_without_run, resumption
    from elastic_train.orchestrator.run_folder import refuse_taken
    from elastic_train.orchestrator.store_runs import require_store
    from elastic_train.replica.weights.initial import find_initial_weights, initial_folder
    from elastic_train.tools.planning.input_notes import Resumed, input_notes, missing_note

    if resume is None:
        refuse_step_without_run(config)
        notes = input_notes(config)
        try:
            folder = initial_folder(config)
            if isinstance(folder, Path) and not folder.exists():
                notes.append(missing_note(config, str(folder), f"there are no initial weights in {folder}"))
            else:
                config, remarks = find_initial_weights(config)
                notes += remarks
            require_store(config, writes=False)
        except StoreRefused as refusal:
            # A plan often precedes the bucket, and is made on a machine without the credentials.
            notes.append(f"a run would not start on this machine: {refusal}")
        return _Rehearsed(config, None, notes)
    require_store(config, writes=False)
    pruned = job.checkpoint_folders(run_dir.parent) if job is not None and run_dir is not None else []
    config, checkpoint, notes = resumption(config, resume, pruned)
    refuse_taken(run_dir)
    data, remarks = resume_data(config, pin_data(config, resumes=True), checkpoint.path, checkpoint.info.origin)

    from elastic_train.replica.checkpoint.tensor_files import tensor_reader

    tokens = tokens_read(config, data, checkpoint.path, tensor_reader(checkpoint.path))
    resumed = Resumed(data, checkpoint.info.step, tokens)
    return _Rehearsed(config, data, [*input_notes(config, resumed), *notes, *remarks])


COMMANDS = (_run, _launch, _submit, run_controller_job)
