"""Gives a script the rank's process, as torchrun would: from its first line to its exit."""

from __future__ import annotations

import logging
import multiprocessing
import os
import sys
import traceback
from collections.abc import Callable
from functools import partial
from typing import NoReturn

import torch

from elastic_train import runtime
from elastic_train.data.own_dataset import seed_generators
from elastic_train.replica.health.compiling import report_compiling
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.rank_services import RankServices
from elastic_train.replica.script.environment import follow_environment, set_agent_variables
from elastic_train.replica.script.exit_work import do_exit_work, join_threads
from elastic_train.replica.script.sigterm import share_sigterm
from elastic_train.replica.script.sources import run_script
from elastic_train.replica.startup import main_thread

_EXIT_AFTER_FAILURE_S = 1.0
"""How long the exit handlers of a script that has failed may delay the report, for which its peers wait."""


def start_script(services: RankServices, on_end: Callable[[BaseException | None], None]) -> None:
    """Start the run's script. ``on_end`` gets what it has raised, if anything, once it has exited."""
    main_thread.hand_over(_ScriptProcess(services, on_end).run)


class _ScriptProcess:
    """The script in the main thread. The process outlives it, since the actors must still answer."""

    def __init__(self, services: RankServices, on_end: Callable[[BaseException | None], None]) -> None:
        self._services = services
        self._on_end = on_end
        self._pid = os.getpid()
        self._first_report = runtime.Lock()

    def run(self) -> NoReturn:
        incarnation, ending = self._services.incarnation, None
        try:
            self._prepare()
            run_script(incarnation.config.job.script, incarnation.code)
        except BaseException as error:
            ending = error
        if os.getpid() != self._pid:
            _exit_fork(ending)
        try:
            if _exit_code(ending) or self._phase in (Phase.FIRST_STEP, Phase.STEP):
                runtime.Timer(_EXIT_AFTER_FAILURE_S, self._report, [ending]).start()
            else:
                join_threads()
            do_exit_work()
        finally:
            self._end(ending)

    @property
    def _phase(self) -> Phase:
        return self._services.heartbeat.sample().phase

    def _prepare(self) -> None:
        services = self._services
        # Monarch has replaced both. With its start method, a worker would run the script anew.
        multiprocessing.set_start_method(None, force=True)
        sys.breakpointhook = sys.__breakpointhook__
        _free_root_logger()
        share_sigterm(services.drain_request.warn)
        report_compiling(services.heartbeat, services.incarnation)
        set_agent_variables(services.incarnation)
        follow_environment(lambda text: services.events.emit("note", text=text) if services.is_first else None)
        os._exit = partial(self._exit_at_once, os._exit)
        # A script without a seed must build the same model in every replica, also on an accelerator that it starts.
        seed_generators(services.incarnation.config.debug.seed or 0)
        torch.cuda.manual_seed_all(torch.initial_seed())

    def _exit_at_once(self, exit_process: Callable[[int], NoReturn], status: int) -> NoReturn:
        """Stand for ``os._exit``. After the loop, scripts call it to escape a library that hangs at the exit."""
        is_script = os.getpid() == self._pid and runtime.current_thread().native_id == self._pid
        if status == 0 and is_script and self._phase in (Phase.IDLE, Phase.SCRIPT):
            self._end(None)
        exit_process(status)

    def _end(self, ending: BaseException | None) -> NoReturn:
        self._report(ending)
        while True:
            runtime.sleep(runtime.LONGEST_PAUSE_S)

    def _report(self, ending: BaseException | None) -> None:
        if self._first_report.acquire(blocking=False):
            self._on_end(ending)


def _free_root_logger() -> None:
    """Move the rank's log to this package's logger. ``logging.basicConfig`` does nothing if the root has a handler."""
    root, own = logging.getLogger(), logging.getLogger(__name__.partition(".")[0])
    own.handlers, root.handlers = root.handlers, []
    own.propagate = False
    own.setLevel(root.level)
    root.setLevel(logging.WARNING)


def _exit_code(ending: BaseException | None) -> int:
    code = ending.code if isinstance(ending, SystemExit) else ending
    return code if isinstance(code, int) else int(code is not None)


def _exit_fork(ending: BaseException | None) -> NoReturn:
    """End a fork of the script as Python would. It must not report for the rank."""
    try:
        if ending is not None and not isinstance(ending, SystemExit):
            traceback.print_exception(ending)
        join_threads()
        do_exit_work()
    finally:
        os._exit(_exit_code(ending))
