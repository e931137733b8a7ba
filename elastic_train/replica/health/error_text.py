"""Names an error in one line, by its type and the first line of its message.

The restart policy compares these lines. Errors of CUDA, NCCL and the compiler end with advice that is always the same.
"""

from __future__ import annotations

import re

_HEADING = re.compile(r"^.*Traceback .*?\(most recent call last\):\s*$", re.MULTILINE)
_LOG_RECORD = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d", re.MULTILINE)
_HEADINGS = 3
"""How many lines that end with a colon may lead to the one that says something."""


def one_line(error: BaseException) -> str:
    """Return the type of an exception and the first line of its message."""
    text = str(error)
    # Monarch and torch's checkpoints put the traceback of another process into their messages.
    if raised := _raised_in(text):
        return raised
    return f"{type(error).__name__}: {first_line(text)}".removesuffix(": ")


def first_line(text: str) -> str:
    """Return the first line that is not blank. One that only announces the next, by a colon, is joined to it."""
    lines = [line.strip() for line in text.splitlines() if line.strip()][: _HEADINGS + 1]
    end = next((number for number, line in enumerate(lines, 1) if not line.endswith(":")), len(lines))
    return " ".join(lines[:end])


def last_words(output: str) -> str:
    """Return why a program ended, by its output: the exception that it ends with, else its last line."""
    since_last_record = _LOG_RECORD.split(output)[-1]
    return _raised_in(since_last_record) or next(reversed(output.strip().splitlines()), "").strip()


def _raised_in(text: str) -> str:
    """Return the first line of the exception that ends the last traceback in a text; empty if there is none."""
    *before, rest = _HEADING.split(text)
    lines = [line for line in rest.splitlines() if line.strip()]
    if not before or not lines:
        return ""
    # The frames are indented further than the exception.
    depth = _indent(lines[0]) if lines[0].lstrip().startswith("File ") else _indent(lines[0]) + 1
    start = next((number for number, line in enumerate(lines) if _indent(line) < depth), len(lines))
    return first_line("\n".join(lines[start:]))


def _indent(line: str) -> int:
    return len(line) - len(line.lstrip())
