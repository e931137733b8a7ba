"""Runs a script in a thread of its own, which takes turns with the rank's actor.

The controller asks a rank to build, to train, to save and so on, one request after the other. A script runs from top to
bottom. So it *pauses* inside ``run.batches``: once it is ready, and again after the last step. While it pauses, its
thread serves the requests. All work on the model thus happens in the thread that has chosen the device.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, TextIO

from elastic_train import runtime
from elastic_train.config import ConfigError
from elastic_train.futures import T
from elastic_train.replica.incarnation import TrainEnd
from elastic_train.replica.loop import TrainingLoop
from elastic_train.replica.rank_services import RankServices
from elastic_train.replica.script.process import start_script
from elastic_train.replica.script.stages import FinishedStage
from elastic_train.replica.script.trainer import ScriptTrainer
from elastic_train.replica.steps import Steps

_LINES_AT_ONCE, _LINES_PER_S = 200, 1.0
"""What the run's log takes of the script's output."""
_LONGEST_LINE = 1000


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
        sys.stdout, sys.stderr = _Lines(sys.stdout, self._pass_on), self._errors
        start_script(self.services, self._on_end)
        self._running.result()
        if self._has_ended:
            raise ConfigError(
                f"{self._name} has ended without training: it must take its batches from `run.batches`, inside "
                "`with elastic_train.join(model, optimizer) as run`"
            )

    def train_all(self, steps: Steps) -> TrainEnd:
        """Let the script train, until the loop ends."""
        assert self._trainer is not None, "build comes first"
        self._trainer.steps = steps
        self.call(None)
        if steps.end is None:
            raise ConfigError(f"{self._name} has ended at step {self.loop.step}, in the middle of the run")
        return steps.end

    def conclude(self) -> None:
        """Run the rest of the script."""
        assert self._trainer is not None, "build comes first"
        self._trainer.concludes = True
        # No watchdog limits these lines, so only the script's own timeouts end a collective that hangs.
        self.call(self._trainer.put_back_timeouts)
        self.call(None)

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
        """The length that the user has given to each stage; None: the script decides."""
        return self.services.incarnation.config.training.steps

    @property
    def first_step(self) -> int:
        """The run's step after which the present stage begins."""
        return 0

    @property
    def is_first(self) -> bool:
        """As ``ScriptRun.is_first``, anywhere in the script."""
        return self.services.is_first if self._trainer is None else self._trainer.is_first

    def enter_stage(self, steps: int) -> FinishedStage | None:
        """Wait until the run has come to the script's next stage, of so many steps. Return it if it is past that."""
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
                kind = ConfigError if self._trainer is None else RuntimeError
                failure = kind(f"{self._name} has exited with an error{said and ': '}{said}")
        self._end.set()
        if not self._running.done():
            self._running.set_result(None) if failure is None else self._running.set_exception(failure)

    def _keep_error(self, line: str) -> None:
        self._last_error = line

    def _pass_on(self, line: str) -> None:
        """Give a line to the run's log, if this rank speaks for the run. Its own log has them all."""
        services, now = self.services, runtime.monotonic()
        if not (services.is_first if self._trainer is None else self._trainer.speaks):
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
