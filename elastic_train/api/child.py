"""A command of the command line in a child process, which stops gracefully when this process ends.

The stop signal is SIGHUP. However often that arrives, it only drains a run, also one that drains already.
"""

from __future__ import annotations

import atexit
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress

from elastic_train.clock import SystemClock
from elastic_train.config import ConfigError, EnvironmentProblem
from elastic_train.system_calls import small_memory_file

_POLL_S = 0.1
_BACKLOG_BYTES = 1 << 16
"""The most output that is shown at once. A notebook cannot hold all that a run of days has printed."""
_LAST_WORDS_BYTES = 2000
_AS_ON_A_TERMINAL = ("FORCE_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE")
"""With these variables the console would draw its live table. Jupyter sets the first."""

_living: set[ChildCommand] = set()
# A fork of the caller does not own them.
os.register_at_fork(after_in_child=_living.clear)


class ChildCommand:
    """One command. Its output waits in a file, so it never blocks, and appears in the thread or cell that waits."""

    def __init__(self, arguments: Sequence[str], *, quiet: bool) -> None:
        self._quiet = quiet
        # The request may hold secrets, and all users can read a command line.
        self._exchange = small_memory_file("elastic_train-caller")
        with tempfile.TemporaryFile("ab+") as file:
            self._output = os.dup(file.fileno())
        for descriptor in (self._exchange, self._output):
            weakref.finalize(self, os.close, descriptor).atexit = False
        # The empty entry is the current folder, which the child inherits.
        module_path = [str(entry) for entry in sys.path if entry]
        request = {"arguments": list(arguments), "module_path": module_path, "caller": os.getpid()}
        self._reports_offset = os.pwrite(self._exchange, f"{json.dumps(request)}\n".encode(), 0)
        self._shown = 0
        self._showing = threading.Lock()
        self._is_stopping = False
        # No Event and no Future: a KeyboardInterrupt within their methods can leave their lock held for good.
        self._process: subprocess.Popen[bytes] | None = None
        self._start_failure = ""
        self.has_ended = False
        self._running = threading.Lock()
        self._running.acquire()
        threading.Thread(target=self._run, name="elastic_train", daemon=True).start()

    def reports(self) -> dict[str, str]:
        """Return all fields that ``cli/caller.py`` has reported so far."""
        lines = _read(self._exchange, self._reports_offset).split(b"\n")[:-1]
        return {name: value for line in lines for name, value in json.loads(line).items()}

    def pause(self) -> None:
        """Wait for a moment, or until the command ends."""
        if not self.has_ended:
            self._running.acquire(timeout=_POLL_S)

    def wait(self, *, until: Callable[[], bool] = lambda: False, timeout_s: float | None = None) -> None:
        """Show the output until the command has ended, ``until`` is true or the time is up.

        Any exception, such as KeyboardInterrupt, first stops the command.
        """
        try:
            self._follow(until, math.inf if timeout_s is None else timeout_s)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Stop the command gracefully, and wait for its end. A KeyboardInterrupt meanwhile forces that end."""
        try:
            # After its run has finished, the controller only cleans up and exports.
            if not self._is_stopping and "status" not in self.reports():
                self._is_stopping = True
                self._send(signal.SIGHUP)
            self._follow(lambda: False, math.inf)
        except KeyboardInterrupt:
            self._send(signal.SIGTERM)
            self.stop()
            raise

    def check(self) -> None:
        """Raise the error of a command that has ended, unless it has succeeded."""
        reports = self.reports()
        if "refusal" in reports:
            raise (ConfigError if reports["refusal"] == ConfigError.__name__ else EnvironmentProblem)(reports["reason"])
        if self._exit_code():
            raise EnvironmentProblem(self.describe_end())

    def describe_end(self) -> str:
        """Say how the command has ended, with its last output."""
        code = self._exit_code()
        end = f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"
        output = _read(self._output, max(0, os.fstat(self._output).st_size - _LAST_WORDS_BYTES))
        return f"the process of elastic-train {end}; its last output:\n{output.decode(errors='replace').strip()}"

    def _exit_code(self) -> int:
        if self._process is None:
            raise EnvironmentProblem(f"{sys.executable} cannot be started: {self._start_failure}")
        return self._process.returncode

    def _run(self) -> None:
        """Start the process and reap it. The kernel signals it when this thread ends, so the thread must outlive it."""
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
        _living.add(self)
        try:
            # A new session: Jupyter and terminals interrupt the whole process group, and Jupyter kills it at a restart.
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "elastic_train.api.child_main"],
                stdin=self._exchange,
                stdout=self._output,
                stderr=self._output,
                env={name: value for name, value in os.environ.items() if name not in _AS_ON_A_TERMINAL},
                start_new_session=True,
            )
        except OSError as error:
            self._start_failure = str(error.strerror)
        else:
            self._process.wait()
        finally:
            _living.discard(self)
            self.has_ended = True
            self._running.release()

    def _send(self, number: signal.Signals) -> None:
        while self._process is None and not self.has_ended:
            self.pause()
        if self._process is not None:
            self._process.send_signal(number)

    def _follow(self, until: Callable[[], bool], timeout_s: float) -> None:
        clock = SystemClock()
        deadline = clock.monotonic() + timeout_s
        while not (self.has_ended or until() or clock.monotonic() >= deadline):
            self._show_output()
            self.pause()
        self._show_output()

    def _show_output(self) -> None:
        if self._quiet:
            return
        with self._showing:
            start = max(self._shown, os.fstat(self._output).st_size - _BACKLOG_BYTES)
            new = _read(self._output, start)
            lines = new[: new.rfind(b"\n") + 1]
            text = lines.decode(errors="replace")
            if start > self._shown:
                text = "...\n" + text.partition("\n")[2]
            self._shown = start + len(lines)
            # A console that is gone, or lacks a character, must not stop the run.
            with suppress(OSError, ValueError):
                print(text, end="", flush=True)  # noqa: T201


def _read(descriptor: int, offset: int) -> bytes:
    """Read to the end, without moving the position that the child writes at."""
    return os.pread(descriptor, os.fstat(descriptor).st_size - offset, offset)


@atexit.register
def _stop_all() -> None:
    """Wait for the checkpoints. A container or a job ends with its main process, and would kill their writers."""
    for command in list(_living):
        command.stop()
