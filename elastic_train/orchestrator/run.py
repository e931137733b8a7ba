"""One run from a config to its end: checks first, then the heavy imports, then the manager."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple, Protocol

from elastic_train import runtime
from elastic_train.clock import SystemClock
from elastic_train.config import EnvironmentProblem, RunConfig
from elastic_train.config.live import REPLICAS, ConfigHistory
from elastic_train.config.parallelism import machine_problem
from elastic_train.data.host_cache.corpus import tokenizer_folder
from elastic_train.data.host_cache.preparation import prepare
from elastic_train.data.input_checks import check_inputs, check_tokens, has_nothing_to_evaluate
from elastic_train.data.resumed_data import resume_data
from elastic_train.data.run_data import DATA_FILE, RunData, data_notes, pin_data, to_json, with_listings
from elastic_train.data.tokenization.tokenizer import FOLDER as TOKENIZER
from elastic_train.data.tokenization.tokenizer import copy_tokenizer, write_template
from elastic_train.events import EventLog, Record
from elastic_train.futures import cancel_all
from elastic_train.net.tls import Tls, TlsProblem
from elastic_train.orchestrator import monarch_client, monarch_env, run_folder, visible_devices
from elastic_train.orchestrator.addresses import await_lighthouse, own_hosts, try_addresses, with_addresses
from elastic_train.orchestrator.certificates import secure_controller, tls_note
from elastic_train.orchestrator.isolation import isolate
from elastic_train.orchestrator.newest_run import record_newest
from elastic_train.orchestrator.orphan_wait import await_orphans
from elastic_train.orchestrator.resume import (
    claim_checkpoint_folder,
    names_checkpoint,
    refuse_step_without_run,
    resumption,
    without_load_step,
)
from elastic_train.orchestrator.resume_candidates import leading_to, record_continuation, resumed_run
from elastic_train.orchestrator.run_end import RunResult, ShutdownSignals, treat_signals_as_ctrl_c
from elastic_train.orchestrator.scheduler import check_scheduler
from elastic_train.orchestrator.storage_notes import StorageNotes, flush_last_lines
from elastic_train.orchestrator.store_runs import publish_run_files, require_store
from elastic_train.orchestrator.suspension import follow_job_control
from elastic_train.private_network import outside
from elastic_train.process_setup import (
    bypass_proxy,
    choose_temporary_folder,
    raise_open_file_limit,
    relayed_console,
    stderr_to,
)
from elastic_train.release import code_digest, full_version
from elastic_train.replica.checkpoint.storage import Checkpoint
from elastic_train.replica.log_segments import keep_segments
from elastic_train.replica.own_code.archive import CODE_FILE
from elastic_train.replica.stage import Stage, find_stage
from elastic_train.replica.startup.fork_folder import server_socket
from elastic_train.replica.startup.fork_supervisor import ForkSupervisor, rank_modules
from elastic_train.replica.startup.warm_start import serving_if_slow
from elastic_train.replica.weights.initial import find_initial_weights
from elastic_train.run_state.job_record import JobRecord
from elastic_train.site_command import missing_health_check
from elastic_train.storage.relay import Relay, RelayedLines
from elastic_train.storage.store_path import Location
from elastic_train.system_calls import refused_call

logger = logging.getLogger(__name__)


class View(Protocol):
    """An observer of the run. It cannot stop the run."""

    def start(self) -> None: ...

    def stop(self) -> None: ...

    def show_progress(self, text: str) -> None: ...

    def say(self, text: str) -> None: ...

    def on_event(self, event: Record) -> None: ...

    def on_metrics(self, record: Record) -> None: ...


def run(
    config: RunConfig,
    notes: tuple[str, ...],
    *,
    name: str,
    run_dir: Path | None,
    resume: Location | None,
    view: View,
    job: JobRecord | None = None,
    code: bytes = b"",
    epochs: float | None = None,
    history: ConfigHistory | None = None,
) -> RunResult:
    """Run a training from its start to its end. Nothing is left running afterwards but Monarch's client.

    Args:
        notes: remarks about the config, for the user.
        name: what to call the run.
        run_dir: the run's folder; None makes one below ``job.dump_folder``.
        resume: the run or checkpoint to resume; None starts from new parameters, or from those that the config names.
        job: the job that the run is part of.
        code: the user's modules, from the config's inspection.
        epochs: that the config's steps were counted from.
        history: what the run inherits of earlier changes, and which of its settings it has chosen.

    Raises:
        ConfigError: the config does not match that run's checkpoint.
        EnvironmentProblem: this machine cannot run this config, or that run left no valid checkpoint.
    """
    if refusal := refused_call():
        raise EnvironmentProblem(refusal)
    # Both are cached. Take them now: the files may change while the run prepares its data or waits for hosts.
    full_version()
    if config.scheduler.kind != "local":
        code_digest()
    notes = (*notes, *filter(None, [choose_temporary_folder()]), *isolate(config, resume))
    with serving_if_slow():
        return _check_and_run(config, notes, name, run_dir, resume, view, job, code, epochs, history or ConfigHistory())


def _check_and_run(
    config: RunConfig,
    notes: tuple[str, ...],
    name: str,
    run_dir: Path | None,
    resume: Location | None,
    view: View,
    job: JobRecord | None,
    code: bytes,
    epochs: float | None,
    history: ConfigHistory,
) -> RunResult:
    runtime.leave_out_pauses()
    notes = (*notes, *check_inputs(config, resumes=resume is not None, previews=False))
    _check_accelerators(config, history.latest(REPLICAS, config.orchestrator.replicas))
    check_scheduler(config)
    _check_tls(config)
    if missing := missing_health_check(config):
        raise EnvironmentProblem(missing)
    notes = (*notes, *require_store(config, writes=True))
    config = _with_seed(config)
    # The folder stores the config without these addresses, since it may be reused on another machine.
    addressed = with_addresses(config)
    # The dashboard listens outside a private network.
    problems, address_notes = outside(partial(try_addresses, addressed))
    if problems:
        raise EnvironmentProblem("\n".join(problems))
    address_notes += await_lighthouse(
        config.lighthouse.address, view.show_progress, SystemClock(), is_job=job is not None
    )
    bypass_proxy(own_hosts(addressed))
    with treat_signals_as_ctrl_c(), ExitStack() as resources:

        @cache
        def reserve() -> run_folder.RunFolder:
            return resources.enter_context(run_folder.reserve_for_block(config, name, run_dir))

        @cache
        def start_imports() -> None:
            resources.enter_context(_run_fork_server(config, reserve(), view))

        def on_wait(reason: str) -> None:
            view.show_progress(reason)
            # The imports go on while the last run's replicas write. A full disk may have room again afterwards.
            with suppress(EnvironmentProblem, OSError):
                start_imports()

        config, checkpoint, stage, start_notes = _find_starting_point(config, resume, run_dir, job, on_wait)
        folder = reserve()
        start_imports()
        data, data_notes = _prepare_data(config, checkpoint, view.show_progress)
        config, folder_notes = claim_checkpoint_folder(config, folder.path, resume, job, checkpoint)
        addressed = dataclasses.replace(config, orchestrator=addressed.orchestrator, lighthouse=addressed.lighthouse)
        if has_nothing_to_evaluate(config, data.training):
            # The stored config keeps its value, since a resume may add a source that has documents to spare.
            addressed = dataclasses.replace(addressed, validation=dataclasses.replace(config.validation, enable=False))
        start_notes += [*address_notes, *data_notes, *folder_notes, *_code_notes(code, resume)]
        data = dataclasses.replace(data, epochs=epochs)
        run_folder.create(config, name, folder.path, partial(_store_inputs, config, data, code), job)
        record_newest(folder.path)
        if checkpoint is not None:
            record_continuation(checkpoint.path, folder.path)
        monarch_env.configure()
        raise_open_file_limit()
        view.start()
        try:
            local_slots = range(history.most_replicas(config) if config.scheduler.kind == "local" else 0)
            with (
                stderr_to(folder.controller_log),
                relayed_console(),
                keep_segments(local_slots, config.orchestrator.procs_per_replica),
            ):
                return asyncio.run(
                    _run(addressed, history, data, code, (*notes, *start_notes), folder, name, checkpoint, stage, view)
                )
        finally:
            view.stop()


class _StartingPoint(NamedTuple):
    config: RunConfig
    checkpoint: Checkpoint | None
    stage: Stage
    notes: list[str]


def _find_starting_point(
    config: RunConfig,
    resume: Location | None,
    run_dir: Path | None,
    job: JobRecord | None,
    on_wait: Callable[[str], None],
) -> _StartingPoint:
    """Return the config with all that it inherits, the checkpoint to go on from, and notes for the user."""
    if resume is None:
        refuse_step_without_run(config)
        checkpoint, stage = None, Stage()
        config, start_notes = find_initial_weights(config)
    else:
        if job is None and not names_checkpoint(config, resume):
            await_orphans(config, resume, on_wait, SystemClock())
        pruned = job.checkpoint_folders(run_dir.parent) if job is not None and run_dir is not None else []
        config, checkpoint, start_notes = resumption(config, resume, pruned)
        stage = find_stage(checkpoint, [*(path.parent for _, path in leading_to(checkpoint)), *pruned])
        start_notes += [f"keep {each.path}: each start of the script loads it" for each in stage.finished]
    config = without_load_step(config)
    return _StartingPoint(config, checkpoint, stage, start_notes)


def _code_notes(code: bytes, resume: Location | None) -> Iterator[str]:
    earlier = None if resume is None else resumed_run(resume)
    if earlier is not None and (earlier / CODE_FILE).is_file() and (earlier / CODE_FILE).read_bytes() != code:
        yield f"your modules have changed, and the run goes on with today's; {earlier / CODE_FILE} has the earlier ones"


def _store_inputs(config: RunConfig, data: RunData, code: bytes, folder: run_folder.RunFolder) -> None:
    if code:
        (folder.path / CODE_FILE).write_bytes(code)
    (folder.path / DATA_FILE).write_text(to_json(data), encoding="utf-8")
    if data.tokenizer is not None:
        copy_tokenizer(tokenizer_folder(config.model.hf_assets_path), folder.path / TOKENIZER)
    if data.chat_template:
        write_template(folder.path / TOKENIZER, data.chat_template)
    publish_run_files(config, folder.path)


@contextmanager
def _run_fork_server(config: RunConfig, folder: run_folder.RunFolder, view: View) -> Iterator[None]:
    """Run a fork server, which imports the local ranks' libraries in parallel with the rest of the start."""
    # A program that starts many runs may have one server for all.
    if config.scheduler.kind != "local" or server_socket() is not None:
        yield
        return
    environment = monarch_env.local_environment(config.orchestrator)
    accelerators = visible_devices.find(os.environ)
    # torch may read it at its import.
    environment |= accelerators.allocator(os.environ)
    with folder.fork_server_log.open("ab") as file:
        log = Relay(file.fileno())
    with (
        closing(log),
        ForkSupervisor(
            environment, accelerators=bool(accelerators.ids), modules=rank_modules(config), output=log.descriptor
        ),
    ):
        libraries = "PyTorch and torchft" if config.job.script else "PyTorch, torchtitan and torchft"
        view.show_progress(f"importing {libraries}, once for all ranks")
        yield


