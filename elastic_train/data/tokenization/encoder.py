"""Turns texts and conversations into the token ids that the exported model will be prompted with."""

from __future__ import annotations

import os
import re
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from elastic_train.config import EnvironmentProblem
from elastic_train.data.files.conversations import messages_of
from elastic_train.data.tokenization.chat_template import ChatTemplate, Span
from elastic_train.data.tokenization.tokenizer import completed_config, load_tokenizer, special_tokens, stored_template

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
            chat_template: from ``chat_template_of``; only conversations need it.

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
        added = [token.content for token in tokenizer.get_added_tokens_decoder().values() if token.content.strip()]
        self._template = ChatTemplate(chat_template, named, added) if chat_template else None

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

    def conversation(self, stored: str) -> tuple[list[int], list[bool]]:
        """Return the ids of ``apply_chat_template``, and for each whether it is the assistant's.

        Args:
            stored: the JSON text of a list of messages. Any other text is encoded as it is, and all its ids count.

        Raises:
            ValueError: there is no template, or it fails on the conversation.
        """
        try:
            messages = messages_of(stored)
        except ValueError:
            ids = self.encode(_SURROGATE.sub("\ufffd", stored), add_bos=True, add_eos=True)
            return ids, [True] * len(ids)
        if self._template is None:
            raise ValueError("a conversation needs a chat template, but the encoder has none")
        text, spans = self._template.render(messages)
        encoding = self._tokenizer.encode_batch([_SURROGATE.sub("\ufffd", text)], add_special_tokens=False)[0]
        return encoding.ids, _overlapping(encoding.offsets, spans)


def chat_template_of(folder: Path) -> str:
    """Return the source of a tokenizer's chat template.

    Raises:
        EnvironmentProblem: it has none, or the template does not compile.
    """
    source = stored_template(folder)
    if not source.strip():
        raise EnvironmentProblem(
            f"conversations need a chat template, but the tokenizer in {folder} has no default one: set "
            "model.hf_assets_path to the tokenizer of a chat model, or to a folder with a chat_template.jinja beside "
            "the tokenizer"
        )
    try:
        ChatTemplate(source, {}, ())
    except ValueError as error:
        raise EnvironmentProblem(
            f"in {folder}, {error}: repair it, or write another one to {folder / 'chat_template.jinja'}"
        ) from error
    return source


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
