"""Turns texts and conversations into the token ids that the exported model will be prompted with."""

from __future__ import annotations

import os
import re
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from elastic_train.data.files.conversations import messages_of
from elastic_train.data.tokenization.chat_template import ChatTemplate
from elastic_train.data.tokenization.rendered import Rendered, Span
from elastic_train.data.tokenization.tokenizer import added_tokens, completed_config, load_tokenizer, special_tokens

if TYPE_CHECKING:
    import tokenizers

_SURROGATE = re.compile("[\ud800-\udfff]")
"""JSON's escapes can hold half of a surrogate pair, which the tokenizer refuses."""


class Encoder:
    """Any thread may call it. It releases the GIL while it tokenizes, and never changes the tokenizer."""

    def __init__(self, tokenizer: tokenizers.Tokenizer, folder: Path, chat_template: str = "") -> None:
        """
        Args:
            folder: the tokenizer's files, which passed ``Tokenizer.read``, or a copy of them.
            chat_template: only the conversations of an earlier release's run need it.

        Raises:
            ValueError: the template does not compile.
        """
        # Only the calls for batches release the GIL. Even for one text they would start a thread for each core.
        os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
        self._tokenizer = tokenizer
        named = special_tokens(completed_config(folder))
        self._begin = _begin_tokens(tokenizer, named["eos_token"])
        end_token = tokenizer.token_to_id(named["eos_token"])
        assert end_token is not None, "loading a tokenizer adds the tokens that its config names"
        self.end_token = end_token
        self.begin_token: int | None = tokenizer.token_to_id(named["bos_token"]) if "bos_token" in named else None
        self._template = ChatTemplate(chat_template, named, added_tokens(tokenizer)) if chat_template else None

    @classmethod
    def load(cls, folder: Path, chat_template: str = "") -> Encoder:
        """Return an encoder with the tokenizer in a folder."""
        return cls(load_tokenizer(folder), folder, chat_template)

    @cached_property
    def size(self) -> int:
        """All its ids are below this."""
        highest: int = max([*self._tokenizer.get_vocab().values(), *self._begin])
        return highest + 1

    def encode(self, text: str, *, add_bos: bool, add_eos: bool) -> list[int]:
        """Return the ids of a text.

        Args:
            add_bos: begin with the special tokens that transformers puts before a prompt, if there are any.
            add_eos: end with the end token.
        """
        ids: list[int] = self._tokenizer.encode_batch_fast([text], add_special_tokens=False)[0].ids
        if add_bos:
            ids[:0] = self._begin
        if add_eos:
            ids.append(self.end_token)
        return ids

    def conversation(self, document: str) -> tuple[list[int], list[bool]]:
        """Return the ids of a conversation, and for each whether it counts in the loss.

        Args:
            document: from ``Rendered.document``. In the runs of earlier releases it is the JSON of a list of messages,
                or any other text, all of which counts.

        Raises:
            ValueError: such messages have no template, or it fails on them.
        """
        text, spans, add_bos, add_eos = Rendered.of(document) or self._render(document)
        encoding = self._tokenizer.encode_batch([_SURROGATE.sub("\ufffd", text)], add_special_tokens=False)[0]
        begin, end = self._begin * add_bos, [self.end_token] * add_eos
        is_whole = add_eos and spans == [(0, len(text))]
        mask = [True] * len(encoding) if is_whole else _overlapping(encoding.offsets, spans)
        return begin + encoding.ids + end, [is_whole] * len(begin) + mask + [True] * len(end)

    def decode(self, ids: list[int]) -> str:
        """Return the text of these ids, with its special tokens."""
        text: str = self._tokenizer.decode(ids, skip_special_tokens=False)
        return text

    def _render(self, stored: str) -> Rendered:
        try:
            messages = messages_of(stored)
        except ValueError:
            return Rendered(stored, [Span(0, len(stored))], add_bos=True, add_eos=True)
        if self._template is None:
            raise ValueError("a conversation needs a chat template, but the encoder has none")
        return Rendered(*self._template.render(messages))


def _begin_tokens(tokenizer: tokenizers.Tokenizer, known: str) -> list[int]:
    """Return the special tokens that transformers puts before a prompt of the exported model.

    The post-processor in ``tokenizer.json`` decides, whatever ``bos_token`` and ``add_bos_token`` say.

    Args:
        known: a text that the tokenizer does not drop.
    """
    encoding = tokenizer.encode(known)
    ids: list[int] = encoding.ids
    return ids[: len(list(takewhile(bool, encoding.special_tokens_mask)))]


def _overlapping(tokens: list[tuple[int, int]], spans: list[Span]) -> list[bool]:
    """Return for each token whether it overlaps a span. Both are in ascending order."""
    mask, remaining = [], iter(spans)
    span = next(remaining, None)
    for start, end in tokens:
        while span is not None and start >= span.end:
            span = next(remaining, None)
        mask.append(span is not None and end > span.start)
    return mask