def _prepare_data(
    config: RunConfig, checkpoint: Checkpoint | None, progress: Callable[[str], None]
) -> tuple[RunData, list[str]]:
    """Determine the run's data, and convert it if replicas will read it on this machine.

    This may take long for large data, so it comes before the replicas' start and outside its time limit.

    Raises:
        ConfigError: the checkpoint is of a run with other data.
        EnvironmentProblem: the data cannot be read, or not be converted.
    """
    data, notes = pin_data(config, resumes=checkpoint is not None), list[str]()
    if checkpoint is not None:
        data, notes = resume_data(config, data, checkpoint.path, checkpoint.info.origin)
        notes += [note for source in data.sources for note in check_tokens(config, source, previews=False)]
    notes = [*data_notes(data), *notes]
    if config.scheduler.is_on_this_machine:
        prepare(data, progress)
    else:
        data = with_listings(data, progress)
    return data, notes


async def _run(
    config: RunConfig,
    history: ConfigHistory,
    data: RunData,
    code: bytes,
    notes: tuple[str, ...],
    folder: run_folder.RunFolder,
    name: str,
    checkpoint: Checkpoint | None,
    stage: Stage,
    view: View,
) -> RunResult:
    signals = ShutdownSignals()
    signals.listen()
    root, certificate_note = secure_controller(config)
    # Monarch reads its environment when it is imported.
    import monarch.actor

    from elastic_train.orchestrator.manager import OrchestrationManager
    from elastic_train.orchestrator.run_attempt import RunAttempt, StartBarrier
    from elastic_train.orchestrator.run_context import RunContext
    from elastic_train.orchestrator.scheduler import make_scheduler
    from elastic_train.orchestrator.scheduler.worker_link import suspend_hosts

    follow_job_control(suspend_hosts)
    clock = SystemClock()
    events, metrics = RelayedLines(folder.events), RelayedLines(folder.metrics)
    log = EventLog(folder.events, clock, events)
    log.subscribe(view.on_event)
    if config.scheduler.kind != "local":
        # Before anything else of Monarch's: other hosts must reach this process.
        monarch.actor.enable_transport(root)
    scheduler = make_scheduler(config, folder.host_logs, lambda text: log.emit("note", text=text))
    context = RunContext(
        config=config,
        history=history,
        data=data,
        code=code,
        earlier_checkpoints=() if checkpoint is None else leading_to(checkpoint),
        folder=folder,
        log=log,
        metrics=metrics,
        clock=clock,
        scheduler=scheduler,
        run_attempt=RunAttempt(
            barrier=StartBarrier(history.latest(REPLICAS, config.orchestrator.replicas)),
            stage=stage,
            checkpoint=checkpoint,
        ),
        on_metrics=[view.on_metrics],
    )
    for note in filter(None, (*notes, certificate_note, tls_note(config))):
        log.emit("note", text=note)
    watching = asyncio.ensure_future(StorageNotes(folder.path, clock, lambda text: log.emit("note", text=text)).watch())
    try:
        with monarch_client.log_faults():
            return await OrchestrationManager(context, name).run(signals)
    except Exception:
        # The console may be gone.
        logger.exception("the controller failed")
        raise
    finally:
        await cancel_all([watching])
        await flush_last_lines([events, metrics], view.say, lambda: signals.is_forced)


def _with_seed(config: RunConfig) -> RunConfig:
    """Draw a seed if there is none. All replicas need the same one, to start from the same parameters."""
    if config.debug.seed is not None:
        return config
    return dataclasses.replace(config, debug=dataclasses.replace(config.debug, seed=runtime.chance.randrange(2**31)))


def _check_accelerators(config: RunConfig, replicas: int) -> None:
    if not config.scheduler.is_on_this_machine:
        # Each host checks its own accelerators.
        return
    accelerators = visible_devices.find(os.environ)
    accelerators.check(replicas, config.orchestrator.procs_per_replica)
    if config.diloco.backend == "nccl" and not accelerators.ids:
        raise EnvironmentProblem(
            'diloco.backend = "nccl" needs accelerators, and this machine shows none: use "gloo" or "auto"'
        )
    if problem := machine_problem(config, accelerated=bool(accelerators.ids)):
        raise EnvironmentProblem(problem)


def _check_tls(config: RunConfig) -> None:
    tls = Tls.of_site(config.peer_ckpt)
    try:
        if tls is not None:
            tls.check()
    except TlsProblem as problem:
        raise EnvironmentProblem(f"peer_ckpt.tls_*: {problem}") from problem
