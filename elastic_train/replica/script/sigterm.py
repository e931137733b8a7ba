"""Shares SIGTERM between the rank, which drains on it, and a script that has a handler of its own. Both run.

The script sees the signal as under torchrun: with the default action, until it sets another. So do its forks.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from elastic_train import runtime


def share_sigterm(warn: Callable[[], bool]) -> None:
    """Call it in the main thread, which has the rank's handler. ``warn`` is ``DrainRequest.warn``."""
    _SharedSigterm(warn).install()


class _SharedSigterm:
    def __init__(self, warn: Callable[[], bool]) -> None:
        self._warn = warn
        self._set_handler, self._get_handler = signal.signal, signal.getsignal
        self._of_rank: Any = signal.getsignal(signal.SIGTERM)
        self._of_script: Any = signal.SIG_DFL
        self._on_hangup = signal.getsignal(signal.SIGHUP)
        self._arrivals, self._wakeup = os.pipe()
        self._forking = threading.local()
        self._is_in_fork = False

    def install(self) -> None:
        signal.signal(signal.SIGTERM, self._on_sigterm)
        signal.signal, signal.getsignal = self._signal, self._getsignal
        os.set_blocking(self._wakeup, False)
        signal.set_wakeup_fd(self._wakeup, warn_on_full_buffer=False)
        runtime.Thread(target=self._listen, name="sigterm", daemon=True).start()
        os.register_at_fork(before=self._hold_back, after_in_parent=self._let_through, after_in_child=self._leave_fork)

    def _signal(self, signalnum: int, handler: Any) -> Any:
        if signalnum != signal.SIGTERM or self._is_in_fork:
            return self._set_handler(signalnum, handler)
        # It raises as usual outside the main thread.
        self._set_handler(signalnum, self._on_sigterm)
        before, self._of_script = self._of_script, handler
        return before

    def _getsignal(self, signalnum: int) -> Any:
        return self._of_script if signalnum == signal.SIGTERM and not self._is_in_fork else self._get_handler(signalnum)

    def _on_sigterm(self, number: int, frame: FrameType | None) -> None:
        if self._of_script == signal.SIG_DFL:
            self._of_rank(number, frame)
            return
        # Many handlers save and exit. The drain ends this rank too, but first hands over or writes the run's state.
        endings = (SystemExit, KeyboardInterrupt) if self._warn() else ()
        if callable(self._of_script):
            with suppress(*endings):
                self._of_script(number, frame)

    def _listen(self) -> None:
        """Warn at once. Python runs a handler only when the main thread has returned, as from a collective."""
        while numbers := os.read(self._arrivals, 1 << 10):
            if signal.SIGTERM in numbers:
                self._warn()

    def _hold_back(self) -> None:
        """A fork that is terminated before ``_leave_fork`` would miss that, and warn the rank in its place."""
        self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def _let_through(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._forking.mask)

    def _leave_fork(self) -> None:
        if not self._is_in_fork:
            self._is_in_fork = True
            signal.set_wakeup_fd(-1)
            self._set_handler(signal.SIGTERM, self._of_script)
            if self._get_handler(signal.SIGHUP) is self._on_hangup:
                self._set_handler(signal.SIGHUP, signal.SIG_DFL)
        self._let_through()
