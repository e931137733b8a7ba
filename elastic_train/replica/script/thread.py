"""Lets a script, which runs in the main thread, take turns with the rank's actor.

The controller asks a rank to build, to train, to save and so on, one request after the other. A script runs from top to
bottom. So it *pauses* inside ``run.batches``: once it is ready, and again after the last step. While it pauses, its
thread serves the requests. All work on the model thus happens in the thread that has chosen the device.

A script may have several loops, its *stages*. The process that goes on first after one pauses at the next, until the
run has begun that stage. Each stage has another incarnation in the same process.
"""

from __future__ import annotations

import gc
import os
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, TextIO

from elastic_train import runtime
from elastic_train.config import ConfigError
from elastic_train.config.length import STEPS
from elastic_train.config.script import with_steps
from elastic_train.config.torchtitan_schema import OPEN_LENGTH
from elastic_train.futures import T
from elastic_train.replica.health.heartbeat import Phase
from elastic_train.replica.incarnation import ScriptEnd, TrainEnd, TrainResult
from elastic_train.replica.loop import TrainingLoop
from elastic_train.replica.rank_services import RankServices
from elastic_train.replica.script.exit_work import drop_exit_handlers
from elastic_train.replica.script.process import start_script
from elastic_train.replica.script.stages import FinishedStage
from elastic_train.replica.script.trainer import ScriptTrainer
from elastic_train.replica.steps import Steps

_LINES_AT_ONCE, _LINES_PER_S = 200, 1.0
"""What the run's log takes of the script's output."""
_LONGEST_LINE = 1000
_AFTER_FINISHED_STAGE = (
    "the loop before had only one batch in this process, as the run has finished it: use what that loop collects only "
    "under `if run.is_first:`, or keep it in its state"
)


class _Request(NamedTuple):
    work: Callable[[], Any] | None
    """None: go on."""
    result: runtime.Future[Any]


class _Closed(SystemExit):
    """Ends a script whose replica is closed. ``except Exception`` lets it pass."""


