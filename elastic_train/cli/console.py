"""The standard streams of a command, made safe against legacy locales, full disks and closed terminals."""

from __future__ import annotations

import codecs
import io
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

VERBOSE_HELP = "Also show each stage of a recovery. Without a terminal, print every logged step, not one in 10 s."

_ESCAPE = "elastic_train.escape"
_OUTPUTS = ("stdout", "stderr")


def prepare_streams() -> None:
    """Open the standard streams that the caller closed, and escape characters that the locale lacks."""
    # Otherwise the next files that are opened get these numbers, and console output ends up in them.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    codecs.register_error(_ESCAPE, _escape)
    for number, name in enumerate(_OUTPUTS, start=1):
        stream = getattr(sys, name)
        if stream is None:
            setattr(sys, name, _lossy(number, "utf-8"))
        elif isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=_ESCAPE)


def ignore_write_errors() -> None:
    """Drop console output that cannot be written, from now on. For commands whose results are files."""
    for name in _OUTPUTS:
        stream = getattr(sys, name)
        # A caller that has redirected the stream in Python keeps it.
        if stream is getattr(sys, f"__{name}__"):
            setattr(sys, name, _lossy(stream.fileno(), stream.encoding))


class _LossyFile(io.FileIO):
    """Tries each write anew, so a log continues once its disk has room again."""

    def write(self, data: ReadableBuffer, /) -> int:
        try:
            return os.write(self.fileno(), data)
        except OSError:
            return memoryview(data).nbytes


def _lossy(descriptor: int, encoding: str) -> io.TextIOWrapper:
    file = _LossyFile(descriptor, "w", closefd=False)
    return io.TextIOWrapper(io.BufferedWriter(file), encoding=encoding, errors=_ESCAPE, line_buffering=True)


def _escape(error: UnicodeError) -> tuple[str | bytes, int]:
    """Write a file name's undecodable bytes as they were, so that it can be pasted; escape other characters."""
    try:
        return codecs.lookup_error("surrogateescape")(error)
    except UnicodeError:
        return codecs.backslashreplace_errors(error)
