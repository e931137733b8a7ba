"""The Markdown that the reference pages are made of."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

COMMAND = "python -m scripts.reference"

_WIDTH = 130
_SPAN_OR_MARKUP = re.compile(r"(`+).+?\1|[*<]")


def document(title: str, *blocks: str) -> str:
    """Return a page of these blocks, marked as generated."""
    return "\n\n".join([f"# {title}", f"Written by `{COMMAND}`; do not edit.", *blocks]) + "\n"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table. Raise ValueError if a row has another length than the header."""

    def line(cells: Sequence[str]) -> str:
        if len(cells) != len(header):
            raise ValueError(f"the row {cells} does not fit the columns {header}")
        return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"

    return "\n".join([line(header), "|" + "---|" * len(header), *map(line, rows)])


def paragraph(text: str, *, indent: str = "") -> str:
    """Return the text in lines of the manual's width. All but the first begin with `indent`."""
    words = " ".join(text.split())
    return textwrap.fill(words, _WIDTH, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)


def escaped(text: str) -> str:
    """Return text of a docstring so that Markdown takes none of it for emphasis or HTML. Code spans stay."""
    return _SPAN_OR_MARKUP.sub(lambda match: {"*": r"\*", "<": "&lt;"}.get(match[0], match[0]), text)


def code(*names: str) -> str:
    """Return the names as code, separated by commas."""
    return ", ".join(f"`{name}`" for name in names)


def sentence(clause: str) -> str:
    return f"{clause[0].upper()}{clause[1:]}."


def joined(*sentences: str) -> str:
    """Join the sentences that are not empty."""
    return " ".join(filter(None, sentences))
