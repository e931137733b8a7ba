"""The document that stands for a conversation: the text that the model sees, and its parts that count in the loss.

A conversation is rendered once, when its host converts the data. So a fault shows before the start, a reader needs no
template, and the holdout finds copies by the text that they give.
"""

from __future__ import annotations

import json
from typing import NamedTuple

_MARK = "\0spans"
"""Begins the first line, which describes the text after it. No document of another kind begins so."""


class Span(NamedTuple):
    """A part of a text, in characters."""

    start: int
    end: int


class Rendered(NamedTuple):
    """A conversation as the model sees it."""

    text: str
    spans: list[Span]
    """The parts that count in the loss, in ascending order."""
    add_bos: bool = False
    add_eos: bool = False
    """As in ``Encoder.encode``. That end token counts in the loss."""

    def document(self) -> str:
        """Return it as one text."""
        numbers = [int(self.add_bos), int(self.add_eos), *(offset for span in self.spans for offset in span)]
        return f"{_MARK}[{','.join(map(str, numbers))}]\n{self.text}"

    @classmethod
    def of(cls, document: str) -> Rendered | None:
        """Parse the result of ``document``; return None for any other text."""
        if not is_rendered(document):
            return None
        head, _, text = document.partition("\n")
        add_bos, add_eos, *offsets = json.loads(head.removeprefix(_MARK))
        return cls(text, list(map(Span, offsets[::2], offsets[1::2])), bool(add_bos), bool(add_eos))


def is_rendered(document: str) -> bool:
    """Return whether a document is the result of ``Rendered.document``."""
    return document.startswith(_MARK)


def visible_text(document: str) -> str:
    """Return what the model sees of any document."""
    return document.partition("\n")[2] if is_rendered(document) else document
