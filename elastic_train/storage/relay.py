"""Writes a file through a process of its own, so that a disk that is full or does not answer delays no other.

A thread would not do. It would lose the last output of a crash. And a process with an open file on a stalled network
file system can neither die nor start a program, as both close the file.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from elastic_train import runtime
from elastic_train.storage.line_file import encode_line

logger = logging.getLogger(__name__)

TEXT_BYTES = 16 << 20
"""The limit on a process's output that waits for the disk."""
LINES_BYTES = 128 << 20
"""The same for a file of records: ten minutes of 32 replicas that each log 7 kB a second."""

_PROGRAM = (
    "import sys; sys.path.append(sys.argv[1]); from elastic_train.storage.relay_process import serve; "
    "sys.exit(serve(*sys.argv[2:]))"
)


class Relay:
    """Appends what is written to ``descriptor`` to a file. It ends when all writers have, and the file has it all."""

    def __init__(self, target: Path | int, form: Literal["text", "new text", "lines"] = "text") -> None:
        """
        Args:
            target: a path, whose folders it makes, or an open file.
            form: JSON lines wait for room on a full disk, and text is dropped. New text replaces the file's.
        """
        source, self.descriptor = os.pipe()
        path = "" if isinstance(target, int) else str(target.absolute())
        settings = (path, form, str(LINES_BYTES if form == "lines" else TEXT_BYTES))
        output = (
            (os.POSIX_SPAWN_DUP2, target, 1)
            if isinstance(target, int)
            else (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)
        )
        try:
            self._pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-I", "-S", "-c", _PROGRAM, str(Path(__file__).parents[2]), *settings],
                os.environ,
                file_actions=[(os.POSIX_SPAWN_DUP2, source, 0), output],
                # Terminals and schedulers signal all processes at once, and a rank still writes while it drains.
                setsigmask=signal.valid_signals(),
                setpgroup=0,
            )
        except OSError:
            self.close()
            raise
        finally:
            os.close(source)
        self.has_failed = False
        """Whether it has ended without writing everything."""
        self._reaper = runtime.Thread(target=self._reap, name="relay", daemon=True)
        self._reaper.start()

    def write(self, content: bytes) -> None:
        """Raises OSError if the relay was killed."""
        write_all(self.descriptor, content)

    def close(self) -> None:
        """Close this process's end; a second call does nothing. It does not wait."""
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def wait(self, timeout_s: float) -> bool:
        """Return whether it has ended within the timeout."""
        self._reaper.join(timeout_s)
        return not self._reaper.is_alive()

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            self.has_failed = os.waitpid(self._pid, 0)[1] != 0


class RelayedLines:
    """A ``LineFile`` behind a relay. A record that was appended reaches the file even if this process is killed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._relay = Relay(path, "lines")
        self._lock = runtime.RLock()

    def append(self, record: Mapping[str, Any]) -> None:
        """Append one line, without waiting for the disk."""
        line = encode_line(record)
        with self._lock:
            if self._relay.descriptor < 0:
                return
            try:
                self._relay.write(line)
            except BrokenPipeError:
                logger.error("%s: its relay was killed, and the records that waited there are lost", self.path)
                with suppress(OSError):
                    killed, self._relay = self._relay, Relay(self.path, "lines")
                    killed.close()
                    self._relay.write(line)

    def close(self) -> None:
        """Take no more records. It does not wait."""
        with self._lock:
            self._relay.close()

    def wait(self, timeout_s: float) -> bool:
        """After ``close``, return whether the writing has ended within the timeout."""
        return self._relay.wait(timeout_s)

    @property
    def has_failed(self) -> bool:
        """Whether the writing has ended, and the file lacks records."""
        return self._relay.has_failed


def write_all(pipe: int, content: bytes) -> None:
    """Write to a pipe, also if a signal cuts the write short."""
    while content:
        content = content[os.write(pipe, content) :]