class ScriptThread:
    """The rank's script, with the methods that the actor calls on any trainer."""

    current: ClassVar[ScriptThread | None] = None
    """None in a process that ``launch`` has not started."""

    def __init__(self, services: RankServices) -> None:
        self.services = services
        self._command = services.incarnation.config.job.script
        self._requests: runtime.SimpleQueue[_Request] = runtime.SimpleQueue()
        self._running: runtime.Future[Any] = runtime.Future()
        """Gets what the script next pauses with."""
        self._trainer: ScriptTrainer | None = None
        """None outside the script's loops."""
        self._stages = 0
        """How many the script has entered."""
        self._has_skipped = False
        """Whether the last of those was finished already."""
        self._is_first = services.is_first
        """Outside its loops."""
        self._end = runtime.Event()
        self._errors = _Lines(sys.stderr, self._keep_error)
        self._last_error = ""
        self._allowance, self._allowance_at = float(_LINES_AT_ONCE), runtime.monotonic()

    # -- for the actor

    @property
    def loop(self) -> TrainingLoop:
        assert self._trainer is not None, "build comes first"
        return self._trainer.loop

    def build(self) -> None:
        """Run the script until it asks for its first batch."""
        ScriptThread.current = self
        # A fork of the script that comes to `join` is no rank.
        os.register_at_fork(after_in_child=partial(setattr, ScriptThread, "current", None))
        sys.stdout, sys.stderr = _Lines(sys.stdout, self._pass_on), self._errors
        start_script(self.services, self._on_end)
        self._running.result()
        self._require_loop()

    def build_next_stage(self, services: RankServices) -> None:
        """After ``leave_loop``: let the script go on until it asks for the first batch of the next stage."""
        self.services = services
        self.call(None)
        self._require_loop()

    def train_all(self, steps: Steps) -> TrainEnd:
        """Let the script train, until the loop ends."""
        assert self._trainer is not None, "build comes first"
        self._trainer.steps = steps
        self.call(None)
        if steps.end is None:
            raise ConfigError(f"{self._name} has ended at step {self.loop.step}, in the middle of the run")
        return steps.end

    def leave_loop(self) -> None:
        """Give the script its objects back. It still pauses."""
        assert self._trainer is not None, "build comes first"
        # The next lines may take any time, so only the script's own timeouts end a collective that hangs.
        self.call(self._trainer.put_back_timeouts)
        self.call(self.loop.release)
        self._trainer, self._is_first = None, False
        self.services.heartbeat.record_progress(Phase.SCRIPT)
        # The engine's parts refer to each other, and the script may need their memory at once.
        self.call(gc.collect)

    def conclude(self) -> ScriptEnd:
        """After ``leave_loop``: let the script go on as the run's first."""
        self._is_first = self.services.rank == 0
        self.call(None)
        return ScriptEnd.EXITED if self._has_ended else ScriptEnd.NEXT_STAGE

    def call(self, work: Callable[[], T] | None) -> T:
        """Do work in the script's thread, which must pause. Without any, let the script go on until it next does."""
        if self._has_ended:
            return work() if work else None  # type: ignore[return-value]
        self._requests.put(request := _Request(work, runtime.Future()))
        result: T = request.result.result()
        return result

    def close(self) -> None:
        if self._trainer is not None:
            self.call(self.loop.close)
        if self._trainer is not None and self._trainer.steps and self._trainer.steps.end is TrainResult.FINISHED:
            # Another replica has run the script to its end. A save here would write over that one's result.
            drop_exit_handlers()
            self._trainer, self._is_first = None, False
        if not self._has_ended:
            self._requests.put(_Request(_close_script, runtime.Future()))
            # The supervisor limits this wait.
            self._end.wait()

    def traceback_of(self, error: BaseException) -> str:
        """Return an error's traceback from the script's first frame on."""
        frames = error.__traceback__
        while frames is not None and frames.tb_frame.f_code.co_filename != self._command[0]:
            frames = frames.tb_next
        return "".join(traceback.format_exception(type(error), error, frames or error.__traceback__))

    # -- for the script

    @property
    def given_steps(self) -> int | None:
        """The length that the user has given to the script's next stage; None: the script decides."""
        incarnation = self.services.incarnation
        if self._stages + 1 == incarnation.stage.number and STEPS in incarnation.history.changes:
            # It was changed while the resumed run trained.
            return incarnation.config.training.steps - incarnation.stage.first_step
        return None if incarnation.given_steps == OPEN_LENGTH else incarnation.given_steps

    @property
    def first_step(self) -> int:
        """The run's step after which the stage begins that the script has entered last."""
        return self.services.incarnation.stage.finished[self._stages - 2].info.step if self._stages > 1 else 0

    @property
    def is_first(self) -> bool:
        """As ``ScriptRun.is_first``, anywhere in the script."""
        return self._is_first if self._trainer is None else self._trainer.is_first

    def enter_stage(self, steps: int) -> FinishedStage | None:
        """Wait until the run has come to the script's next stage, of so many steps. Return it if it is past that.

        Raises:
            ConfigError: the last loop has not ended, or the run has trained more steps of this stage.
        """
        if self._trainer is not None:
            raise ConfigError("the script begins a second run.batches before the first has ended: run one at a time")
        if self._stages == self.services.incarnation.stage.number:
            self.pause()
        self._stages += 1
        incarnation, heartbeat = self.services.incarnation, self.services.heartbeat
        heartbeat.record_progress(Phase.BUILD)
        self._has_skipped = self._stages < incarnation.stage.number
        if self._has_skipped:
            # Another process has run the lines after that loop as the first.
            self._is_first, checkpoint = False, incarnation.stage.finished[self._stages - 1]
            return FinishedStage(checkpoint.info.step - self.first_step, checkpoint.path, heartbeat)
        if incarnation.config.training.steps == OPEN_LENGTH:
            incarnation = replace(incarnation, config=with_steps(incarnation.config, self.first_step + steps))
            self.services = self.services._replace(incarnation=incarnation)
        resume = incarnation.resume
        if resume is not None and resume.info.step > incarnation.make_live_config().schedule.steps:
            raise ConfigError(
                f"the script's loop has {steps} steps, and {resume.path} is of its step "
                f"{resume.info.step - self.first_step}: raise join's `steps`, or give --training.steps"
            )
        return None

    def begin(self, trainer: ScriptTrainer) -> Steps:
        """Pause until the replica is to train."""
        self._trainer = trainer
        self.pause()
        assert trainer.steps is not None, "train_all has let it go on"
        return trainer.steps

    def pause(self) -> None:
        """Serve the actor's requests, until it lets the script go on."""
        self._running.set_result(None)
        while (request := self._requests.get()).work is not None:
            try:
                request.result.set_result(request.work())
            except _Closed:
                raise
            except BaseException as error:
                request.result.set_exception(error)
        self._running = request.result

    def _require_loop(self) -> None:
        if self._has_ended and self._stages:
            raise ConfigError(
                f"{self._name} has ended after its stage {self._stages}, and the run is in stage "
                f"{self.services.incarnation.stage.number}: every process must come to the same loops"
            )
        if self._has_ended:
            raise ConfigError(
                f"{self._name} has ended without training: it must take its batches from `run.batches`, inside "
                "`with elastic_train.join(model, optimizer) as run`"
            )

    @property
    def _name(self) -> str:
        return Path(self._command[0]).name

    @property
    def _has_ended(self) -> bool:
        return self._end.is_set()

    def _on_end(self, failure: BaseException | None) -> None:
        if isinstance(end := failure, SystemExit):
            failure = None
            if end.code not in (None, 0):
                said = self._last_error if isinstance(end.code, int) else str(end.code)
                kind = RuntimeError if self._stages else ConfigError
                failure = kind(f"{self._name} has exited with an error{said and ': '}{said}")
        if self._has_skipped and isinstance(failure, NameError | ArithmeticError | LookupError | ValueError):
            cause, failure = failure, RuntimeError(f"{type(failure).__name__}: {failure}; {_AFTER_FINISHED_STAGE}")
            failure.with_traceback(cause.__traceback__)
        self._end.set()
        if not self._running.done():
            self._running.set_result(None) if failure is None else self._running.set_exception(failure)

    def _keep_error(self, line: str) -> None:
        self._last_error = line

    def _pass_on(self, line: str) -> None:
        """Give a line to the run's log, if this rank speaks for the run. Its own log has them all."""
        services, now = self.services, runtime.monotonic()
        if not (self._is_first if self._trainer is None else self._trainer.speaks):
            return
        self._allowance = min(_LINES_AT_ONCE, self._allowance + (now - self._allowance_at) * _LINES_PER_S)
        self._allowance_at = now
        if self._allowance >= 1:
            self._allowance -= 1
            services.events.emit("script_printed", text=line)


def _close_script() -> None:
    raise _Closed


class _Lines:
    """A stream that also reports each line."""

    def __init__(self, stream: TextIO, on_line: Callable[[str], None]) -> None:
        self._stream = stream
        self._on_line = on_line
        self._begun = ""

    def write(self, text: str) -> int:
        *lines, self._begun = (self._begun + text).split("\n")
        # A progress bar writes over its line.
        self._begun = self._begun.rpartition("\r")[2][:_LONGEST_LINE]
        for line in lines:
            if shown := line.rstrip().rpartition("\r")[2][:_LONGEST_LINE]:
                with suppress(OSError):
                    self._on_line(shown)
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
