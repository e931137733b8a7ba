"""Output to a terminal that may be gone or lack characters, of text that may hold control characters."""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from rich.console import Console

# Colours and cursor movements (CSI), and titles and links (OSC).
_SEQUENCES = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)")
_BREAKS = re.compile(r"[\t\n\v\f\r\x85\u2028\u2029]+")
# C0 and C1, marks that reverse the direction of text, and halves of surrogate pairs, which no encoding can write.
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")

_PIPE_WIDTH = 1_000_000

_GONE = (errno.EIO, errno.EPIPE, errno.EBADF, errno.ENXIO)


def printable(text: str) -> str:
    """Return `text` as one line without escape sequences. Other control characters become `?`."""
    return _CONTROLS.sub("?", _BREAKS.sub(" ", _SEQUENCES.sub("", text)))


def make_console(*, stderr: bool = False) -> Console:
    """Return the console of a command. rich takes a pipe or file for 80 columns wide, and would cut what is longer."""
    from rich.console import Console

    console = Console(stderr=stderr)
    if not console.is_terminal:
        console.width = _PIPE_WIDTH
    return console


class Output:
    """A text stream that never raises: it replaces what the encoding lacks, and drops what cannot be written."""

    def __init__(self, stream: IO[str]) -> None:
        self.stream = stream
        self.has_reader = True
        """False once the terminal or pipe is closed. A full disk may get room again, so it does not count."""

    @classmethod
    def install(cls, console: Console) -> Output:
        """Put an `Output` between the console and its file."""
        output = cls(console.file)
        console.file = cast(IO[str], output)
        return output

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)

    def write(self, text: str) -> int:
        encoding = getattr(self.stream, "encoding", None) or "utf-8"
        # One character for each, so that tables stay aligned.
        self._attempt(lambda: self.stream.write(text.encode(encoding, "replace").decode(encoding)))
        return len(text)

    def flush(self) -> None:
        self._attempt(self.stream.flush)

    def finish(self) -> None:
        """Flush for the last time, and give up what still cannot be written."""
        try:
            self.stream.flush()
        except (OSError, ValueError):
            self._discard_the_rest()

    def _attempt(self, action: Callable[[], object]) -> None:
        if not self.has_reader:
            return
        try:
            action()
        except ValueError:
            # The stream was closed.
            self.has_reader = False
        except OSError as error:
            if error.errno in _GONE:
                self.has_reader = False
                self._discard_the_rest()

    def _discard_the_rest(self) -> None:
        """Point the descriptor at /dev/null. Else Python fails to flush it at exit, and changes the exit code."""
        with contextlib.suppress(OSError, ValueError), open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), self.stream.fileno())
